//! The names under which sources keep their state, such as a queue at a broker or a position in a
//! stream. Such a name follows its route through renames, by reload or across a restart.
//!
//! A route that runs on several shards uses its own name. Each shard has its own store and may miss
//! a configuration, so the shards could not agree on another one. So does every route of a gateway
//! without a durable store, which would forget another name at its next start.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tracing::warn;
use weida_bridge::store::{Batch, record};
use weida_bridge::{RouteId, StoreError};

use super::renames::RouteIdentity;
use super::{RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};

/// The key of the row, whose value is [`StableNames`].
const KEY: Bytes = Bytes::from_static(b"!names");
const VERSION: u8 = 1;
/// The most removed routes that get their stable name back when they are added again.
const MAX_REMOVED: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StableNames {
    /// The routes of one configuration, by their current name.
    configured: BTreeMap<String, (RouteIdentity, String)>,
    /// The removed routes whose stable name was not their own, the latest first.
    removed: Vec<(RouteIdentity, String)>,
}

/// The stable names of the active configuration.
#[derive(Debug, Default)]
pub(super) struct ActiveNames {
    names: StableNames,
    is_loaded: bool,
    /// Whether the last write has failed.
    is_unsaved: bool,
}

/// The routes that cannot keep their stable name, each with that name.
pub(super) type LostNames = Vec<(RouteId, String)>;

impl StableNames {
    pub(super) fn get(&self, route: &RouteId) -> RouteId {
        let entry = self.configured.get(route.as_str());
        entry.map_or_else(|| route.clone(), |(_, name)| RouteId::new(name))
    }

    /// Returns the names for the routes of `config`. A disabled route keeps its name, but does not
    /// get a new one.
    fn next(
        &self,
        config: &Config,
        uses_own_name: impl Fn(&RouteConfig) -> bool,
    ) -> (Self, LostNames) {
        let mut routes = Vec::from_iter(config.routes.iter().filter(|route| needs_name(route)));
        let enabled = routes.len();
        routes.extend(
            config
                .disabled_routes
                .iter()
                .filter(|route| needs_name(route)),
        );
        let identities = Vec::from_iter(routes.iter().map(|route| RouteIdentity::of(route)));
        let before = self.configured.values().cloned().collect();
        let mut names = RouteIdentity::pair_preferring(enabled, &identities, before);
        let renamed = self
            .configured
            .iter()
            .filter(|(route, (_, name))| *route != name);
        let mut removed = Vec::from_iter(
            renamed
                .map(|(_, entry)| entry)
                .chain(&self.removed)
                .cloned(),
        );
        removed.retain(|(_, name)| !names.contains(&Some(name.clone())));
        for (identity, name) in identities.iter().zip(&mut names) {
            if name.is_none() {
                *name = RouteIdentity::pair(&[*identity], removed.clone())
                    .pop()
                    .flatten();
            }
        }
        let own = routes[..enabled]
            .iter()
            .filter(|route| uses_own_name(route));
        let own = HashSet::<_>::from_iter(own.map(|route| route.route.id.to_string()));
        let (mut taken, mut lost) = (own.clone(), Vec::new());
        for (route, name) in routes.iter().zip(&mut names) {
            let id = &route.route.id;
            let old = match own.contains(id.as_str()) {
                true => name
                    .replace(id.to_string())
                    .filter(|old| old != id.as_str()),
                false => name.take_if(|name| !taken.insert(name.clone())),
            };
            lost.extend(old.map(|old| (id.clone(), old)));
        }
        removed.retain(|(_, name)| taken.insert(name.clone()));
        removed.truncate(MAX_REMOVED);
        for (route, name) in routes[..enabled].iter().zip(&mut names) {
            let route = route.route.id.to_string();
            let numbered = (2..=taken.len() + 1).map(|number| format!("{route}.{number}"));
            let mut unused = std::iter::once(route.clone()).chain(numbered);
            *name = name
                .take()
                .or_else(|| unused.find(|name| taken.insert(name.clone())));
        }
        let entries = routes.iter().zip(identities).zip(names);
        let configured = entries
            .filter_map(|((route, identity), name)| {
                Some((route.route.id.to_string(), (identity, name?)))
            })
            .collect();
        (
            Self {
                configured,
                removed,
            },
            lost,
        )
    }
}

