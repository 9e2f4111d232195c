//! The one account of lost messages, which feeds the total, the chart and `messages_dropped`.
//!
//! A route counts its losses with its outcomes. Every other part counts them in
//! [`MetricsScope::loss_counter`].

use std::collections::HashMap;
use std::sync::Arc;

use weida_engine::RouteId;
use weida_engine::metrics::{Labels, LossCause, MetricsScope, label};

use super::GatewayState;
use crate::route::RouteShared;

/// A route, listener, broker or queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Part {
    /// The key of its metric label, such as `listener`.
    pub(super) kind: &'static str,
    pub(super) name: Arc<str>,
}

impl Part {
    pub(super) fn is_route(&self) -> bool {
        self.kind == label::ROUTE
    }
}

/// Messages that one part has lost for one cause since the previous sample.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) part: Part,
    pub(super) cause: LossCause,
    pub(super) messages: u64,
    /// Whether they are requests, whose senders get an error.
    pub(super) are_requests: bool,
}

/// Reads the counters of all parts.
#[derive(Debug, Default)]
pub(super) struct LossLedger {
    /// The routes by name. A removed one stays until it has drained.
    routes: HashMap<RouteId, WatchedRoute>,
    /// The messages lost since startup.
    pub(super) total: u64,
}

#[derive(Debug)]
struct WatchedRoute {
    shared: Arc<RouteShared>,
    carries_requests: bool,
    /// Owns the route's series.
    scope: MetricsScope,
}

impl LossLedger {
    /// Returns the losses since the previous call.
    pub(super) fn sample(&mut self, state: &GatewayState) -> Vec<Loss> {
        let mut losses = self.sample_routes(state);
        losses.extend(sample_other_parts(state.metrics()));
        self.total += losses.iter().map(|loss| loss.messages).sum::<u64>();
        losses
    }

    fn sample_routes(&mut self, state: &GatewayState) -> Vec<Loss> {
        let mut losses = Vec::new();
        let mut previous = std::mem::take(&mut self.routes);
        for route in state.routes().iter() {
            let name = route.name();
            let scope = match previous.remove(name) {
                Some(known) => known.scope,
                None => state
                    .metrics()
                    .child()
                    .with_label(label::ROUTE, name.as_str()),
            };
            let watched = WatchedRoute {
                shared: Arc::clone(route.shared()),
                carries_requests: route.config().route.is_request,
                scope,
            };
            watched.take_losses(name, &mut losses);
            self.routes.insert(name.clone(), watched);
        }
        for (name, removed) in previous {
            // Check this first, so that the route cannot lose a message after its last sample.
            let has_drained = removed.shared.is_stopped();
            removed.take_losses(&name, &mut losses);
            let mut current = self.routes.values();
            let is_renamed = current.any(|route| Arc::ptr_eq(&route.shared, &removed.shared));
            if !has_drained && !is_renamed {
                self.routes.insert(name, removed);
            }
        }
        losses
    }
}

fn sample_other_parts(metrics: &MetricsScope) -> impl Iterator<Item = Loss> {
    let increases = metrics.take_losses().into_iter();
    increases.filter_map(|(labels, messages)| {
        let (part, cause) = parse(&labels).filter(|(part, _)| !part.is_route())?;
        Some(Loss {
            part,
            cause,
            messages,
            are_requests: false,
        })
    })
}

impl WatchedRoute {
    fn take_losses(&self, name: &RouteId, losses: &mut Vec<Loss>) {
        for (cause, messages) in self.shared.take_losses().iter() {
            self.scope.loss_counter(cause).inc_by(messages);
            losses.push(Loss {
                part: Part {
                    kind: label::ROUTE,
                    name: name.as_str().into(),
                },
                cause,
                messages,
                are_requests: self.carries_requests,
            });
        }
    }
}

/// Reads the labels of a series of `messages_lost_total`, whose cause comes last.
fn parse(labels: &Labels) -> Option<(Part, LossCause)> {
    let [.., (kind, name), (_, cause)] = labels.as_slice() else {
        return None;
    };
    let part = Part {
        kind,
        name: name.as_ref().into(),
    };
    let cause = LossCause::all().find(|known| known.as_str() == cause)?;
    Some((part, cause))
}

#[cfg(test)]
mod tests {
    use tokio::time::{Duration, Instant};

    use super::*;
    use crate::monitor::{AlarmCode, HistoryRange};

    #[test]
    fn losses_of_a_part_that_is_removed_between_two_samples_are_counted() {
        let state = GatewayState::new("test".into(), None, MetricsScope::default());
        for expected in [5, 10] {
            let listener = state.metrics().child().with_label("listener", "devices");
            listener.loss_counter(LossCause::SessionEnded).inc_by(5);
            drop(listener);
            state.sample(Instant::now());
            assert_eq!(state.monitor().lost(), expected);
        }
        assert!(!state.render_metrics().unwrap().contains("devices\",cause"));
    }

    #[tokio::test(start_paused = true)]
    async fn every_cause_is_charted_and_only_unexpected_ones_raise_the_alarm() {
        for cause in LossCause::all() {
            let state = GatewayState::new("test".into(), None, MetricsScope::default());
            let start = Instant::now();
            let sample = |second| state.sample(start + Duration::from_secs(second));
            sample(0);
            // A reload removes the listener, and a later one adds it again.
            for (second, messages) in [(1, 7), (2, 3)] {
                let listener = state.metrics().child().with_label("listener", "devices");
                listener.loss_counter(cause).inc_by(messages);
                sample(second);
            }
            sample(3);
            assert_eq!(state.monitor().lost(), 10);
            let charted = state.monitor().series(None, HistoryRange::FifteenMinutes);
            let charted = Vec::from_iter(charted.lost.iter().map(|lost| (lost.ago, lost.messages)));
            assert_eq!(charted, [(2, 7), (1, 3)]);

            let dropped = || {
                let mut alarms = state.monitor().alarms().into_iter();
                let alarm = alarms.find(|alarm| alarm.code == AlarmCode::MessagesDropped)?;
                Some(format!("{}: {}", alarm.subject, alarm.message))
            };
            let expected = format!("devices: dropped messages: 10 ({})", cause.as_str());
            assert_eq!(dropped(), (!cause.is_expected()).then_some(expected));
            sample(2 + 5 * 60);
            assert_eq!(dropped(), None);
        }
    }
}
