//! Route sources that read from a NATS server.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `convert` | converts a NATS message into an envelope |
//! | `subscribe` | reads core subjects and replies to requesters |
//! | `fetcher` | sends pull requests to a consumer |
//! | `consume` | reads a durable consumer, acknowledging after the route |
//! | `watch` | reads the values of a bucket |

mod consume;
mod convert;
mod fetcher;
mod subscribe;
mod watch;

use weida_bridge::RouteTableError;
use weida_bridge::adapter::{ComponentContext, RouteEndSpec};

use self::consume::StreamSource;
use self::convert::Converter;
use self::subscribe::SubjectSource;
use self::watch::BucketSource;
use crate::client::{Broker, ConsumerSpec, RouteHandler};
use crate::config::SourceConfig;

/// Attaches a source to its route.
pub(crate) fn source(
    cx: &ComponentContext,
    broker: &Broker,
    endpoint: &RouteEndSpec<SourceConfig>,
) -> Result<Box<dyn RouteHandler>, RouteTableError> {
    let (config, route) = (&endpoint.config, endpoint.spec.source_route());
    let source = cx.source(&route.id)?;
    let converter = Converter::new(broker, &route, config.queue.as_ref());
    let domain = broker.nats.jetstream_domain.as_deref().map(Box::from);
    Ok(if let Some(bucket) = &config.bucket {
        let keys = config.watched_keys();
        Box::new(BucketSource::new(bucket, keys, domain, converter, source))
    } else if let Some(spec) = ConsumerSpec::new(endpoint, cx.process.gateway_id) {
        Box::new(StreamSource::new(&route, spec, domain, converter, source))
    } else {
        Box::new(SubjectSource::new(endpoint, converter, source))
    })
}
