//! Exports the `route_*` metrics. The engines count in plain integers, which each scrape reads.

use std::fmt;
use std::sync::{Arc, Weak};

use prometheus_client::encoding::EncodeMetric;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::time::Instant;
use weida_engine::Counters;
use weida_engine::adapter::LoopKind;
use weida_engine::metrics::{
    self, Collector, CopyDropCause, DescriptorEncoder, Metric, RefusedCause, ReportLossCause,
    RetryCause, RouteState,
};

use super::GatewayState;
use crate::route::RouteHandle;

/// The collector for all routes of a process.
#[derive(Debug)]
pub(super) struct RouteMetrics(pub(super) Weak<GatewayState>);

impl Collector for RouteMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(state) = self.0.upgrade() else {
            return Ok(());
        };
        // Take one snapshot of each route's counters, so that they are consistent with each other
        // within a scrape.
        let snapshot = |route: &Arc<RouteHandle>| (Arc::clone(route), route.engine().counters());
        let routes: Vec<_> = state.routes().iter().map(snapshot).collect();
        if routes.is_empty() {
            return Ok(());
        }
        let mut writer = RouteEncoder { encoder, routes };
        writer.write_totals()?;
        writer.write_causes()?;
        writer.write_gauges(Instant::now())?;
        writer.write_per_route(&metrics::ROUTE_LATENCY, |route, _| route.engine().latency())?;
        writer.write_per_route(&metrics::ROUTE_ATTEMPT, |route, _| {
            route.engine().attempt_time()
        })
    }
}

type ReadCounter = fn(&RouteHandle, &Counters) -> u64;

struct RouteEncoder<'a> {
    encoder: DescriptorEncoder<'a>,
    routes: Vec<(Arc<RouteHandle>, Counters)>,
}

