//! Records what was published, acknowledged and delivered, and checks the invariants.

use std::collections::{BTreeMap, BTreeSet};

/// The most violations of one invariant that are described. Further ones are only counted.
const MAX_EXAMPLES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    NoLoss,
    Order,
    NoRefusal,
    SessionPresent,
    OneOwner,
    Retained,
    Quorum,
    Recovery,
}

impl Invariant {
    pub(super) const ALL: [(Self, &str); 8] = [
        (Self::NoLoss, "No acknowledged message is lost"),
        (
            Self::Order,
            "First deliveries of a topic, and PUBACKs, are in order",
        ),
        (Self::NoRefusal, "No publish is refused"),
        (
            Self::SessionPresent,
            "An established session is present at every reconnect",
        ),
        (
            Self::OneOwner,
            "A session's new connection closes the old one, which gets no more PUBACKs",
        ),
        (
            Self::Retained,
            "A new subscriber gets the acknowledged retained values",
        ),
        (Self::Quorum, "Nothing is acknowledged without a quorum"),
        (
            Self::Recovery,
            "The cluster recovers from every fault, and no gateway crashes or reports lost records",
        ),
    ];
}

/// A path on which every message of a source must arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flow {
    Subscription,
    OfflineSession,
    SharedSubscription,
    OrderedRoute,
    UnorderedRoute,
}

impl Flow {
    pub(super) const ALL: [(Self, &str); 5] = [
        (Self::Subscription, "client to client"),
        (
            Self::OfflineSession,
            "clients to a session that is offline until the end",
        ),
        (Self::SharedSubscription, "clients to a shared subscription"),
        (Self::OrderedRoute, "ordered route, clients to a stream"),
        (
            Self::UnorderedRoute,
            "unordered route, consumer to a shared subscription",
        ),
    ];
}

/// The publisher of one topic. It numbers its messages from 0, and gets acknowledgements in order.
#[derive(Default)]
pub(super) struct Source {
    pub(super) topic: String,
    pub(super) is_retained: bool,
    pub(super) published: u32,
    pub(super) acknowledged: u32,
    arrivals: BTreeMap<Flow, Arrivals>,
}

#[derive(Default)]
struct Arrivals {
    /// The lowest number that has not arrived.
    next: u32,
    /// The higher numbers that have arrived.
    ahead: BTreeSet<u32>,
}

#[derive(Default, Clone, Copy)]
pub(super) struct Deliveries {
    pub(super) first: u64,
    pub(super) duplicates: u64,
}

#[derive(Default, Debug)]
pub(super) struct Violations {
    pub(super) count: u64,
    pub(super) examples: Vec<String>,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) sources: Vec<Source>,
    pub(super) deliveries: BTreeMap<Flow, Deliveries>,
    pub(super) violations: BTreeMap<Invariant, Violations>,
    /// The time since the start of the test in seconds, for the descriptions of violations.
    pub(super) clock: u64,
}

/// Returns the payload of a message.
pub(super) fn payload(source: usize, number: u32) -> String {
    format!("{source} {number}")
}

/// Returns the source and the number in a [`payload`].
pub(super) fn parse(payload: &[u8]) -> (usize, u32) {
    let (source, number) = str::from_utf8(payload).unwrap().split_once(' ').unwrap();
    (source.parse().unwrap(), number.parse().unwrap())
}

impl Ledger {
    /// Adds a source and returns its index.
    pub(super) fn add_source(&mut self, topic: &str, is_retained: bool, flows: &[Flow]) -> usize {
        let arrivals = flows.iter().map(|flow| (*flow, Arrivals::default()));
        self.sources.push(Source {
            topic: topic.to_owned(),
            is_retained,
            arrivals: arrivals.collect(),
            ..Source::default()
        });
        self.sources.len() - 1
    }

    pub(super) fn violate(&mut self, invariant: Invariant, description: &str) {
        let violations = self.violations.entry(invariant).or_default();
        violations.count += 1;
        if violations.examples.len() < MAX_EXAMPLES {
            violations
                .examples
                .push(format!("at {} s: {description}", self.clock));
        }
    }

