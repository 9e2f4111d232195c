//! Report by exception: filters the messages whose value has not changed, and delays those that
//! follow too soon after the previous one of their topic.
//!
//! ```text
//! new --+-- unchanged ------------------------------> Filtered
//!       +-- too soon --> Held --+-- a newer one ----> Filtered
//!       |                       '-- interval ends --> Queued, or Filtered if unchanged
//!       '-------------------------------------------> Queued
//! ```
//!
//! A held message whose sender waits is written to the spool and then acknowledged, so that it
//! neither blocks its source nor is lost. The engine stores nothing else: forgetting a topic only
//! causes an extra message.
//!
//! Intervals are measured between arrival times, so a backlog is thinned like live messages.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::warn;

use super::buffer_shares::Amount;
use super::memory::Entries;
use super::{Entry, PendingMessage, Phase, RouteCore, State};
use crate::engine::ack::AckAction;
use crate::engine::settings::ReportSettings;
use crate::message::envelope::{Envelope, SampleValue};
use crate::message::outcome::Outcome;

/// The memory of a topic without its numbers, in a table that is about two thirds full.
const TOPIC_BYTES: usize = 320;
/// The memory of a number, which the forwarded and the newest value each have.
const NUMBER_BYTES: usize = 2 * size_of::<f64>();

/// The values that a route's destination has, which a later process can continue with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReportedValues {
    scope: u128,
    topics: Vec<(u128, TopicValues)>,
}

#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The [scope](ReportSettings::scope) of the values.
    scope: u128,
    topics: HashMap<u128, TopicState>,
    /// The keys of `topics`.
    keys: Vec<u128>,
    has_warned_of_limit: bool,
    /// The topic of each held entry, by the end of its wait and its index.
    held: BTreeMap<(Instant, usize), u128>,
    /// The size of the held entries. They do not count toward the buffer.
    held_bytes: usize,
    /// The sum of the topics' `numbers`.
    numbers: usize,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct TopicValues {
    /// The value that the destination has or will get.
    forwarded: Option<SampleValue>,
    /// The arrival time of the message that had this value.
    forwarded_at: Duration,
    /// The topic and the value of this subject's newest admitted message, unless an excluded one
    /// has had another value since.
    newest: Option<(u128, SampleValue)>,
}

#[derive(Debug, Default)]
struct TopicState {
    /// An entry with a lower number has been decided, and is only being read from the spool again.
    next_seq: u64,
    values: TopicValues,
    /// The number of the entry that had the forwarded value, if this process has forwarded it.
    forwarded_seq: Option<u64>,
    /// The most numbers that one of the topic's values has had.
    numbers: usize,
    /// The arrival time from which the next message may pass.
    due: Duration,
    held: Option<(Instant, usize)>,
    /// The number and index of the forwarded entries that may still be in memory without a row.
    forwarded: Vec<(u64, usize)>,
}

impl TopicState {
    /// Returns whether the destination needs no message with this value.
    fn has(
        &self,
        value: Option<&SampleValue>,
        arrival: Duration,
        settings: &ReportSettings,
    ) -> bool {
        // A clock that is set back must not silence the topic until it has caught up.
        let silence = arrival.abs_diff(self.values.forwarded_at);
        let is_near = |(new, old): (&SampleValue, _)| new.is_near(old, settings.deadband);
        value
            .zip(self.values.forwarded.as_ref())
            .is_some_and(is_near)
            && settings.max_interval.is_none_or(|limit| silence < limit)
    }

    fn forward(&mut self, value: Option<SampleValue>, seq: u64, arrival: Duration) {
        self.values.forwarded = value;
        self.values.forwarded_at = arrival;
        self.forwarded_seq = Some(seq);
    }
}

impl Reports {
    /// Forgets all topics, unless the destination still has their values. No entry may be held.
    pub(super) fn configure(&mut self, settings: Option<ReportSettings>) {
        if settings.is_none_or(|settings| settings.scope != self.scope) {
            self.scope = settings.map_or(0, |settings| settings.scope);
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            scope: self.scope,
            ..Self::default()
        };
    }

