//! Network layer of the MQTT listener: admission, TLS, WebSocket and one driver task per
//! connection. It reaches the routes only through the [`PublishHandler`] trait.

mod acceptor;
mod acks;
mod close;
mod connection;
mod context;
mod handler;
mod handshake;
mod listener;
mod login_watch;
mod rate;
mod read;
mod reauthorize;
mod rejection;
mod restore;
mod stream;
mod tenant;
mod token_bucket;
mod upgrade;
mod will;
mod write;

pub(crate) use acks::{PublishRejection, PublishVerdict};
pub(crate) use close::close;
pub(crate) use context::{ListenerState, ServerContext, server_limits};
pub(crate) use handler::{ClientEvent, DispatchResult, PublishHandler, PublishHandlerFactory};
pub(crate) use listener::{BoundListener, BoundSocket};
pub(crate) use read::ReadBuffer;
pub(crate) use reauthorize::{reauthorize_retained, reauthorize_sessions};
pub(crate) use restore::restore;
pub(crate) use tenant::{PublishFinisher, TenantShare};
pub(crate) use write::WriteBuffer;
