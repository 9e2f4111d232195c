//! The state that the source of a route keeps, at its broker or in the store.
//!
//! It belongs to the route's [ID](Route::id). An adapter names an object at a broker with
//! [`default_name`], keys its rows with [`row_key`], and reports both to a [`StateRecorder`]. The
//! gateway can then tell the operator what a removed or edited route has left behind.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use tracing::{debug, info, warn};

use super::context::ComponentContext;
use crate::engine::route::Route;
use crate::message::reason::Reason;
use crate::message::route_id::RouteId;
use crate::store::{Batch, KeyRange, RowEncoding, SingleRow, Store, StoreError, Table, key_hash};

/// The key of the row that holds the [`SourceStates`].
const KEY: Bytes = Table::Gateway.fixed(b"!sources");
const ENCODING: RowEncoding = RowEncoding::Record(1);
/// Maximum number of entries per route. An edit of `from` can add one, which replaces the oldest.
const MAX_ENTRIES: usize = 16;
/// Maximum number of sessions at brokers that are described.
const MAX_SESSIONS: usize = 256;
/// Maximum number of rows that are deleted at once.
const BATCH_ROWS: usize = 1024;

/// Returns the name of a route's queue, consumer or group if the configuration names none.
///
/// `gateway` is the ID of the installation or cluster, so that two of them do not split the
/// messages of a route.
#[must_use]
pub fn default_name(gateway: impl fmt::Display, route: &RouteId) -> String {
    format!("weida-{gateway}-{route}")
}

/// Returns the key of a route's row about `source`, or the prefix of several such keys.
#[must_use]
pub fn row_key(route: &RouteId, source: &[&str]) -> Vec<u8> {
    let fields: Vec<_> = source.iter().map(|field| field.as_bytes()).collect();
    let mut key = route_prefix(route.as_str());
    key.extend(key_hash(&fields));
    key
}

fn route_prefix(route: &str) -> Vec<u8> {
    let mut prefix = vec![Table::Source as u8];
    prefix.extend(key_hash(&[route.as_bytes()]));
    prefix
}

/// A piece of a source's state, with its description for the operator, such as `queue "q"`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceState {
    /// An object with a default name at the broker.
    AtBroker(String),
    /// Rows with a [`row_key`].
    Stored(String),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    state: SourceState,
    /// The name of the `[[broker]]` table.
    broker: String,
    /// The broker's addresses, by which it is recognized under a new name.
    #[serde(default)]
    urls: Vec<String>,
    /// Whether the route has read something else since it reported this object.
    #[serde(default)]
    is_replaced: bool,
}

impl Entry {
    const fn is_at_broker(&self) -> bool {
        matches!(self.state, SourceState::AtBroker(_))
    }

    /// Returns whether this is an object that a route from the broker or listener `source` no
    /// longer reads.
    fn is_left_behind(&self, source: &str) -> bool {
        self.is_at_broker() && (self.is_replaced || self.broker != source)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.state {
            SourceState::AtBroker(object) => write!(f, "{object} at broker {:?}", self.broker),
            SourceState::Stored(rows) => f.write_str(rows),
        }
    }
}

/// The state that all sources have reported. It is a [shared value](super::Process::shared).
#[derive(Debug, SmartDefault)]
pub struct SourceStates {
    /// By route ID. The entry that was reported last comes last.
    routes: Mutex<BTreeMap<String, Vec<Entry>>>,
    #[default(SingleRow::new("list of source states", KEY, ENCODING))]
    row: SingleRow,
    /// See [`record_session`](Self::record_session). By broker and client ID.
    sessions: Mutex<BTreeMap<(String, String), Reason>>,
}

impl SourceStates {
    /// Reads the reports of earlier runs. Call this before the sources start.
    ///
    /// A row that cannot be read is ignored, because the running routes report their state again.
    pub async fn load(&self, store: &dyn Store) {
        if let Ok(Some(routes)) = self.row.load(store).await {
            *self.routes.lock() = routes;
        }
    }

