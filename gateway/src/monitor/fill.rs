//! How full the store and its parts are, and when they will be full.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::adapter::{QueueInfo, QueueKind};
use weida_engine::config::{GIB, KIB, MIB};
use weida_engine::store::StoreSpace;
use weida_engine::store::shares::MARGIN_PERCENT;

use super::GatewayState;
use super::alarms::{Alarm, AlarmCode, alarm};
use super::store_full::remedy;
use crate::storage::{RouteStorage, StoreLimit};

/// The fill ratio that raises an alarm.
const RAISE_AT: f64 = 0.8;
/// The fill ratio below which the alarm clears.
const CLEAR_BELOW: f64 = 0.75;
/// From this fill ratio on, a forecast below [`SOON`] raises the alarm if it holds for
/// [`FORECAST_DELAY`].
const FORECAST_FROM: f64 = 0.5;
const SOON: Duration = Duration::from_hours(1);
const FORECAST_DELAY: Duration = Duration::from_mins(1);
/// Growth is measured over one to two such periods. A longer one would follow a burst for too long.
const GROWTH_PERIOD: Duration = Duration::from_secs(15);
/// Growth has ended after a pause of this length, or of twice the previous pause if that is longer.
const MIN_GROWTH_PAUSE: Duration = Duration::from_secs(3);
/// The longest time until full that is reported. Slower growth is noise.
const MAX_FORECAST: Duration = Duration::from_hours(30 * 24);

/// The usage of the store, or of a part of it that has its own limit.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct FillLevel {
    /// `store`, `dead_letters` or `queue`. Spools and sessions count as `store`.
    pub(crate) kind: String,
    /// The route or the queue's path. `store` for the store.
    pub(crate) name: String,
    /// Bytes in use. For durable subscriptions, those of the fullest one.
    bytes: u64,
    /// The configured limit for `bytes`.
    pub(super) max_bytes: u64,
    /// The used share of the nearest limit. Backlogs stop at 0.92 of the store, and at 1 otherwise.
    pub(crate) fill_ratio: f64,
    /// The key of the nearest limit, such as `store.max_bytes` or `store.min_free_disk`.
    limit: String,
    /// The number of messages, if that is the nearest limit.
    messages: Option<u64>,
    /// The limit for `messages`.
    max_messages: Option<u64>,
    /// Time until full at the rate of the last 15 to 30 seconds. Absent unless usage is growing.
    pub(super) full_in_seconds: Option<f64>,
    /// Whether a write was refused. A large one can be refused well below the limit.
    #[serde(skip)]
    refuses_writes: bool,
}

impl FillLevel {
    fn new(kind: &str, name: &str, limit: &str, bytes: u64, max_bytes: u64) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            bytes,
            max_bytes,
            fill_ratio: ratio(bytes, max_bytes),
            limit: limit.to_owned(),
            messages: None,
            max_messages: None,
            full_in_seconds: None,
            refuses_writes: false,
        }
    }

    /// Applies a second limit, if it is nearer.
    fn with_limit(mut self, limit: &str, used: u64, max: u64) -> Self {
        if ratio(used, max) > self.fill_ratio {
            self.fill_ratio = ratio(used, max);
            self.limit = limit.to_owned();
        }
        self
    }

    fn with_message_limit(self, limit: &str, messages: u64, max: u64) -> Self {
        let mut level = self.with_limit(limit, messages, max);
        if level.limit == limit {
            level.messages = Some(messages);
            level.max_messages = Some(max);
        }
        level
    }

    fn of_store(space: StoreSpace) -> Self {
        let bytes = space.bytes;
        let on_disk = bytes.saturating_add(space.available_disk_bytes);
        let level = Self::new("store", "store", "store.max_bytes", bytes, space.max_bytes);
        level.with_limit("store.min_free_disk", bytes, on_disk)
    }

    /// Describes a queue, or the fullest of the subscriptions at one path.
    fn of_queue(infos: &[QueueInfo]) -> Option<Self> {
        let path = &infos.first()?.path;
        let is_limited = |info: &&QueueInfo| info.kind != QueueKind::Subscriptions;
        let levels = infos.iter().filter(is_limited).map(|info| {
            let level = Self::new("queue", path, "max_bytes", info.bytes, info.max_bytes);
            level.with_message_limit("max_messages", info.messages, info.max_messages)
        });
        levels.max_by(|a, b| a.fill_ratio.total_cmp(&b.fill_ratio))
    }

    /// Returns the fill ratio at which a backlog stops growing.
    fn full_at(&self) -> f64 {
        if self.kind == "store" {
            ratio(100 - MARGIN_PERCENT, 100)
        } else {
            1.0
        }
    }

    fn alarm_code(&self) -> AlarmCode {
        match &*self.kind {
            "dead_letters" => AlarmCode::DeadLettersNearlyFull,
            "queue" => AlarmCode::QueueNearlyFull,
            _ => AlarmCode::StoreNearlyFull,
        }
    }

    fn key(&self) -> (String, String) {
        (self.kind.clone(), self.name.clone())
    }
}

