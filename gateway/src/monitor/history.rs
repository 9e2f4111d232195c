//! The traffic history of a route or of the other parts: 15 minutes at one point per second, and 24 hours at one point
//! per minute.
//!
//! # Limits
//! Each route has up to 900 and 1440 points of 24 bytes. A point has at most one entry for each cause
//! of loss, and [`MAX_NAMED_LOSSES`] more that name a part.

use std::collections::VecDeque;

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::Counters;
use weida_engine::metrics::LossCause;

use super::losses::{Loss, Part};

/// The most entries of one point that name their listener, broker or queue.
const MAX_NAMED_LOSSES: usize = 8;

/// The rates of [`TrafficRate`], followed by the backlog.
type Point = [f32; 6];
const BACKLOG: usize = 5;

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

/// Messages that were dropped, expired or evicted between two points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DroppedMessages {
    /// Index of the point, counted back from the newest, which is 0.
    pub ago: usize,
    /// The cause.
    pub cause: String,
    /// Whether the cause is part of normal operation, and raises no alarm.
    pub expected: bool,
    /// Outside a route, the part that lost them, such as `listener devices`. Of many parts, only
    /// some are named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<String>,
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
    /// Messages lost.
    pub dropped: Vec<f32>,
    /// Payload bytes received.
    pub received_bytes: Vec<f32>,
    /// Payload bytes delivered.
    pub delivered_bytes: Vec<f32>,
    /// The most messages that waited or were in flight. This is not a rate.
    pub backlog: Vec<f32>,
    /// Lost messages, by cause.
    pub lost: Vec<DroppedMessages>,
}

/// The backlog and the losses of some samples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Impact {
    /// The most messages that waited.
    pub(super) backlog: u64,
    pub(super) lost: u64,
}

/// The traffic history of one route, or of all other parts.
#[derive(Debug)]
pub(super) struct TrafficHistory {
    samples: u64,
    fine: PointRing,
    coarse: PointRing,
}

impl TrafficHistory {
    pub(super) fn new(counters: &Counters, now: Instant) -> Self {
        Self {
            samples: 0,
            fine: PointRing::new(HistoryRange::FifteenMinutes, counters, now),
            coarse: PointRing::new(HistoryRange::Day, counters, now),
        }
    }

    /// Adds a loss to the next sample. `part` is `None` for the route whose history this is.
    pub(super) fn record_loss(&mut self, loss: &Loss, part: Option<&Part>) {
        self.fine.record_loss(loss, part);
        self.coarse.record_loss(loss, part);
    }

    /// Adds a sample, and returns the rates since the previous one. Returns `None` if no time has
    /// passed.
    pub(super) fn sample(
        &mut self,
        counters: &Counters,
        backlog: u64,
        now: Instant,
    ) -> Option<TrafficRate> {
        for ring in [&mut self.fine, &mut self.coarse] {
            ring.backlog = ring.backlog.max(backlog);
        }
        let rate = self.fine.add(counters, now)?;
        self.samples += 1;
        if self.samples.is_multiple_of(HistoryRange::Day.seconds()) {
            self.coarse.add(counters, now);
        }
        Some(rate)
    }

    /// Returns the messages lost between the last two samples.
    pub(super) fn latest_losses(&self) -> Vec<DroppedMessages> {
        let records = self.fine.losses_within(1);
        records.map(|record| self.fine.describe(record)).collect()
    }

    /// Returns the number of messages lost in the last `samples` for a cause that is not expected.
    pub(super) fn unexpected_losses(&self, samples: u64) -> u64 {
        let records = self.fine.losses_within(samples);
        let unexpected = records.filter(|record| !record.cause.is_expected());
        unexpected.map(|record| record.messages).sum()
    }

    /// Returns the number of messages that the part `name` lost in the last `samples`.
    pub(super) fn losses_of(&self, name: &str, samples: u64) -> u64 {
        let records = self.fine.losses_within(samples);
        let own = records.filter(|record| record.part.iter().any(|part| *part.name == *name));
        own.map(|record| record.messages).sum()
    }