    /// Keeps only the values that have reached the destination, for a route that closes. The
    /// messages in the spool are compared again when they are read.
    pub(super) fn keep_delivered(&mut self, entries: &Entries, first_on_disk: Option<u64>) {
        for (_, entry) in entries.iter() {
            self.forget_value(entry);
        }
        self.held.clear();
        self.held_bytes = 0;
        for state in self.topics.values_mut() {
            let mut values = std::mem::take(&mut state.values);
            let seqs = state.forwarded_seq.zip(first_on_disk);
            if seqs.is_some_and(|(seq, first)| seq >= first) {
                values.forwarded = None;
            }
            *state = TopicState {
                values,
                numbers: state.numbers,
                ..TopicState::default()
            };
        }
    }

    /// See [`Engine::take_reported_values`](crate::Engine::take_reported_values).
    pub(crate) fn take_values(&mut self) -> Option<ReportedValues> {
        let mut topics = Vec::new();
        for topic in &self.keys {
            if let Some(TopicState { values, .. }) = self.topics.remove(topic)
                && (values.forwarded.is_some() || values.newest.is_some())
            {
                topics.push((*topic, values));
            }
        }
        self.clear();
        let scope = self.scope;
        (!topics.is_empty()).then_some(ReportedValues { scope, topics })
    }

    /// See [`Engine::restore_reported_values`](crate::Engine::restore_reported_values).
    pub(crate) fn restore(&mut self, saved: ReportedValues) {
        self.scope = saved.scope;
        for (topic, values) in saved.topics {
            let newest = values.newest.as_ref().map(|(_, value)| value);
            self.reserve(topic, newest);
            self.reserve(topic, values.forwarded.as_ref());
            self.topics.entry(topic).or_default().values = values;
        }
    }

    /// Adds a topic if it is new, and charges it for the numbers of `value`.
    fn reserve(&mut self, topic: u128, value: Option<&SampleValue>) {
        let state = self.topics.entry(topic).or_insert_with(|| {
            self.keys.push(topic);
            TopicState::default()
        });
        let numbers = value.map_or(0, |value| value.numbers.len());
        let added = numbers.saturating_sub(state.numbers);
        state.numbers += added;
        self.numbers += added;
    }

    /// Returns a topic besides `needed` while there are too many. The caller must
    /// [`remove`](Self::remove) it.
    ///
    /// The choice is as random as the digest `needed`. If devices report in turn, the oldest topic
    /// is the next one to be needed, so that one topic too many would make the route forget all.
    fn pop_excess(&mut self, needed: u128, settings: &ReportSettings) -> Option<u128> {
        let bytes = self.topics.len() * TOPIC_BYTES + self.numbers * NUMBER_BYTES;
        if self.topics.len() <= settings.max_topics && bytes <= settings.max_bytes {
            return None;
        }
        let count = self.keys.len();
        let first = needed.checked_rem(count as u128)? as usize;
        let mut positions = [first, (first + 1) % count].into_iter();
        let position = positions.find(|position| self.keys[*position] != needed)?;
        Some(self.keys.swap_remove(position))
    }

    fn remove(&mut self, topic: u128) {
        if let Some(state) = self.topics.remove(&topic) {
            self.numbers -= state.numbers;
        }
    }

    pub(super) fn held_amount(&self) -> Amount {
        Amount {
            messages: self.held.len(),
            bytes: self.held_bytes,
        }
    }

    /// Returns the end of the first wait, and its topic.
    pub(super) fn first_held(&self) -> Option<(Instant, u128)> {
        let (&(until, _), &topic) = self.held.first_key_value()?;
        Some((until, topic))
    }

    fn take_held(&mut self, topic: u128, entries: &Entries) -> Option<(Instant, usize)> {
        let held = self.topics.get_mut(&topic)?.held.take()?;
        self.held.remove(&held);
        self.held_bytes -= entries[held.1].size;
        Some(held)
    }

    /// Forgets the value of an entry's topic, because the destination does not get the entry.
    pub(super) fn forget_value(&mut self, entry: &Entry) {
        if entry.state != State::Held
            && let Some(sample) = entry.envelope.sample()
            && let Some(state) = self.topics.get_mut(&sample.topic)
        {
            state.values.forwarded = None;
        }
    }
}

