//! Connects routes to NATS servers.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `names` | subject syntax and reserved names |
//! | `headers` | conversion between NATS headers and envelope headers |
//! | `settle` | conversion between outcomes and service errors |
//! | `source` | route sources for subjects, streams and buckets |
//! | `sink` | route sinks for subjects, streams, buckets and responders |

mod headers;
mod names;
mod settle;
mod sink;
mod source;

use std::convert::Infallible;

use weida_bridge::ConnectionState;
use weida_net::Disconnect;

pub use self::names::NATS;
pub(crate) use self::names::reserved_subjects;

pub(crate) use self::sink::sink;
use self::sink::{Publisher, Requester};
pub(crate) use self::source::source;
use self::source::{BucketSource, StreamSource, SubjectSource};
use crate::client::{ConnectionContext, ConnectionHandler, LibraryConnection};

/// The handler of one connection.
pub(crate) enum RouteHandler {
    /// Only reports whether the broker is reachable.
    Idle(IdleHandler),
    /// Reads a subject.
    Subscribe(Box<SubjectSource>),
    /// Reads a stream.
    Consume(Box<StreamSource>),
    /// Reads a bucket.
    Watch(Box<BucketSource>),
    /// Publishes to subjects, a stream or a bucket.
    Publish(Box<Publisher>),
    /// Sends requests, or gets values from a bucket.
    Request(Box<Requester>),
}

/// A connection without a route.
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

/// Returns the error of a loop that can only end with one.
fn into_disconnect(result: Result<Infallible, Disconnect>) -> Disconnect {
    let Err(disconnect) = result;
    disconnect
}