    /// Returns the largest backlog and the losses of the last `samples`.
    pub(super) fn impact(&self, samples: u64) -> Impact {
        let points = self.fine.points.iter().rev().take(samples as usize);
        let backlogs = points.map(|point| point[BACKLOG] as u64);
        let losses = self.fine.losses_within(samples);
        Impact {
            backlog: backlogs.max().unwrap_or_default(),
            lost: losses.map(|record| record.messages).sum(),
        }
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
    /// The [`totals`] at the last point.
    before: [u64; 4],
    at: Instant,
    /// Number of points ever added, including evicted ones.
    added: u64,
    /// The points of the range from the first one with traffic.
    points: VecDeque<Point>,
    losses: VecDeque<LossRecord>,
    /// The losses and the largest backlog since the last point.
    pending: Vec<LossRecord>,
    backlog: u64,
}

#[derive(Debug)]
struct LossRecord {
    /// The sequence number of the point.
    point: u64,
    cause: LossCause,
    part: Option<Part>,
    messages: u64,
}

const fn totals(counters: &Counters) -> [u64; 4] {
    [
        counters.received,
        counters.delivered,
        counters.received_bytes,
        counters.delivered_bytes,
    ]
}

impl PointRing {
    const fn new(range: HistoryRange, counters: &Counters, at: Instant) -> Self {
        Self {
            range,
            before: totals(counters),
            at,
            added: 0,
            points: VecDeque::new(),
            losses: VecDeque::new(),
            pending: Vec::new(),
            backlog: 0,
        }
    }

    fn record_loss(&mut self, loss: &Loss, part: Option<&Part>) {
        let is_full = self.pending.len() >= MAX_NAMED_LOSSES;
        let known = self.pending.iter_mut().find(|record| {
            let is_catch_all = is_full && record.part.is_none();
            record.cause == loss.cause && (record.part.as_ref() == part || is_catch_all)
        });
        match known {
            Some(record) => record.messages += loss.messages,
            None => self.pending.push(LossRecord {
                point: self.added + 1,
                cause: loss.cause,
                part: if is_full { None } else { part.cloned() },
                messages: loss.messages,
            }),
        }
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "rates are only for display"
    )]
    fn add(&mut self, counters: &Counters, now: Instant) -> Option<TrafficRate> {
        let elapsed = now.saturating_duration_since(self.at).as_secs_f64();
        if elapsed <= 0.0 {
            return None;
        }
        let totals = totals(counters);
        let [received, delivered, received_bytes, delivered_bytes] = std::array::from_fn(|index| {
            totals[index].saturating_sub(self.before[index]) as f64 / elapsed
        });
        let lost: u64 = self.pending.iter().map(|record| record.messages).sum();
        let rate = TrafficRate {
            received,
            delivered,
            dropped: lost as f64 / elapsed,
            received_bytes,
            delivered_bytes,
        };
        self.added += 1;
        if self.points.len() == self.range.points() {
            self.points.pop_front();
        }
        let oldest = self.added.saturating_sub(self.range.points() as u64);
        while self
            .losses
            .front()
            .is_some_and(|record| record.point <= oldest)
        {
            self.losses.pop_front();
        }
        self.points.push_back([
            rate.received as f32,
            rate.delivered as f32,
            rate.dropped as f32,
            rate.received_bytes as f32,
            rate.delivered_bytes as f32,
            std::mem::take(&mut self.backlog) as f32,
        ]);
        // Leading zeros are implied, so that an idle route does not grow by 60 KiB in its first day.
        while self.points.front() == Some(&Point::default()) {
            self.points.pop_front();
        }
        self.losses.extend(self.pending.drain(..));
        self.before = totals;
        self.at = now;
        Some(rate)
    }

    fn losses_within(&self, points: u64) -> impl Iterator<Item = &LossRecord> {
        let since = self.added.saturating_sub(points);
        let newest_first = self.losses.iter().rev();
        newest_first.take_while(move |record| record.point > since)
    }

    fn describe(&self, record: &LossRecord) -> DroppedMessages {
        let part = record.part.as_ref();
        DroppedMessages {
            ago: usize::try_from(self.added.saturating_sub(record.point)).unwrap_or(usize::MAX),
            cause: record.cause.as_str().to_owned(),
            expected: record.cause.is_expected(),
            part: part.map(|part| format!("{} {}", part.kind, part.name)),
            messages: record.messages,
        }
    }