/// Returns the arrival time of a message with a sample, since the Unix epoch.
fn arrival_of(envelope: &Envelope) -> Duration {
    let nanos = envelope.arrival.map_or(0, |nanos| nanos.get());
    Duration::from_millis(nanos / 1_000_000)
}

impl Entry {
    fn is_written_when_held(&self) -> bool {
        self.guarantee().is_kept() && !self.envelope.is_kept_while_room()
    }
}

impl RouteCore {
    /// Compares a message that is being admitted with the newest one of its subject.
    ///
    /// An excluded message finishes at once, ahead of those in the spool. So the change that it
    /// stands for is recorded in the topic's next message, which keeps its place.
    pub(super) fn track_value(&mut self, message: &mut PendingMessage, now: Instant) {
        let Some(settings) = self.settings.report else {
            return;
        };
        if let Some(excluded) = message.envelope.excluded_sample() {
            if let Some(state) = self.reports.topics.get_mut(&excluded.subject)
                && let Some((_, newest)) = &state.values.newest
                && !(excluded.value).is_some_and(|value| value.is_near(newest, settings.deadband))
            {
                state.values.newest = None;
            }
        } else if let Some(mut sample) = message.envelope.sample()
            && sample.value.is_some()
        {
            let state = self.topic_state(sample.subject, sample.value.as_ref(), &settings, now);
            let previous = state.values.newest.as_ref();
            if previous.is_none_or(|(topic, _)| *topic != sample.topic) {
                sample.follows_change = true;
                Arc::make_mut(&mut message.envelope).set_sample(&sample);
            }
            state.values.newest = sample.value.map(|value| (sample.topic, value));
        }
    }

    /// Queues an entry that is next in line, unless the route's `report` filters or holds it.
    pub(super) fn enqueue_new(&mut self, index: usize, now: Instant) {
        let Some(settings) = self.settings.report else {
            return self.enqueue(index, now);
        };
        let entry = &self.entries[index];
        let Some(sample) = entry.envelope.sample() else {
            // It may overwrite the value of any topic.
            self.release_reports(None, now);
            self.reports.clear();
            return self.enqueue(index, now);
        };
        let seq = entry.seq;
        let topic = sample.topic;
        let arrival = arrival_of(&entry.envelope);
        // Earlier messages of the topic may be on disk, with values that are unknown here.
        let skipped = self.spool.skipped(entry.key).front();
        let is_only_topic = entry.has_passed_backlog && entry.envelope.ordering_key.is_none();
        let is_early = (self.spool.is_ahead(seq) && !is_only_topic)
            || skipped.is_some_and(|first| *first < seq);

        let state = self.topic_state(topic, sample.value.as_ref(), &settings, now);
        if seq < state.next_seq {
            return self.enqueue(index, now);
        }
        state.next_seq = seq + 1;
        let is_due = state.due <= arrival;
        let held = state.held;
        // A message that a crash may lose must not replace one that it may not.
        let is_kept = |index: usize| self.entries[index].is_written_when_held();
        let is_weaker = held.is_some_and(|(_, held)| !is_kept(index) && is_kept(held));
        let is_forced = sample.is_forced || is_early;
        let may_wait = !is_forced && self.controls.phase == Phase::Running;
        if is_due || is_weaker || !may_wait {
            self.release_held(topic, now);
        }
        let state = self.reports.topics.entry(topic).or_default();
        if sample.follows_change {
            state.values.forwarded = None;
        }
        let is_unchanged = state.has(sample.value.as_ref(), arrival, &settings);
        let wait = state.due.saturating_sub(arrival).min(settings.interval);
        if is_unchanged && !is_forced && state.held.is_none() {
            self.suppress(index, now);
        } else if may_wait && (!wait.is_zero() || state.held.is_some()) {
            state.due = arrival + wait;
            self.hold(topic, index, now + wait, now);
        } else {
            let value = if is_early { None } else { sample.value };
            state.forward(value, seq, arrival);
            if !sample.is_forced {
                state.due = arrival + settings.interval;
            }
            if !settings.interval.is_zero() {
                let entries = &self.entries;
                let is_live =
                    |(seq, index): &(u64, usize)| entries.get_live(*seq, *index).is_some();
                state.forwarded.retain(is_live);
                state.forwarded.push((seq, index));
            }
            self.enqueue(index, now);
        }
    }

