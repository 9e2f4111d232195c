//! How much a route moved: the last quarter of an hour by seconds, the last day by minutes. [gateway 5]
//!
//! # Limits
//! 900 and 1440 points of 20 bytes for each configured route, and for each point at most one line a cause.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::Counters;

use super::pulse::Rate;

/// Which part of the past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Past {
    /// A quarter of an hour by seconds.
    #[default]
    Quarter,
    /// A day by minutes.
    Day,
}

impl Past {
    /// Looks between two points; the main loop looks once a second.
    #[must_use]
    pub const fn seconds(self) -> u64 {
        match self {
            Self::Quarter => 1,
            Self::Day => 60,
        }
    }

    const fn points(self) -> usize {
        match self {
            Self::Quarter => 900,
            Self::Day => 1440,
        }
    }
}

/// Messages dropped between two points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Lost {
    /// Index of the point, counted back from the newest, which is 0.
    pub ago: usize,
    /// Drop cause.
    pub cause: String,
    /// Number of messages.
    pub messages: u64,
}

/// Traffic of a route as rates per second, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
pub struct Track {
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
    pub lost: Vec<Lost>,
}

/// The past of one route.
#[derive(Debug)]
pub(super) struct History {
    looks: u64,
    quarter: Span,
    day: Span,
}

impl History {
    pub(super) fn new(row: Counters, now: Instant) -> Self {
        Self {
            looks: 0,
            quarter: Span::new(Past::Quarter, row, now),
            day: Span::new(Past::Day, row, now),
        }
    }

    /// Adds a point where one is due, and says how much moved since the last look; nothing when no time has passed.
    pub(super) fn look(&mut self, row: Counters, now: Instant) -> Option<Rate> {
        let rate = self.quarter.add(row, now)?;
        self.looks += 1;
        if self.looks.is_multiple_of(Past::Day.seconds()) {
            self.day.add(row, now);
        }
        Some(rate)
    }

    /// Lost between the last two looks, by cause.
    pub(super) fn newest_lost(&self) -> BTreeMap<&'static str, u64> {
        let newest = self.quarter.added;
        let lost = self.quarter.lost.iter().rev();
        let newest = lost.take_while(|it| it.at == newest);
        newest.map(|it| (it.cause, it.messages)).collect()
    }

    /// Lost in the last `seconds`, of 900 at most.
    pub(super) fn lost_within(&self, seconds: u64) -> u64 {
        let since = self.quarter.added.saturating_sub(seconds);
        let lost = self.quarter.lost.iter().rev();
        lost.take_while(|it| it.at > since)
            .map(|it| it.messages)
            .sum()
    }

    pub(super) fn track(&self, past: Past) -> Track {
        match past {
            Past::Quarter => self.quarter.track(),
            Past::Day => self.day.track(),
        }
    }
}

/// One scale of the past.
#[derive(Debug)]
struct Span {
    past: Past,
    before: Counters,
    at: Instant,
    /// Points so far, forgotten ones too.
    added: u64,
    points: VecDeque<[f32; 5]>,
    lost: VecDeque<LostThen>,
}

#[derive(Debug)]
struct LostThen {
    /// The number of its point.
    at: u64,
    cause: &'static str,
    messages: u64,
}

impl Span {
    const fn new(past: Past, before: Counters, at: Instant) -> Self {
        Self {
            past,
            before,
            at,
            added: 0,
            points: VecDeque::new(),
            lost: VecDeque::new(),
        }
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "rates are only for display"
    )]
    fn add(&mut self, row: Counters, now: Instant) -> Option<Rate> {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        if passed <= 0.0 {
            return None;
        }
        let per_second = |count: fn(&Counters) -> u64| {
            count(&row).saturating_sub(count(&self.before)) as f64 / passed
        };
        let rate = Rate {
            received: per_second(|row| row.received),
            delivered: per_second(|row| row.delivered),
            dropped: per_second(|row| row.dropped.total()),
            received_bytes: per_second(|row| row.received_bytes),
            delivered_bytes: per_second(|row| row.delivered_bytes),
        };
        self.added += 1;
        if self.points.len() == self.past.points() {
            self.points.pop_front();
            let oldest = self.added - self.past.points() as u64;
            while self.lost.front().is_some_and(|it| it.at <= oldest) {
                self.lost.pop_front();
            }
        }
        self.points.push_back([
            rate.received as f32,
            rate.delivered as f32,
            rate.dropped as f32,
            rate.received_bytes as f32,
            rate.delivered_bytes as f32,
        ]);
        let causes = row.dropped.iter().zip(self.before.dropped.iter());
        for ((cause, count), (_, before)) in causes {
            if count > before {
                self.lost.push_back(LostThen {
                    at: self.added,
                    cause: cause.as_str(),
                    messages: count - before,
                });
            }
        }
        (self.before, self.at) = (row, now);
        Some(rate)
    }

    fn track(&self) -> Track {
        // Three decimals are more than a picture shows, and half of the text.
        let column = |at: usize| {
            let each = self.points.iter();
            each.map(|point| (point[at] * 1000.0).round() / 1000.0)
                .collect()
        };
        let lost = self.lost.iter().map(|it| Lost {
            ago: usize::try_from(self.added - it.at).unwrap_or(usize::MAX),
            cause: it.cause.to_owned(),
            messages: it.messages,
        });
        Track {
            received: column(0),
            delivered: column(1),
            dropped: column(2),
            received_bytes: column(3),
            delivered_bytes: column(4),
            lost: lost.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_bridge::{DropCause, Engine, Outcome};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// One message a second is lost: each scale keeps its own number of points, and forgets what was lost with them.
    #[tokio::test(start_paused = true)]
    async fn gateway_5_the_past_has_two_scales_and_two_bounds() {
        let (engine, begun) = (Engine::new("up".into(), None), Instant::now());
        let mut history = History::new(engine.counters(), begun);
        let mut now = begun;
        for _ in 0..1000 {
            now += SECOND;
            engine.discard(7, &Outcome::Dropped(DropCause::QueueFull));
            let rate = history.look(engine.counters(), now).unwrap();
            assert!((rate.dropped - 1.0).abs() < 0.01 && (rate.received_bytes - 7.0).abs() < 0.1);
        }
        assert_eq!(history.look(engine.counters(), now), None);
        let seconds = history.track(Past::Quarter);
        assert_eq!((seconds.received.len(), seconds.lost.len()), (900, 900));
        assert_eq!((seconds.lost[0].ago, seconds.lost[899].ago), (899, 0));
        let minutes = history.track(Past::Day);
        assert_eq!((minutes.received.len(), minutes.lost[0].messages), (16, 60));
        assert_eq!(history.lost_within(60), 60);
        assert_eq!(history.newest_lost(), BTreeMap::from([("queue_full", 1)]));
    }

    #[tokio::test(start_paused = true)]
    async fn gateway_5_a_quiet_second_has_lost_nothing() {
        let engine = Engine::new("up".into(), None);
        let mut history = History::new(engine.counters(), Instant::now());
        engine.discard(1, &Outcome::Dropped(DropCause::Loop));
        let now = Instant::now() + SECOND;
        assert!(history.look(engine.counters(), now).is_some());
        assert!(history.look(engine.counters(), now + SECOND).is_some());
        assert!(history.newest_lost().is_empty());
        assert_eq!((history.lost_within(1), history.lost_within(2)), (0, 1));
    }
}
