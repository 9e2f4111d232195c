//! Finds the backlog and the losses that belong to an alarm.

use std::collections::HashMap;

use weida_engine::adapter::{OwnPath, QueueKind};

use super::history::Impact;
use super::{Alarm, AlarmCode, GatewayState};
use crate::route::RouteHandle;

/// Returns the number of messages that wait in a route or are in flight.
pub(super) fn backlog(route: &RouteHandle) -> u64 {
    let counters = route.engine().counters();
    // What the writer of a path has in flight waits at its readers.
    if route.config().sink.own_path == Some(OwnPath::Published) {
        counters.queued
    } else {
        counters.queued + counters.in_flight
    }
}

/// Returns whether one of a route's ends is at the broker or listener `name`.
fn is_at(route: &RouteHandle, name: &str) -> bool {
    let config = route.config();
    let mut ends = config.from.iter().chain([&config.to]);
    ends.any(|end| *end.instance == *name)
}

impl GatewayState {
    /// Returns the number of messages in the queues whose path `is_selected`.
    pub(super) fn queued_messages(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        let all = self.queues().all();
        let queues = all.iter().flat_map(|queue| queue.describe());
        // A subscription's messages are also in the total of its path.
        let queues = queues.filter(|queue| queue.kind != QueueKind::Subscription);
        let selected = queues.filter(|queue| is_selected(&queue.path));
        selected.map(|queue| queue.messages).sum()
    }

    /// Returns how many messages were lost in the queues of each route that fills some, by name.
    pub(crate) fn queue_losses(&self) -> HashMap<String, u64> {
        let all = self.queues().all();
        let queues = all.iter().flat_map(|queue| queue.describe());
        let mut by_route = HashMap::new();
        for queue in queues.filter(|queue| queue.kind != QueueKind::Subscription) {
            for route in queue.routes {
                *by_route.entry(route).or_default() += queue.dropped + queue.expired;
            }
        }
        by_route
    }

    /// Returns the impact of an alarm in the last `samples` samples.
    pub(super) fn impact(&self, alarm: &Alarm, samples: u64) -> Impact {
        let subject = &*alarm.subject;
        let affects_all = matches!(alarm.code, AlarmCode::DiskFull | AlarmCode::StoreFailing)
            || (alarm.code == AlarmCode::StoreFull && subject == "store");
        let is_outage = matches!(alarm.code, AlarmCode::BrokerDown | AlarmCode::ComponentDown);
        let mut impact = Impact {
            backlog: 0,
            lost: self.monitor().lost_elsewhere(subject, samples),
        };
        for route in self.routes().iter() {
            let is_affected = if is_outage {
                is_at(route, subject)
            } else {
                affects_all || route.name().as_str() == subject
            };
            if is_affected {
                let own = self.monitor().route_impact(route.id(), samples);
                impact.backlog += own.backlog;
                impact.lost += own.lost;
            }
        }
        if subject.starts_with('/') {
            impact.backlog += self.queued_messages(|path| path == subject);
        }
        impact
    }

    /// Returns the broker whose outage explains why the route of `alarm` waits. `since` is the start
    /// of the wait, in seconds since the Unix epoch.
    pub(super) fn outage_behind(&self, alarm: &Alarm, since: u64) -> Option<String> {
        if !matches!(
            alarm.code,
            AlarmCode::RouteStuck | AlarmCode::MessagesWaiting
        ) {
            return None;
        }
        let routes = self.routes();
        let route = routes
            .iter()
            .find(|route| route.name().as_str() == alarm.subject)?;
        let mut brokers = self.past().brokers_down_since(since).into_iter();
        brokers.find(|broker| is_at(route, broker))
    }
}
