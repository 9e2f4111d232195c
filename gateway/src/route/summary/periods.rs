//! Sorts readings into periods, and decides when each becomes a summary.
//!
//! A reading's arrival time chooses its period. The period ends after the time that it had left at
//! its first reading, by the monotonic clock. So a step of the system clock, or the clock of the
//! gateway that first received the reading, neither holds a summary back nor cuts it into pieces.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::message::reserved::PEER_NAME_HEADER;
use weida_engine::{Envelope, HeadersError, ReservedNames, Route, Template};

use super::totals::{Reading, Totals};
use crate::plan::{RouteConfig, SummaryPlan};

const NANOS_PER_MILLI: u64 = 1_000_000;
/// The memory of an open period without its names, headers and fields.
const PERIOD_BYTES: usize = size_of::<Period>() + 320;
/// The most open periods of one topic. Readings of two senders can cross at the end of a period.
const MAX_PERIODS_PER_TOPIC: usize = 2;

/// How a route tells the topics of its readings apart, and its limits.
#[derive(Debug)]
pub(in crate::route) struct SummaryRules {
    pub(super) plan: SummaryPlan,
    pub(super) route: Route,
    /// The templates besides the destination's name that tell readings apart.
    series: Vec<Template>,
}

impl SummaryRules {
    /// Returns `None` unless the route has `report.every`.
    pub(in crate::route) fn new(config: &RouteConfig) -> Option<Self> {
        Some(Self {
            plan: config.summary.clone()?,
            route: config.route.clone(),
            series: [&config.series[..], &config.query_values[..]].concat(),
        })
    }

    /// Replaces `key` with the names that all readings of one summary share.
    fn write_key(&self, reading: &Envelope, key: &mut Vec<u8>) {
        key.clear();
        let mut push = |name: &[u8]| {
            key.extend(name.len().to_ne_bytes());
            key.extend(name);
        };
        push(reading.topic.as_str().as_bytes());
        push(reading.peer_name().unwrap_or_default().as_bytes());
        push(reading.ordering_key.as_deref().unwrap_or_default());
        // Readings without a valid name share a summary, which the sink rejects.
        if !self.route.name_depends_only_on_topic() {
            let name = self.route.destination_name(reading, &ReservedNames::NONE);
            push(name.unwrap_or_default().as_bytes());
        }
        for template in &self.series {
            let text = self.route.render_text(template, reading);
            push(text.unwrap_or_default().as_bytes());
        }
    }

    /// Returns the message of a summary without its payload. It arrives at the `start` of its period,
    /// and has the sender and the names of its `first` reading.
    fn message(&self, first: &Envelope, start: Duration) -> Envelope {
        let mut message = Envelope {
            content_type: Some("application/json".into()),
            session: first.session.clone(),
            peer: first.peer,
            stored_peer_id: first.stored_peer_id.clone(),
            via: first.via.clone(),
            ordering_key: first.ordering_key.clone(),
            ..Envelope::new(first.topic.clone(), Default::default(), first.received_at)
        };
        message.inherit_name_values(first);
        // A time-series database tells the pieces of a period apart by these digits.
        let digits = message.id.into_parts().1 % NANOS_PER_MILLI;
        let start = u64::try_from(start.as_nanos()).unwrap_or(u64::MAX);
        message.arrival = NonZeroU64::new(start.saturating_add(digits));
        // All of them had room in the reading.
        if let Some(peer) = first.peer_name() {
            let _: Result<(), HeadersError> = message.headers.push(PEER_NAME_HEADER, peer);
        }
        for name in &self.plan.kept_headers {
            if message.headers.get(name).is_none()
                && let Some(value) = first.headers.resolve(name)
            {
                let _: Result<(), HeadersError> = message.headers.push(name, value);
            }
        }
        message
    }
}

/// The state of a summary's row in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Row {
    /// The summary has only readings for which no sender waits.
    None,
    /// The row lacks a reading that needs it, and may not exist yet.
    Outdated,
    Written,
}

