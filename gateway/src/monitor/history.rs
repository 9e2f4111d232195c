//! The traffic history of a route: 15 minutes at one point per second, and 24 hours at one point
//! per minute.
//!
//! # Limits
//! Each route has up to 900 and 1440 points of 20 bytes, plus at most one entry per point and drop
//! cause.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::Counters;

/// The time range of a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HistoryRange {
    /// 15 minutes, at one point per second.
    #[default]
    FifteenMinutes,
    /// 24 hours, at one point per minute.
    Day,
}

impl HistoryRange {
    /// Returns the seconds between two points. Samples are taken once a second, so this is also the
    /// number of samples per point.
    #[must_use]
    pub const fn seconds(self) -> u64 {
        match self {
            Self::FifteenMinutes => 1,
            Self::Day => 60,
        }
    }

    const fn points(self) -> usize {
        match self {
            Self::FifteenMinutes => 900,
            Self::Day => 1440,
        }
    }
}

/// Messages dropped between two points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DroppedMessages {
    /// Index of the point, counted back from the newest, which is 0.
    pub ago: usize,
    /// Drop cause.
    pub cause: String,
    /// Number of messages.
    pub messages: u64,
}

/// Traffic of a route as rates per second, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
pub struct TrafficSeries {
    /// Messages received.
    pub received: Vec<f32>,
    /// Messages delivered.
    pub delivered: Vec<f32>,
    /// Messages dropped.
    pub dropped: Vec<f32>,
    /// Payload bytes received.
    pub received_bytes: Vec<f32>,
    /// Payload bytes delivered.
    pub delivered_bytes: Vec<f32>,
    /// Dropped messages, by cause.
    pub lost: Vec<DroppedMessages>,
}

/// The traffic history of one route.
#[derive(Debug)]
pub(super) struct TrafficHistory {
    samples: u64,
    fine: PointRing,
    coarse: PointRing,
}

impl TrafficHistory {
    pub(super) fn new(counters: Counters, now: Instant) -> Self {
        Self {
            samples: 0,
            fine: PointRing::new(HistoryRange::FifteenMinutes, counters, now),
            coarse: PointRing::new(HistoryRange::Day, counters, now),
        }
    }

    /// Adds a sample, and returns the rates since the previous one. Returns `None` if no time has
    /// passed.
    pub(super) fn sample(&mut self, counters: Counters, now: Instant) -> Option<TrafficRate> {
        let rate = self.fine.add(counters, now)?;
        self.samples += 1;
        if self.samples.is_multiple_of(HistoryRange::Day.seconds()) {
            self.coarse.add(counters, now);
        }
        Some(rate)
    }

    /// Returns the messages dropped between the last two samples, by cause.
    pub(super) fn latest_drops(&self) -> BTreeMap<&'static str, u64> {
        let newest = self.fine.added;
        let drops = self.fine.drops.iter().rev();
        let newest = drops.take_while(|record| record.point == newest);
        newest
            .map(|record| (record.cause, record.messages))
            .collect()
    }

    /// Returns the number of messages dropped in the last `seconds`, which can be at most 900.
    pub(super) fn dropped_within(&self, seconds: u64) -> u64 {
        let since = self.fine.added.saturating_sub(seconds);
        let drops = self.fine.drops.iter().rev();
        drops
            .take_while(|record| record.point > since)
            .map(|record| record.messages)
            .sum()
    }

    pub(super) fn series(&self, range: HistoryRange) -> TrafficSeries {
        match range {
            HistoryRange::FifteenMinutes => self.fine.series(),
            HistoryRange::Day => self.coarse.series(),
        }
    }
}

/// The points of one time range.
#[derive(Debug)]
struct PointRing {
    range: HistoryRange,
    before: Counters,
    at: Instant,
    /// Number of points ever added, including evicted ones.
    added: u64,
    /// The points of the range from the first one with traffic.
    points: VecDeque<[f32; 5]>,
    drops: VecDeque<DropRecord>,
}

#[derive(Debug)]
struct DropRecord {
    /// The sequence number of the point.
    point: u64,
    cause: &'static str,
    messages: u64,
}

