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

use weida_bridge::FabricError;
use weida_bridge::adapter::{ComponentContext, RouteEndSpec};

pub(super) use self::consume::Consumer;
use self::convert::Converter;
pub(super) use self::subscribe::Subscriber;
pub(super) use self::watch::Watch;
use super::Work;
use crate::client::{Broker, StreamOrigin};
use crate::config::SourceConfig;

/// Attaches a source to its route.
pub(crate) fn source(
    cx: &ComponentContext,
    broker: &Broker,
    end: &RouteEndSpec<SourceConfig>,
) -> Result<Work, FabricError> {
    let (config, route) = (&end.config, end.spec.source_route());
    let source = cx.source(&route.id)?;
    let converter = Converter::new(broker, &route, config.queue.as_ref());
    let domain = broker.nats.jetstream_domain.as_deref().map(Box::from);
    Ok(if let Some(bucket) = &config.bucket {
        let keys = config.watched_keys();
        Work::Watch(Box::new(Watch::new(
            bucket, keys, domain, converter, source,
        )))
    } else if let Some(origin) = StreamOrigin::new(end, cx.process.gateway_id) {
        Work::Consume(Box::new(Consumer::new(
            &route, origin, domain, converter, source,
        )))
    } else {
        Work::Subscribe(Box::new(Subscriber::new(end, converter, source)))
    })
}