impl fmt::Display for FillLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [bytes, max] = [self.bytes, self.max_bytes].map(approximate_size);
        let percent = self.fill_ratio * 100.0;
        let limit = &self.limit;
        let size = match self.messages.zip(self.max_messages) {
            Some((messages, max)) => format!("{messages} of {max} messages"),
            None => format!("{bytes} of {max}"),
        };
        write!(f, "{percent:.0}% full ({size}; limited by `{limit}`)")?;
        match self.full_in_seconds {
            None => Ok(()),
            Some(seconds @ ..120.0) => write!(f, ", full in {seconds:.0} s"),
            Some(seconds @ ..7200.0) => write!(f, ", full in {:.0} min", seconds / 60.0),
            Some(seconds) => write!(f, ", full in {:.0} h", seconds / 3600.0),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "the result is approximate")]
fn ratio(used: u64, max: u64) -> f64 {
    match max {
        0 => 1.0,
        _ => used as f64 / max as f64,
    }
}

/// Formats a size with one decimal, such as `15.8 MiB`.
pub(crate) fn approximate_size(bytes: u64) -> String {
    let (factor, unit) = match bytes {
        0..MIB => (KIB, "KiB"),
        MIB..GIB => (MIB, "MiB"),
        GIB.. => (GIB, "GiB"),
    };
    format!("{:.1} {unit}", ratio(bytes, factor))
}

/// The trend of each level, by kind and name.
pub(super) type FillTrends = HashMap<(String, String), FillTrend>;

/// The recent growth of one level.
#[derive(Debug)]
pub(super) struct FillTrend {
    max_bytes: u64,
    /// The fill ratio at the start of the previous period, and of the current one.
    starts: [(Instant, f64); 2],
    last_ratio: f64,
    /// The times of the last two samples that were higher than the one before, the older first.
    increases: [Option<Instant>; 2],
    full_in_seconds: Option<f64>,
    is_nearly_full: bool,
    /// Since when the level has been expected to fill soon.
    filling_since: Option<Instant>,
}

impl FillTrend {
    const fn new(level: &FillLevel, now: Instant) -> Self {
        Self {
            max_bytes: level.max_bytes,
            starts: [(now, level.fill_ratio); 2],
            last_ratio: level.fill_ratio,
            increases: [None; 2],
            full_in_seconds: None,
            is_nearly_full: false,
            filling_since: None,
        }
    }

