//! Tracks the subscriptions of a PUB socket's peers and derives the weida filters that cover them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use weida_core::Filter;
use weida_engine::access::account::{Account, Charge, Claim, Priority, Resource, room};
use weida_engine::config::Limits;
use weida_engine::{Route, RouteId, TopicSyntax, WEIDA};

use crate::bridge::config::settings::SinkRoute;
use crate::bridge::framing::frames::FrameLayout;
use crate::bridge::framing::topic::{PrefixCoverage, TopicEncoding, cover_prefix};
use crate::bridge::metrics::RejectReason;

/// Maximum number of filters requested from one source. Above it, the route's own filter is
/// requested instead. A weida publisher accepts 256 filters per connection.
const MAX_FILTERS: usize = 128;

/// The memory of a subscription beside its text, here and in the socket.
const SUBSCRIPTION_BYTES: usize = 512;

/// The subscriptions of one connection, as its login is charged for them.
#[derive(Debug)]
struct Charges {
    subscriptions: Charge,
    memory: Charge,
}

impl Charges {
    const fn cost(prefix: &[u8]) -> usize {
        SUBSCRIPTION_BYTES + 4 * prefix.len()
    }

    /// Returns whether the login may add a subscription to the socket's `total`.
    fn admit(&self, prefix: &[u8], total: usize, max: usize) -> bool {
        let account = self.memory.account();
        let own = account.held(Resource::Subscriptions).min(total);
        // A socket with anonymous peers has no other login.
        let count = if account.login().is_anonymous() {
            usize::MAX
        } else {
            room(own, total, max, Priority::Normal)
        };
        let priority = Priority::of_subscription(self.subscriptions.amount());
        account.admit(Resource::Subscriptions, 1, count)
            && account.admit_memory(Claim::Subscription, Self::cost(prefix), priority)
    }

    fn add(&mut self, prefix: &[u8]) {
        self.subscriptions.set(self.subscriptions.amount() + 1);
        self.memory.set(self.memory.amount() + Self::cost(prefix));
    }

    fn remove(&mut self, prefix: &[u8]) {
        self.subscriptions.set(self.subscriptions.amount() - 1);
        self.memory.set(self.memory.amount() - Self::cost(prefix));
    }
}

/// The subscriptions of all peers of one socket.
#[derive(Debug)]
pub(crate) struct SubscriptionTable {
    limits: Limits,
    /// The subscribed prefixes of each connection.
    by_connection: HashMap<u64, BTreeSet<Bytes>>,
    charges: HashMap<u64, Charges>,
    /// The number of connections subscribed to each prefix.
    prefixes: BTreeMap<Bytes, usize>,
    total: usize,
    sources: Vec<RouteFilters>,
}

/// The filters that the subscriptions require from one route's source.
#[derive(Debug)]
struct RouteFilters {
    route: RouteId,
    route_filter: Filter,
    syntax: &'static TopicSyntax,
    /// Whether the route also publishes messages without a topic, whose first frame may match any
    /// prefix.
    has_untitled: bool,
    /// Whether the route leaves topics unchanged, so that a prefix can be converted to a filter.
    preserves_topics: bool,
    /// The number of prefixes that require each filter.
    ref_counts: BTreeMap<Filter, usize>,
}

