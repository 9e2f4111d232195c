//! A queue's figures and operations for the admin API and the metrics.

use tokio::time::Instant;
use weida_bridge::adapter::{QueueControl, QueueInfo, QueueKind};
use weida_bridge::metrics::{Counter, FloatGauge, Gauge, MetricsScope};

use super::Queue;
use super::state::{GroupId, subscription_path};
use crate::metrics;

pub(super) struct QueueMetrics {
    pub(super) acknowledged: Counter,
    pub(super) returned: Counter,
    pub(super) refused: Counter,
    pub(super) expired: Counter,
    dropped: Counter,
    /// Messages, bytes, unacknowledged messages, consumers and subscriptions.
    gauges: [Gauge; 5],
    oldest_age: FloatGauge,
    /// Keeps the series exported.
    _scope: MetricsScope,
}

impl QueueMetrics {
    pub(super) fn new(parent: &MetricsScope, path: &str) -> Self {
        use crate::metrics::{BYTES, CONSUMERS, MESSAGES, SUBSCRIPTIONS, UNACKNOWLEDGED};

        let scope = parent.child().with_label("queue", path);
        let gauges = [MESSAGES, BYTES, UNACKNOWLEDGED, CONSUMERS, SUBSCRIPTIONS];
        Self {
            acknowledged: scope.counter(&metrics::ACKNOWLEDGED),
            returned: scope.counter(&metrics::RETURNED),
            refused: scope.counter(&metrics::REFUSED),
            expired: scope.counter(&metrics::EXPIRED),
            dropped: scope.counter(&metrics::DROPPED),
            gauges: gauges.map(|metric| scope.gauge(&metric)),
            oldest_age: scope.float_gauge(&metrics::OLDEST_AGE),
            _scope: scope,
        }
    }
}

impl Queue {
    pub(super) fn refresh_metrics(&self) {
        let (state, metrics) = (self.state.lock(), &self.metrics);
        let info = state.totals(Instant::now());
        let subscriptions = state.group_ids().len() as u64 - u64::from(!self.has_subscriptions);
        let (messages, bytes) = (info.messages, info.bytes);
        let values = [
            messages,
            bytes,
            info.unacknowledged,
            info.consumers,
            subscriptions,
        ];
        for (gauge, value) in metrics.gauges.iter().zip(values) {
            gauge.set(value.cast_signed());
        }
        metrics
            .oldest_age
            .set(info.oldest_age_seconds.unwrap_or_default());
        metrics
            .dropped
            .inc_by(info.dropped.saturating_sub(metrics.dropped.get()));
    }

    fn subscription_at(&self, path: &str) -> Option<GroupId> {
        let id = GroupId::from_str_radix(path.strip_prefix('/')?, 16).ok()?;
        self.state.lock().owner(id)?;
        (subscription_path(id) == path).then_some(id)
    }
}

impl QueueControl for Queue {
    fn describe(&self) -> Vec<QueueInfo> {
        let routes = Vec::from_iter(
            self.routes
                .lock()
                .iter()
                .map(|route| route.id().to_string()),
        );
        let (mut state, now) = (self.state.lock(), Instant::now());
        let totals = QueueInfo {
            path: self.path.to_string(),
            kind: match self.has_subscriptions {
                true => QueueKind::Subscriptions,
                false => QueueKind::Queue,
            },
            routes: routes.clone(),
            ..state.totals(now)
        };
        // While the queue is loading, the positions must not move.
        let ids = state
            .group_ids()
            .into_iter()
            .filter(|_| self.loaded.is_cancelled());
        let subscriptions = ids.filter_map(|id| state.describe(id, now));
        let mut infos = Vec::from_iter(subscriptions.map(|info| QueueInfo {
            parent: Some(totals.path.clone()),
            routes: routes.clone(),
            ..info
        }));
        infos.sort_by(|a, b| (&a.name, &a.peer).cmp(&(&b.name, &b.peer)));
        infos.insert(0, totals);
        infos
    }

    fn purge(&self, path: &str) -> Option<usize> {
        let ids = match path == &*self.path {
            true => self.state.lock().group_ids(),
            false => vec![self.subscription_at(path)?],
        };
        if !self.loaded.is_cancelled() {
            return Some(0);
        }
        let purge = |id| self.update(|state, _| state.purge(id));
        Some(ids.into_iter().map(purge).sum())
    }

    fn delete(&self, path: &str) -> Option<usize> {
        let id = self
            .subscription_at(path)
            .filter(|_| self.loaded.is_cancelled())?;
        let messages = self.update(|state, _| state.delete(id));
        self.subscriptions.send_replace(());
        messages
    }
}
