//! The brokers that are down, which are stored so that an outage outlasts a restart.
//!
//! The alarm's delay starts again with each run. Without these records, an outage would be missing
//! from the history if neither its part before a restart nor that after it raised the alarm.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Timestamp;
use super::alarms::RECURRENCE_SECONDS;
use crate::monitor::Alarm;

/// A shorter outage is written only with other changes, such as a stop.
const MIN_WRITTEN_SECONDS: u64 = 10;

/// The outage of one broker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Outage {
    broker: String,
    since: Timestamp,
    /// For an outage from an earlier run, the start of the part that the history lacks.
    #[serde(skip)]
    unrecorded_since: Option<Timestamp>,
    /// The alarm that it would raise. `None` until this run has failed to connect.
    #[serde(skip)]
    alarm: Option<Alarm>,
    #[serde(skip)]
    is_written: bool,
}

/// The current outages, by broker.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<String, Outage>);

impl Outages {
    /// Takes over the recent outages of the previous run. `recorded_until` returns when the last
    /// entry of a broker in the history ends.
    pub(super) fn restore(
        &mut self,
        stored: impl Iterator<Item = Outage>,
        recorded_until: impl Fn(&str) -> Option<Timestamp>,
        now: Timestamp,
    ) {
        for mut outage in stored {
            let unrecorded = recorded_until(&outage.broker)
                .unwrap_or(0)
                .max(outage.since);
            if now.abs_diff(unrecorded) < RECURRENCE_SECONDS {
                outage.unrecorded_since = Some(unrecorded);
                outage.is_written = true;
                self.0.insert(outage.broker.clone(), outage);
            }
        }
    }

    /// Records that the broker of `alarm` is down. Returns whether that should be written now.
    pub(super) fn sample(&mut self, alarm: Alarm, since: Timestamp, now: Timestamp) -> bool {
        let broker = alarm.subject.clone();
        let outage = self.0.entry(broker.clone()).or_insert(Outage {
            broker,
            since,
            unrecorded_since: None,
            alarm: None,
            is_written: false,
        });
        outage.alarm = Some(alarm);
        let is_due = !outage.is_written && now >= outage.since + MIN_WRITTEN_SECONDS;
        outage.is_written |= is_due;
        is_due
    }

    /// Returns, once, the start of the part of an earlier run's outage that the history lacks.
    pub(super) fn take_unrecorded(&mut self, broker: &str) -> Option<Timestamp> {
        self.0.get_mut(broker)?.unrecorded_since.take()
    }

    /// Removes and returns the outages of the brokers that are no longer down.
    pub(super) fn take_ended(&mut self, is_down: impl Fn(&str) -> bool) -> Vec<Outage> {
        let ended = self.0.extract_if(.., |broker, _| !is_down(broker));
        ended.map(|(_, outage)| outage).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Outage> {
        self.0.values()
    }
}

impl Outage {
    pub(super) const fn is_written(&self) -> bool {
        self.is_written
    }

    /// Returns the alarm and the start of the part that the history lacks, if the outage has gone
    /// on after a restart, and has lasted at least `min_seconds` in all.
    pub(super) fn into_unrecorded(
        self,
        min_seconds: u64,
        now: Timestamp,
    ) -> Option<(Alarm, Timestamp)> {
        if now < self.since + min_seconds {
            return None;
        }
        self.alarm.zip(self.unrecorded_since)
    }
}
