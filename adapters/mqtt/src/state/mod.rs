//! The rules of one MQTT connection: order, credit, identifiers in flight, aliases, keep-alive.
//!
//! Floor 2: pure machines. `now` is an argument; there is no socket, task, lock or store here. What outlives a
//! connection (subscriptions, queues, wills) belongs to the session, one floor up.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

mod alias;
mod client;
mod connection;
mod heartbeat;
mod inflight;
mod keepalive;
mod outbox;
mod terms;

pub use self::alias::{InboundAliases, OutboundAliases};
pub use self::client::{ClientConnection, ClientTerms, Granted, ServerEvent};
pub use self::connection::{Admission, Connection, Event, SendError, Sent};
pub use self::heartbeat::{Beat, Heartbeat};
pub use self::inflight::{Admitted, InboundQuota, OutboundWindow, Release, WindowFull};
pub use self::keepalive::{KeepAlive, ZeroKeepAlive};
pub use self::outbox::{Next, Outbox, Resend, Settled, Unfinished, request_id};
pub use self::terms::{Peer, Terms};
