//! The past alarms and starts, which outlast a restart.
//!
//! Each is a row of the store, and a write includes only the rows that have changed. A start, a stop,
//! and the start and end of an alarm are written at once. The figures of an active alarm are written
//! at most once a minute, and only if they have grown.

mod alarms;
mod outages;
mod starts;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use weida_engine::store::{Batch, KeyRange, Table, record};
use weida_engine::{Store, StoreError};

use self::alarms::PastAlarms;
pub(super) use self::alarms::Raise;
pub use self::alarms::RaisedAlarm;
use self::outages::{Outage, Outages};
use self::starts::{MAX_STARTS, StartRecord};
pub(crate) use self::starts::{NewFolder, Stop};
pub use self::starts::{PreviousRun, StartInfo};
use super::{Alarm, AlarmCode, format_time};
use crate::monitor::history::Impact;

/// The prefixes of the keys, which a row's number follows.
const ALARM_ROWS: Bytes = Table::Gateway.fixed(b"!past-alarm");
const START_ROWS: Bytes = Table::Gateway.fixed(b"!past-start");
const OUTAGE_ROWS: Bytes = Table::Gateway.fixed(b"!past-outage");
/// The format version of a row.
const VERSION: u8 = 1;
/// The most rows of one kind that are read.
const MAX_ROWS: usize = 1000;

/// The interval at which changes that are not urgent are written, and a failed write is repeated.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between two writes.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a start or a stop waits for its record.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

type Rows = BTreeMap<Bytes, Bytes>;

/// A time in seconds since the Unix epoch.
type Timestamp = u64;

