//! Publish/subscribe: subscription tracking and fan-out for one listener.
//!
//! ```text
//! SUBSCRIBE ─▶ SubscriptionRegistry ─▶ PathSubscriptions ─▶ FilterIndex
//! publish   ─▶ PathSubscriptions ─▶ CopyWriter per connection ─▶ one stream per copy
//! ```
//!
//! A *copy* is one subscriber's instance of a published message. A subscription is identified by
//! connection, path and filter. It is recorded even if no publisher serves the path, is never
//! acknowledged, and ends with its connection. See
//! `docs/internals/design.md#subscriptions-have-no-reply`.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weida_core::{Filter, PeerIdentity};
use weida_protocol::SubscriptionHeader;

use crate::budget::ByteBudget;
use crate::config::RuntimeConfig;
use crate::connection::{Connection, ConnectionId};

mod admission;
mod drops;
mod fanout;
mod index;
mod options;
mod path;
mod writer;

pub use admission::{Admission, Join, SubscriptionRequest};
pub use drops::TopicDrops;
pub use fanout::FanOut;
pub use path::Published;

pub(crate) use drops::{DropCause, DropTable};
pub(crate) use options::FilterOptions;
pub(crate) use path::{PathSubscriptions, PublishMeta, SegmentRecipient, check_topic};
pub(crate) use writer::{CopyWriter, MessageCopy, UnsequencedHead, reserve};

use admission::{AdmissionDecision, AdmissionHook};
use path::RecordResult;

/// The local outcome of a SUBSCRIBE. It is never sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeOutcome {
    /// The filter was recorded.
    New,
    /// The connection already had this filter.
    Repeated,
    /// This side does not publish, the subscription was declined, or the connection is closed.
    Ignored,
    /// The connection exceeded its subscription limit and must be closed.
    OverLimit {
        /// The value of `max_subscriptions`.
        max: usize,
    },
}

/// The subscriptions of one listener.
///
/// The lock is taken only when subscriptions change. Publishing locks only its own path.
#[derive(Default)]
pub(crate) struct SubscriptionRegistry {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    paths: HashMap<Box<str>, Arc<PathSubscriptions>>,
    connections: HashMap<ConnectionId, ConnectionSubscriptions>,
}

/// The subscriptions of one connection across all paths.
struct ConnectionSubscriptions {
    /// Paths on which the connection has a filter or an unwritten copy, without duplicates.
    paths: Vec<Arc<PathSubscriptions>>,
    filters: usize,
    budget: Arc<ByteBudget>,
}

/// Returns an empty budget for the messages that wait for a subscriber at `connection`.
pub(crate) fn budget_of(connection: &Connection) -> ByteBudget {
    let max = connection.shared().config.limits.subscriber_buffer_bytes;
    ByteBudget::with_access(max, connection.access().cloned())
}

/// A filter to record, with its admission result.
#[derive(Clone, Copy, Debug)]
struct NewFilter<'a> {
    filter: &'a Filter,
    options: FilterOptions,
    /// Whether copies for this filter are withheld.
    declined: bool,
}

impl SubscriptionRegistry {
    /// Returns the number of filters that `connection` has across all paths.
    pub(crate) fn filters_of(&self, connection: ConnectionId) -> usize {
        let state = self.state.lock();
        state
            .connections
            .get(&connection)
            .map_or(0, |subscriptions| subscriptions.filters)
    }

    /// Returns the path and the filter of each subscription of `connection`.
    pub(crate) fn list(&self, connection: ConnectionId) -> Vec<(String, String)> {
        let state = self.state.lock();
        let subscriptions = state.connections.get(&connection);
        let paths = subscriptions.iter().flat_map(|all| &all.paths);
        paths.flat_map(|path| path.list(connection)).collect()
    }

    /// Returns the options with which `connection` has subscribed to `filter` at `path`, if it has.
    pub(crate) fn options(
        &self,
        connection: ConnectionId,
        path: &str,
        filter: &str,
    ) -> Option<FilterOptions> {
        let state = self.state.lock();
        state.paths.get(path)?.options(connection, filter)
    }

