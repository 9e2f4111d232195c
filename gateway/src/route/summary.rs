//! Turns the readings of a route into summaries, for `report.every`.
//!
//! The [`Summarizer`] is the sink of that route, and the source of the route of its summaries.
//!
//! ```text
//! reading --> open period --> summary --> acknowledged by the second route
//!                  |             |                      |
//!                  '-- its row is written --'     its row is deleted
//! ```
//!
//! A reading is completed when the row that includes it is synced. The readings that arrive
//! meanwhile wait in their route, and share the next sync. A row that outlives the process is sent as
//! it is, so a restart cuts its period into two.

mod outbox;
mod periods;
mod totals;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;
use weida_engine::engine::RouteEnds;
use weida_engine::remedy::SEND_JSON;
use weida_engine::{
    ConnectionState, Delivery, DeliveryId, DropCause, Envelope, Outcome, Reason, Resent, SinkHandle,
};

use self::outbox::Outbox;
pub(super) use self::periods::SummaryRules;
use self::periods::{Added, Periods, Row, Summary};
use self::totals::Reading;
use crate::plan::RouteConfig;
use crate::storage::TotalsStore;

/// How long after the end of a period its last readings may take from their source to the route.
const GRACE_TIME: Duration = Duration::from_millis(250);
/// The delay after the store or the route of the summaries has refused something.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The least time between two warnings about the limits.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The most readings that are taken at once.
const MAX_BATCH: usize = 4096;

const STORE_FAILED: &str = "cannot read or write the totals in the store";

/// The two routes of one configuration.
#[derive(Debug, Clone)]
pub(super) struct SummaryEnds {
    pub(super) readings: RouteEnds,
    pub(super) summaries: RouteEnds,
    pub(super) rules: Arc<SummaryRules>,
    /// `None` if the store does not survive a restart.
    pub(super) store: Option<TotalsStore>,
    /// The number of open periods, and of summaries that their route has not acknowledged.
    pub(super) pending: Arc<AtomicUsize>,
}

/// How a route that stops gets rid of its open periods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndPeriods {
    /// Their summaries are delivered or spooled.
    Send,
    /// Their summaries are stored, and the next start sends them.
    Store,
}

/// A request to end all periods. The sender is dropped when that is done.
pub(super) type Command = (EndPeriods, oneshot::Sender<()>);

/// Returns the summary of a period that has only this message, or `None` if that is filtered.
///
/// # Errors
/// Returns the outcome and the reason if the message is rejected.
pub(crate) fn of_one_reading(
    config: &RouteConfig,
    message: &Envelope,
) -> Result<Option<Envelope>, (Outcome, Reason)> {
    let mut repaired = None;
    let Some((reading, rules)) = parse(message, &mut repaired)?.zip(SummaryRules::new(config))
    else {
        return Ok(None);
    };
    let now = message.received_at;
    let mut periods = Periods::default();
    periods.add(message, &reading, false, &rules, now);
    periods.end_all(now);
    Ok(periods
        .take_summaries()
        .pop()
        .map(|summary| summary.message))
}

/// See [`Reading::parse`].
fn parse<'a>(
    message: &'a Envelope,
    repaired: &'a mut Option<String>,
) -> Result<Option<Reading<'a>>, (Outcome, Reason)> {
    // Such a value is of an earlier time, and has usually been counted then.
    if Resent::of(message).is_some() {
        return Ok(None);
    }
    Reading::parse(&message.payload, repaired).map_err(|error| {
        let reason = Reason::from(format!("cannot summarize the payload as JSON: {error}"));
        let outcome = Outcome::Dropped(DropCause::BadPayload);
        (outcome, reason.with_remedy(SEND_JSON))
    })
}

/// Summarizes the readings of a route whenever its `config` has `report.every`.
pub(super) async fn run(
    mut config: watch::Receiver<Option<SummaryEnds>>,
    commands: &mut mpsc::Receiver<Command>,
) {
    loop {
        let ends = config.borrow_and_update().clone();
        if let Some(ends) = ends
            && let Some(sink) = ends.readings.sink()
        {
            Box::pin(Summarizer::new(ends, sink).run(&mut config, commands)).await;
            continue;
        }
        tokio::select! {
            Ok(()) = config.changed() => {}
            // There is no period to end.
            Some(_) = commands.recv() => {}
            else => return,
        }
    }
}

