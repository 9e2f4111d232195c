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
//! neither blocks its source nor is lost. Nothing else is stored: forgetting a topic only causes an
//! extra message.
//!
//! Intervals are measured between arrival times, so a backlog is thinned like live messages.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::buffer_shares::Amount;
use super::memory::Entries;
use super::{Entry, PendingMessage, Phase, RouteCore, State};
use crate::engine::ack::AckAction;
use crate::message::outcome::Outcome;

#[derive(Debug, Default)]
pub(super) struct Reports {
    topics: HashMap<u128, TopicState>,
    /// The keys of `topics`, oldest first.
    by_age: VecDeque<u128>,
    /// The topic of each held entry, by the end of its wait and its index.
    held: BTreeMap<(Instant, usize), u128>,
    /// The size of the held entries. They do not count toward the buffer.
    held_bytes: usize,
}

#[derive(Debug, Default)]
struct TopicState {
    /// An entry with a lower number has been decided, and is only being read from the spool again.
    next_seq: u64,
    /// The value that the destination has or will get.
    value: Option<u128>,
    /// The topic and the value of this subject's newest admitted message, unless an excluded one
    /// has had another value since.
    newest: Option<(u128, u128)>,
    /// The arrival time from which the next message may pass.
    due: Duration,
    held: Option<(Instant, usize)>,
    /// The number and index of the forwarded entries that may still be in memory without a row.
    forwarded: Vec<(u64, usize)>,
}

impl Reports {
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
            state.value = None;
        }
    }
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
                && state.newest.map(|(_, value)| value) != excluded.value
            {
                state.newest = None;
            }
        } else if let Some(mut sample) = message.envelope.sample()
            && let Some(value) = sample.value
        {
            let state = self.topic_state(sample.subject, settings.max_topics, now);
            let previous = state.newest.replace((sample.topic, value));
            if previous.is_none_or(|(topic, _)| topic != sample.topic) {
                sample.follows_change = true;
                Arc::make_mut(&mut message.envelope).set_sample(sample);
            }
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
            self.reports = Reports::default();
            return self.enqueue(index, now);
        };
        let seq = entry.seq;
        let topic = sample.topic;
        let arrival = entry.envelope.arrival.map_or(0, |nanos| nanos.get());
        let arrival = Duration::from_millis(arrival / 1_000_000);
        // Earlier messages of the topic may be on disk, with values that are unknown here.
        let skipped = self.spool.skipped(entry.key).front();
        let is_only_topic = entry.has_passed_backlog && entry.envelope.ordering_key.is_none();
        let is_early = (self.spool.is_ahead(seq) && !is_only_topic)
            || skipped.is_some_and(|first| *first < seq);

        let state = self.topic_state(topic, settings.max_topics, now);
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
            state.value = None;
        }
        let is_unchanged = sample.value.is_some() && sample.value == state.value;
        let wait = state.due.saturating_sub(arrival).min(settings.interval);
        if is_unchanged && !is_forced && state.held.is_none() {
            self.suppress(index, now);
        } else if may_wait && (!wait.is_zero() || state.held.is_some()) {
            state.due = arrival + wait;
            self.hold(topic, index, now + wait, now);
        } else {
            state.value = if is_early { None } else { sample.value };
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

    fn topic_state(&mut self, topic: u128, max_topics: usize, now: Instant) -> &mut TopicState {
        if !self.reports.topics.contains_key(&topic) {
            if self.reports.topics.len() >= max_topics
                && let Some(oldest) = self.reports.by_age.pop_front()
            {
                self.release_held(oldest, now);
                self.reports.topics.remove(&oldest);
            }
            self.reports.by_age.push_back(topic);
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
        // The value has changed back during the interval.
        if value.is_some() && value == state.value {
            return self.suppress(index, now);
        }
        state.value = value;
        state.due += self
            .settings
            .report
            .map_or(Duration::ZERO, |settings| settings.interval);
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