    /// Records a filter for a connection, regardless of which endpoint serves the path.
    pub(crate) fn subscribe(
        &self,
        connection: &Connection,
        header: &SubscriptionHeader<'_>,
    ) -> SubscribeOutcome {
        let path = header.endpoint;
        let Ok(filter) = &header.filter.parse::<Filter>() else {
            return SubscribeOutcome::Ignored; // unreachable: the decoder validates filters
        };
        let options = FilterOptions::from_header(header);
        let max = match connection.access() {
            Some(access) => access.max_subscriptions(),
            None => connection.limits().max_subscriptions,
        };
        // If the filter is removed while the callback runs, report it as new even after a retry.
        let mut is_new = false;
        loop {
            let (existing, repeated) = {
                let state = self.state.lock();
                let known = state.paths.get(path);
                let repeated = known.is_some_and(|path| path.has_filter(connection.id(), filter));
                let subscriptions = state.connections.get(&connection.id());
                if !repeated
                    && subscriptions.map_or(0, |subscriptions| subscriptions.filters) >= max
                {
                    return SubscribeOutcome::OverLimit { max };
                }
                (known.cloned(), repeated)
            };
            // Call the application without holding any lock.
            let (hook, epoch) = existing
                .as_ref()
                .map_or((None, 0), |existing| existing.hook());
            let decision = hook.map_or(AdmissionDecision::Record, |hook| {
                path::call_hook(&hook, connection, path, filter.as_str())
            });
            if decision == AdmissionDecision::Refuse {
                if existing.is_some_and(|existing| existing.hook().1 != epoch) {
                    continue;
                }
                // A rejected repeat leaves the existing filter in place; only `evict` removes it.
                return SubscribeOutcome::Ignored;
            }
            let new_filter = NewFilter {
                filter,
                options,
                declined: decision == AdmissionDecision::Decline,
            };
            match self.record(connection, path, &new_filter, epoch, max) {
                Some(SubscribeOutcome::New) if repeated => is_new = true,
                Some(SubscribeOutcome::Repeated) if is_new => return SubscribeOutcome::New,
                Some(outcome) => return outcome,
                None => {}
            }
        }
    }

    /// Records the filter. Returns `None` if the admission callback was replaced since `epoch`, the
    /// callback's version number.
    fn record(
        &self,
        connection: &Connection,
        name: &str,
        new_filter: &NewFilter<'_>,
        epoch: u64,
        max: usize,
    ) -> Option<SubscribeOutcome> {
        let config = &connection.shared().config;
        let mut state = self.state.lock();
        // The frame may be dispatched after its connection was removed from the registry.
        if !connection.is_live() {
            return Some(SubscribeOutcome::Ignored);
        }
        let path = state.path(name, config);
        let subscriptions =
            state
                .connections
                .entry(connection.id())
                .or_insert_with(|| ConnectionSubscriptions {
                    paths: Vec::new(),
                    filters: 0,
                    budget: Arc::new(budget_of(connection)),
                });
        if subscriptions.filters >= max && !path.has_filter(connection.id(), new_filter.filter) {
            // The path may have been created just for this filter.
            state.remove_if_idle(&path);
            return Some(SubscribeOutcome::OverLimit { max });
        }
        match path.record(connection, &subscriptions.budget, new_filter, epoch) {
            RecordResult::Stale => {
                state.remove_if_idle(&path);
                None
            }
            RecordResult::Repeated => Some(SubscribeOutcome::Repeated),
            RecordResult::New => {
                subscriptions.filters += 1;
                if !subscriptions
                    .paths
                    .iter()
                    .any(|known| Arc::ptr_eq(known, &path))
                {
                    subscriptions.paths.push(path);
                }
                Some(SubscribeOutcome::New)
            }
        }
    }

    /// Removes a filter and returns whether the connection had it.
    pub(crate) fn unsubscribe(&self, connection: &Connection, path: &str, filter: &str) -> bool {
        let mut state = self.state.lock();
        let State { paths, connections } = &mut *state;
        let (Some(path), Some(subscriptions)) =
            (paths.get(path), connections.get_mut(&connection.id()))
        else {
            return false;
        };
        let removed = path.unsubscribe(connection.id(), filter);
        if removed {
            subscriptions.filters -= 1;
            // Prune on every removal, so that a peer cannot accumulate unused paths.
            let mut unused = Vec::new();
            subscriptions.paths.retain(|path| {
                let in_use = path.is_used_by(connection.id());
                if !in_use {
                    unused.push(Arc::clone(path));
                }
                in_use
            });
            unused.iter().for_each(|path| state.remove_if_idle(path));
        }
        removed
    }