    fn update(&mut self, level: &FillLevel, now: Instant) {
        let fill = level.fill_ratio;
        // Measure from where the growth began, so that a quiet time before it does not hide it.
        if fill <= self.starts[0].1 || level.max_bytes != self.max_bytes {
            self.starts = [(now, fill); 2];
            self.max_bytes = level.max_bytes;
        } else if now >= self.starts[1].0 + GROWTH_PERIOD {
            self.starts = [self.starts[1], (now, fill)];
        }
        let (since, start) = self.starts[0];
        let seconds = (level.full_at() - fill) * (now - since).as_secs_f64() / (fill - start);
        if fill > self.last_ratio {
            self.increases = [self.increases[1], Some(now)];
        }
        // A single increase, such as the writes at startup, is not a trend.
        let is_rising = matches!(self.increases, [Some(previous), Some(last)]
            if last - previous <= GROWTH_PERIOD * 2
                && now - last <= MIN_GROWTH_PAUSE.max((last - previous) * 2));
        let has_room = fill < level.full_at() && !level.refuses_writes;
        let is_growing = is_rising && has_room && fill > start && fill >= self.last_ratio;
        self.full_in_seconds =
            (is_growing && seconds <= MAX_FORECAST.as_secs_f64()).then(|| seconds.round().max(1.0));
        self.last_ratio = fill;
        self.is_nearly_full = fill >= RAISE_AT || self.is_nearly_full && fill >= CLEAR_BELOW;
        if is_growing && fill >= FORECAST_FROM && seconds < SOON.as_secs_f64() {
            self.filling_since.get_or_insert(now);
        } else {
            self.filling_since = None;
        }
    }

    fn raises_alarm(&self, now: Instant) -> bool {
        self.is_nearly_full
            || self
                .filling_since
                .is_some_and(|since| now >= since + FORECAST_DELAY)
    }
}

impl GatewayState {
    /// Returns the level of the store, and those of the queues and dead-letter queues that
    /// are not empty.
    pub(crate) fn fill_levels(&self) -> Vec<FillLevel> {
        let registry = self.started_registry();
        let Some(persistence) = registry.as_ref().and_then(|routes| routes.persistence()) else {
            return Vec::new();
        };
        let mut levels = Vec::from_iter(persistence.store().space().map(FillLevel::of_store));
        for route in self.routes().iter() {
            let reached_limit = route.storage().and_then(RouteStorage::reached_limit);
            if reached_limit.is_some()
                && let Some(level) = levels.iter_mut().find(|level| level.kind == "store")
            {
                level.refuses_writes = true;
            }
            if let Some(queue) = route.dead_letters()
                && let (count @ 1.., bytes) = queue.counted_size()
            {
                let name = route.name().as_str();
                let max = queue.nearest_bounds(&route.config().dead_letter_bounds);
                let count = count as u64;
                let max_count = max.max_messages as u64;
                let limit = "dead_letter.max_bytes";
                let level = FillLevel::new("dead_letters", name, limit, bytes, max.max_bytes);
                levels.push(level.with_message_limit("dead_letter.max_messages", count, max_count));
            }
        }
        let queues = self.queues().all().into_iter();
        let queues = queues.filter_map(|queue| FillLevel::of_queue(&queue.describe()));
        levels.extend(queues.filter(|level| level.fill_ratio > 0.0));
        let trends = self.monitor.fill_trends.lock();
        for level in &mut levels {
            level.full_in_seconds = match trends.get(&level.key()) {
                Some(trend) if !level.refuses_writes => trend.full_in_seconds,
                _ => None,
            };
        }
        levels
    }