impl PointRing {
    const fn new(range: HistoryRange, before: Counters, at: Instant) -> Self {
        Self {
            range,
            before,
            at,
            added: 0,
            points: VecDeque::new(),
            drops: VecDeque::new(),
        }
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "rates are only for display"
    )]
    fn add(&mut self, counters: Counters, now: Instant) -> Option<TrafficRate> {
        let elapsed = now.saturating_duration_since(self.at).as_secs_f64();
        if elapsed <= 0.0 {
            return None;
        }
        let per_second = |count: fn(&Counters) -> u64| {
            count(&counters).saturating_sub(count(&self.before)) as f64 / elapsed
        };
        let rate = TrafficRate {
            received: per_second(|counters| counters.received),
            delivered: per_second(|counters| counters.delivered),
            dropped: per_second(|counters| counters.dropped.total()),
            received_bytes: per_second(|counters| counters.received_bytes),
            delivered_bytes: per_second(|counters| counters.delivered_bytes),
        };
        self.added += 1;
        if self.points.len() == self.range.points() {
            self.points.pop_front();
        }
        let oldest = self.added.saturating_sub(self.range.points() as u64);
        while self
            .drops
            .front()
            .is_some_and(|record| record.point <= oldest)
        {
            self.drops.pop_front();
        }
        self.points.push_back([
            rate.received as f32,
            rate.delivered as f32,
            rate.dropped as f32,
            rate.received_bytes as f32,
            rate.delivered_bytes as f32,
        ]);
        // Leading zeros are implied, so that an idle route does not grow by 60 KiB in its first day.
        while self.points.front() == Some(&[0.0; 5]) {
            self.points.pop_front();
        }
        let causes = counters.dropped.iter().zip(self.before.dropped.iter());
        for ((cause, count), (_, before)) in causes {
            if count > before {
                self.drops.push_back(DropRecord {
                    point: self.added,
                    cause: cause.as_str(),
                    messages: count - before,
                });
            }
        }
        self.before = counters;
        self.at = now;
        Some(rate)
    }

    fn series(&self) -> TrafficSeries {
        // Three decimals are enough for a chart, and halve the size of the JSON.
        let added = usize::try_from(self.added).unwrap_or(usize::MAX);
        let implied = added.min(self.range.points()) - self.points.len();
        let column = |index: usize| {
            let points = std::iter::repeat_n(&[0.0; 5], implied).chain(&self.points);
            points
                .map(|point| (point[index] * 1000.0).round() / 1000.0)
                .collect()
        };
        let drops = self.drops.iter().map(|record| DroppedMessages {
            ago: usize::try_from(self.added - record.point).unwrap_or(usize::MAX),
            cause: record.cause.to_owned(),
            messages: record.messages,
        });
        TrafficSeries {
            received: column(0),
            delivered: column(1),
            dropped: column(2),
            received_bytes: column(3),
            delivered_bytes: column(4),
            lost: drops.collect(),
        }
    }
}

/// The traffic of a route, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TrafficRate {
    /// Messages received.
    pub received: f64,
    /// Messages delivered.
    pub delivered: f64,
    /// Messages dropped.
    pub dropped: f64,
    /// Payload bytes received.
    pub received_bytes: f64,
    /// Payload bytes that were delivered.
    pub delivered_bytes: f64,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_engine::{DropCause, Engine, Outcome};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// With one drop per second, each range keeps its own number of points, and evicts drops along
    /// with them.
    #[tokio::test(start_paused = true)]
    async fn each_range_keeps_a_bounded_number_of_points() {
        let engine = Engine::new("up".into(), None);
        let start = Instant::now();
        let mut history = TrafficHistory::new(engine.counters(), start);
        let mut now = start;
        for _ in 0..1000 {
            now += SECOND;
            engine.discard(7, &Outcome::Dropped(DropCause::QueueFull));
            let rate = history.sample(engine.counters(), now).unwrap();
            assert!((rate.dropped - 1.0).abs() < 0.01 && (rate.received_bytes - 7.0).abs() < 0.1);
        }
        assert_eq!(history.sample(engine.counters(), now), None);
        let seconds = history.series(HistoryRange::FifteenMinutes);
        assert_eq!((seconds.received.len(), seconds.lost.len()), (900, 900));
        assert_eq!((seconds.lost[0].ago, seconds.lost[899].ago), (899, 0));
        let minutes = history.series(HistoryRange::Day);
        assert_eq!((minutes.received.len(), minutes.lost[0].messages), (16, 60));
        assert_eq!(history.dropped_within(60), 60);
        assert_eq!(history.latest_drops(), BTreeMap::from([("queue_full", 1)]));
    }

    #[tokio::test(start_paused = true)]
    async fn sample_without_drops_reports_none() {
        let engine = Engine::new("up".into(), None);
        let mut history = TrafficHistory::new(engine.counters(), Instant::now());
        engine.discard(1, &Outcome::Dropped(DropCause::Loop));
        let now = Instant::now() + SECOND;
        assert!(history.sample(engine.counters(), now).is_some());
        assert!(history.sample(engine.counters(), now + SECOND).is_some());
        assert!(history.latest_drops().is_empty());
        assert_eq!(
            (history.dropped_within(1), history.dropped_within(2)),
            (0, 1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn idle_route_stores_no_points_but_shows_them() {
        let engine = Engine::new("up".into(), None);
        let start = Instant::now();
        let mut history = TrafficHistory::new(engine.counters(), start);
        for second in 1..=4 {
            if second == 3 {
                assert!(history.fine.points.is_empty());
                engine.discard(1, &Outcome::Dropped(DropCause::Loop));
            }
            history.sample(engine.counters(), start + SECOND * second);
        }
        let series = history.series(HistoryRange::FifteenMinutes);
        assert_eq!(series.dropped, [0.0, 0.0, 1.0, 0.0]);
    }
}
