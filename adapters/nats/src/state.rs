//! Protocol state machines, without sockets or clocks.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `pull` | sizes pull requests and detects an unresponsive consumer |
//! | `room` | keeps pull requests within the memory budget |
//! | `ack` | acknowledgement subjects and payloads |
//! | `pending` | tracks a consumer's messages until their acknowledgement is confirmed |
//! | `recovery` | waits for messages that an earlier connection left unacknowledged |
//! | `hang` | detects a server that no longer reads what is published |
//! | `window` | decides when publishes to a stream can be pipelined without risking their order |

mod ack;
mod hang;
mod pending;
mod pull;
mod recovery;
mod room;
mod window;

pub(crate) use ack::{AckKind, AckSubject};
pub(crate) use hang::HangDetector;
pub(crate) use pending::PendingAcks;
pub(crate) use pull::{PullOptions, PullRequest, PullTracker, StatusAction};
pub(crate) use recovery::{ConsumerState, Recovery};
pub(crate) use room::Room;
pub(crate) use window::{Capacity, PublishWindow, StallAction};
