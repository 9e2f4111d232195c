//! Assigns the routes of a broker to sessions. Each session has its own connection and client ID.
//!
//! A session acknowledges in order, so a route whose spool is full stops all routes that read the
//! same session. A route that spills therefore gets a session in which no other route reads.
//!
//! Routes whose filters overlap get different sessions too. Artemis sends a copy for each matching
//! subscription and puts all identifiers on each, which looks exactly like a repeated message.
//!
//! Routes with the same shared filter stay together, or the broker would divide its messages.
//!
//! A session with shared filters expires soon, so they stay apart from the routes that keep a
//! backlog under other filters.
//!
//! | Sessions | Client ID | Routes |
//! | --- | --- | --- |
//! | the *main* one | `ID` | all sinks, and sources |
//! | *added* ones | `ID-session-2`, `ID-session-3`, ... | sources that fit no other session |
//!
//! The broker holds a route's backlog in its session, so a route is placed only once. It then
//! stays as long as its ID does, whatever happens to its other keys. There are two exceptions:
//!
//! - A route that reads what a sink publishes moves to the main session, once only the sink's
//!   connection can recognize these echoes. MQTT 5 is assumed until the broker accepts an older
//!   version.
//! - A shared route leaves a session in which another route keeps a backlog.

use std::collections::{BTreeSet, HashMap, HashSet};

use weida_engine::adapter::ComponentError;
use weida_engine::{GatewayId, OverlapIndex, RouteId};

use crate::broker::store::StoredSession;
use crate::codec::{ClientId, TopicFilter};
use crate::config::VersionChoice;
use crate::config::client::{Broker, BrokerSink, BrokerSource, ClientConfig};
use crate::routes::REPLY_PREFIX;
use crate::routes::client::{OtherSource, RouteAssignment};
use crate::routes::topic::index_levels;

/// The index of the session that has all sinks.
pub(super) const MAIN_SESSION: usize = 0;
/// Maximum number of added sessions. Further routes share one.
pub(super) const MAX_ADDED_SESSIONS: usize = 64;
/// The text in front of the number in the client ID of an added session.
const ADDED_INFIX: &str = "-session-";

/// The sessions with one broker, and the subscriptions that routes have in them.
#[derive(Debug, Clone)]
pub(super) struct SessionAssignment {
    base_id: String,
    /// The client ID of each session. The main session comes first.
    pub(super) client_ids: Vec<ClientId>,
    subscriptions: Vec<RouteSubscription>,
    /// Whether the broker allows added sessions, as far as is known.
    allows_added: bool,
    /// Whether messages carry their loop markers, as far as is known. That takes MQTT 5.
    has_loop_markers: bool,
}

/// One filter of one route.
#[derive(Debug, Clone)]
struct RouteSubscription {
    session: usize,
    filter: TopicFilter,
    route: RouteId,
}

/// The kinds of reader that a session has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SessionReaders {
    spilling: bool,
    other: bool,
}

impl SessionReaders {
    const fn of(source: &BrokerSource) -> Self {
        Self {
            spilling: source.spills,
            other: !source.spills,
        }
    }

    const fn add(&mut self, source: &BrokerSource) {
        self.spilling |= source.spills;
        self.other |= !source.spills;
    }
}

/// How long a route needs the broker to keep its session while the gateway is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Retention {
    /// Briefly, because a broker may keep assigning messages to an absent member of a group.
    Shared,
    /// Without a limit.
    Lasting,
}

impl Retention {
    /// Returns `None` for a route that keeps no backlog.
    pub(super) fn of(source: &BrokerSource) -> Option<Self> {
        if source.filters.iter().any(TopicFilter::is_shared) {
            return Some(Self::Shared);
        }
        source.route.is_at_least_once(true).then_some(Self::Lasting)
    }

    const fn opposite(self) -> Self {
        match self {
            Self::Shared => Self::Lasting,
            Self::Lasting => Self::Shared,
        }
    }
}

/// The distinct filters of some subscriptions, each with the sessions that have it.
#[derive(Default)]
struct SubscribedFilters<'a> {
    entries: Vec<(&'a TopicFilter, Vec<usize>)>,
    positions: HashMap<&'a TopicFilter, usize>,
    index: OverlapIndex,
}