/// Reads the system clock.
pub(crate) fn timestamp() -> Timestamp {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn format_timestamp(at: Timestamp) -> String {
    format_time(UNIX_EPOCH + Duration::from_secs(at))
}

/// The past alarms and starts of a gateway.
#[derive(Debug, Default)]
pub struct Past {
    records: Mutex<Records>,
    /// Empty on a standby, and with a store in memory.
    store: OnceLock<Arc<dyn Store>>,
    /// The rows that the store has. The lock also keeps the writes in order.
    saved: tokio::sync::Mutex<Rows>,
    urgent_change: Notify,
}

#[derive(Debug, Default)]
struct Records {
    alarms: PastAlarms,
    outages: Outages,
    /// The starts by number. The last one is that of this process.
    starts: BTreeMap<u64, StartRecord>,
    is_unsaved: bool,
}

impl Past {
    /// Returns the most recent alarms, including the active ones. The last to be raised comes first.
    #[must_use]
    pub fn alarms(&self) -> Vec<RaisedAlarm> {
        self.records.lock().alarms.list(timestamp())
    }

    /// Returns the most recent starts, newest first.
    #[must_use]
    pub fn starts(&self) -> Vec<StartInfo> {
        let records = self.records.lock();
        records
            .starts
            .values()
            .rev()
            .map(StartRecord::info)
            .collect()
    }

    /// Reads what earlier runs have left in `store`, and records the start of the gateway `name`.
    /// Damaged rows are deleted by the next write. After an undecodable one, nothing is written.
    pub(crate) async fn record_start(
        &self,
        store: Option<Arc<dyn Store>>,
        name: &str,
        new_folder: Option<NewFolder>,
        now: Timestamp,
    ) {
        let mut saved = self.saved.lock().await;
        if let Some(store) = store {
            for prefix in [ALARM_ROWS, OUTAGE_ROWS, START_ROWS] {
                let rows = store.scan(KeyRange::prefix(prefix.to_vec()), MAX_ROWS);
                // The gateway must start without its history.
                saved.extend(rows.await.unwrap_or_default());
            }
            match saved.iter().find(|(key, value)| is_undecodable(key, value)) {
                Some((key, _)) => drop(store.report_undecodable("alarm history", key)),
                None => _ = self.store.get_or_init(|| store),
            }
        }
        self.records.lock().start(&saved, name, new_folder, now);
        drop(saved);
        self.save_now().await;
    }

    /// Records the end of this run and of its alarms. If that cannot be written, the next start
    /// reports that this run did not stop in order.
    pub(crate) async fn record_stop(&self, stop: Stop) {
        self.records.lock().stop(stop);
        self.save_now().await;
    }

    /// Returns the brokers that have been down at some time after `since`.
    pub(in crate::monitor) fn brokers_down_since(&self, since: Timestamp) -> Vec<String> {
        let records = self.records.lock();
        records.alarms.subjects_since(AlarmCode::BrokerDown, since)
    }

    /// Records that an alarm was raised.
    pub(super) fn raise(&self, mut raise: Raise<'_>) {
        let mut records = self.records.lock();
        if raise.alarm.code == AlarmCode::BrokerDown
            && let Some(since) = records.outages.take_unrecorded(&raise.alarm.subject)
        {
            raise.since = since;
        }
        records.is_unsaved = true;
        if records.alarms.raise(raise) {
            self.urgent_change.notify_one();
        }
    }

    /// Records that an alarm has ended.
    pub(super) fn clear(&self, code: AlarmCode, subject: &str, now: Timestamp) {
        let mut records = self.records.lock();
        records.is_unsaved = true;
        if records.alarms.clear(code, subject, now) {
            self.urgent_change.notify_one();
        }
    }

    /// Records that a broker is down, whether or not its `alarm` has been raised yet.
    pub(super) fn sample_outage(&self, alarm: Alarm, since: Timestamp, now: Timestamp) {
        let mut records = self.records.lock();
        if records.outages.sample(alarm, since, now) {
            records.is_unsaved = true;
            self.urgent_change.notify_one();
        }
    }

    /// Ends the outages of the brokers that are no longer down. One that has lasted `min_seconds`
    /// across a restart gets its entry, even if it has raised no alarm.
    pub(super) fn end_outages(
        &self,
        is_down: impl Fn(&str) -> bool,
        min_seconds: u64,
        now: Timestamp,
        impact: impl Fn(&Alarm) -> Impact,
    ) {
        let ended = self.records.lock().outages.take_ended(is_down);
        for outage in ended {
            self.records.lock().is_unsaved = true;
            if outage.is_written() {
                self.urgent_change.notify_one();
            }
            if let Some((alarm, since)) = outage.into_unrecorded(min_seconds, now) {
                self.raise(Raise {
                    alarm: &alarm,
                    since,
                    impact: impact(&alarm),
                    caused_by: None,
                });
                self.clear(alarm.code, &alarm.subject, now);
            }
        }
    }

    /// Updates the entry of an active alarm, if it has one, with the `impact` of the last sample.
    pub(super) fn update(&self, alarm: &Alarm, impact: impl FnOnce() -> Impact) {
        let mut records = self.records.lock();
        if records.alarms.update(alarm, impact) {
            records.is_unsaved = true;
        }
    }

    /// Writes the changes as they occur. Never returns.
    pub(crate) async fn save_changes(&self) {
        loop {
            let _: Result<(), _> = timeout(SAVE_INTERVAL, self.urgent_change.notified()).await;
            if self.save().await.is_err() {
                self.records.lock().is_unsaved = true;
            }
            sleep(MIN_SAVE_INTERVAL).await;
        }
    }

    /// Writes the changes, and waits briefly for that. [`save_changes`](Self::save_changes) repeats a
    /// write that fails.
    async fn save_now(&self) {
        self.records.lock().is_unsaved = true;
        if !matches!(timeout(WRITE_TIMEOUT, self.save()).await, Ok(Ok(()))) {
            self.records.lock().is_unsaved = true;
        }
    }

    async fn save(&self) -> Result<(), StoreError> {
        let Some(store) = self.store.get() else {
            return Ok(());
        };
        let mut saved = self.saved.lock().await;
        let Some(rows) = self.records.lock().take_unsaved() else {
            return Ok(());
        };
        if rows == *saved {
            return Ok(());
        }
        // An alarm about a full store is among those that matter most.
        let mut batch = Batch::new().with_reserve().with_deferred_sync();
        for key in saved.keys().filter(|key| !rows.contains_key(*key)) {
            batch = batch.delete(key.clone());
        }
        for (key, value) in &rows {
            if saved.get(key) != Some(value) {
                batch = batch.put(key.clone(), value.clone());
            }
        }
        store.batch(batch).await?.await?;
        *saved = rows;
        Ok(())
    }
}

impl Records {
    fn start(&mut self, saved: &Rows, name: &str, new_folder: Option<NewFolder>, now: Timestamp) {
        self.alarms.restore(decode(saved, &ALARM_ROWS), now);
        let outages = decode(saved, &OUTAGE_ROWS).into_values();
        let recorded_until = |broker: &str| self.alarms.last_end(AlarmCode::BrokerDown, broker);
        self.outages.restore(outages, recorded_until, now);
        self.starts = decode(saved, &START_ROWS);
        let previous = self.starts.last_key_value();
        let number = previous.map_or(0, |(number, _)| number + 1);
        let start = StartRecord::new(name, previous.map(|(_, start)| start), new_folder, now);
        self.starts.insert(number, start);
        while self.starts.len() > MAX_STARTS {
            self.starts.pop_first();
        }
    }

    fn stop(&mut self, stop: Stop) {
        self.alarms.interrupt(stop.at);
        if let Some(mut start) = self.starts.last_entry() {
            start.get_mut().stop = Some(stop);
        }
    }

    /// Returns all rows if one of them needs to be written.
    fn take_unsaved(&mut self) -> Option<Rows> {
        if !std::mem::take(&mut self.is_unsaved) {
            return None;
        }
        let mut rows = Rows::new();
        for (number, alarm) in self.alarms.records() {
            let key = row_key(&ALARM_ROWS, number);
            rows.insert(key.clone(), record::encode(&key, VERSION, alarm));
        }
        for (number, outage) in (0..).zip(self.outages.iter()) {
            let key = row_key(&OUTAGE_ROWS, number);
            rows.insert(key.clone(), record::encode(&key, VERSION, outage));
        }
        for (number, start) in &self.starts {
            let key = row_key(&START_ROWS, *number);
            rows.insert(key.clone(), record::encode(&key, VERSION, start));
        }
        Some(rows)
    }
}

fn row_key(prefix: &[u8], number: u64) -> Bytes {
    [prefix, &number.to_be_bytes()].concat().into()
}

/// The row of any release's alarm. One whose code this release does not have is only forgotten.
#[derive(Deserialize)]
struct AnyAlarm {
    #[serde(rename = "code")]
    _code: String,
}

fn is_undecodable(key: &[u8], value: &[u8]) -> bool {
    let error = if key.starts_with(&ALARM_ROWS) {
        record::decode::<AnyAlarm>(key, VERSION, value).err()
    } else if key.starts_with(&OUTAGE_ROWS) {
        record::decode::<Outage>(key, VERSION, value).err()
    } else {
        record::decode::<StartRecord>(key, VERSION, value).err()
    };
    matches!(error, Some(StoreError::Undecodable { .. }))
}

/// Returns the readable rows with `prefix`, by number.
fn decode<T: DeserializeOwned>(rows: &Rows, prefix: &[u8]) -> BTreeMap<u64, T> {
    let decoded = rows.iter().filter_map(|(key, value)| {
        let number = u64::from_be_bytes(key.strip_prefix(prefix)?.try_into().ok()?);
        Some((number, record::decode(key, VERSION, value).ok()?))
    });
    decoded.collect()
}