/// Returns whether the source of a route needs a stable name, and runs on this shard if enabled.
fn needs_name(route: &RouteConfig) -> bool {
    route.source.needs_stable_name && !route.is_forwarded
}

impl RouteRegistry {
    /// Reads the stable names when the first route needs one. Call this before
    /// [`prepare`](Self::prepare). A damaged row is ignored.
    pub(crate) async fn load_stable_names(&self, config: &Config) -> Result<(), StoreError> {
        let is_loaded = self.stable_names.lock().is_loaded;
        if let Some(store) = &self.process.store
            && !is_loaded
            && config
                .routes
                .iter()
                .chain(&config.disabled_routes)
                .any(needs_name)
        {
            let row = store.get(KEY).await?;
            let names = row.and_then(|row| record::decode(&KEY, VERSION, &row).ok());
            let mut active = self.stable_names.lock();
            (active.names, active.is_loaded) = (names.unwrap_or_default(), true);
        }
        Ok(())
    }

    pub(super) fn next_stable_names(&self, config: &Config) -> (StableNames, LostNames) {
        #[cfg(feature = "cluster")]
        let is_sharded = |route: &RouteConfig| {
            config.has_several_shards() && config.single_shard_reason(route).is_none()
        };
        #[cfg(not(feature = "cluster"))]
        let is_sharded = |_: &RouteConfig| false;
        let uses_own_name = |route: &RouteConfig| self.process.store.is_none() || is_sharded(route);
        self.stable_names.lock().names.next(config, uses_own_name)
    }