impl<'a> SubscribedFilters<'a> {
    fn insert(&mut self, filter: &'a TopicFilter, session: usize) {
        let position = *self.positions.entry(filter).or_insert_with(|| {
            self.index.insert(&index_levels(filter), self.entries.len());
            self.entries.push((filter, Vec::new()));
            self.entries.len() - 1
        });
        let sessions = &mut self.entries[position].1;
        if !sessions.contains(&session) {
            sessions.push(session);
        }
    }

    /// Returns the sessions that have `filter`, in the order of insertion.
    fn sessions(&self, filter: &TopicFilter) -> &[usize] {
        let position = self.positions.get(filter);
        position.map_or(&[], |position| &self.entries[*position].1)
    }

    /// Returns the sessions with a filter that `counts`, and that can match a topic of `filter`.
    fn overlapping(
        &self,
        filter: &TopicFilter,
        counts: impl Fn(&TopicFilter) -> bool,
    ) -> BTreeSet<usize> {
        let mut found = BTreeSet::new();
        for position in self.index.find(&index_levels(filter)) {
            let (other, sessions) = &self.entries[position];
            if counts(other) && filter.overlaps(other) {
                found.extend(sessions);
            }
        }
        found
    }
}

impl SessionAssignment {
    /// Continues with the `stored` sessions. Their client ID takes precedence over the default, so
    /// that their backlog is kept.
    pub(super) fn restore(
        broker: &Broker,
        gateway: GatewayId,
        stored: &[StoredSession],
    ) -> Result<Self, ComponentError> {
        let mqtt = broker.mqtt();
        let stored_ids = stored.iter().map(|session| &*session.row.client_id);
        let (mut added, others): (Vec<_>, Vec<_>) =
            stored_ids.partition(|id| base_of_added(id).is_some());
        added.sort_unstable();
        let stored_main = others.into_iter().min();
        let stored_base = stored_main.or_else(|| added.first().copied().and_then(base_of_added));
        let base_id = match mqtt.client_id.as_deref().or(stored_base) {
            Some(id) => id.to_owned(),
            None if broker.options.shares_server => format!("weida-{gateway}-{}", broker.name),
            None => format!("weida-{gateway}"),
        };
        added.retain(|id| mqtt.client_id.is_none() || base_of_added(id) == Some(&*base_id));
        let client_ids = std::iter::once(&*base_id).chain(added).map(ClientId::parse);
        let client_ids: Vec<_> = client_ids.collect::<Result<_, _>>()?;
        let mut subscriptions = Vec::new();
        for (session, client_id) in client_ids.iter().enumerate() {
            let has_id = |stored: &&StoredSession| stored.row.client_id == client_id.as_str();
            let rows = stored
                .iter()
                .filter(has_id)
                .flat_map(|stored| &stored.filters);
            for row in rows.filter(|row| !row.removed && !row.filter.starts_with(REPLY_PREFIX)) {
                let Ok(filter) = TopicFilter::parse(&row.filter) else {
                    continue;
                };
                subscriptions.extend(row.readers.iter().map(|route| RouteSubscription {
                    session,
                    filter: filter.clone(),
                    route: RouteId::new(route),
                }));
            }
        }
        Ok(Self {
            base_id,
            client_ids,
            subscriptions,
            allows_added: true,
            has_loop_markers: true,
        })
    }

    /// Takes the routes out of an added session that the broker does not allow, and places no
    /// further route in an added session.
    pub(super) fn give_up(&mut self, client_id: &ClientId) {
        self.allows_added = false;
        let client_ids = &self.client_ids;
        self.subscriptions
            .retain(|old| client_ids[old.session] != *client_id);
    }

    /// Records a connection with a version before MQTT 5. Returns whether one of `sources` has to
    /// leave an added session because of that.
    pub(super) fn lose_loop_markers(&mut self, sources: &[BrokerSource]) -> bool {
        self.has_loop_markers = false;
        let owners = self.previous_sessions(sources);
        !self.sessions_to_leave(sources, &owners).is_empty()
    }