/// The summary of a period that has ended or was cut.
#[derive(Debug)]
pub(super) struct Summary {
    /// The number of its row. The summaries of a topic are numbered in order.
    pub(super) number: u64,
    pub(super) message: Envelope,
    pub(super) row: Row,
}

#[derive(Debug)]
struct Period {
    key: Arc<[u8]>,
    /// Since the Unix epoch.
    start: Duration,
    ends_at: Instant,
    message: Envelope,
    totals: Totals,
    row: Row,
}

impl Period {
    fn bytes(&self) -> usize {
        let message = &self.message;
        let names = 2 * self.key.len() + message.headers.bytes() + message.name_values.bytes();
        PERIOD_BYTES + names + self.totals.memory_bytes()
    }

    fn to_message(&self, now: Instant) -> Envelope {
        Envelope {
            payload: self.totals.to_json(self.start).into(),
            received_at: now,
            ..self.message.clone()
        }
    }
}

/// The open periods of a route.
#[derive(Debug, Default)]
pub(super) struct Periods {
    by_number: HashMap<u64, Box<Period>>,
    /// The starts and numbers of each topic's periods, earliest first.
    by_key: HashMap<Arc<[u8]>, Vec<(Duration, u64)>>,
    by_end: BTreeSet<(Instant, u64)>,
    /// The periods whose rows are [outdated](Row::Outdated).
    outdated: BTreeSet<u64>,
    /// The summaries that [`take_summaries`](Self::take_summaries) has not returned yet.
    summaries: Vec<Summary>,
    next_number: u64,
    bytes: usize,
    /// The key of the latest reading.
    key: Vec<u8>,
}

/// What has happened to the period of a reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Added {
    InPeriod,
    /// The route has no capacity for the period, and has ended it early.
    OverLimit,
}

