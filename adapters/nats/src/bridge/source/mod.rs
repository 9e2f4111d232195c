//! From a server into a route.
//!
//! | File | Job |
//! | --- | --- |
//! | `convert` | turns a NATS message into an envelope |
//! | `subscribe` | a subject: messages into a route, and replies to requesters |
//! | `fetcher` | how a consumer is asked for messages |
//! | `consume` | a durable consumer: messages into a route, acknowledged last |
//! | `watch` | the values of a bucket into a route |

mod consume;
mod convert;
mod fetcher;
mod subscribe;
mod watch;

use weida_bridge::{Fabric, FabricError};

pub(super) use self::consume::Consumer;
use self::convert::Converter;
pub(super) use self::subscribe::Subscriber;
pub(super) use self::watch::Watch;
use super::Work;
use crate::client::{Broker, BrokerSource, Origin};

/// Attaches a source to its route.
pub(crate) fn source(
    fabric: &dyn Fabric,
    broker: &Broker,
    config: &BrokerSource,
) -> Result<Work, FabricError> {
    let route = &config.route;
    let source = fabric.source(&route.id)?;
    let converter = Converter::new(broker, config);
    let domain = broker.jetstream_domain.clone();
    Ok(match &config.from {
        Origin::Subject(origin) => {
            Work::Subscribe(Box::new(Subscriber::new(route, origin, converter, source)))
        }
        Origin::Stream(origin) => Work::Consume(Box::new(Consumer::new(
            route, origin, domain, converter, source,
        ))),
        Origin::Bucket { bucket, keys } => Work::Watch(Box::new(Watch::new(
            bucket, keys, domain, converter, source,
        ))),
    })
}