    /// Records a delivery, and checks its order unless the flow has none.
    pub(super) fn deliver(&mut self, flow: Flow, payload: &[u8]) {
        let (source, number) = parse(payload);
        let source = &mut self.sources[source];
        let arrivals = source.arrivals.get_mut(&flow).unwrap();
        let deliveries = self.deliveries.entry(flow).or_default();
        if number < arrivals.next || !arrivals.ahead.insert(number) {
            deliveries.duplicates += 1;
            return;
        }
        deliveries.first += 1;
        let highest = *arrivals.ahead.last().unwrap();
        while arrivals.ahead.remove(&arrivals.next) {
            arrivals.next += 1;
        }
        if number < highest && !matches!(flow, Flow::SharedSubscription | Flow::UnorderedRoute) {
            let text = format!(
                "{flow:?}: {number} of {} came after {highest}",
                source.topic
            );
            self.violate(Invariant::Order, &text);
        }
    }

    /// Describes the first acknowledged message of each source and flow that has not arrived.
    pub(super) fn missing(&self) -> impl Iterator<Item = String> {
        self.sources.iter().flat_map(|source| {
            let Source {
                topic,
                acknowledged,
                ..
            } = source;
            let incomplete = source
                .arrivals
                .iter()
                .filter(|(_, arrivals)| arrivals.next < *acknowledged);
            incomplete.map(move |(flow, Arrivals { next, ahead })| {
                let later = ahead.len();
                format!(
                    "{flow:?}: {topic} lacks {next} of {acknowledged}, and has {later} later ones"
                )
            })
        })
    }

    /// Returns the last acknowledged number of each source of retained messages.
    pub(super) fn retained(&self) -> BTreeMap<usize, u32> {
        let sources = self.sources.iter().enumerate();
        let retained = sources.filter(|(_, source)| source.is_retained);
        let last =
            |(index, source): (usize, &Source)| Some((index, source.acknowledged.checked_sub(1)?));
        retained.filter_map(last).collect()
    }

    /// Compares what a subscriber has `seen` with what [`retained`](Self::retained) returned before
    /// it subscribed.
    pub(super) fn check_retained(
        &mut self,
        expected: &BTreeMap<usize, u32>,
        seen: &BTreeMap<usize, u32>,
    ) {
        for (source, number) in expected {
            let seen = seen.get(source);
            if seen < Some(number) {
                let topic = &self.sources[*source].topic;
                let text = format!("a new subscriber got {seen:?} of {topic} instead of {number}");
                self.violate(Invariant::Retained, &text);
            }
        }
    }
}

#[test]
fn ledger_finds_loss_and_reordering_and_counts_duplicates() {
    let mut ledger = Ledger::default();
    let flows = [Flow::Subscription, Flow::UnorderedRoute];
    let source = ledger.add_source("a", false, &flows);
    ledger.sources[source].acknowledged = 3;
    for number in [0, 2, 0, 2] {
        for flow in flows {
            ledger.deliver(flow, payload(source, number).as_bytes());
        }
    }
    assert_eq!(ledger.missing().count(), 2);
    assert_eq!(ledger.deliveries[&Flow::Subscription].duplicates, 2);
    ledger.deliver(Flow::UnorderedRoute, payload(source, 1).as_bytes());
    assert!(ledger.violations.is_empty());
    ledger.deliver(Flow::Subscription, payload(source, 1).as_bytes());
    assert_eq!(ledger.violations[&Invariant::Order].count, 1);
    assert_eq!(ledger.missing().count(), 0);
    ledger.sources[source].acknowledged = 4;
    assert_eq!(ledger.missing().count(), 2);
}

#[test]
fn ledger_finds_stale_and_missing_retained_values() {
    let mut ledger = Ledger::default();
    let source = ledger.add_source("a", true, &[]);
    ledger.sources[source].acknowledged = 3;
    let expected = ledger.retained();
    for (seen, violations) in [(Some(2), 0), (Some(3), 0), (Some(1), 1), (None, 2)] {
        let seen = BTreeMap::from_iter(seen.map(|number| (source, number)));
        ledger.check_retained(&expected, &seen);
        let found = ledger.violations.get(&Invariant::Retained);
        assert_eq!(found.map_or(0, |found| found.count), violations);
    }
}