    /// Writes each change to the store, and retries if that fails. Never returns.
    pub async fn save_changes(&self, store: &dyn Store) {
        self.row.save_changes(store, || self.routes.lock()).await;
    }

    /// Records that a broker keeps a session after the gateway stops. The remedy of `description`
    /// says how to end it. This is not stored.
    pub fn record_session(&self, broker: &str, client_id: &str, description: Reason) {
        let mut sessions = self.sessions.lock();
        // Reloads can keep changing the client ID.
        if sessions.len() >= MAX_SESSIONS {
            sessions.pop_first();
        }
        sessions.insert((broker.to_owned(), client_id.to_owned()), description);
    }

    /// Describes what stays at the brokers when the gateway stops, and how to remove it.
    #[must_use]
    pub fn kept_at_brokers(&self) -> Vec<Reason> {
        let sessions = self.sessions.lock();
        let has_session =
            |entry: &Entry| sessions.keys().any(|(broker, _)| *broker == entry.broker);
        let routes = self.routes.lock();
        let entries = routes.values().flatten();
        let objects = entries.filter(|entry| entry.is_at_broker() && !has_session(entry));
        let objects = objects.map(|entry| {
            Reason::from(format!("{entry} stays there, with its unread messages"))
                .with_remedy("delete it with the broker's own tools")
        });
        sessions.values().cloned().chain(objects).collect()
    }

    /// Describes the state of each route whose ID `select` accepts.
    #[must_use]
    pub fn describe(&self, select: impl Fn(&str) -> bool) -> BTreeMap<String, Vec<String>> {
        let routes = self.routes.lock();
        routes
            .iter()
            .filter(|(id, _)| select(id))
            .map(|(id, entries)| (id.clone(), entries.iter().map(Entry::to_string).collect()))
            .collect()
    }

    /// Describes the objects at brokers that a running route no longer reads. `source` is the name
    /// of the broker or listener that it reads now.
    #[must_use]
    pub fn left_behind(&self, route: &str, source: &str) -> Vec<String> {
        let routes = self.routes.lock();
        let entries = routes.get(route).into_iter().flatten();
        let left = entries.filter(|entry| entry.is_left_behind(source));
        left.map(Entry::to_string).collect()
    }

    /// Forgets the objects that [`left_behind`](Self::left_behind) describes.
    pub fn forget_left_behind(&self, route: &str, source: &str) {
        self.routes.lock().retain(|id, entries| {
            entries.retain(|entry| id != route || !entry.is_left_behind(source));
            !entries.is_empty()
        });
        self.row.mark_changed();
    }

    /// Forgets that any route has `state` at the `[[broker]]` named `broker`. This is for an object
    /// that routes share, when others have taken it over.
    pub fn forget(&self, broker: &str, state: &SourceState) {
        self.routes.lock().retain(|_, entries| {
            entries.retain(|entry| entry.broker != broker || entry.state != *state);
            !entries.is_empty()
        });
        self.row.mark_changed();
    }

    /// Deletes the rows of a route that is not running, and forgets its objects at brokers.
    ///
    /// # Errors
    /// Fails if the store does. The route then stays listed.
    pub async fn discard(&self, route: &str, store: Option<&dyn Store>) -> Result<(), StoreError> {
        if let Some(store) = store {
            delete_rows(store, KeyRange::prefix(route_prefix(route))).await?;
        }
        self.routes.lock().remove(route);
        self.row.mark_changed();
        Ok(())
    }
}

async fn delete_rows(store: &dyn Store, mut range: KeyRange) -> Result<(), StoreError> {
    loop {
        let rows = store.scan(range.clone(), BATCH_ROWS).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(());
        };
        range = range.after(last);
        let mut batch = Batch::new();
        for (key, _) in rows {
            batch = batch.delete(key);
        }
        store.batch(batch).await?.await?;
    }
}

/// The handle through which one source reports its state.
#[derive(Debug, Clone)]
pub struct StateRecorder {
    states: Arc<SourceStates>,
    id: RouteId,
    name: RouteId,
    broker: String,
    urls: Vec<String>,
    /// See [`Process::new_id_folder`](super::Process::new_id_folder).
    new_id_folder: Option<PathBuf>,
}

