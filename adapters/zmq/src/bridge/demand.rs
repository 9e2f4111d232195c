//! Which subscriptions there are at one PUB, and what of the weida sources they need. [zmq 17.3 L2, L3]

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use weida_bridge::config::Limits;
use weida_bridge::{Route, WEIDA};
use weida_core::Filter;

use super::metrics::Reason;
use super::names::{Serves, TopicEncoding, serving};
use super::settings::SinkRoute;

/// Filters asked of one source; beyond that its whole filter is asked. A publisher takes 256 on one connection. [weida S17-35]
const MAX_FILTERS: usize = 128;

/// The subscriptions of all peers of one socket.
#[derive(Debug)]
pub(super) struct Subscriptions {
    limits: Limits,
    /// Per connection.
    held: HashMap<u64, BTreeSet<Bytes>>,
    /// Connections on each prefix.
    prefixes: BTreeMap<Bytes, usize>,
    total: usize,
    sources: Vec<Source>,
}

/// What subscriptions need of one route.
#[derive(Debug)]
struct Source {
    whole: Filter,
    strict: bool,
    /// Topics cross as they are, so that a prefix tells which of them are needed.
    is_plain: bool,
    /// How many prefixes need each filter.
    needs: BTreeMap<Filter, usize>,
}

impl Subscriptions {
    pub(super) fn new<'a>(
        limits: &Limits,
        routes: impl IntoIterator<Item = &'a SinkRoute>,
    ) -> Self {
        let source = |route: &SinkRoute| Source {
            whole: weida_filter(&route.route),
            strict: route.strict_prefixes,
            is_plain: route.route.topic.is_identity()
                && route.topic_encoding == TopicEncoding::Refuse
                && route.frames.begins_with_topic(),
            needs: BTreeMap::new(),
        };
        Self {
            limits: limits.clone(),
            held: HashMap::new(),
            prefixes: BTreeMap::new(),
            total: 0,
            sources: routes.into_iter().map(source).collect(),
        }
    }

    /// Notes a subscription. Says whether more is needed of weida than before, or why it is refused.
    pub(super) fn add(&mut self, connection: u64, prefix: &Bytes) -> Result<bool, Reason> {
        let held = self.held.get(&connection);
        if held.is_some_and(|held| held.contains(prefix)) {
            return Ok(false);
        }
        let here = held.map_or(0, BTreeSet::len);
        if here >= self.limits.max_filters_per_session.get()
            || self.total >= self.limits.max_filters_total.get()
        {
            return Err(Reason::Limit);
        }
        let mut more = false;
        if let Some(count) = self.prefixes.get_mut(prefix) {
            *count += 1;
        } else {
            more = self.need(prefix)?;
            self.prefixes.insert(prefix.clone(), 1);
        }
        self.held
            .entry(connection)
            .or_default()
            .insert(prefix.clone());
        self.total += 1;
        Ok(more)
    }

    /// Finds what a new prefix needs of each source.
    fn need(&mut self, prefix: &[u8]) -> Result<bool, Reason> {
        let served: Vec<Serves> = self.sources.iter().map(|it| it.serves(prefix)).collect();
        let can_come = served.iter().any(|it| matches!(it, Serves::By(_)));
        if !can_come || served.contains(&Serves::MidSegment) {
            return Err(Reason::BadPrefix);
        }
        let mut more = false;
        for (source, served) in self.sources.iter_mut().zip(served) {
            if let Serves::By(filter) = served {
                let count = source.needs.entry(filter).or_insert(0);
                *count += 1;
                more |= *count == 1;
            }
        }
        Ok(more)
    }

    /// Takes a subscription back; says whether less is needed of weida than before.
    pub(super) fn remove(&mut self, connection: u64, prefix: &Bytes) -> bool {
        let Some(held) = self.held.get_mut(&connection) else {
            return false;
        };
        if !held.remove(prefix) {
            return false;
        }
        if held.is_empty() {
            self.held.remove(&connection);
        }
        self.total -= 1;
        let last = match self.prefixes.get_mut(prefix) {
            Some(count) if *count > 1 => {
                *count -= 1;
                false
            }
            _ => self.prefixes.remove(prefix).is_some(),
        };
        last && self.needless(prefix)
    }

    fn needless(&mut self, prefix: &[u8]) -> bool {
        let mut less = false;
        for source in &mut self.sources {
            let Serves::By(filter) = source.serves(prefix) else {
                continue;
            };
            if let Some(count) = source.needs.get_mut(&filter) {
                *count -= 1;
                if *count == 0 {
                    source.needs.remove(&filter);
                    less = true;
                }
            }
        }
        less
    }

    /// Takes back everything that a connection had.
    pub(super) fn remove_all(&mut self, connection: u64) -> bool {
        let held = self.held.get(&connection).cloned().unwrap_or_default();
        let removed: Vec<bool> = held.iter().map(|it| self.remove(connection, it)).collect();
        removed.contains(&true)
    }

    /// Connections that have subscriptions.
    pub(super) fn connections(&self) -> Vec<u64> {
        self.held.keys().copied().collect()
    }

    /// Subscriptions of all connections.
    pub(super) const fn total(&self) -> usize {
        self.total
    }

    /// What the source of the route at this place has to be asked for.
    pub(super) fn needed(&self, at: usize) -> Vec<Filter> {
        let source = &self.sources[at];
        if source.needs.len() > MAX_FILTERS {
            return vec![source.whole.clone()];
        }
        source.needs.keys().cloned().collect()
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

impl Source {
    fn serves(&self, prefix: &[u8]) -> Serves {
        if self.is_plain {
            serving(&self.whole, prefix, self.strict)
        } else {
            Serves::By(self.whole.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::Template;
    use weida_bridge::config::Count;

    use super::super::frames::FrameLayout;
    use super::super::names::ZEROMQ;
    use super::*;

    fn route(filter: &str, topic: &str) -> SinkRoute {
        let mut route = Route::new("out".into(), Template::parse(topic, &ZEROMQ).unwrap());
        route.filters = vec![filter.into()];
        SinkRoute {
            route,
            frames: FrameLayout::TopicPayload,
            topic_encoding: TopicEncoding::Refuse,
            strict_prefixes: false,
            waits_for_room: false,
            max_pending: 1,
        }
    }

    fn asked(subscriptions: &Subscriptions) -> Vec<String> {
        let needed = subscriptions.needed(0);
        needed.iter().map(|it| it.as_str().to_owned()).collect()
    }

    fn prefix(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    /// Two subscribers of one prefix are one filter, which goes with the last of them. [zmq 17.3 L3]
    #[test]
    fn zmq_17_3_l3_one_filter_for_all_who_want_it() {
        let mut subscriptions = Subscriptions::new(&Limits::default(), [&route("#", "{topic}")]);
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
            (asked(&subscriptions), subscriptions.total()),
            (vec!["eu.#".into()], 3)
        );
        assert!(!subscriptions.remove(1, &prefix("eu.")));
        assert!(!subscriptions.remove(1, &prefix("eu.")), "already removed");
        assert!(subscriptions.remove_all(2));
        assert_eq!(
            (asked(&subscriptions), subscriptions.total()),
            (Vec::new(), 0)
        );
    }

    #[test]
    fn zmq_17_4_what_cannot_come_or_is_too_much_is_refused() {
        let limits = Limits {
            max_filters_per_session: Count::new(2),
            max_filters_total: Count::new(3),
            ..Limits::default()
        };
        let mut subscriptions = Subscriptions::new(&limits, [&route("eu.#", "{topic}")]);
        let bad = Err(Reason::BadPrefix);
        assert_eq!(subscriptions.add(1, &prefix("us.")), bad);
        assert_eq!(subscriptions.add(1, &Bytes::from_static(b"\xff")), bad);
        assert_eq!(subscriptions.add(1, &prefix("")), Ok(true));
        assert_eq!(subscriptions.add(1, &prefix("eu.a.")), Ok(true));
        assert_eq!(subscriptions.add(1, &prefix("eu.b.")), Err(Reason::Limit));
        assert_eq!(subscriptions.add(2, &prefix("eu.b.")), Ok(true));
        assert_eq!(subscriptions.add(3, &prefix("eu.b.")), Err(Reason::Limit));
        let strict = SinkRoute {
            strict_prefixes: true,
            ..route("#", "{topic}")
        };
        let mut subscriptions = Subscriptions::new(&limits, [&strict]);
        assert_eq!(subscriptions.add(1, &prefix("eu")), bad);
        assert_eq!(subscriptions.add(1, &prefix("eu.")), Ok(true));
    }

    /// A template changes names, so a prefix says nothing about the source's topics; many filters become the whole one.
    #[test]
    fn zmq_17_4_s17_35_the_source_is_never_asked_for_more_than_it_takes() {
        let mut renamed = Subscriptions::new(&Limits::default(), [&route("eu.#", "x.{topic}")]);
        renamed.add(1, &prefix("x.eu.de.")).unwrap();
        assert_eq!(asked(&renamed), ["eu.#"]);
        let mut many = Subscriptions::new(&Limits::default(), [&route("#", "{topic}")]);
        for peer in 0..300 {
            many.add(peer, &prefix(&format!("{peer}."))).unwrap();
        }
        assert_eq!(asked(&many), ["#"]);
        for peer in 100..300 {
            many.remove_all(peer);
        }
        assert_eq!(asked(&many).len(), 100);
    }
}
