//! Publish and subscribe: who subscribed to what on one namespace.
//!
//! ```text
//! SUBSCRIBE ─▶ Registry ─▶ Path ─▶ FilterIndex        publish ─▶ Path ─▶ Writer ─▶ stream
//!              per listener  per path  by shape                    match    per (connection, path)
//! ```
//!
//! A subscription's only name is (connection, path, filter); it is recorded
//! whether or not somebody publishes there, never answered, and gone with its
//! connection. `[wire 21]`, `[weida S17-1 to S17-7, S17-26]`

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use weida_core::{Filter, PeerIdentity};
use weida_protocol::SubscriptionHeader;

use crate::config::RuntimeConfig;
use crate::connection::{Connection, ConnectionId};
use crate::listener::table::Recorded;
use crate::radio::Join;

mod admission;
mod budget;
mod drops;
mod fanout;
mod index;
mod interest;
mod lane;
mod path;
mod pending;
mod terms;
mod writer;

pub use admission::{Admission, SubscriptionRequest};
pub use drops::TopicDrops;
pub use fanout::FanOut;
pub use path::Published;

pub(crate) use budget::Budget;
pub(crate) use drops::{DropCause, DropTable};
pub(crate) use interest::Interest;
pub(crate) use path::{Listening, Path, Said, check_topic};
pub(crate) use pending::Pending;
pub(crate) use terms::FilterTerms;
pub(crate) use writer::{Copy, Numbered, Writer, reserve};

use admission::{Hook, Verdict};
use path::Kept;

/// Who subscribed to what on one listener.
///
/// Connections call it for well-formed frames; publishers take their path from
/// it. Its lock covers recording only: a publish locks nothing but its path.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    paths: HashMap<Box<str>, Arc<Path>>,
    connections: HashMap<ConnectionId, Held>,
}

/// What one connection holds over all paths.
#[derive(Debug)]
struct Held {
    /// Paths with a filter or an unwritten copy of it, each once.
    paths: Vec<Arc<Path>>,
    filters: usize,
    budget: Arc<Budget>,
}

/// A filter as it is recorded.
#[derive(Clone, Copy, Debug)]
struct Wanted<'a> {
    filter: &'a Filter,
    terms: FilterTerms,
    /// Its copies are not sent.
    declined: bool,
}

impl Registry {
    /// How many filters one connection holds over all paths.
    pub(crate) fn filters_of(&self, connection: ConnectionId) -> usize {
        let state = self.lock();
        state
            .connections
            .get(&connection)
            .map_or(0, |held| held.filters)
    }

    /// Records one filter of one connection, whatever serves the path now.
    pub(crate) fn subscribe(
        &self,
        connection: &Connection,
        header: &SubscriptionHeader<'_>,
    ) -> Recorded {
        let path = header.endpoint;
        let Ok(filter) = &header.filter.parse::<Filter>() else {
            return Recorded::Ignored; // the decoder lets none through
        };
        let terms = FilterTerms::of(header);
        let max = connection.shared().config.limits.max_subscriptions;
        // A filter that is withdrawn while it is asked for again is a new one, whatever the next look finds.
        let mut is_new = false;
        loop {
            let (at, repeated) = {
                let state = self.lock();
                let known = state.paths.get(path);
                let repeated = known.is_some_and(|path| path.holds(connection.id(), filter));
                let held = state.connections.get(&connection.id());
                if !repeated && held.map_or(0, |held| held.filters) >= max {
                    return Recorded::OverLimit { max };
                }
                (known.cloned(), repeated)
            };
            // The application is asked outside every lock.
            let (hook, epoch) = at.as_ref().map_or((None, 0), |at| at.hook());
            let verdict = hook.map_or(Verdict::Record, |hook| {
                path::ask(&hook, connection, path, filter.as_str())
            });
            if verdict == Verdict::Refuse {
                if at.is_some_and(|at| at.hook().1 != epoch) {
                    continue;
                }
                // A filter held already is left alone: taking it away is
                // an eviction.
                return Recorded::Ignored;
            }
            let wanted = Wanted {
                filter,
                terms,
                declined: verdict == Verdict::Decline,
            };
            match self.record(connection, path, &wanted, epoch, max) {
                Some(Recorded::New) if repeated => is_new = true,
                Some(Recorded::Repeated) if is_new => return Recorded::New,
                Some(recorded) => return recorded,
                None => {}
            }
        }
    }

    /// `None` if the answer is out of date.
    fn record(
        &self,
        connection: &Connection,
        name: &str,
        wanted: &Wanted<'_>,
        epoch: u64,
        max: usize,
    ) -> Option<Recorded> {
        let config = &connection.shared().config;
        let mut state = self.lock();
        // A head may be read after its connection was cleaned up here.
        if !connection.is_live() {
            return Some(Recorded::Ignored);
        }
        let path = state.path(name, config);
        let held = state
            .connections
            .entry(connection.id())
            .or_insert_with(|| Held {
                paths: Vec::new(),
                filters: 0,
                budget: Arc::new(Budget::new(config.limits.subscriber_buffer_bytes)),
            });
        if held.filters >= max && !path.holds(connection.id(), wanted.filter) {
            // It may have been made for this one.
            state.forget_if_idle(&path);
            return Some(Recorded::OverLimit { max });
        }
        match path.record(connection, &held.budget, wanted, epoch) {
            Kept::Stale => {
                state.forget_if_idle(&path);
                None
            }
            Kept::Repeated => Some(Recorded::Repeated),
            Kept::New => {
                held.filters += 1;
                if !held.paths.iter().any(|known| Arc::ptr_eq(known, &path)) {
                    held.paths.push(path);
                }
                Some(Recorded::New)
            }
        }
    }

