//! Message flows of the fault tests: records which messages were acknowledged and which arrived,
//! and finds losses, reordering and duplicates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use rand::distr::{Alphanumeric, SampleString};

/// The delivery guarantee of a flow's route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guarantee {
    AtLeastOnce,
    /// Publish/subscribe: nothing is lost while the subscriber stays connected.
    WhileSubscribed,
    AtMostOnce,
}

/// Numbered messages from one producer on one topic. A payload is `FLOW NUMBER`, and may be
/// followed by a space and a filler.
#[derive(Debug)]
pub(crate) struct MessageSeries {
    pub(crate) name: String,
    pub(crate) guarantee: Guarantee,
    pub(crate) ordered: bool,
    /// The route, the source and the destination. If empty, the flow depends on everything.
    pub(crate) path: Vec<String>,
    /// The average time between two bursts of the producer.
    pub(crate) interval: Duration,
    /// The length to which each number is padded with zeros.
    pub(crate) digits: usize,
    record: Mutex<FlowRecord>,
}

#[derive(Debug, Default)]
pub(crate) struct FlowRecord {
    /// Earlier messages were sent before the deployment was ready, and are not checked.
    pub(crate) first_checked: u64,
    /// The producer has an acknowledgement for all lower numbers.
    pub(crate) acknowledged: u64,
    /// The numbers in the order of their arrival.
    pub(crate) arrivals: Vec<u64>,
    pub(crate) highest_arrival: Option<u64>,
    pub(crate) producer_error: Option<String>,
    /// The numbers that the producer sent again because it was told that their outcome is unknown.
    pub(crate) resent: BTreeSet<u64>,
    /// The bytes of filler in the messages that have one, by their numbers.
    pub(crate) fillers: BTreeMap<u64, usize>,
}

impl MessageSeries {
    pub(crate) fn new(name: &str, guarantee: Guarantee) -> Self {
        Self {
            name: name.to_owned(),
            guarantee,
            ordered: true,
            path: Vec::new(),
            interval: Duration::from_millis(700),
            digits: 1,
            record: Mutex::default(),
        }
    }