impl StateRecorder {
    /// Creates the recorder of a route that reads from the `[[broker]]` named `broker` at `urls`.
    #[must_use]
    pub fn new(cx: &ComponentContext, route: &Route, broker: &str, urls: &[impl ToString]) -> Self {
        Self {
            states: cx.shared(),
            id: route.id.clone(),
            name: route.name.clone(),
            broker: broker.to_owned(),
            urls: urls.iter().map(ToString::to_string).collect(),
            new_id_folder: cx.process.new_id_folder.clone(),
        }
    }

    /// Returns whether this process has created the gateway's ID.
    #[must_use]
    pub const fn is_id_new(&self) -> bool {
        self.new_id_folder.is_some()
    }

    /// Logs that the gateway's ID is new, if it is. Call this when the source creates a durable object
    /// whose name contains that ID, and before it [records](Self::record) the object.
    ///
    /// It is a warning only if the source `has_history` that an earlier ID may have read.
    pub fn log_if_id_is_new(&self, state: &SourceState, has_history: bool) {
        let (Some(folder), SourceState::AtBroker(object)) = (&self.new_id_folder, state) else {
            return;
        };
        if self.contains(state) {
            return;
        }
        if has_history {
            warn!(
                code = "RTE030", route = %self.name, broker = self.broker, object,
                volume = %folder.display(),
                "gateway has a new ID, which is normal at the very first start; otherwise its data \
                 folder and spool were lost, and the folder belongs on a named volume"
            );
        } else {
            info!(
                code = "RTE030", route = %self.name, broker = self.broker, object,
                volume = %folder.display(),
                "gateway has a new ID; keep its data folder to continue after a restart"
            );
        }
    }

    /// Returns whether the route has reported `state`, in this run or an earlier one.
    #[must_use]
    pub fn contains(&self, state: &SourceState) -> bool {
        let routes = self.states.routes.lock();
        let mut entries = routes.get(self.id.as_str()).into_iter().flatten();
        entries.any(|entry| self.is_same(entry, state))
    }

    /// Returns whether `entry` is `state` at this recorder's broker, under any name.
    fn is_same(&self, entry: &Entry, state: &SourceState) -> bool {
        let is_same_broker =
            entry.broker == self.broker || entry.urls.iter().any(|url| self.urls.contains(url));
        entry.state == *state && (is_same_broker || !entry.is_at_broker())
    }

    /// Reports that `state` exists. A route uses one object at a broker at a time, so reporting
    /// another one leaves the previous one [behind](SourceStates::left_behind).
    pub fn record(&self, state: SourceState) {
        let mut routes = self.states.routes.lock();
        let entries = routes.entry(self.id.to_string()).or_default();
        let new = Entry {
            state,
            broker: self.broker.clone(),
            urls: self.urls.clone(),
            is_replaced: false,
        };
        if entries.contains(&new) {
            return;
        }
        entries.retain(|entry| !self.is_same(entry, &new.state));
        if new.is_at_broker() {
            self.replace_objects(entries);
        }
        if entries.len() >= MAX_ENTRIES {
            entries.remove(0);
        }
        entries.push(new);
        self.states.row.mark_changed();
    }

    /// Reports that the route reads no object with a default name.
    pub fn record_no_object(&self) {
        if let Some(entries) = self.states.routes.lock().get_mut(self.id.as_str()) {
            self.replace_objects(entries);
        }
    }

    fn replace_objects(&self, entries: &mut [Entry]) {
        for entry in entries {
            if entry.is_at_broker() && !entry.is_replaced {
                warn!(code = "RTE022", route = %self.name, object = %entry,
                    "route no longer reads an object that it created at the broker");
                entry.is_replaced = true;
                self.states.row.mark_changed();
            }
        }
    }
}

/// The row in which a source or sink keeps what it last saw at its broker, so that it can notice a
/// loss after a restart.
///
/// No delivery depends on the row. It is therefore not listed as state, and a failure of the store
/// only leaves it missing or out of date.
#[derive(Debug)]
pub struct LastSeenRow {
    store: Option<Arc<dyn Store>>,
    row: SingleRow,
}

