//! Remembers that a source's queue has existed, to tell a deleted queue from a first start.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weida_engine::adapter::source_state::LastSeenRow;
use weida_engine::{ComponentContext, RouteId};

use crate::amqp091::config::Broker;
use crate::broker::vhost;

/// What a source knows about its queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum QueueHistory {
    #[default]
    NeverSeen,
    Existed,
    /// The source has created it again without bindings, and no message has arrived since.
    Recreated,
}

/// The stored [`QueueHistory`] of a route.
pub(crate) struct HistoryRow {
    row: LastSeenRow,
    /// The broker's addresses, virtual host and the queue's name. The history of another queue does not apply.
    place: Vec<String>,
}

impl HistoryRow {
    pub(crate) fn new(
        cx: &ComponentContext,
        route: &RouteId,
        broker: &Broker,
        queue: &str,
    ) -> Self {
        let urls = broker
            .urls
            .iter()
            .map(|url| format!("{url} {}", vhost(url)));
        Self {
            row: LastSeenRow::new(cx, route, "amqp queue"),
            place: urls.chain([queue.to_owned()]).collect(),
        }
    }

    pub(super) async fn load(&mut self) -> QueueHistory {
        match self.row.load::<(Vec<String>, QueueHistory)>().await {
            Some((place, history)) if place == self.place => history,
            Some(_) | None => QueueHistory::NeverSeen,
        }
    }

    /// Stores each change until the sender is dropped.
    pub(super) async fn save_changes(mut self, mut changes: watch::Receiver<QueueHistory>) {
        while changes.changed().await.is_ok() {
            let history = *changes.borrow_and_update();
            self.row.save(&(&self.place, history)).await;
        }
    }
}
