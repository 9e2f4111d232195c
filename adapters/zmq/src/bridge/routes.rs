//! Connects a socket to its routes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `forwarder` | the task that runs a socket's source, its sink or both |
//! | `source`, `sink` | one module per socket type |
//! | `duplex` | sockets that carry one-way messages in both directions |
//! | `topic` | topic syntax and encodings |
//! | `frames`, `frame_list`, `cbor` | convert between frames and a topic, headers and payload |
//! | `reply_envelope`, `routing_id` | the frames that address a peer |

pub(crate) mod cbor;
pub(crate) mod duplex;
pub(crate) mod forwarder;
pub(crate) mod frame_list;
pub(crate) mod frames;
pub(crate) mod reply_envelope;
pub(crate) mod routing_id;
pub(crate) mod sink;
pub(crate) mod source;
pub(crate) mod topic;
