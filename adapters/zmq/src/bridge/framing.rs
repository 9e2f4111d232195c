//! Converts between frames and messages.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `topic` | topic syntax and encodings |
//! | `frames`, `frame_list`, `cbor`, `parsed` | convert between frames and a topic, headers and payload |
//! | `reply_envelope`, `routing_id` | the frames that address a peer |

pub(crate) mod cbor;
pub(crate) mod frame_list;
pub(crate) mod frames;
pub(crate) mod parsed;
pub(crate) mod reply_envelope;
pub(crate) mod routing_id;
pub(crate) mod topic;