impl LastSeenRow {
    /// Creates the handle of a route's row. Each `protocol` has its own row, with one type of value.
    #[must_use]
    pub fn new(cx: &ComponentContext, route: &RouteId, protocol: &str) -> Self {
        let key = row_key(route, &["last seen", protocol]).into();
        let row = SingleRow::new("last seen state of sources", key, ENCODING);
        let batch = Batch::new().with_deferred_sync();
        Self {
            store: cx.process.store.clone(),
            row: row.with_batch(batch).without_waiting(),
        }
    }

    /// Returns the value, or `None` if it is missing or cannot be read. Cancel safe.
    pub async fn load<T: DeserializeOwned>(&mut self) -> Option<T> {
        self.row.load(self.store.as_deref()?).await.ok()?
    }

    /// Writes `value` if it has changed, without waiting for a sync. Cancel safe.
    pub async fn save<T: Serialize + Sync>(&mut self, value: &T) {
        if let Some(store) = &self.store
            && let Err(error) = self.row.save(&**store, || value).await
        {
            debug!(%error, "failed to store what the source last saw");
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::adapter::memory::MemoryRouteTable;
    use crate::message::names::{Template, WEIDA};
    use crate::store::MemoryStore;

    #[tokio::test]
    async fn object_is_left_behind_unless_only_the_name_of_its_broker_changes() {
        for (broker, url, object, is_left) in [
            ("a", "url", Some("first"), false),
            ("a", "other url", Some("first"), false),
            ("b", "url", Some("first"), false),
            ("b", "other url", Some("first"), true),
            ("a", "url", Some("second"), true),
            ("a", "url", None, true),
        ] {
            let cx = MemoryRouteTable::new().context();
            let states = cx.shared::<SourceStates>();
            let route = Route::new("r".into(), Template::identity(&WEIDA));
            let read = |broker, url, object: Option<&str>| {
                let recorder = StateRecorder::new(&cx, &route, broker, &[url]);
                match object {
                    Some(object) => recorder.record(SourceState::AtBroker(object.into())),
                    None => recorder.record_no_object(),
                }
                states.left_behind("r", broker)
            };
            assert!(read("a", "url", Some("first")).is_empty());
            assert_eq!(states.left_behind("r", "listener").len(), 1);
            let expected = Vec::from_iter(is_left.then_some("first at broker \"a\""));
            assert_eq!(read(broker, url, object), expected, "{broker} {url}");

            let left = read("a", "url", Some("first"));
            assert!(!left.contains(&"first at broker \"a\"".to_owned()));
            states.forget_left_behind("r", "a");
            assert_eq!(states.describe(|_| true)["r"], ["first at broker \"a\""]);
        }
    }

    #[tokio::test]
    async fn state_is_listed_after_a_restart_until_its_route_is_discarded() {
        let cx = MemoryRouteTable::new().context();
        let store = MemoryStore::new(64, 1 << 16);
        let key = |id: &str| Bytes::from(row_key(&id.into(), &["log"]));
        for id in ["a", "b"] {
            let route = Route::new(id.into(), Template::identity(&WEIDA));
            for broker in ["old", "new"] {
                let recorder = StateRecorder::new(&cx, &route, broker, &["url"]);
                recorder.record(SourceState::AtBroker("queue".into()));
                recorder.record(SourceState::Stored("position".into()));
            }
            let batch = Batch::new().put(key(id), vec![1]);
            store.batch(batch).await.unwrap().await.unwrap();
        }
        let states = cx.shared::<SourceStates>();
        let saving = states.save_changes(&store);
        assert!(saving.now_or_never().is_none());

        let states = SourceStates::default();
        states.load(&store).await;
        states.discard("a", Some(&store)).await.unwrap();
        let listed = states.describe(|_| true);
        assert_eq!(listed.len(), 1);
        assert_eq!(listed["b"], ["queue at broker \"new\"", "position"]);
        assert!(store.get(key("a")).await.unwrap().is_none());
        assert!(store.get(key("b")).await.unwrap().is_some());
    }
}