    /// Returns the state of a topic, and forgets others to make room for it and its `value`.
    fn topic_state(
        &mut self,
        topic: u128,
        value: Option<&SampleValue>,
        settings: &ReportSettings,
        now: Instant,
    ) -> &mut TopicState {
        self.reports.reserve(topic, value);
        while let Some(excess) = self.reports.pop_excess(topic, settings) {
            if !std::mem::replace(&mut self.reports.has_warned_of_limit, true) {
                warn!(code = "RTE033", route = %self.name, topics = self.reports.keys.len(),
                    "too many topics to remember, forwarding some unchanged messages");
            }
            self.release_held(excess, now);
            self.reports.remove(excess);
        }
        self.reports.topics.entry(topic).or_default()
    }

    /// Holds an entry until `until`, or replaces the entry that its topic holds.
    fn hold(&mut self, topic: u128, index: usize, until: Instant, now: Instant) {
        let replaced = self.reports.take_held(topic, &self.entries);
        // The replacement keeps the old wait. Otherwise a busy topic would never be released.
        let until = replaced.map_or(until, |(until, _)| until);
        let state = self.reports.topics.entry(topic).or_default();
        state.held = Some((until, index));
        let mut needs_rows = std::mem::take(&mut state.forwarded);
        self.reports.held.insert((until, index), topic);
        let entry = &mut self.entries[index];
        entry.state = State::Held;
        self.reports.held_bytes += entry.size;
        needs_rows.push((entry.seq, index));

        if let Some((_, replaced)) = replaced {
            self.suppress(replaced, now);
        }
        let entry = &self.entries[index];
        // A held message must not use up its source's window for a whole interval.
        if !entry.is_written_when_held() {
            if entry.ownership.source().is_some() {
                self.acknowledge(index, AckAction::Acknowledge, Outcome::Accepted, now);
            }
        } else if self.settings.can_spool {
            // After a crash, the spool is sent before what the source redelivers. The earlier
            // messages need rows too, or one of them would arrive last.
            for (seq, index) in needs_rows {
                let entry = self.entries.get_live(seq, index);
                if entry.is_some_and(Entry::may_get_row) {
                    self.request_row(index);
                    self.entries[index].row.make_incidental();
                }
            }
        }
        // Held messages do not count toward the buffer, so they need a limit of their own.
        while self.reports.held_bytes > self.settings.buffer_bytes
            && let Some((_, topic)) = self.reports.first_held()
        {
            self.release_held(topic, now);
        }
    }

    fn release_held(&mut self, topic: u128, now: Instant) {
        let Some((_, index)) = self.reports.take_held(topic, &self.entries) else {
            return;
        };
        self.advance_clock(now);
        let state = self.reports.topics.entry(topic).or_default();
        let entry = &mut self.entries[index];
        let value = entry.envelope.sample().and_then(|sample| sample.value);
        let arrival = arrival_of(&entry.envelope);
        let settings = self.settings.report.unwrap_or_default();
        // The value has changed back during the interval.
        if state.has(value.as_ref(), arrival, &settings) {
            return self.suppress(index, now);
        }
        state.forward(value, entry.seq, arrival);
        state.due += settings.interval;
        // The route's `timeout` starts now.
        entry.clock = self.clock.elapsed;
        entry.admitted_at = now;
        self.enqueue(index, now);
    }

    /// Releases the entries whose wait ends by `limit`, or all.
    pub(super) fn release_reports(&mut self, limit: Option<Instant>, now: Instant) {
        while let Some((until, topic)) = self.reports.first_held()
            && limit.is_none_or(|limit| until <= limit)
        {
            self.release_held(topic, now);
        }
    }

    fn suppress(&mut self, index: usize, now: Instant) {
        // `forget_value` ignores a held entry, so the topic keeps its last forwarded value.
        self.entries[index].state = State::Held;
        self.finish(index, Outcome::Filtered, now);
    }
}
