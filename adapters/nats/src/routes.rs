//! Connects routes to NATS servers.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `topic` | subject syntax and reserved names |
//! | `headers` | conversion between NATS headers and envelope headers |
//! | `kv` | the changes to the keys of a bucket |
//! | `reply` | conversion between NATS replies and request outcomes |
//! | `source` | route sources for subjects, streams and buckets |
//! | `sink` | route sinks for subjects, streams, buckets and responders |

mod headers;
mod kv;
mod reply;
mod sink;
mod source;
mod topic;

use std::convert::Infallible;

use weida_engine::ConnectionState;
use weida_net::Disconnect;

pub use self::topic::NATS;
pub(crate) use self::topic::{inbox_prefixes, reserved_subjects};

pub(crate) use self::sink::sink;

pub(crate) use self::source::source;

use crate::client::{ConnectionContext, ConnectionHandler, LibraryConnection};

/// The handler of a broker without routes. It only reports whether the broker is reachable.
pub(crate) struct IdleHandler;

impl ConnectionHandler for IdleHandler {
    type Connection = LibraryConnection;

    async fn serve(
        &mut self,
        mut connection: LibraryConnection,
        context: &ConnectionContext,
    ) -> Disconnect {
        let stopped = context.drive(&mut connection, context.stop.cancelled());
        stopped
            .await
            .map_or_else(|disconnect| disconnect, |()| Disconnect::SHUTDOWN)
    }

    fn set_state(&self, _: ConnectionState) {}
}

/// Extracts the disconnect reason from the result of a loop that never returns `Ok`.
fn into_disconnect(result: Result<Infallible, Disconnect>) -> Disconnect {
    let Err(disconnect) = result;
    disconnect
}