    /// Stores the stable names of `next`, before its sources use them. After a failure, the next
    /// call tries again. In a cluster, the write fails at the latest when the shard's lease ends.
    pub(crate) async fn save_stable_names(&self, next: &RouteSet) {
        for (route, old_name) in &next.lost_names {
            let new_name = next.stable_names.get(route);
            warn!(code = "RTE022", %route, %old_name, %new_name,
                "route cannot keep the name of its queue or stored position");
        }
        let needs_write = {
            let active = &mut *self.stable_names.lock();
            let before = std::mem::replace(&mut active.names, next.stable_names.clone());
            active.is_unsaved || before != active.names
        };
        let Some(store) = self.process.store.as_ref().filter(|_| needs_write) else {
            return;
        };
        let row = record::encode(&KEY, VERSION, &next.stable_names);
        let batch = Batch::new().put(KEY, row).with_reserve();
        let result = async { store.batch(batch).await?.await }.await;
        self.stable_names.lock().is_unsaved = result.is_err();
        if let Err(error) = result {
            warn!(code = "RTE023", %error, "failed to store the names of the routes' queues");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak};

    use weida_bridge::Store;
    use weida_bridge::adapter::{AnyAdapter, Process};

    use super::*;
    use crate::config::{ConfigInput, load_text};
    use crate::route::registry::RejectionSink;
    use crate::route::tests::TestBroker;
    use crate::storage::tests::FaultyStore;

    /// Parses routes like `NAME:TOPIC`. A `-` in front disables the route, and a `*` is ignored.
    fn config(routes: &str) -> Config {
        let mut text = r#"
            gateway.data_dir = "data"
            broker = [{ name = "in", url = "test://a" }, { name = "out", url = "test://b" }]
            "#
        .to_owned();
        for (name, topic) in routes.split(' ').filter_map(|route| route.split_once(':')) {
            let (enabled, name) = (!name.starts_with('-'), name.trim_start_matches(['-', '*']));
            let from = format!("from = {{ broker = 'in', topic = '{topic}' }}");
            text += &format!("[[route]]\nname = '{name}'\n{from}\nto.broker = 'out'\n");
            text += &format!("enabled = {enabled}\n");
        }
        let input = ConfigInput {
            adapters: vec![AnyAdapter::new::<TestBroker>()],
            ..ConfigInput::default()
        };
        let mut config = load_text(&input, text).unwrap().0;
        for route in config.routes.iter_mut().chain(&mut config.disabled_routes) {
            Arc::make_mut(&mut route.spec).source.needs_stable_name = true;
        }
        config
    }

    /// Lists the names of the enabled routes, and then each lost name after a `!`.
    fn describe(config: &Config, names: &StableNames, lost: &LostNames) -> String {
        let routes = config.routes.iter();
        let names = routes.map(|route| names.get(&route.route.id).to_string());
        let lost = lost.iter().map(|(_, name)| format!("!{name}"));
        Vec::from_iter(names.chain(lost)).join(" ")
    }

    #[test]
    fn disabled_copy_takes_no_pause_either() {
        let mut pauses = super::super::pauses::Pauses::default();
        pauses.carry(&config("a:x"));
        pauses.paused.insert("a".to_owned());
        pauses.carry(&config("a:y -old:x"));
        assert_eq!(Vec::from_iter(pauses.paused), ["a"]);
    }

    /// Applies one configuration after the other. A route with `*` runs on several shards.
    fn check(steps: &[(&str, &str)]) {
        let mut names = StableNames::default();
        for (routes, expected) in steps {
            let config = config(routes);
            let is_sharded =
                |route: &RouteConfig| routes.contains(&format!("*{}:", route.route.id));
            let (next, lost) = names.next(&config, is_sharded);
            assert_eq!(describe(&config, &next, &lost), *expected, "{routes}");
            names = next.clone();
            assert_eq!(names.next(&config, is_sharded), (next, vec![]), "{routes}");
        }
    }

    #[test]
    fn stable_name_follows_its_route_and_is_never_shared() {
        check(&[
            ("a:x b:y", "a b"),
            ("b:x a:y", "a b"),
            ("c:x a:y", "a b"),
            ("c:edited a:y", "a b"),
            ("c:edited a:z d:y", "a a.2 b"),
            ("a:z", "a.2"),
            ("a:z c:edited d:y", "a.2 a b"),
            ("a:z", "a.2"),
            ("a:z b:new", "a.2 b.2"),
            ("a:z b:new d:y", "a.2 b.2 b"),
        ]);
    }

    #[test]
    fn disabled_copy_does_not_take_the_name_of_a_running_route() {
        check(&[
            ("a:x", "a"),
            ("a:edited -old:x", "a"),
            ("a:x", "a"),
            ("-a:x copy:x", "copy"),
            ("-b:x copy:x", "copy"),
            ("b:x copy:x", "a copy"),
        ]);
    }

    #[test]
    fn name_that_is_lost_to_sharding_is_reported() {
        check(&[
            ("a:x", "a"),
            ("c:x", "a"),
            ("c:x *a:y", "c a !a"),
            ("d:x *b:y", "c b !a"),
            ("*d:x *b:y", "d b !c"),
            ("d:x e:y", "d b"),
        ]);
    }

    struct NoRejections;

    impl RejectionSink for NoRejections {
        fn record_rejection(&self, _: &weida_bridge::Rejection) {}
    }

    fn start(store: Option<Arc<dyn Store>>) -> Arc<RouteRegistry> {
        let process = Arc::new(Process {
            store,
            ..Process::default()
        });
        let rejections = Weak::<NoRejections>::new();
        RouteRegistry::new(&config("a:x"), process, rejections, None, Arc::default())
    }

    async fn reload(registry: &RouteRegistry, routes: &str) -> String {
        let config = config(routes);
        registry.load_stable_names(&config).await.unwrap();
        let next = registry.prepare(&config, &HashSet::new());
        registry.save_stable_names(&next).await;
        describe(&config, &next.stable_names, &next.lost_names)
    }

    #[tokio::test]
    async fn route_uses_its_own_name_without_a_durable_store() {
        let registry = start(None);
        assert_eq!(reload(&registry, "a:x").await, "a");
        assert_eq!(reload(&registry, "b:x").await, "b !a");
    }

    #[tokio::test]
    async fn names_survive_a_failed_write_and_the_next_reload_stores_them() {
        let disk = FaultyStore::new();
        let registry = start(Some(disk.store()));
        reload(&registry, "a:x").await;
        disk.set_full(true);
        reload(&registry, "b:x").await;
        assert_eq!(reload(&registry, "b:edited").await, "a");
        assert!(registry.stable_names.lock().is_unsaved);
        disk.set_full(false);
        reload(&registry, "b:edited").await;
        assert_eq!(reload(&start(Some(disk.store())), "b:edited").await, "a");
    }
}