    /// Removes all subscriptions of a closed connection and returns the affected paths.
    pub(crate) fn connection_closed(&self, connection: &Connection) -> Vec<Box<str>> {
        let mut state = self.state.lock();
        let Some(subscriptions) = state.connections.remove(&connection.id()) else {
            return Vec::new();
        };
        let mut names = Vec::with_capacity(subscriptions.paths.len());
        for path in subscriptions.paths {
            path.drop_connection(connection.id());
            state.remove_if_idle(&path);
            names.push((**path.name()).into());
        }
        names
    }

    /// Attaches a publisher to `path`, keeping any subscriptions recorded earlier.
    pub(crate) fn attach(self: &Arc<Self>, path: &str, config: &RuntimeConfig) -> PathAttachment {
        let mut state = self.state.lock();
        let path = state.path(path, config);
        path.attach();
        PathAttachment {
            registry: Arc::clone(self),
            path,
        }
    }
}

impl State {
    fn path(&mut self, name: &str, config: &RuntimeConfig) -> Arc<PathSubscriptions> {
        if let Some(path) = self.paths.get(name) {
            return Arc::clone(path);
        }
        let path = PathSubscriptions::new(name, config);
        self.paths.insert(name.into(), Arc::clone(&path));
        path
    }

    fn remove_if_idle(&mut self, path: &PathSubscriptions) {
        if path.is_idle() {
            self.paths.remove(&**path.name());
        }
    }
}

/// A publisher's attachment to its path. Subscriptions outlive it and apply to the next publisher.
pub(crate) struct PathAttachment {
    registry: Arc<SubscriptionRegistry>,
    path: Arc<PathSubscriptions>,
}

impl PathAttachment {
    pub(crate) fn path(&self) -> &Arc<PathSubscriptions> {
        &self.path
    }

    /// Installs a publisher's admission callback. See
    /// [`Publisher::with_admission`](crate::Publisher::with_admission).
    pub(crate) fn set_admission(
        &self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) {
        self.path
            .install_admission_hook(AdmissionHook::for_publisher(decide));
    }

    /// Installs a radio's admission callback and removes existing joins that it rejects.
    pub(crate) fn set_join_admission(
        &self,
        decide: impl Fn(&Join<'_>) -> bool + Send + Sync + 'static,
    ) {
        for (connection, filter) in self
            .path
            .install_admission_hook(AdmissionHook::for_radio(decide))
        {
            self.registry
                .unsubscribe(&connection, self.path.name(), &filter);
        }
    }

    /// Removes `filter` from all connections of `peer` and returns how many had it.
    pub(crate) fn evict(&self, peer: &PeerIdentity, filter: &str) -> usize {
        let connections = self.path.connections().into_iter();
        let matching = connections.filter(|connection| connection.peer().as_ref() == Some(peer));
        matching
            .filter(|connection| {
                self.registry
                    .unsubscribe(connection, self.path.name(), filter)
            })
            .count()
    }
}

impl Drop for PathAttachment {
    fn drop(&mut self) {
        self.path.detach();
        self.registry.state.lock().remove_if_idle(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Runtime, Trust};

    /// Two concurrent SUBSCRIBE frames can both pass the first limit check. The second is then
    /// rejected after its path was created.
    #[tokio::test]
    async fn filter_over_the_limit_leaves_no_path_entry() {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let _bus = listener.bind_inproc("no-path-is-left").unwrap();
        let peer = runtime.peer(Trust::by_address());
        peer.connect("weida+inproc://no-path-is-left/x")
            .await
            .unwrap();
        let connections = runtime.guard.connections.all();
        let connection = connections
            .iter()
            .find(|connection| connection.is_live())
            .unwrap();
        let registry = SubscriptionRegistry::default();
        let new_filter = NewFilter {
            filter: &"a".parse().unwrap(),
            options: FilterOptions::default(),
            declined: false,
        };
        let outcome = registry.record(connection, "/new", &new_filter, 0, 0);
        assert!(matches!(
            outcome,
            Some(SubscribeOutcome::OverLimit { max: 0 })
        ));
        assert!(registry.state.lock().paths.is_empty());
        let outcome = registry.record(connection, "/new", &new_filter, 0, 1);
        assert!(matches!(outcome, Some(SubscribeOutcome::New)));
    }
}
