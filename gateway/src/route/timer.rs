//! The source `from = { every = DURATION }`.

use std::future::pending;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weida_engine::engine::RouteEnds;
use weida_engine::{Envelope, SourceHandle, SourceKind, SourceMode, Topic};

/// A timer with a longer period also ticks when it starts.
pub(super) const LONGEST_FIRST_WAIT: Duration = Duration::from_mins(1);
/// The system clock is read at least this often, because it can step.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The timer of one configuration of a route.
#[derive(Debug, Clone)]
pub(super) struct Timer {
    pub(super) period: Duration,
    pub(super) ticks_at_start: bool,
    pub(super) topic: Topic,
    pub(super) ends: RouteEnds,
    /// Returns the time since the Unix epoch.
    pub(super) clock: fn() -> Duration,
}

/// Finds the multiples of a period in readings of the system clock.
#[derive(Debug)]
struct Schedule {
    period: Duration,
    /// The number of whole periods at the last reading.
    periods: u128,
}

impl Schedule {
    const fn new(period: Duration, now: Duration) -> Self {
        Self {
            period,
            periods: now.as_nanos() / period.as_nanos(),
        }
    }

    /// Returns whether a tick is due. Any step forward gives one tick, and a step back gives none.
    const fn is_due(&mut self, now: Duration) -> bool {
        let periods = now.as_nanos() / self.period.as_nanos();
        std::mem::replace(&mut self.periods, periods) < periods
    }

    fn time_to_next(&self, now: Duration) -> Duration {
        let period = self.period.as_nanos();
        Duration::from_nanos_u128(period - now.as_nanos() % period)
    }
}

pub(super) fn system_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Sends the ticks of the current timer, if there is one. Never returns while `timers` has a sender.
pub(super) async fn run(mut timers: watch::Receiver<Option<Timer>>) {
    // These outlast a reload, which then neither adds nor skips a tick.
    let mut state = None::<(Schedule, SourceHandle)>;
    loop {
        let timer = timers.borrow_and_update().clone();
        let ticks = async {
            let Some(timer) = &timer else {
                if let Some((_, mut source)) = state.take() {
                    source.reset();
                }
                return pending().await;
            };
            let is_new = state.is_none();
            let (schedule, source) = state.get_or_insert_with(|| {
                (
                    Schedule::new(timer.period, (timer.clock)()),
                    timer.ends.source(),
                )
            });
            if schedule.period != timer.period {
                *schedule = Schedule::new(timer.period, (timer.clock)());
            }
            if is_new && timer.ticks_at_start {
                tick(timer, source);
            }
            loop {
                let now = (timer.clock)();
                if schedule.is_due(now) {
                    tick(timer, source);
                }
                let wait = schedule.time_to_next(now).min(CLOCK_INTERVAL);
                // The parts of a split tick enter the route only while its source is polled.
                let _: Result<(), _> = timeout(wait, source.acks(&mut Vec::new())).await;
            }
        };
        tokio::select! {
            changed = timers.changed() => if changed.is_err() { return },
            () = ticks => {}
        }
    }
}

/// Ends the previous tick and sends the next one. If the destination still has the previous one, or a
/// part of it, the route lets the next one or that part expire.
fn tick(timer: &Timer, source: &mut SourceHandle) {
    let mut acks = Vec::new();
    source.recall();
    source.acks(&mut acks).now_or_never();
    let engine = timer.ends.engine();
    if engine.is_paused() || engine.is_retiring() {
        return;
    }
    *source = timer.ends.source();
    let mut envelope = Envelope::new(timer.topic.clone(), Bytes::new(), Instant::now());
    envelope.source_mode = SourceMode::Redelivers;
    envelope.source_kind = SourceKind::Timer;
    envelope.arrival = u64::try_from((timer.clock)().as_nanos())
        .ok()
        .and_then(|nanos| nanos.try_into().ok());
    source.push(Some(0), envelope);
    source.acks(&mut acks).now_or_never();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_fall_on_multiples_and_a_step_of_the_clock_causes_no_burst_or_pause() {
        let at = Duration::from_secs;
        let mut schedule = Schedule::new(at(60), at(1000));
        assert_eq!(schedule.time_to_next(at(1000)), at(20));
        let readings = [1019, 1020, 1021, 9000, 9001, 100, 119, 120];
        let due = readings.map(|now| schedule.is_due(at(now)));
        assert_eq!(due, [false, true, false, true, false, false, false, true]);
        assert_eq!(schedule.time_to_next(at(120)), at(60));
    }
}
