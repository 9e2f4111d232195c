//! The routes that read one path. All of its writers share one index of them.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_core::Filter;
use weida_engine::BoxFuture;
use weida_engine::adapter::RouteSpec;

use super::index::FilterTree;
use crate::routes::route::WeidaRoute;

/// One configuration of a route that subscribes to a path.
pub(in crate::routes) struct Reader {
    pub(super) route: Arc<WeidaRoute>,
    pub(super) path: String,
    pub(super) filters: Vec<Filter>,
}

/// The readers of one path in one configuration. The searches return their positions.
#[derive(Default)]
pub(in crate::routes) struct Readers {
    all: Vec<Arc<Reader>>,
    by_engine: HashMap<(usize, bool), usize>,
    filters: FilterTree,
    /// The [catch-ups](WeidaRoute::catch_up) of the readers.
    catch_ups: Vec<CancellationToken>,
}

impl Readers {
    pub(super) fn new(all: Vec<Arc<Reader>>) -> Self {
        let mut filters = FilterTree::default();
        for (position, reader) in all.iter().enumerate() {
            for filter in &reader.filters {
                filters.insert(filter, position);
            }
        }
        let engines = all.iter().map(|reader| reader.route.engine_key());
        let catch_ups = all.iter().filter_map(|reader| reader.route.catch_up());
        Self {
            by_engine: engines.zip(0..).collect(),
            catch_ups: catch_ups.cloned().collect(),
            all,
            filters,
        }
    }

    /// Returns the future to wait for, if a new message would overtake the backlog of a reader.
    pub(super) fn caught_up(&self) -> Option<BoxFuture<'static, ()>> {
        if self.catch_ups.iter().all(CancellationToken::is_cancelled) {
            return None;
        }
        let catch_ups = self.catch_ups.clone();
        Some(Box::pin(async move {
            for ended in catch_ups {
                ended.cancelled().await;
            }
        }))
    }

    /// Finds this configuration of a reader, unless it has been removed.
    pub(super) fn position_of(&self, reader: &Reader) -> Option<usize> {
        self.by_engine.get(&reader.route.engine_key()).copied()
    }

    /// Replaces `positions` with the readers whose filters match `topic`.
    pub(super) fn find(&self, topic: &str, positions: &mut Vec<usize>) {
        self.filters.find(topic, positions);
    }

    /// Finds the readers whose filters may match a topic of `writer`, in ascending order.
    pub(super) fn of_writer(&self, writer: &RouteSpec) -> Vec<usize> {
        self.filters
            .find_below(&writer.route.destination_prefixes())
    }
}

impl Deref for Readers {
    type Target = [Arc<Reader>];

    fn deref(&self) -> &[Arc<Reader>] {
        &self.all
    }
}