impl SubscriptionTable {
    pub(crate) fn new<'a>(
        limits: &Limits,
        routes: impl IntoIterator<Item = &'a SinkRoute>,
    ) -> Self {
        let mut table = Self {
            limits: limits.clone(),
            by_connection: HashMap::new(),
            charges: HashMap::new(),
            prefixes: BTreeMap::new(),
            total: 0,
            sources: Vec::new(),
        };
        table.set_routes(routes);
        table
    }

    /// Replaces the routes, and keeps all subscriptions.
    pub(crate) fn set_routes<'a>(&mut self, routes: impl IntoIterator<Item = &'a SinkRoute>) {
        let source = |route: &SinkRoute| RouteFilters {
            route: route.route.id.clone(),
            route_filter: weida_filter(&route.route),
            syntax: route.topic_separator.syntax(),
            has_untitled: route.frames == FrameLayout::Auto
                && weida_filter(&route.route).matches(""),
            preserves_topics: route.route.topic.is_identity()
                && route.topic_encoding == TopicEncoding::Refuse
                && route.frames.begins_with_topic(),
            ref_counts: BTreeMap::new(),
        };
        self.sources = routes.into_iter().map(source).collect();
        for prefix in Vec::from_iter(self.prefixes.keys().cloned()) {
            // A prefix that no route covers any more gets messages again when one does.
            let _: Result<bool, _> = self.acquire_filters(&prefix);
        }
    }

    /// Returns the routes in the order of their indices.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &RouteId> {
        self.sources.iter().map(|source| &source.route)
    }

    /// Charges the connection's next subscription, and all while it has any, to `account`.
    pub(crate) fn open(&mut self, connection: u64, account: impl FnOnce() -> Arc<Account>) {
        self.charges.entry(connection).or_insert_with(|| {
            let account = account();
            Charges {
                subscriptions: account.charge(Resource::Subscriptions, 0),
                memory: account.charge(Resource::Memory, 0),
            }
        });
    }

    /// Adds a subscription. Returns whether it requires a new weida filter, or the reason to reject
    /// it.
    pub(crate) fn add(&mut self, connection: u64, prefix: &Bytes) -> Result<bool, RejectReason> {
        let prefixes = self.by_connection.get(&connection);
        if prefixes.is_some_and(|subscribed| subscribed.contains(prefix)) {
            return Ok(false);
        }
        let connection_count = prefixes.map_or(0, BTreeSet::len);
        let max_total = self.limits.max_filters_total.get();
        let charges = self.charges.get(&connection);
        if connection_count >= self.limits.max_filters_per_session.get()
            || self.total >= max_total
            || charges.is_some_and(|charges| !charges.admit(prefix, self.total, max_total))
        {
            return Err(RejectReason::Limit);
        }
        let mut added = false;
        if let Some(count) = self.prefixes.get_mut(prefix) {
            *count += 1;
        } else {
            added = self.acquire_filters(prefix)?;
            self.prefixes.insert(prefix.clone(), 1);
        }
        self.by_connection
            .entry(connection)
            .or_default()
            .insert(prefix.clone());
        self.total += 1;
        if let Some(charges) = self.charges.get_mut(&connection) {
            charges.add(prefix);
        }
        Ok(added)
    }

    /// Adds the filter that covers a new prefix to each source. Returns whether any filter is new.
    fn acquire_filters(&mut self, prefix: &[u8]) -> Result<bool, RejectReason> {
        let coverage: Vec<PrefixCoverage> = self
            .sources
            .iter()
            .map(|source| source.coverage(prefix))
            .collect();
        let is_covered = coverage
            .iter()
            .any(|coverage| matches!(coverage, PrefixCoverage::Filter(_)));
        if !is_covered {
            return Err(RejectReason::BadPrefix);
        }
        let mut added = false;
        for (source, coverage) in self.sources.iter_mut().zip(coverage) {
            if let PrefixCoverage::Filter(filter) = coverage {
                let count = source.ref_counts.entry(filter).or_insert(0);
                *count += 1;
                added |= *count == 1;
            }
        }
        Ok(added)
    }

    /// Removes a subscription. Returns whether a weida filter is no longer required.
    pub(crate) fn remove(&mut self, connection: u64, prefix: &Bytes) -> bool {
        let Some(prefixes) = self.by_connection.get_mut(&connection) else {
            return false;
        };
        if !prefixes.remove(prefix) {
            return false;
        }
        if prefixes.is_empty() {
            self.by_connection.remove(&connection);
            self.charges.remove(&connection);
        } else if let Some(charges) = self.charges.get_mut(&connection) {
            charges.remove(prefix);
        }
        self.total -= 1;
        let was_last = match self.prefixes.get_mut(prefix) {
            Some(count) if *count > 1 => {
                *count -= 1;
                false
            }
            _ => self.prefixes.remove(prefix).is_some(),
        };
        was_last && self.release_filters(prefix)
    }

    fn release_filters(&mut self, prefix: &[u8]) -> bool {
        let mut removed = false;
        for source in &mut self.sources {
            let PrefixCoverage::Filter(filter) = source.coverage(prefix) else {
                continue;
            };
            if let Some(count) = source.ref_counts.get_mut(&filter) {
                *count -= 1;
                if *count == 0 {
                    source.ref_counts.remove(&filter);
                    removed = true;
                }
            }
        }
        removed
    }

    /// Removes all subscriptions of a connection. Returns whether a weida filter is no longer
    /// required.
    pub(crate) fn remove_all(&mut self, connection: u64) -> bool {
        let prefixes = self
            .by_connection
            .get(&connection)
            .cloned()
            .unwrap_or_default();
        let removed: Vec<bool> = prefixes
            .iter()
            .map(|prefix| self.remove(connection, prefix))
            .collect();
        self.charges.remove(&connection);
        removed.contains(&true)
    }

    /// Returns the connections that have subscriptions.
    pub(crate) fn connections(&self) -> Vec<u64> {
        self.by_connection.keys().copied().collect()
    }

    /// Returns the number of subscriptions across all connections.
    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    /// Returns the filters to request from the source of the route at `index`.
    pub(crate) fn required_filters(&self, index: usize) -> Vec<Filter> {
        let source = &self.sources[index];
        if source.ref_counts.len() > MAX_FILTERS {
            return vec![source.route_filter.clone()];
        }
        let mut filters: Vec<_> = source.ref_counts.keys().cloned().collect();
        if source.has_untitled
            && !filters.is_empty()
            && !filters.iter().any(|filter| filter.matches(""))
        {
            // This is the narrowest filter that matches the empty topic.
            filters.extend(Filter::new("*"));
        }
        filters
    }
}

