//! Network layer of the MQTT listener: admission, TLS, WebSocket and one driver task per
//! connection.

mod acceptor;
mod acks;
mod bound;
mod connection;
mod context;
mod eviction;
mod handshake;
mod login_watch;
mod rate;
mod reauthorize;
mod rejection;
mod restore;
mod shared_limits;
mod shared_payloads;
mod short_records;
mod shortages;
mod stream;
mod token_bucket;
mod upgrade;
mod will;

pub(crate) use bound::{BoundListener, BoundSocket};
pub(crate) use context::{ListenerState, ServerContext, server_limits};
pub(crate) use reauthorize::{reauthorize_retained, reauthorize_sessions};
pub(crate) use restore::restore;
pub(crate) use shared_limits::SharedLimits;
pub(crate) use shortages::evict_on_shortage;
