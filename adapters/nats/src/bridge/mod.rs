//! Routes between existing servers and weida. Floor 5.
//!
//! | File | Job |
//! | --- | --- |
//! | `names`, `headers` | the NATS name space; headers to metadata and back |
//! | `settle` | outcomes of requests, both ways |
//! | `source` | subjects, streams and buckets into routes |
//! | `sink` | routes to subjects, streams, buckets and responders |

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
use self::source::{Consumer, Subscriber, Watch};
use crate::client::{Role, Seat, Wire};

/// What one connection does.
pub(crate) enum Work {
    /// Shows that the broker is there.
    Nothing(Idle),
    /// Reads a subject.
    Subscribe(Box<Subscriber>),
    /// Reads a stream.
    Consume(Box<Consumer>),
    /// Reads a bucket.
    Watch(Box<Watch>),
    /// Publishes to subjects, a stream or a bucket.
    Publish(Box<Publisher>),
    /// Sends requests, or gets values from a bucket.
    Request(Box<Requester>),
}

/// A connection without a route.
pub(crate) struct Idle;

impl Role for Idle {
    type Connection = Wire;

    async fn serve(&mut self, mut wire: Wire, seat: &Seat) -> Disconnect {
        let serves = seat.attend(&mut wire, seat.stop.cancelled());
        serves
            .await
            .map_or_else(|end| end, |()| Disconnect::SHUTDOWN)
    }

    fn set_state(&self, _: ConnectionState) {}
}

/// Returns how a loop ended that only ends with an error.
fn ended(result: Result<Infallible, Disconnect>) -> Disconnect {
    let Err(end) = result;
    end
}