impl Periods {
    /// Leaves the lower numbers to the summaries of an earlier process.
    pub(super) const fn start_at(&mut self, number: u64) {
        self.next_number = number;
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of open periods.
    pub(super) fn count(&self) -> usize {
        self.by_number.len()
    }

    /// Adds the `reading` that is the payload of `envelope`. If that `needs_row`, its period is
    /// [outdated](Self::outdated_rows) afterwards.
    pub(super) fn add(
        &mut self,
        envelope: &Envelope,
        reading: &Reading<'_>,
        needs_row: bool,
        rules: &SummaryRules,
        now: Instant,
    ) -> Added {
        let number = self.period_of(envelope, rules, now);
        let Some(period) = self.by_number.get_mut(&number) else {
            return Added::InPeriod;
        };
        let size_before = period.totals.json_bytes();
        self.bytes -= period.totals.memory_bytes();
        period.totals.add(reading);
        self.bytes += period.totals.memory_bytes();
        if needs_row {
            period.row = Row::Outdated;
            self.outdated.insert(number);
        }
        // New fields and longer values must not make the summary too large to be sent.
        let size = period.totals.json_bytes();
        let is_growing = period.totals.count() > 1 && size > size_before;
        if is_growing && size > rules.route.max_message_bytes / 2 {
            self.end(number, now);
        }
        if self.is_over_limit(&rules.plan) {
            self.end_until(envelope.received_at, now);
        }
        // Ending the oldest period instead would cut all topics in turn, and not only the excess.
        if self.is_over_limit(&rules.plan) {
            self.end(number, now);
            return Added::OverLimit;
        }
        Added::InPeriod
    }

    fn is_over_limit(&self, plan: &SummaryPlan) -> bool {
        self.by_key.len() > plan.max_topics || self.bytes > plan.max_bytes
    }

    /// Returns the number of a reading's period, which it opens if necessary.
    fn period_of(&mut self, reading: &Envelope, rules: &SummaryRules, now: Instant) -> u64 {
        let length = u64::try_from(rules.plan.period.as_millis()).unwrap_or(u64::MAX);
        let arrival = reading.arrival_nanos() / NANOS_PER_MILLI;
        let elapsed = arrival % length;
        let start = Duration::from_millis(arrival - elapsed);
        rules.write_key(reading, &mut self.key);
        let open = self.by_key.get(&self.key[..]).map(Vec::as_slice);
        let open = open.unwrap_or_default();
        if let Some((_, number)) = open.iter().find(|(other, _)| *other == start) {
            return *number;
        }
        let open = open.to_vec();
        for (_, earlier) in open.iter().filter(|(other, _)| *other < start) {
            self.shorten(*earlier, reading.received_at);
        }
        if open.len() >= MAX_PERIODS_PER_TOPIC {
            self.end(open[0].1, now);
        }
        let period = Period {
            key: self.key[..].into(),
            start,
            ends_at: reading.received_at + Duration::from_millis(length - elapsed),
            message: rules.message(reading, start),
            totals: Totals::default(),
            row: Row::None,
        };
        let number = self.next_number;
        self.next_number += 1;
        self.bytes += period.bytes();
        self.by_end.insert((period.ends_at, number));
        let open = self.by_key.entry(Arc::clone(&period.key)).or_default();
        open.push((start, number));
        open.sort_unstable();
        self.by_number.insert(number, Box::new(period));
        number
    }

    /// Ends a period at `limit` at the latest, because its topic has reached a later one.
    fn shorten(&mut self, number: u64, limit: Instant) {
        if let Some(period) = self.by_number.get_mut(&number) {
            self.by_end.remove(&(period.ends_at, number));
            period.ends_at = period.ends_at.min(limit);
            self.by_end.insert((period.ends_at, number));
        }
    }

    /// Returns when the first period ends.
    pub(super) fn first_end(&self) -> Option<Instant> {
        self.by_end.first().map(|(ends_at, _)| *ends_at)
    }

    /// Turns the periods that end by `limit` into summaries.
    pub(super) fn end_until(&mut self, limit: Instant, now: Instant) {
        while let Some(&(ends_at, number)) = self.by_end.first()
            && ends_at <= limit
        {
            self.end(number, now);
        }
    }

    pub(super) fn end_all(&mut self, now: Instant) {
        while let Some(&(_, number)) = self.by_end.first() {
            self.end(number, now);
        }
    }

    /// Turns a period into a summary, after the earlier ones of its topic.
    fn end(&mut self, number: u64, now: Instant) {
        let Some(period) = self.by_number.get(&number) else {
            return;
        };
        let key = Arc::clone(&period.key);
        let start = period.start;
        let mut ending = self.by_key.remove(&key).unwrap_or_default();
        let later = ending.split_off(ending.partition_point(|(other, _)| *other <= start));
        if !later.is_empty() {
            self.by_key.insert(key, later);
        }
        for (_, number) in ending {
            let Some(period) = self.by_number.remove(&number) else {
                continue;
            };
            self.bytes -= period.bytes();
            self.by_end.remove(&(period.ends_at, number));
            self.outdated.remove(&number);
            self.summaries.push(Summary {
                number,
                message: period.to_message(now),
                row: period.row,
            });
        }
    }

    pub(super) fn take_summaries(&mut self) -> Vec<Summary> {
        std::mem::take(&mut self.summaries)
    }

    /// Returns the rows that must be written, each with the summary of its period so far.
    pub(super) fn outdated_rows(&self, now: Instant) -> impl Iterator<Item = (u64, Envelope)> {
        let row = move |number: &u64| Some((*number, self.by_number.get(number)?.to_message(now)));
        self.outdated.iter().filter_map(row)
    }

    /// Records that all [`outdated_rows`](Self::outdated_rows) have been written.
    pub(super) fn mark_written(&mut self) {
        for number in std::mem::take(&mut self.outdated) {
            if let Some(period) = self.by_number.get_mut(&number) {
                period.row = Row::Written;
            }
        }
    }
}
