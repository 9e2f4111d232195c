//! The subscription at a server that said it will close, beside the next one. [nats 10]

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use super::overrun::Overrun;
use super::{ROUND, Read, refuse};
use crate::client::{Incoming, Line, Reader, Seat, Unreadable, Wire};
use crate::metrics::BrokerMetrics;

/// What the server that will close has written by then is read before the next one takes over.
const LONGEST_TRIP: Duration = Duration::from_secs(1);

/// A subscription with its connection, which lives as long as this.
pub(super) struct Old {
    reader: Reader,
    line: Line,
    /// What its watch has read.
    echoes: u64,
    overrun: Overrun,
    metrics: Arc<BrokerMetrics>,
}

/// The next message from there; waits for ever when there is none.
///
/// Cancel safe.
pub(super) async fn next(old: &mut Option<Old>) -> Option<Result<Incoming, Unreadable>> {
    match old {
        Some(old) => old.reader.next().await,
        None => pending().await,
    }
}

impl Old {
    pub(super) fn new(reader: Reader, wire: &Wire, seat: &Seat, overrun: Overrun) -> Self {
        Self {
            reader,
            line: wire.line.clone(),
            echoes: wire.watch.echoes(),
            overrun,
            metrics: Arc::clone(&seat.metrics),
        }
    }

    /// Ends when nothing is on its way any more.
    pub(super) fn part(&mut self) {
        self.reader.part(&self.line);
    }
}

impl Read {
    /// From the subscription at a server that will close to the one that stands now.
    pub(super) async fn move_over(&mut self, reader: &mut Reader) {
        let Some(mut old) = self.old.take() else {
            return;
        };
        if self.origin.queue.is_some() {
            // Each message comes on one of the two: the old one is read to its end.
            old.part();
            self.old = Some(old);
            return;
        }
        // Both get these, so the next one begins where this one ends. Servers tell each other of a message in their own time: one that
        // is between them now can be missed, or come twice.
        let is_whole = old.line.round_trip(LONGEST_TRIP).await;
        self.leave(old);
        if !is_whole {
            // It may have given us nothing meanwhile, and then these are the only ones.
            return;
        }
        let mut again = 0;
        while reader.try_next().is_some() {
            again += 1;
        }
        debug!(duplicates = again, "subscription moved to another server");
    }

    /// Takes a message that came there, and those behind it; with none it was the last one.
    pub(super) async fn take_old(&mut self, message: Option<Result<Incoming, Unreadable>>) {
        let Some(mut old) = self.old.take() else {
            return;
        };
        let Some(message) = message else {
            return self.leave(old);
        };
        let (line, metrics) = (old.line.clone(), Arc::clone(&old.metrics));
        let more = std::iter::from_fn(|| old.reader.try_next()).take(ROUND);
        let taken = std::iter::once(message).chain(more);
        let refused: Vec<_> = taken.filter_map(|it| self.take(it, &metrics)).collect();
        // Back before anybody is waited for: this may be given up meanwhile.
        self.old = Some(old);
        for refused in refused {
            refuse(&line, &metrics, refused).await;
        }
    }

    /// Takes what came there, and counts what was lost.
    pub(super) fn leave(&mut self, mut old: Old) {
        while let Some(message) = old.reader.try_next() {
            if self.take(message, &old.metrics).is_some() {
                old.metrics.reply_undeliverable.add(1);
            }
        }
        let unread = old.line.unread(&old.reader, old.echoes);
        self.lose(old.overrun.rest(unread), &old.metrics);
    }
}
