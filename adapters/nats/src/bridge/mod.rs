//! Routes between existing servers and weida. Floor 5.
//!
//! | File | Job |
//! | --- | --- |
//! | `names`, `headers` | the NATS name space; headers to metadata and back |
//! | `settle` | what an outcome means to a consumer or requester, and answers of the server to weida |
//! | `source` | subjects, streams and buckets into routes |
//! | `sink` | routes to subjects, streams, buckets and responders |

mod headers;
mod names;
mod settle;
mod sink;
mod source;

use std::convert::Infallible;
use std::future::pending;

use tokio_util::sync::CancellationToken;
use weida_bridge::{Direction, FabricError, RouteId};

pub use self::names::{NATS, reserved_subjects};

pub(crate) use self::sink::sink;
use self::sink::{Errands, Write};
pub(crate) use self::source::source;
use self::source::{Consume, Read, Watch};
use crate::client::{End, Role, Seat, Wire};

/// What one connection does.
pub(crate) enum Work {
    /// Shows that the broker is there.
    Nothing(Idle),
    /// Reads a subject.
    Read(Read),
    /// Reads a stream.
    Consume(Box<Consume>),
    /// Reads a bucket.
    Watch(Watch),
    /// Writes to subjects.
    Write(Write),
    /// Writes, asks or stores, with an answer for each.
    Errands(Errands),
}

/// A route that the fabric does not know as the configuration does.
#[derive(Debug)]
pub(crate) struct Unknown {
    pub(crate) route: RouteId,
    pub(crate) source: FabricError,
}

impl Work {
    /// Its route, and which end of it this is.
    pub(crate) fn route(&self) -> Option<(RouteId, Direction)> {
        let (route, end) = match self {
            Self::Nothing(_) => return None,
            Self::Read(role) => (role.route(), Direction::Ingress),
            Self::Consume(role) => (role.route(), Direction::Ingress),
            Self::Watch(role) => (role.route(), Direction::Ingress),
            Self::Write(role) => (role.route(), Direction::Egress),
            Self::Errands(role) => (role.route(), Direction::Egress),
        };
        Some((route.clone(), end))
    }
}

/// A connection without a route.
pub(crate) struct Idle;

impl Role for Idle {
    async fn serve(&mut self, wire: &mut Wire, seat: &Seat, stop: &CancellationToken) -> End {
        let serves = seat.attend(wire, stop.cancelled());
        serves.await.map_or_else(|end| end, |()| End::SHUTDOWN)
    }

    async fn idle(&mut self) -> Infallible {
        pending().await
    }
}