    const fn needs_sink_session(&self, source: &BrokerSource) -> bool {
        source.needs_sink_session || (source.reads_sinks && !self.has_loop_markers)
    }

    /// Returns the added sessions among `owners` whose source needs the session of the sinks.
    fn sessions_to_leave(&self, sources: &[BrokerSource], owners: &[Option<usize>]) -> Vec<usize> {
        (sources.iter().zip(owners))
            .filter(|(source, _)| self.needs_sink_session(source))
            .filter_map(|(_, owner)| *owner)
            .filter(|session| *session != MAIN_SESSION)
            .collect()
    }

    /// Assigns the routes of `config`, adding sessions as needed. Returns each session's routes.
    pub(super) fn assign(
        &mut self,
        config: &ClientConfig,
    ) -> Result<Vec<RouteAssignment>, ComponentError> {
        let previous_sessions = self.previous_sessions(&config.sources);
        let owners = self.place(config, previous_sessions.clone())?;
        let mut routes = Vec::new();
        routes.resize_with(self.client_ids.len(), RouteAssignment::default);
        routes[MAIN_SESSION].sinks.clone_from(&config.sinks);
        let previous = std::mem::take(&mut self.subscriptions);
        let mut next = HashSet::new();
        for (source, owner) in config.sources.iter().zip(&owners) {
            next.extend(source.filters.iter().map(|filter| (*owner, filter)));
        }
        let mut removed = SubscribedFilters::default();
        for old in &previous {
            if !next.contains(&(old.session, &old.filter)) {
                removed.insert(&old.filter, old.session);
            }
        }
        let previous: HashSet<_> = previous
            .iter()
            .map(|old| (old.session, &old.filter))
            .collect();
        for (index, (source, &owner)) in config.sources.iter().zip(&owners).enumerate() {
            // For a new filter, any session may have a backlog under a filter that has been removed.
            let is_established = |filter: &TopicFilter| {
                previous_sessions[index] == Some(owner) && previous.contains(&(owner, filter))
            };
            let mut config = source.clone();
            let established: Vec<_> = (config.filters)
                .extract_if(.., |filter| is_established(filter))
                .collect();
            routes[owner].has_new_filters |= !config.filters.is_empty();
            for (session, routes) in routes.iter_mut().enumerate() {
                if session == owner {
                    routes.sources.push(source.clone());
                    continue;
                }
                // The route has its own copies for a subscription that existed beside its filter.
                let has_copies =
                    |filter: &TopicFilter| removed.overlapping(filter, |_| true).contains(&session);
                let moved = established.iter().filter(|filter| !has_copies(filter));
                routes.other_sources.push(OtherSource {
                    config: config.clone(),
                    moved_filters: moved.cloned().collect(),
                });
            }
            let filters = source.filters.iter();
            self.subscriptions
                .extend(filters.map(|filter| RouteSubscription {
                    session: owner,
                    filter: filter.clone(),
                    route: source.route.id.clone(),
                }));
        }
        Ok(routes)
    }

