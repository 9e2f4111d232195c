//! Routes to and from a broker that speaks 0-9-1.
//!
//! | File | Job |
//! | --- | --- |
//! | `properties` | properties of a message to metadata and back |
//! | `source` | a queue into its route |
//! | `side_publisher` | what such a route publishes itself: replies, dead letters |
//! | `sink`, `requests` | a route to its exchange, and the answers that come back |

mod properties;
mod requests;
mod side_publisher;
mod sink;
mod source;

use weida_bridge::Reach;

pub(crate) use self::side_publisher::SidePublisher;
pub(crate) use self::sink::{Sink, stores};
pub(crate) use self::source::Source;
use crate::amqp091::Fault;

/// What an error at the broker means for those who look at the route.
fn reach_of(fault: &Fault) -> Reach {
    match fault.code() {
        Some(404) => Reach::Broken("the queue or exchange does not exist on the broker"),
        Some(403) => Reach::Broken("the broker denied access to the queue or exchange"),
        Some(405) => Reach::Away("the queue is locked by another connection"),
        Some(406) => {
            Reach::Broken("the queue or exchange already exists with different properties")
        }
        Some(_) => Reach::Away("the broker closed the channel with an error"),
        None => Reach::Away("the broker did not respond in time"),
    }
}
