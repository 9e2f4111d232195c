//! Network layer of the MQTT listener: accept loop, TLS, WebSocket and one driver task per
//! connection. It reaches the routes only through the [`PublishHandler`] trait.

mod acceptor;
mod acks;
mod close;
mod context;
mod driver;
mod handler;
mod handshake;
mod limiter;
mod listener;
mod listener_state;
mod proxy;
mod rate;
mod read;
mod rejection;
mod restore;
mod stream;
mod token_bucket;
mod upgrade;
mod will;
mod write;

pub(crate) use acks::{PublishRejection, PublishVerdict};
pub(crate) use close::close;
pub(crate) use context::{PublishFinisher, ServerContext, server_limits};
pub(crate) use handler::{DispatchResult, PublishHandler, PublishHandlerFactory};
pub(crate) use limiter::ConnectionLimiter;
pub(crate) use listener::{AcceptLoop, BoundSocket};
pub(crate) use listener_state::ListenerState;
pub(crate) use read::ReadBuffer;
pub(crate) use restore::restore;
pub(crate) use weida_bridge::handshake::HandshakeLimiter;
pub(crate) use write::WriteBuffer;
