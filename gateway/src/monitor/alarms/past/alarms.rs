//! The bounded list of past and active alarms.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Timestamp, format_timestamp};
use crate::monitor::alarms::MANY_SITES;
use crate::monitor::history::Impact;
use crate::monitor::{Alarm, AlarmCode};

/// The number of alarms that are kept.
pub(super) const MAX_ALARMS: usize = 100;
/// An alarm that is raised again within this many seconds continues its entry.
pub(super) const RECURRENCE_SECONDS: u64 = 60 * 60;
/// The most seconds between a site's return and the end of its entry.
const RETURN_SECONDS: u64 = 10;
/// An alarm that has recurred more often is written only with the next periodic write.
const MAX_URGENT_COUNT: u64 = 5;
/// The number of bytes of a message that are kept.
const MAX_MESSAGE_BYTES: usize = 400;

/// An alarm with its times and its effect on messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaisedAlarm {
    /// The alarm with its latest message. The remedy is not kept across a restart.
    pub alarm: Alarm,
    /// When its cause first began, which can be before the alarm was raised.
    pub since: String,
    /// When it last ended. `null` while it is active.
    pub until: Option<String>,
    /// Whether it ended because the gateway stopped. After a crash, `until` is the next start.
    pub interrupted: bool,
    /// How often it was raised, each time within an hour of its previous end. Each absence of a site
    /// has an entry of its own.
    pub count: u64,
    /// How long it has lasted in total.
    pub seconds: u64,
    /// The most messages that waited meanwhile in the routes or queues that it concerns.
    pub largest_backlog: u64,
    /// The messages that they lost meanwhile.
    pub lost: u64,
    /// For a route that only waited for a broker, that broker. Its alarm includes these figures.
    pub caused_by: Option<String>,
}

/// An alarm that has just been raised.
#[derive(Debug)]
pub(in crate::monitor) struct Raise<'a> {
    pub(in crate::monitor) alarm: &'a Alarm,
    /// When its cause began.
    pub(in crate::monitor) since: Timestamp,
    /// The impact since then.
    pub(in crate::monitor) impact: Impact,
    /// See [`RaisedAlarm::caused_by`].
    pub(in crate::monitor) caused_by: Option<String>,
}

/// The stored form of a [`RaisedAlarm`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AlarmRecord {
    code: AlarmCode,
    subject: String,
    message: String,
    #[serde(skip)]
    remedy: String,
    since: Timestamp,
    /// The start of the latest occurrence.
    latest_since: Timestamp,
    until: Option<Timestamp>,
    is_interrupted: bool,
    count: u64,
    /// The duration of the occurrences before the latest.
    earlier_seconds: u64,
    largest_backlog: u64,
    lost: u64,
    caused_by: Option<String>,
}

impl AlarmRecord {
    fn is_for(&self, code: AlarmCode, subject: &str) -> bool {
        self.code == code && self.subject == subject
    }

    fn seconds(&self, now: Timestamp) -> u64 {
        let until = self.until.unwrap_or(now);
        self.earlier_seconds + until.saturating_sub(self.latest_since)
    }

    fn is_continued_by(&self, raise: &Raise<'_>) -> bool {
        let Raise { alarm, since, .. } = *raise;
        if self.code == AlarmCode::SiteOffline {
            // Only the same absence continues an entry, as after a restart.
            let overlaps = |until: Timestamp| since + RETURN_SECONDS < until;
            return self.is_for(alarm.code, &alarm.subject) && self.until.is_none_or(overlaps);
        }
        // Each stage of a certificate's expiry is a new entry.
        let is_new_stage = self.code == AlarmCode::CertificateEnds && self.message != alarm.message;
        let is_recent = |until: Timestamp| since.abs_diff(until) < RECURRENCE_SECONDS;
        self.is_for(alarm.code, &alarm.subject)
            && self.until.is_some_and(is_recent)
            && !is_new_stage
    }

    fn set_texts(&mut self, alarm: &Alarm) {
        let end = alarm.message.floor_char_boundary(MAX_MESSAGE_BYTES);
        alarm.message[..end].clone_into(&mut self.message);
        self.remedy.clone_from(&alarm.remedy);
    }

    /// Returns whether a figure has grown.
    fn add(&mut self, impact: &Impact) -> bool {
        let has_grown = impact.lost > 0 || impact.backlog > self.largest_backlog;
        self.lost += impact.lost;
        self.largest_backlog = self.largest_backlog.max(impact.backlog);
        has_grown
    }

    fn interrupt(&mut self, now: Timestamp) {
        if self.until.is_none() {
            self.until = Some(now);
            self.is_interrupted = true;
        }
    }
}

/// The entries with the numbers of their rows. The last to be raised comes last.
#[derive(Debug, Default)]
pub(super) struct PastAlarms {
    entries: Vec<(u64, AlarmRecord)>,
    next_number: u64,
}

impl PastAlarms {
    /// Adds or continues an entry. Returns whether that should be written at once.
    pub(super) fn raise(&mut self, raise: Raise<'_>) -> bool {
        let mut entries = self.entries.iter();
        let continued = entries.rposition(|(_, record)| record.is_continued_by(&raise));
        let (number, mut record) = match continued {
            Some(index) => self.entries.remove(index),
            None => (self.take_number(), first_record(&raise)),
        };
        if record.code == AlarmCode::SiteOffline {
            record.until = None;
            record.is_interrupted = false;
        } else if let Some(until) = record.until {
            record.earlier_seconds = record.seconds(until);
            record.latest_since = raise.since.max(until);
            record.until = None;
            record.is_interrupted = false;
            record.count += 1;
            // An entry that once had a cause of its own stays visible.
            record.caused_by = record.caused_by.and(raise.caused_by);
        }
        record.set_texts(raise.alarm);
        record.add(&raise.impact);
        let is_urgent = record.count <= MAX_URGENT_COUNT;
        self.entries.push((number, record));
        self.evict();
        is_urgent
    }