struct Summarizer {
    ends: SummaryEnds,
    sink: SinkHandle,
    /// Whether the sink can still get readings.
    is_sink_open: bool,
    periods: Periods,
    /// The outcomes that wait for the outdated rows to be written.
    outcomes: Vec<(DeliveryId, Outcome)>,
    outbox: Outbox,
    /// Set while the store fails.
    next_write: Option<Instant>,
    /// The earliest time at which to look for periods that have ended.
    next_check: Instant,
    next_warning: Instant,
    /// The [`EndPeriods::Send`] commands that wait for the outbox to be empty.
    waiting_commands: Vec<oneshot::Sender<()>>,
}

impl Summarizer {
    fn new(ends: SummaryEnds, sink: SinkHandle) -> Self {
        let now = Instant::now();
        Self {
            outbox: Outbox::new(ends.summaries.source()),
            ends,
            sink,
            is_sink_open: true,
            periods: Periods::default(),
            outcomes: Vec::new(),
            next_write: None,
            next_check: now,
            next_warning: now,
            waiting_commands: Vec::new(),
        }
    }

    /// Runs until the route has no `report.every` any more, and its summaries are sent or stored.
    async fn run(
        mut self,
        config: &mut watch::Receiver<Option<SummaryEnds>>,
        commands: &mut mpsc::Receiver<Command>,
    ) {
        self.recover().await;
        let mut readings = Vec::new();
        loop {
            if self.ends.readings.engine().is_retiring() {
                self.periods.end_all(Instant::now());
            }
            self.end_due_periods(Instant::now());
            self.outbox.extend(self.periods.take_summaries());
            // This comes before the readings are completed, so that they always count somewhere.
            self.set_pending(self.periods.count() + self.outbox.count());
            self.write_rows().await;
            self.outbox.send(&self.ends.summaries, Instant::now());
            if self.outbox.count() == 0 {
                self.waiting_commands.clear();
            }
            // This task also drives the route's engine, and none of the calls below has to wait.
            yield_now().await;
            let capacity = if self.has_capacity() { MAX_BATCH } else { 0 };
            let timeout = self.next_timeout();
            tokio::select! {
                count = self.sink.recv_many(&mut readings, capacity), if self.is_sink_open => {
                    self.add(&mut readings);
                    if count.is_none() {
                        self.is_sink_open = false;
                        self.periods.end_all(Instant::now());
                    }
                }
                () = self.outbox.settle() => {}
                () = sleep_until(timeout.unwrap_or(self.next_check)), if timeout.is_some() => {}
                // The route would send the readings of a dropped sink again.
                Ok(()) = config.changed(), if self.outcomes.is_empty() => {
                    let ends = config.borrow_and_update().clone();
                    self.reconfigure(ends);
                }
                Some((how, done)) = commands.recv() => {
                    self.periods.end_all(Instant::now());
                    if how == EndPeriods::Send {
                        self.waiting_commands.push(done);
                        continue;
                    }
                    self.store_rest().await;
                    if self.sink.is_closed() {
                        if let Some(store) = &self.ends.store {
                            store.set_orphaned(self.outbox.contents());
                        }
                        return self.set_pending(0);
                    }
                }
            }
        }
    }

    /// Queues the summaries that an earlier process has left.
    async fn recover(&mut self) {
        let Some(store) = self.ends.store.clone() else {
            return;
        };
        // The store may have any number.
        self.set_pending(1);
        let rows = loop {
            match store.read().await {
                Ok(rows) => break rows,
                Err(_) => self.report_store(false),
            }
            sleep(RETRY_DELAY).await;
        };
        self.report_store(true);
        for (number, message) in rows {
            self.periods.start_at(number + 1);
            let Some(message) = message else {
                let damaged = Outcome::Dropped(DropCause::Internal);
                self.ends.summaries.engine().discard(b"", 0, &damaged);
                continue;
            };
            self.outbox.extend([Summary {
                number,
                message,
                row: Row::Written,
            }]);
        }
    }

    fn set_pending(&self, count: usize) {
        self.ends.pending.store(count, Ordering::Release);
    }

    fn report_store(&self, works: bool) {
        self.sink.set_state(if works {
            ConnectionState::Connected
        } else {
            ConnectionState::Reconnecting(STORE_FAILED.into())
        });
    }

