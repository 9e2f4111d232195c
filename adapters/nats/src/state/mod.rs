//! Rules of a connection that need neither a socket nor a clock of their own.
//!
//! | File | Rule |
//! | --- | --- |
//! | `pull` | how many messages are asked of a consumer, and when it has gone silent |
//! | `ack` | the address under which a message of a stream is acknowledged, and what is said there |
//! | `pending` | the messages of a consumer, until the server has confirmed their acknowledgement |
//! | `recovery` | waiting for messages that an earlier connection left unacknowledged |
//! | `window` | when publishes to a stream can be pipelined without risking their order |

mod ack;
mod pending;
mod pull;
mod recovery;
mod window;

pub(crate) use ack::{AckAddress, AckKind};
pub(crate) use pending::PendingAcks;
pub(crate) use pull::{Ask, Pull, PullTerms, Verdict};
pub(crate) use recovery::{ConsumerState, Recovery};
pub(crate) use window::{PublishWindow, Room, Stall};
