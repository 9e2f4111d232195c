//! Per-connection MQTT state machines: packet order, flow control, in-flight identifiers, topic
//! aliases and keep-alive.
//!
//! This module performs no I/O and takes the time as a `now` argument. State that outlives a
//! connection (subscriptions, queues, wills) belongs to the session.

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
mod limits;
mod outbox;

pub use self::alias::{InboundAliases, OutboundAliases};
pub use self::client::{ClientConnection, ClientLimits, NegotiatedParams, ServerEvent};
pub use self::connection::{AcceptParams, Connection, Event, SendError};
pub use self::heartbeat::{Heartbeat, HeartbeatAction};
pub use self::inflight::{AckEffect, InboundQuota, OutboundWindow, QuotaCheck, WindowFull};
pub use self::keepalive::{KeepAlive, ZeroKeepAlive};
pub use self::limits::{ClientParams, ServerLimits};
pub use self::outbox::{NextPacket, Outbox, OutboxAck, Resend, UnfinishedMessage, request_id};