    /// Marks a flow whose weida peer sends or receives each message on a stream of its own.
    pub(crate) const fn unordered(mut self) -> Self {
        self.ordered = false;
        self
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, FlowRecord> {
        self.record.lock().unwrap()
    }

    pub(crate) fn depends_on(&self, part: &str) -> bool {
        self.path.is_empty() || self.path.iter().any(|name| name == part)
    }

    /// Returns the payloads of the first `count` unacknowledged messages.
    pub(crate) fn unacknowledged(&self, count: u64) -> Vec<String> {
        static FILLER: LazyLock<String> =
            LazyLock::new(|| Alphanumeric.sample_string(&mut rand::rng(), 2 << 20));
        let record = self.record();
        let first = record.acknowledged;
        let payload = |number| {
            let mut payload = format!("{} {number:01$}", self.name, self.digits);
            if let Some(&bytes) = record.fillers.get(&number) {
                // A different part each time, so that batches do not compress.
                payload.push(' ');
                payload.push_str(&FILLER[rand::random_range(0..1 << 20)..][..bytes]);
            }
            payload
        };
        (first..first + count).map(payload).collect()
    }

    /// Records the acknowledgement of the first unacknowledged message.
    pub(crate) fn acknowledge(&self) {
        self.record().acknowledged += 1;
    }

    /// Returns the numbers below `end` that were lost: they neither arrived nor are dead letters,
    /// although the guarantee requires it.
    pub(crate) fn missing(&self, end: u64, dead: &[u64], lost_connections: bool) -> Vec<u64> {
        let may_lose = match self.guarantee {
            Guarantee::AtLeastOnce => false,
            Guarantee::WhileSubscribed => lost_connections,
            Guarantee::AtMostOnce => true,
        };
        if may_lose {
            return Vec::new();
        }
        let record = self.record();
        let found: BTreeSet<_> = record.arrivals.iter().chain(dead).collect();
        let numbers = record.first_checked..end;
        numbers.filter(|number| !found.contains(number)).collect()
    }

    /// Describes the first violation of order and the forbidden duplicates.
    pub(crate) fn violations(&self, lost_connections: bool) -> Vec<String> {
        let record = self.record();
        let checked = record.arrivals.iter().copied();
        let checked = checked.filter(|number| *number >= record.first_checked);
        let mut seen = BTreeSet::new();
        let (firsts, mut duplicates): (Vec<_>, Vec<_>) =
            checked.partition(|number| seen.insert(*number));
        duplicates.retain(|number| !record.resent.contains(number));
        let mut violations = Vec::new();
        // If a flow may lose a message, its first arrival can be a late redelivery by the source.
        if self.ordered
            && (self.guarantee == Guarantee::AtLeastOnce || !lost_connections)
            && let Some(pair) = firsts.windows(2).find(|pair| pair[0] > pair[1])
        {
            violations.push(format!("{} arrived before {}", pair[0], pair[1]));
        }
        if !lost_connections && !duplicates.is_empty() {
            violations.push(format!("duplicates: {}", summarize(&duplicates)));
        }
        violations
    }
}

/// Shows the start of a list of numbers.
pub(crate) fn summarize(numbers: &[u64]) -> String {
    let first = &numbers[..numbers.len().min(12)];
    format!("{} messages, from {first:?}", numbers.len())
}

/// Splits a payload into the flow's name and the number.
pub(crate) fn parse(payload: &[u8]) -> Option<(&str, u64)> {
    let mut words = std::str::from_utf8(payload).ok()?.split(' ');
    Some((words.next()?, words.next()?.parse().ok()?))
}

/// The flows of a deployment, shared with its consumers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flows {
    by_name: Arc<Mutex<BTreeMap<String, Arc<MessageSeries>>>>,
    /// The destination that this handle records arrivals for.
    destination: String,
    /// Payloads that arrived at a destination that they were not sent to.
    misrouted: Arc<Mutex<BTreeSet<String>>>,
}

impl Flows {
    pub(crate) fn insert(&self, flow: Arc<MessageSeries>) {
        self.by_name.lock().unwrap().insert(flow.name.clone(), flow);
    }

    /// Returns a handle for the consumers at one destination.
    pub(crate) fn for_destination(&self, destination: &str) -> Self {
        Self {
            destination: destination.to_owned(),
            ..self.clone()
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<MessageSeries>> {
        self.by_name.lock().unwrap().values().cloned().collect()
    }

    pub(crate) fn misrouted(&self) -> BTreeSet<String> {
        self.misrouted.lock().unwrap().clone()
    }

    /// Records that a consumer received `payload`. Call it before acknowledging the message.
    pub(crate) fn record_arrival(&self, payload: &[u8]) {
        let flows = self.by_name.lock().unwrap();
        let is_expected =
            |flow: &MessageSeries| flow.path.last().is_none_or(|to| *to == self.destination);
        match parse(payload).and_then(|(name, number)| Some((flows.get(name)?, number))) {
            Some((flow, number)) if is_expected(flow) => {
                let mut record = flow.record();
                record.arrivals.push(number);
                record.highest_arrival = record.highest_arrival.max(Some(number));
            }
            _ => {
                let description = format!("\"{}\" at {}", payload.escape_ascii(), self.destination);
                self.misrouted.lock().unwrap().insert(description);
            }
        }
    }
}

#[test]
fn checker_finds_losses_reordering_and_duplicates() {
    let flow = MessageSeries::new("flow", Guarantee::AtLeastOnce);
    flow.record().arrivals = vec![0, 1, 0, 4];
    assert_eq!(flow.missing(5, &[2], true), [3]);
    assert!(flow.violations(true).is_empty());
    assert_eq!(flow.violations(false), ["duplicates: 1 messages, from [0]"]);
    flow.record().arrivals.push(3);
    assert!(flow.missing(5, &[2], true).is_empty());
    assert_eq!(flow.violations(true), ["4 arrived before 3"]);
}