    fn series(&self) -> TrafficSeries {
        // Three decimals are enough for a chart, and halve the size of the JSON.
        let added = usize::try_from(self.added).unwrap_or(usize::MAX);
        let implied = added.min(self.range.points()) - self.points.len();
        let column = |index: usize| {
            let stored = self.points.iter().map(|point| point[index]);
            let values = std::iter::repeat_n(0.0, implied).chain(stored);
            values
                .map(|value| (value * 1000.0).round() / 1000.0)
                .collect()
        };
        // The losses of the current minute count at the newest point, so that both ranges agree.
        let losses = self.losses.iter().chain(&self.pending);
        TrafficSeries {
            received: column(0),
            delivered: column(1),
            dropped: column(2),
            received_bytes: column(3),
            delivered_bytes: column(4),
            backlog: column(BACKLOG),
            lost: losses.map(|record| self.describe(record)).collect(),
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
    /// Messages lost.
    pub dropped: f64,
    /// Payload bytes received.
    pub received_bytes: f64,
    /// Payload bytes that were delivered.
    pub delivered_bytes: f64,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_engine::DropCause;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn loss(name: &str) -> Loss {
        Loss {
            part: Part {
                kind: "queue",
                name: name.into(),
            },
            cause: DropCause::QueueFull.into(),
            messages: 1,
            are_requests: false,
        }
    }

    /// With one loss per second, each range keeps its own number of points, and evicts losses along
    /// with them.
    #[tokio::test(start_paused = true)]
    async fn each_range_keeps_a_bounded_number_of_points() {
        let mut counters = Counters::default();
        let mut now = Instant::now();
        let mut history = TrafficHistory::new(&counters, now);
        for second in 0..1000 {
            now += SECOND;
            counters.received_bytes += 7;
            history.record_loss(&loss("a"), None);
            let rate = history.sample(&counters, second % 30, now).unwrap();
            assert!((rate.dropped - 1.0).abs() < 0.01 && (rate.received_bytes - 7.0).abs() < 0.1);
        }
        assert_eq!(history.sample(&counters, 0, now), None);
        let seconds = history.series(HistoryRange::FifteenMinutes);
        assert_eq!((seconds.received.len(), seconds.lost.len()), (900, 900));
        assert_eq!((seconds.lost[0].ago, seconds.lost[899].ago), (899, 0));
        let minutes = history.series(HistoryRange::Day);
        assert_eq!(minutes.backlog, [29.0; 16]);
        let lost = minutes.lost.iter().map(|lost| lost.messages);
        assert_eq!(lost.sum::<u64>(), 1000);
        assert_eq!(
            history.impact(5),
            Impact {
                backlog: 9,
                lost: 5
            }
        );
        assert_eq!(history.latest_losses(), seconds.lost[899..]);
    }

    #[tokio::test(start_paused = true)]
    async fn losses_of_many_parts_are_all_counted_in_few_entries() {
        let start = Instant::now();
        let mut history = TrafficHistory::new(&Counters::default(), start);
        for number in 0..1000 {
            let loss = loss(&format!("/q{number}"));
            history.record_loss(&loss, Some(&loss.part));
        }
        history.sample(&Counters::default(), 0, start + SECOND);
        assert_eq!(history.latest_losses().len(), MAX_NAMED_LOSSES + 1);
        assert_eq!(history.impact(1).lost, 1000);
        assert_eq!(history.losses_of("/q0", 1), 1);
        history.sample(&Counters::default(), 0, start + SECOND * 2);
        assert_eq!(history.latest_losses(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_route_stores_no_points_but_shows_them() {
        let start = Instant::now();
        let mut history = TrafficHistory::new(&Counters::default(), start);
        for second in 1..=4 {
            if second == 3 {
                assert!(history.fine.points.is_empty());
                history.record_loss(&loss("a"), None);
            }
            history.sample(&Counters::default(), 0, start + SECOND * second);
        }
        let series = history.series(HistoryRange::FifteenMinutes);
        assert_eq!(series.dropped, [0.0, 0.0, 1.0, 0.0]);
    }
}
