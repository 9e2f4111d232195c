//! The sources of an earlier configuration, until their messages have finished.

use std::task::Context;

use weida_engine::{Ack, AckTag};

use super::message::Disposition;
use super::route::BrokerRouteSource;
use crate::routes::client::requests::BrokerRequests;

/// How far a source of an earlier configuration has returned its messages to the broker.
///
/// ```text
/// No -- reconnect --> Queued -- next poll --> InFlight
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recall {
    No,
    /// The next poll returns the queued messages, before the broker redelivers them.
    Queued,
    /// Only messages in flight remain. One that fails needs another reconnect.
    InFlight,
}

struct RetiredSource {
    source: BrokerRouteSource,
    recall: Recall,
}

impl RetiredSource {
    /// Returns whether the broker redelivers this source's messages to `current`, where they must
    /// not overtake those that are still in flight here.
    fn precedes(&self, current: &BrokerRouteSource) -> bool {
        let is_same_route = self.source.config.route.id == current.config.route.id;
        self.recall != Recall::No && is_same_route && current.defers_acks()
    }

    /// Returns whether this source keeps messages that must enter the route before those of
    /// `later`.
    fn has_backlog_for(&self, later: &BrokerRouteSource) -> bool {
        let is_same_route = self.source.config.route.id == later.config.route.id;
        self.recall == Recall::No && is_same_route && self.source.handle.backlog() > 0
    }
}

/// The sources of routes that a reload has changed or removed. They get no new messages.
#[derive(Default)]
pub(super) struct RetiredSources(Vec<RetiredSource>);

impl RetiredSources {
    /// Keeps `source` for as long as it has messages.
    pub(super) fn add(&mut self, source: BrokerRouteSource) {
        if !source.is_idle() {
            let recall = Recall::No;
            self.0.push(RetiredSource { source, recall });
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &BrokerRouteSource> {
        self.0.iter().map(|retired| &retired.source)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the queued messages to the broker, which redelivers them to the current routes.
    pub(super) fn recall(&mut self) {
        for retired in &mut self.0 {
            retired.source.handle.recall();
            retired.recall = Recall::Queued;
        }
    }

    /// Returns whether `current` must wait for messages of its earlier configuration.
    pub(super) fn holds_back(&self, current: &BrokerRouteSource) -> bool {
        let mut all = self.0.iter();
        all.any(|retired| {
            retired.has_backlog_for(current)
                || (retired.source.handle.outstanding() > 0 && retired.precedes(current))
        })
    }

    /// Polls every source, and removes those that have finished. Returns whether anything changed.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        acks: &mut Vec<Ack>,
        requests: &mut BrokerRequests,
        settle: &mut impl FnMut(AckTag, Disposition),
        current: &mut [BrokerRouteSource],
    ) -> bool {
        let mut changed = false;
        for index in 0..self.0.len() {
            let (earlier, rest) = self.0.split_at_mut(index);
            let retired = &mut rest[0];
            if earlier
                .iter()
                .any(|other| other.has_backlog_for(&retired.source))
            {
                continue;
            }
            let mut is_returned = false;
            let mut observe = |tag, disposition| {
                is_returned |= disposition == Disposition::Requeue;
                settle(tag, disposition);
            };
            changed |= retired.source.poll(cx, acks, requests, &mut observe);
            match retired.recall {
                Recall::Queued => retired.recall = Recall::InFlight,
                // The broker has already redelivered the messages after this one. They must go back
                // too, or they would overtake it.
                Recall::InFlight if is_returned => {
                    for successor in current.iter_mut().filter(|source| retired.precedes(source)) {
                        successor.recall();
                    }
                }
                Recall::No | Recall::InFlight => {}
            }
        }
        self.0.retain(|retired| !retired.source.is_idle());
        changed
    }
}