    /// Updates the trends, and returns an alarm for each level that is nearly full.
    pub(super) fn sample_fill_levels(&self, now: Instant) -> Vec<Alarm> {
        let levels = self.fill_levels();
        let mut alarms = Vec::new();
        let mut trends = self.monitor.fill_trends.lock();
        let mut previous = std::mem::take(&mut *trends);
        for mut level in levels {
            let trend = previous.remove(&level.key());
            let mut trend = trend.unwrap_or_else(|| FillTrend::new(&level, now));
            trend.update(&level, now);
            level.full_in_seconds = trend.full_in_seconds;
            if trend.raises_alarm(now) {
                let mut nearly_full = alarm(level.alarm_code(), &level.name, level.to_string());
                if level.limit == "store.min_free_disk" {
                    nearly_full = nearly_full.with_remedy(remedy(StoreLimit::Disk));
                }
                alarms.push(nearly_full);
            }
            trends.insert(level.key(), trend);
        }
        alarms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(bytes: u64, max_bytes: u64) -> FillLevel {
        FillLevel::new("store", "store", "store.max_bytes", bytes, max_bytes)
    }

    /// Returns the trend after one sample per second of these sizes, with a limit of 1000.
    fn trend_after(sizes: impl IntoIterator<Item = u64>) -> FillTrend {
        let start = Instant::now();
        let mut trend = FillTrend::new(&store(0, 1000), start);
        for (second, bytes) in (1..).zip(sizes) {
            trend.update(&store(bytes, 1000), start + Duration::from_secs(second));
        }
        trend
    }

    #[test]
    fn time_until_full_follows_the_recent_growth() {
        let quiet = |bytes, seconds| std::iter::repeat_n(bytes, seconds);
        assert_eq!(trend_after(1..=400).full_in_seconds, Some(520.0));
        let after_a_quiet_hour = trend_after(quiet(0, 3600).chain([10, 20]));
        assert_eq!(after_a_quiet_hour.full_in_seconds, Some(90.0));
        let stopped = trend_after((1..=400).chain(quiet(400, 31)));
        assert_eq!(stopped.full_in_seconds, None);
        assert_eq!(trend_after([100, 500, 400]).full_in_seconds, None);
        assert_eq!(trend_after([500, 930]).full_in_seconds, None);
    }

    #[test]
    fn forecast_needs_growth_that_continues() {
        let forecast = |sizes: &[u64]| trend_after(sizes.iter().copied()).full_in_seconds;
        assert_eq!(forecast(&[1]), None);
        assert_eq!(forecast(&[860, 860]), None);
        assert!(forecast(&[300, 600, 600]).is_some());
        assert_eq!(forecast(&[300, 600, 600, 600, 600, 600]), None);
        let every_ten_seconds = trend_after((0..59).map(|second| second / 10));
        assert!(every_ten_seconds.full_in_seconds.is_some());
    }

    #[test]
    fn lowered_limit_is_not_growth() {
        let mut trend = trend_after([100, 200]);
        trend.update(&store(200, 400), Instant::now() + Duration::from_secs(3));
        assert_eq!(trend.full_in_seconds, None);
    }

    #[test]
    fn alarm_does_not_flap_at_its_threshold() {
        assert!(!trend_after([790]).is_nearly_full);
        assert!(trend_after([800, 790]).is_nearly_full);
        assert!(!trend_after([800, 740]).is_nearly_full);
    }

    #[tokio::test(start_paused = true)]
    async fn steady_growth_raises_the_alarm_early() {
        let raises =
            |end| trend_after(1..=end).raises_alarm(Instant::now() + Duration::from_secs(end));
        assert_eq!([499, 559, 560].map(raises), [false, false, true]);
    }

    #[test]
    fn store_is_limited_by_its_disk() {
        let level = |available_disk_bytes| {
            let space = StoreSpace {
                bytes: 90 * MIB,
                max_bytes: GIB,
                available_disk_bytes,
            };
            FillLevel::of_store(space).to_string()
        };
        let of_disk = "90% full (90.0 MiB of 1.0 GiB; limited by `store.min_free_disk`)";
        assert_eq!(level(10 * MIB), of_disk);
        assert!(level(GIB).contains("`store.max_bytes`"));
    }

    #[test]
    fn subscriptions_are_as_full_as_the_fullest_one() {
        let info = |kind, path: &str, messages| QueueInfo {
            kind,
            path: path.to_owned(),
            messages,
            max_messages: 10,
            max_bytes: MIB,
            ..QueueInfo::default()
        };
        let level = FillLevel::of_queue(&[
            info(QueueKind::Subscriptions, "/events", 12),
            info(QueueKind::Subscription, "/a", 9),
            info(QueueKind::Subscription, "/b", 3),
        ]);
        let level = level.unwrap();
        assert_eq!((&*level.name, level.fill_ratio), ("/events", 0.9));
        assert!(level.to_string().contains("(9 of 10 messages;"));
    }
}
