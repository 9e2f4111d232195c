//! From a route to a server.
//!
//! | File | Job |
//! | --- | --- |
//! | `encode` | builds the subject and headers of a message |
//! | `inbox` | the replies to publishes |
//! | `outbox` | the deliveries that a publisher holds |
//! | `publisher` | publishes to subjects, streams and buckets |
//! | `stream` | the acknowledgements of a stream or bucket |
//! | `requester` | sends requests and gets values from a bucket |

mod encode;
mod inbox;
mod outbox;
mod publisher;
mod requester;
mod stream;

use weida_bridge::{Fabric, FabricError};

pub(super) use self::publisher::Publisher;
pub(super) use self::requester::Requester;
use super::Work;
use crate::client::{Broker, BrokerSink, Target};

/// Attaches a sink to its route.
pub(crate) fn sink(
    fabric: &dyn Fabric,
    broker: &Broker,
    config: &BrokerSink,
) -> Result<Work, FabricError> {
    let sink = fabric.sink(&config.route.id)?;
    Ok(match &config.to {
        Target::Subject | Target::Stream(_) | Target::Put { .. } => {
            Work::Publish(Box::new(Publisher::new(broker, config, sink)))
        }
        Target::Ask(_) | Target::Get { .. } => {
            Work::Request(Box::new(Requester::new(broker, config, sink)))
        }
    })
}