/// Returns the filter of a route's source in weida's syntax, or `#` if it has no equivalent.
fn weida_filter(route: &Route) -> Filter {
    let filter = match &route.filters[..] {
        [only] if !only.is_empty() => route.source_syntax.filter_to(&WEIDA, only).ok(),
        _ => None,
    };
    Filter::new(filter.unwrap_or_else(|| "#".to_owned())).unwrap_or_default()
}

impl RouteFilters {
    fn coverage(&self, prefix: &[u8]) -> PrefixCoverage {
        let is_binary = self.has_untitled && str::from_utf8(prefix).is_err();
        if self.preserves_topics && !is_binary {
            cover_prefix(self.syntax, &self.route_filter, prefix)
        } else {
            PrefixCoverage::Filter(self.route_filter.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::Template;
    use weida_engine::config::Count;

    use super::*;
    use crate::bridge::framing::topic::{TopicSeparator, ZEROMQ};

    fn route(filter: &str, topic: &str) -> SinkRoute {
        let mut route = Route::new("out".into(), Template::parse(topic, &ZEROMQ).unwrap());
        route.filters = vec![filter.into()];
        SinkRoute {
            route,
            frames: FrameLayout::TopicPayload,
            topic_encoding: TopicEncoding::Refuse,
            topic_separator: TopicSeparator::Dot,
            blocks_when_full: false,
            feeds_wait: false,
            max_pending: 1,
        }
    }

    fn filter_strings(subscriptions: &SubscriptionTable) -> Vec<String> {
        let required_filters = subscriptions.required_filters(0);
        required_filters
            .iter()
            .map(|filter| filter.as_str().to_owned())
            .collect()
    }

    fn prefix(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn subscribers_of_one_prefix_share_a_filter() {
        let mut subscriptions =
            SubscriptionTable::new(&Limits::default(), [&route("#", "{topic}")]);
        assert_eq!(subscriptions.add(1, &prefix("eu.")), Ok(true));
        assert_eq!(
            subscriptions.add(1, &prefix("eu.")),
            Ok(false),
            "duplicate subscription"
        );
        assert_eq!(subscriptions.add(2, &prefix("eu.")), Ok(false));
        assert_eq!(
            subscriptions.add(2, &prefix("eu.d")),
            Ok(false),
            "covered by the same filter"
        );
        assert_eq!(
            (filter_strings(&subscriptions), subscriptions.total()),
            (vec!["eu.#".into()], 3)
        );
        assert!(!subscriptions.remove(1, &prefix("eu.")));
        assert!(!subscriptions.remove(1, &prefix("eu.")), "already removed");
        assert!(subscriptions.remove_all(2));
        assert_eq!(
            (filter_strings(&subscriptions), subscriptions.total()),
            (Vec::new(), 0)
        );
    }

    #[test]
    fn unmatchable_or_excess_subscriptions_are_rejected() {
        let limits = Limits {
            max_filters_per_session: Count::new(2),
            max_filters_total: Count::new(3),
            ..Limits::default()
        };
        let mut subscriptions = SubscriptionTable::new(&limits, [&route("eu.#", "{topic}")]);
        let bad = Err(RejectReason::BadPrefix);
        assert_eq!(subscriptions.add(1, &prefix("us.")), bad);
        assert_eq!(subscriptions.add(1, &Bytes::from_static(b"\xff")), bad);
        assert_eq!(subscriptions.add(1, &prefix("")), Ok(true));
        assert_eq!(subscriptions.add(1, &prefix("eu.a.")), Ok(true));
        assert_eq!(
            subscriptions.add(1, &prefix("eu.b.")),
            Err(RejectReason::Limit)
        );
        assert_eq!(subscriptions.add(2, &prefix("eu.b.")), Ok(true));
        assert_eq!(
            subscriptions.add(3, &prefix("eu.b.")),
            Err(RejectReason::Limit)
        );
    }

    #[test]
    fn one_login_leaves_subscriptions_and_memory_for_another() {
        let accounts = Arc::<weida_engine::access::account::Accounts>::default();
        for (max_filters, memory, expected) in
            [(400, 1 << 30, [300, 75]), (9999, 532_000, [500, 250])]
        {
            accounts.set_max_memory(memory);
            let limits = Limits {
                max_filters_total: Count::new(max_filters),
                ..Limits::default()
            };
            let mut table = SubscriptionTable::new(&limits, [&route("#", "{topic}")]);
            let granted = [(1, "thief"), (2, "device")].map(|(connection, name)| {
                table.open(connection, || {
                    accounts.get(&weida_engine::Principal::user(name))
                });
                let add = |number: &u32| {
                    table
                        .add(connection, &prefix(&format!("{number}.")))
                        .is_ok()
                };
                (1000..).take_while(add).count()
            });
            assert_eq!(granted, expected);
        }
    }

    #[test]
    fn default_layout_also_requests_messages_without_a_topic() {
        let route = SinkRoute {
            frames: FrameLayout::Auto,
            topic_separator: TopicSeparator::Slash,
            ..route("#", "{topic}")
        };
        let mut subscriptions = SubscriptionTable::new(&Limits::default(), [&route]);
        subscriptions.add(1, &prefix("eu/de/")).unwrap();
        assert_eq!(filter_strings(&subscriptions), ["eu.de.#", "*"]);
        subscriptions.add(1, &Bytes::from_static(b"\xff")).unwrap();
        assert_eq!(filter_strings(&subscriptions), ["#", "eu.de.#"]);
    }

    /// A template changes topics, so a prefix cannot be converted to a source filter. Too many
    /// filters are also replaced by the route's filter.
    #[test]
    fn falls_back_to_the_route_filter() {
        let mut renamed = SubscriptionTable::new(&Limits::default(), [&route("eu.#", "x.{topic}")]);
        renamed.add(1, &prefix("x.eu.de.")).unwrap();
        assert_eq!(filter_strings(&renamed), ["eu.#"]);
        let mut many = SubscriptionTable::new(&Limits::default(), [&route("#", "{topic}")]);
        for peer in 0..300 {
            many.add(peer, &prefix(&format!("{peer}."))).unwrap();
        }
        assert_eq!(filter_strings(&many), ["#"]);
        for peer in 100..300 {
            many.remove_all(peer);
        }
        assert_eq!(filter_strings(&many).len(), 100);
    }
}