    /// Returns the session of each source. `owners` are their previous sessions.
    fn place(
        &mut self,
        config: &ClientConfig,
        mut owners: Vec<Option<usize>>,
    ) -> Result<Vec<usize>, ComponentError> {
        let sources = &config.sources;
        // All routes of a session move together, because they may share a subscription.
        let must_move = BTreeSet::from_iter(self.sessions_to_leave(sources, &owners));
        let mut placed = SubscribedFilters::default();
        let mut readers = vec![SessionReaders::default(); self.client_ids.len()];
        readers[MAIN_SESSION].other = config.sinks.iter().any(BrokerSink::awaits_replies);
        for (source, owner) in sources.iter().zip(&mut owners) {
            if owner.map_or(self.needs_sink_session(source), |session| {
                must_move.contains(&session)
            }) {
                *owner = Some(MAIN_SESSION);
            }
        }
        let mqtt = config.broker.mqtt();
        // MQTT 3.1 limits client IDs to 23 bytes.
        let may_isolate =
            self.allows_added && mqtt.client_id.is_none() && mqtt.version != VersionChoice::V31;
        let mut retentions = HashSet::new();
        // The shared routes come last, because they give way to the others.
        let is_shared = |index: &usize| Retention::of(&sources[*index]) == Some(Retention::Shared);
        let mut order = Vec::from_iter(0..sources.len());
        order.sort_by_key(is_shared);
        for &index in &order {
            let source = &sources[index];
            let Some(session) = owners[index] else {
                continue;
            };
            let is_misplaced =
                is_shared(&index) && retentions.contains(&(session, Some(Retention::Lasting)));
            if is_misplaced && may_isolate && !self.needs_sink_session(source) {
                owners[index] = None;
                continue;
            }
            readers[session].add(source);
            retentions.insert((session, Retention::of(source)));
            for filter in &source.filters {
                placed.insert(filter, session);
            }
        }
        let mut unplaced = order;
        unplaced.retain(|index| owners[*index].is_none());
        unplaced.sort_by_key(|index| sources[*index].spills);
        for index in unplaced {
            let source = &sources[index];
            // A message can match two different subscriptions there.
            let overlapping = (source.filters.iter())
                .flat_map(|filter| placed.overlapping(filter, |other| other != filter));
            let mut avoided = Vec::from_iter(overlapping);
            if let Some(retention) = Retention::of(source) {
                let is_opposite =
                    |session: &usize| retentions.contains(&(*session, Some(retention.opposite())));
                avoided.extend((0..readers.len()).filter(is_opposite));
            }
            let usable = if self.allows_added { readers.len() } else { 1 };
            let find = |wanted: SessionReaders, avoided: &[usize]| {
                (0..usable)
                    .find(|session| readers[*session] == wanted && !avoided.contains(session))
            };
            let kind = SessionReaders::of(source);
            let empty = find(SessionReaders::default(), &[]);
            let alike = find(kind, &[]);
            let mut shared = source.filters.iter().filter(|filter| filter.is_shared());
            let twin = shared.find_map(|filter| placed.sessions(filter).first().copied());
            let fitting = if let Some(session) = twin {
                Some(session)
            } else if source.spills {
                empty
            } else if readers[MAIN_SESSION].spilling || avoided.contains(&MAIN_SESSION) {
                find(kind, &avoided).or(empty)
            } else {
                Some(MAIN_SESSION)
            };
            let session = match fitting {
                Some(session) => session,
                None if may_isolate && readers.len() <= MAX_ADDED_SESSIONS => {
                    self.add_session()?;
                    readers.push(SessionReaders::default());
                    readers.len() - 1
                }
                None => alike.unwrap_or(MAIN_SESSION),
            };
            readers[session].add(source);
            retentions.insert((session, Retention::of(source)));
            for filter in &source.filters {
                placed.insert(filter, session);
            }
            owners[index] = Some(session);
        }
        Ok(owners.into_iter().flatten().collect())
    }

    /// Returns the session in which each source subscribed before, possibly with other filters.
    fn previous_sessions(&self, sources: &[BrokerSource]) -> Vec<Option<usize>> {
        // The first subscription of a route counts.
        let subscriptions = self.subscriptions.iter().rev();
        let sessions: HashMap<_, _> = subscriptions.map(|old| (&old.route, old.session)).collect();
        let previous_session = |source: &BrokerSource| sessions.get(&source.route.id).copied();
        sources.iter().map(previous_session).collect()
    }

    fn add_session(&mut self) -> Result<(), ComponentError> {
        let mut number = 2;
        loop {
            let client_id = ClientId::parse(&format!("{}{ADDED_INFIX}{number}", self.base_id))?;
            if !self.client_ids.contains(&client_id) {
                self.client_ids.push(client_id);
                return Ok(());
            }
            number += 1;
        }
    }
}

/// Returns the client ID from which that of an added session was derived.
fn base_of_added(client_id: &str) -> Option<&str> {
    let (base, number) = client_id.rsplit_once(ADDED_INFIX)?;
    number.parse::<u8>().is_ok().then_some(base)
}