    /// Ends an entry. Returns whether that should be written at once.
    pub(super) fn clear(&mut self, code: AlarmCode, subject: &str, now: Timestamp) -> bool {
        let Some(record) = self.active(code, subject) else {
            return false;
        };
        record.until = Some(now);
        record.count <= MAX_URGENT_COUNT
    }

    /// Updates the entry of an active alarm. Returns whether one of its figures has grown.
    pub(super) fn update(&mut self, alarm: &Alarm, impact: impl FnOnce() -> Impact) -> bool {
        let Some(record) = self.active(alarm.code, &alarm.subject) else {
            return false;
        };
        // A new message alone is not worth a write, because some contain an age.
        record.set_texts(alarm);
        record.add(&impact())
    }

    /// Ends all active entries, because the gateway stops.
    pub(super) fn interrupt(&mut self, now: Timestamp) {
        for (_, record) in &mut self.entries {
            record.interrupt(now);
        }
    }

    /// Puts the entries of earlier runs before those that this process has raised as a standby.
    pub(super) fn restore(&mut self, stored: BTreeMap<u64, AlarmRecord>, now: Timestamp) {
        self.next_number = stored.last_key_value().map_or(0, |(number, _)| number + 1);
        let own = std::mem::replace(&mut self.entries, Vec::from_iter(stored));
        self.entries.sort_by_key(|(_, record)| record.latest_since);
        self.interrupt(now);
        for (_, record) in own {
            let number = self.take_number();
            self.entries.push((number, record));
        }
        self.evict();
    }

    /// Returns the subjects of the entries with `code` that are active, or have ended after `since`.
    pub(super) fn subjects_since(&self, code: AlarmCode, since: Timestamp) -> Vec<String> {
        let records = self.records().map(|(_, record)| record);
        let recent = records.filter(|record| record.until.is_none_or(|until| until > since));
        let found = recent.filter(|record| record.code == code);
        found.map(|record| record.subject.clone()).collect()
    }

    /// Returns when the last entry with `code` and `subject` has ended.
    pub(super) fn last_end(&self, code: AlarmCode, subject: &str) -> Option<Timestamp> {
        let records = self.records().map(|(_, record)| record);
        let own = records.filter(|record| record.is_for(code, subject));
        own.filter_map(|record| record.until).max()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (u64, &AlarmRecord)> {
        self.entries
            .iter()
            .map(|(number, record)| (*number, record))
    }

    pub(super) fn list(&self, now: Timestamp) -> Vec<RaisedAlarm> {
        let newest_first = self.entries.iter().rev();
        let alarms = newest_first.map(|(_, record)| RaisedAlarm {
            alarm: Alarm {
                code: record.code,
                severity: record.code.severity(),
                subject: record.subject.clone(),
                message: record.message.clone(),
                remedy: record.remedy.clone(),
            },
            since: format_timestamp(record.since),
            until: record.until.map(format_timestamp),
            interrupted: record.is_interrupted,
            count: record.count,
            seconds: record.seconds(now),
            largest_backlog: record.largest_backlog,
            lost: record.lost,
            caused_by: record.caused_by.clone(),
        });
        alarms.collect()
    }

    fn active(&mut self, code: AlarmCode, subject: &str) -> Option<&mut AlarmRecord> {
        let mut records = self.entries.iter_mut().map(|(_, record)| record);
        records.rfind(|record| record.until.is_none() && record.is_for(code, subject))
    }

    const fn take_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// Applies the limit. An outage that holds up hundreds of routes must not displace all that came
    /// before it, so its effects go first. Next are the past absences of sites, while they take more
    /// than half of the list. Then come the entries that ended longest ago, and then the newest of
    /// the active ones.
    fn evict(&mut self) {
        while self.entries.len() > MAX_ALARMS {
            let is_past_absence = |record: &AlarmRecord| {
                record.code == AlarmCode::SiteOffline
                    && record.until.is_some()
                    && record.subject != MANY_SITES
            };
            let absences = self.records().filter(|(_, record)| is_past_absence(record));
            let has_many_absences = absences.count() > MAX_ALARMS / 2;
            let rank = |index: &usize| {
                let (_, record) = &self.entries[*index];
                (
                    record.caused_by.is_none(),
                    !(has_many_absences && is_past_absence(record)),
                    record.until.is_none(),
                    record.until,
                )
            };
            let newest_first = (0..self.entries.len()).rev();
            let index = newest_first.min_by_key(rank).unwrap_or_default();
            self.entries.remove(index);
        }
    }
}

fn first_record(raise: &Raise<'_>) -> AlarmRecord {
    AlarmRecord {
        code: raise.alarm.code,
        subject: raise.alarm.subject.clone(),
        message: String::new(),
        remedy: String::new(),
        since: raise.since,
        latest_since: raise.since,
        until: None,
        is_interrupted: false,
        count: 1,
        earlier_seconds: 0,
        largest_backlog: 0,
        lost: 0,
        caused_by: raise.caused_by.clone(),
    }
}