impl RouteEncoder<'_> {
    fn write_totals(&mut self) -> fmt::Result {
        let totals: [(Metric, ReadCounter); 13] = [
            (metrics::ROUTE_RECEIVED, |_, counters| counters.received),
            (metrics::ROUTE_RECEIVED_BYTES, |_, counters| {
                counters.received_bytes
            }),
            (metrics::ROUTE_DELIVERED, |_, counters| counters.delivered),
            (metrics::ROUTE_DELIVERED_BYTES, |_, counters| {
                counters.delivered_bytes
            }),
            (metrics::ROUTE_FILTERED, |_, counters| counters.filtered),
            (metrics::ROUTE_EXPIRED, |_, counters| counters.expired),
            (metrics::ROUTE_INDETERMINATE, |_, counters| {
                counters.indeterminate
            }),
            (metrics::ROUTE_REQUEUED, |_, counters| counters.requeued),
            (metrics::ROUTE_DUPLICATES_POSSIBLE, |_, counters| {
                counters.duplicates_possible
            }),
            (metrics::ROUTE_DUPLICATES_SUPPRESSED, |_, counters| {
                counters.duplicates_suppressed
            }),
            (metrics::NAMES_RESPELLED, |route, _| {
                route.stats().names_respelled()
            }),
            (metrics::ROUTE_REDIALS, |route, _| {
                route.stats().reconnects()
            }),
            (metrics::ROUTE_DEAD_LETTERS_REMOVED, |route, _| {
                route.dead_letters().map_or(0, |queue| queue.evicted())
            }),
        ];
        totals.iter().try_for_each(|(metric, read)| {
            self.write_per_route(metric, |route, counters| {
                ConstCounter::new(read(route, counters))
            })
        })
    }

    fn write_causes(&mut self) -> fmt::Result {
        self.write_by_cause(&metrics::ROUTE_DROPPED, |_, counters| {
            let causes = counters.dropped.iter();
            causes
                .map(|(cause, count)| (cause.as_str(), count))
                .collect()
        })?;
        self.write_by_cause(&metrics::ROUTE_DEAD_LETTERED, |_, counters| {
            let causes = counters.dead_lettered.iter();
            causes
                .map(|(cause, count)| (cause.as_str(), count))
                .collect()
        })?;
        self.write_by_cause(&metrics::ROUTE_RETRIES, |_, counters| {
            let read = |cause: &RetryCause| (cause.as_str(), counters.retries(*cause));
            RetryCause::ALL.iter().map(read).collect()
        })?;
        self.write_by_cause(&metrics::ROUTE_REFUSED, |route, _| {
            let read = |cause: &RefusedCause| (cause.as_str(), route.stats().rejections(*cause));
            RefusedCause::ALL.iter().map(read).collect()
        })?;
        self.write_by_cause(&metrics::LOOP_SUPPRESSED, |route, _| {
            let read = |kind: LoopKind| (kind.as_str(), route.stats().loops(kind));
            LoopKind::ALL.map(read).into()
        })?;
        self.write_by_cause(&metrics::ROUTE_REPORTS_LOST, |route, _| {
            let read = |cause: &ReportLossCause| (cause.as_str(), route.reports().lost(*cause));
            ReportLossCause::ALL.iter().map(read).collect()
        })?;
        self.write_by_cause(&metrics::ROUTE_COPIES_DROPPED, |route, _| {
            let topics = route.topic_drops();
            let read = |cause: &CopyDropCause| {
                let counts = topics.iter().map(|topic| topic.count(*cause));
                (cause.as_str(), counts.sum())
            };
            CopyDropCause::ALL.iter().map(read).collect()
        })
    }

    /// Writes a counter for each cause that has occurred. Most never do.
    fn write_by_cause(
        &mut self,
        metric: &Metric,
        read: fn(&RouteHandle, &Counters) -> Vec<(&'static str, u64)>,
    ) -> fmt::Result {
        self.write_labelled(metric, |route, counters| {
            let causes = read(route, counters).into_iter();
            causes
                .filter(|(_, count)| *count > 0)
                .map(|(cause, count)| (cause, ConstCounter::new(count)))
                .collect()
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
    fn write_gauges(&mut self, now: Instant) -> fmt::Result {
        let levels: [(Metric, ReadCounter); 5] = [
            (metrics::ROUTE_IN_FLIGHT, |_, counters| counters.in_flight),
            (metrics::ROUTE_QUEUED, |_, counters| counters.queued),
            (metrics::ROUTE_QUEUED_BYTES, |_, counters| {
                counters.queued_bytes
            }),
            (metrics::ROUTE_SPOOLED_BYTES, |_, counters| {
                counters.spooled_bytes
            }),
            (metrics::ROUTE_DEAD_LETTERS, |route, _| {
                route
                    .dead_letters()
                    .map_or(0, |queue| queue.size().0 as u64)
            }),
        ];
        for (metric, read) in levels {
            self.write_per_route(&metric, |route, counters| {
                ConstGauge::new(read(route, counters) as f64)
            })?;
        }
        self.write_per_route(&metrics::ROUTE_OLDEST_AGE, |route, _| {
            ConstGauge::new(route.oldest_age(now).as_secs_f64())
        })?;
        let mut lags = metrics::ROUTE_LAG.describe(&mut self.encoder)?;
        for (route, _) in &self.routes {
            if let Some(lag) = route.engine().source_lag() {
                let labels = [("route", route.name().as_str())];
                ConstGauge::new(lag as f64).encode(lags.encode_family(&labels)?)?;
            }
        }
        self.write_per_route(&metrics::ROUTE_MISSED, |route, _| {
            ConstCounter::new(route.engine().gaps().map_or(0, |gaps| gaps.messages))
        })?;
        self.write_per_route(&metrics::ROUTE_DIFFERENCE, |_, counters| {
            ConstGauge::new(counters.difference() as f64)
        })?;
        let flag = |is_set: bool| ConstGauge::new(f64::from(is_set));
        self.write_labelled(&metrics::ROUTE_STATE, |route, _| {
            let (current, _) = route.state(now);
            let read = |state: &RouteState| (state.as_str(), flag(*state == current));
            RouteState::ALL.iter().map(read).collect()
        })
    }

    /// Writes a metric with one series per route.
    fn write_per_route<T: EncodeMetric>(
        &mut self,
        metric: &Metric,
        read: impl Fn(&RouteHandle, &Counters) -> T,
    ) -> fmt::Result {
        let mut family = metric.describe(&mut self.encoder)?;
        for (route, counters) in &self.routes {
            let labels = [("route", route.name().as_str())];
            read(route, counters).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    /// Writes a metric with two labels. `read` returns a series for each value of the second one.
    fn write_labelled<T: EncodeMetric>(
        &mut self,
        metric: &Metric,
        read: impl for<'r> Fn(&'r RouteHandle, &Counters) -> Vec<(&'r str, T)>,
    ) -> fmt::Result {
        let mut family = metric.describe(&mut self.encoder)?;
        for (route, counters) in &self.routes {
            for (value, series) in read(route, counters) {
                let labels = [("route", route.name().as_str()), (metric.labels[1], value)];
                series.encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
