//! A message from a queue, and the report that settles it.

use std::fmt;
use std::sync::Arc;

use weida_core::{Acknowledgement, CursorLevel, codes};

use super::session::Credit;
use crate::cursor::{REFUSED_LEVEL, Reporter};
use crate::exec::poll_once;
use crate::shared::RuntimeShared;
use crate::transfer::{IncomingMeta, IncomingTransfer};

/// A message from a queue.
///
/// The queue keeps the message until it is [acknowledged](Self::ack). If the connection ends first,
/// the queue delivers it again. Dropping the message [requeues](Self::requeue) it.
#[derive(Debug)]
pub struct QueueMessage {
    pub(super) transfer: IncomingTransfer,
    pub(super) payload: Vec<u8>,
    pub(super) acker: Acker,
}

impl QueueMessage {
    /// Returns the message's topic, content type and other metadata.
    pub fn meta(&self) -> &IncomingMeta {
        self.transfer.meta()
    }

    /// Returns the payload.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Tells the queue that the message was processed. See [`Acker::ack`].
    pub fn ack(self) {
        self.acker.ack(self.payload.len() as u64);
    }

    /// Returns the message to the queue as a failed attempt. See [`Acker::requeue`].
    pub fn requeue(self) {
        self.acker.requeue();
    }

    /// Tells the queue that the message can never be processed. See [`Acker::reject`].
    pub fn reject(self) {
        self.acker.reject();
    }
}

/// Reports the outcome of one delivery to its queue, which frees a slot of the prefetch window.
///
/// No method waits, and the queue does not confirm a report. If the connection is lost before the
/// report arrives, the message is delivered again. Dropping the acker [requeues](Self::requeue) the
/// message.
pub struct Acker {
    reporter: Option<Reporter>,
    credit: Option<Arc<Credit>>,
    shared: Arc<RuntimeShared>,
}

impl Acker {
    pub(super) fn new(transfer: &IncomingTransfer, credit: Option<Arc<Credit>>) -> Self {
        Self {
            reporter: transfer.reporter(),
            credit,
            shared: Arc::clone(transfer.connection_handle().shared()),
        }
    }

    /// Reports the first `bytes` of the payload as processed. The queue removes the message if that
    /// is all of it, and requeues it otherwise.
    pub fn ack(mut self, bytes: u64) {
        self.finish(Some((Acknowledgement::Processed.into(), bytes)));
    }

    /// Returns the message to the queue. This counts as a failed attempt, and a gateway
    /// dead-letters the message after `dead_letter.max_attempts` of them.
    pub fn requeue(self) {
        drop(self);
    }

    /// Returns a message that was not looked at. Unlike [`requeue`](Self::requeue), this does not
    /// count as a failed attempt.
    pub fn release(mut self) {
        self.finish(Some((REFUSED_LEVEL, codes::CANCELED)));
    }

    /// Asks the queue to dead-letter the message. Unless [`can_reject`](Self::can_reject) is true,
    /// the queue requeues it instead.
    pub fn reject(mut self) {
        self.finish(Some((REFUSED_LEVEL, codes::REJECTED)));
    }

    /// Returns whether the queue distinguishes a rejection from a requeue. A gateway's queue does.
    pub fn can_reject(&self) -> bool {
        let reporter = self.reporter.as_ref();
        reporter.is_some_and(|reporter| reporter.levels().contains(&REFUSED_LEVEL))
    }

    fn finish(&mut self, record: Option<(CursorLevel, u64)>) {
        let credit = self.credit.take();
        let Some(mut reporter) = self.reporter.take() else {
            return credit.into_iter().for_each(|credit| credit.add());
        };
        let mut report = Box::pin(async move {
            if let Some((level, offset)) = record {
                drop(reporter.report(level, offset).await);
            }
            drop(reporter.finish().await);
            // Granting credit only now lets the prefetch window bound the waiting reports.
            if let Some(credit) = credit {
                credit.add();
            }
        });
        if poll_once(report.as_mut()).is_pending() {
            self.shared.tasks.spawn(report);
        }
    }
}

impl Drop for Acker {
    fn drop(&mut self) {
        self.finish(None);
    }
}

impl fmt::Debug for Acker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acker").finish_non_exhaustive()
    }
}