    /// Withdraws one filter; whether the connection held it. `[weida S17-16]`
    pub(crate) fn unsubscribe(&self, connection: &Connection, path: &str, filter: &str) -> bool {
        let mut state = self.lock();
        let State { paths, connections } = &mut *state;
        let (Some(path), Some(held)) = (paths.get(path), connections.get_mut(&connection.id()))
        else {
            return false;
        };
        let removed = path.withdraw(connection.id(), filter);
        if removed {
            held.filters -= 1;
            // Swept at every withdrawal, so that paths a peer came by and left
            // do not add up.
            let mut left = Vec::new();
            held.paths.retain(|path| {
                let concerned = path.concerns(connection.id());
                if !concerned {
                    left.push(Arc::clone(path));
                }
                concerned
            });
            left.iter().for_each(|path| state.forget_if_idle(path));
        }
        removed
    }

    /// Forgets a connection that is gone; the paths it held anything on, each
    /// once. `[weida PS-14, S8-22]`
    pub(crate) fn connection_closed(&self, connection: &Connection) -> Vec<Box<str>> {
        let mut state = self.lock();
        let Some(held) = state.connections.remove(&connection.id()) else {
            return Vec::new();
        };
        let mut names = Vec::with_capacity(held.paths.len());
        for path in held.paths {
            path.drop_connection(connection.id());
            state.forget_if_idle(&path);
            names.push((**path.name()).into());
        }
        names
    }

    /// The path for a publisher, with whatever was recorded before it came.
    /// `[weida S17-6]`
    pub(crate) fn attach(self: &Arc<Self>, path: &str, config: &RuntimeConfig) -> Attached {
        let mut state = self.lock();
        let path = state.path(path, config);
        path.attach();
        Attached {
            registry: Arc::clone(self),
            path,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn path(&mut self, name: &str, config: &RuntimeConfig) -> Arc<Path> {
        if let Some(path) = self.paths.get(name) {
            return Arc::clone(path);
        }
        let path = Path::new(name, config);
        self.paths.insert(name.into(), Arc::clone(&path));
        path
    }

    fn forget_if_idle(&mut self, path: &Path) {
        if path.is_idle() {
            self.paths.remove(&**path.name());
        }
    }
}

/// A publisher's hold on its path; dropping it gives the path up. Recorded
/// subscriptions stay for a successor.
#[derive(Debug)]
pub(crate) struct Attached {
    registry: Arc<Registry>,
    path: Arc<Path>,
}

impl Attached {
    pub(crate) fn path(&self) -> &Arc<Path> {
        &self.path
    }

    /// Lets `decide` say whose copies are sent; see
    /// [`Publisher::with_admission`](crate::Publisher::with_admission).
    pub(crate) fn admit(
        &self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) {
        self.path.admit(Hook::on_copies(decide));
    }

    /// Lets `decide` say which joins are recorded; those held already and
    /// refused are withdrawn.
    pub(crate) fn admit_joins(&self, decide: impl Fn(&Join<'_>) -> bool + Send + Sync + 'static) {
        for (connection, filter) in self.path.admit(Hook::on_joins(decide)) {
            self.registry
                .unsubscribe(&connection, self.path.name(), &filter);
        }
    }

    /// Withdraws `filter` from every connection that proved to be `peer`; how
    /// many held it.
    pub(crate) fn evict(&self, peer: &PeerIdentity, filter: &str) -> usize {
        let connections = self.path.connections().into_iter();
        let of_peer = connections.filter(|connection| connection.peer().as_ref() == Some(peer));
        of_peer
            .filter(|connection| {
                self.registry
                    .unsubscribe(connection, self.path.name(), filter)
            })
            .count()
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.path.detach();
        self.registry.lock().forget_if_idle(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Runtime, Trust};

    /// Two heads that are read at once find the same room, and the path of the one
    /// that is too many is made before it is refused.
    #[tokio::test]
    async fn inv_14_a_filter_too_many_leaves_no_path() {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let _bus = listener.bind_inproc("no-path-is-left").unwrap();
        let peer = runtime.peer(Trust::by_address());
        peer.connect("weida+inproc://no-path-is-left/x")
            .await
            .unwrap();
        let connections = runtime.shared().connections();
        let connection = connections.iter().find(|it| it.is_live()).unwrap();
        let registry = Registry::default();
        let wanted = Wanted {
            filter: &"a".parse().unwrap(),
            terms: FilterTerms::default(),
            declined: false,
        };
        let recorded = registry.record(connection, "/new", &wanted, 0, 0);
        assert!(matches!(recorded, Some(Recorded::OverLimit { max: 0 })));
        assert!(registry.lock().paths.is_empty());
        let recorded = registry.record(connection, "/new", &wanted, 0, 1);
        assert!(matches!(recorded, Some(Recorded::New)));
    }
}