    fn reconfigure(&mut self, ends: Option<SummaryEnds>) {
        // Without `report.every`, the remaining summaries still go to their earlier route.
        let Some(ends) = ends else { return };
        if let Some(sink) = ends.readings.sink() {
            // The length of a period, or the names that tell topics apart, may have changed.
            self.periods.end_all(Instant::now());
            self.sink = sink;
            self.is_sink_open = true;
        }
        self.ends = ends;
    }

    fn has_capacity(&self) -> bool {
        let bytes = self.periods.bytes() + self.outbox.bytes();
        self.outcomes.is_empty() && bytes <= self.ends.rules.plan.max_bytes
    }

    fn next_timeout(&self) -> Option<Instant> {
        let first_end = self.periods.first_end();
        let check = first_end.map(|end| self.next_check.max(end + GRACE_TIME));
        let timeouts = [check, self.next_write, self.outbox.next_retry()];
        timeouts.into_iter().flatten().min()
    }

    fn add(&mut self, readings: &mut Vec<Delivery>) {
        let now = Instant::now();
        let rules = &*self.ends.rules;
        for Delivery { id, envelope, .. } in readings.drain(..) {
            let mut repaired = None;
            let reading = match parse(&envelope, &mut repaired) {
                Ok(Some(reading)) => reading,
                Ok(None) => {
                    self.outcomes.push((id, Outcome::Filtered));
                    continue;
                }
                Err((outcome, reason)) => {
                    self.sink.fail(id, outcome, reason);
                    continue;
                }
            };
            let needs_row = self.ends.store.is_some()
                && envelope.terms.guarantee.is_kept()
                && !envelope.is_kept_while_room()
                && !envelope.is_adopted();
            let added = self.periods.add(&envelope, &reading, needs_row, rules, now);
            self.outcomes.push((id, Outcome::Accepted));
            if added == Added::OverLimit && now >= self.next_warning {
                self.next_warning = now + WARNING_INTERVAL;
                warn!(code = "RTE032", route = %rules.route.name,
                    max_topics = rules.plan.max_topics, max_bytes = rules.plan.max_bytes,
                    "too many topics or fields to summarize, ending periods early");
            }
        }
    }

    fn end_due_periods(&mut self, now: Instant) {
        let is_due = |end: Instant| self.next_check.max(end + GRACE_TIME) <= now;
        if !self.periods.first_end().is_some_and(is_due) {
            return;
        }
        let mut limit = now - GRACE_TIME;
        // A period waits for its readings in the route's buffer and spool. While the store fails,
        // only the delivery of a summary makes its readings safe.
        if self.next_write.is_none()
            && let Some(oldest) = self.ends.readings.engine().oldest()
        {
            limit = limit.min(oldest);
        }
        self.periods.end_until(limit, now);
        self.next_check = now + GRACE_TIME;
    }

    /// Brings the rows up to date, and then completes the readings that have waited for that.
    async fn write_rows(&mut self) {
        if let Some(store) = &self.ends.store {
            let now = Instant::now();
            let settled = self.outbox.take_settled_rows();
            if !settled.is_empty() {
                store.remove(settled).await;
            }
            if self.next_write.is_some_and(|at| now < at) {
                return;
            }
            let mut rows = Vec::from_iter(self.outbox.outdated_rows());
            rows.extend(self.periods.outdated_rows(now));
            if store.write(rows).await.is_err() {
                self.next_write = Some(Instant::now() + RETRY_DELAY);
                return self.report_store(false);
            }
            self.periods.mark_written();
            self.outbox.mark_written();
            if self.next_write.take().is_some() {
                self.report_store(true);
            }
        }
        self.sink.complete(self.outcomes.drain(..));
    }

    /// Gives a row to each summary that the second route has not acknowledged.
    async fn store_rest(&mut self) {
        self.outbox.extend(self.periods.take_summaries());
        let _: Option<()> = self.outbox.settle().now_or_never();
        if self.ends.store.is_some() {
            self.outbox.require_rows();
        }
        self.next_write = None;
        self.write_rows().await;
        let lost = Outcome::Dropped(DropCause::Shutdown);
        for message in self.outbox.unstored() {
            let topic = message.topic.as_str().as_bytes();
            let engine = self.ends.summaries.engine();
            engine.discard(topic, message.payload.len(), &lost);
        }
    }
}
