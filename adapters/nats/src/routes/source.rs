//! Route sources that read from a NATS server.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `convert` | converts a NATS message into an envelope |
//! | `subscribe` | reads core subjects and replies to requesters |
//! | `later_replies` | keeps the further replies to requests across a reload |
//! | `fetcher` | sends pull requests to a consumer |
//! | `losses` | decides how to continue when a message ends the connection |
//! | `consume` | reads a durable consumer, acknowledging after the route |
//! | `watch` | reads the values of a bucket |

mod advisory;
mod consume;
mod convert;
mod fetcher;
mod later_replies;
mod losses;
mod subscribe;
mod watch;

use weida_engine::RouteTableError;
use weida_engine::adapter::source_state::{LastSeenRow, SourceState, StateRecorder, row_key};
use weida_engine::adapter::{ComponentContext, Retirement, RouteEndSpec};
use weida_net::StartOrder;

use self::consume::StreamSource;
use self::convert::Converter;
use self::later_replies::LaterRepliesByRoute;
use self::subscribe::SubjectSource;
use self::watch::{BucketSource, ForwardedKeys};
use crate::client::{Broker, ConsumerSpec, RouteHandler};
use crate::config::SourceConfig;

/// Attaches a source to its route.
pub(crate) fn source(
    cx: &ComponentContext,
    broker: &Broker,
    endpoint: &RouteEndSpec<SourceConfig>,
) -> Result<Box<dyn RouteHandler>, RouteTableError> {
    let config = &endpoint.config;
    let route = endpoint.spec.source_route();
    let source = cx.source(&route.id)?;
    let converter = Converter::new(broker, &route, config.queue.as_ref());
    let api = broker.nats.api_prefix();
    let recorder = StateRecorder::new(cx, &route, &broker.name, &broker.urls);
    Ok(if let Some(bucket) = &config.bucket {
        let keys = config.watched_keys();
        let is_two_way = config.is_two_way;
        // The route that writes to a two-way bucket restores its vanished keys.
        let forwarded = if is_two_way {
            ForwardedKeys::disabled()
        } else {
            let row_prefix = row_key(&route.id, &["bucket", &broker.name, bucket]);
            let state = SourceState::Stored(format!("the forwarded keys of bucket {bucket:?}"));
            ForwardedKeys::new(cx.process.store.clone(), row_prefix).reported_as(recorder, state)
        };
        Box::new(BucketSource::new(
            bucket, keys, api, is_two_way, forwarded, converter, source,
        ))
    } else if let Some(spec) = ConsumerSpec::new(endpoint, cx.process.gateway_id) {
        let last_seen = LastSeenRow::new(cx, &route.id, "jetstream");
        Box::new(StreamSource::new(
            &route, spec, api, converter, source, recorder, last_seen,
        ))
    } else {
        let retiring = cx.shared::<Retirement>().token();
        let later_replies = cx
            .shared::<LaterRepliesByRoute>()
            .get(&broker.name, &route.id);
        let subscription = format!("{} {:?}", route.id, config.distinct_subjects());
        let start = cx.shared::<StartOrder>().source(&broker.pool, subscription);
        Box::new(SubjectSource::new(
            endpoint,
            converter,
            source,
            later_replies,
            retiring,
            start,
        ))
    })
}
