//! A copy that stays with its publisher while memory is short.
//!
//! The subscriber is not at fault: it reads, and its queue is far from its limit. The publisher gets
//! no acknowledgement and is not read until the copy is queued. Its message stays charged to it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::queue::Line;
use super::{JournalToken, MessageCopy, Session};

/// How long a publisher waits before the queue's overflow policy applies.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How often the first copy in a line tries again. Other queues may have freed memory.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The queue for which a copy is held: that of a session, or of a shared subscription.
pub(crate) trait AwaitedQueue: Debug + Send + Sync {
    /// Queues the copy, or returns it if its publisher should go on waiting.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn offer(&self, copy: MessageCopy) -> Result<JournalToken, MessageCopy>;

    /// Queues the copy, or applies the overflow policy.
    fn push(&self, copy: MessageCopy) -> JournalToken;

    /// Records that a wait has timed out. No publisher waits again until the queue is empty.
    fn mark_waited_out(&self);
}

impl AwaitedQueue for Arc<Session> {
    fn offer(&self, copy: MessageCopy) -> Result<JournalToken, MessageCopy> {
        let pushed = self.outbound().offer(copy, None)?;
        Ok(self.wake_for(pushed, None).1)
    }

    fn push(&self, copy: MessageCopy) -> JournalToken {
        self.enqueue(copy, None, None).1
    }

    fn mark_waited_out(&self) {
        self.outbound().mark_waited_out();
    }
}

/// A copy that waits for memory in a queue. Dropping it applies the overflow policy.
#[derive(Debug)]
pub(crate) struct HeldCopy {
    queue: Box<dyn AwaitedQueue>,
    /// `None` once it is queued.
    copy: Option<MessageCopy>,
    line: Arc<Line>,
}

impl HeldCopy {
    pub(crate) fn new(
        queue: impl AwaitedQueue + 'static,
        copy: MessageCopy,
        line: Arc<Line>,
    ) -> Box<Self> {
        Box::new(Self {
            queue: Box::new(queue),
            copy: Some(copy),
            line,
        })
    }

    /// Returns the size of the message, which all its copies share.
    pub(crate) fn message_bytes(&self) -> usize {
        self.copy.as_ref().map_or(0, |copy| copy.message.cost())
    }

    /// Queues the copy when there is memory, or applies the overflow policy five seconds after
    /// `start`. The token commits when the copy is persisted.
    pub(crate) async fn deliver(mut self, start: Instant) -> JournalToken {
        if let Ok(commit) = timeout_at(start + MAX_WAIT, self.retry()).await {
            return commit;
        }
        self.queue.mark_waited_out();
        self.finish()
    }

    async fn retry(&mut self) -> JournalToken {
        let _first = self.line.order.lock().await;
        while let Some(copy) = self.copy.take() {
            match self.queue.offer(copy) {
                Ok(commit) => return commit,
                Err(copy) => self.copy = Some(copy),
            }
            let released = timeout(RETRY_INTERVAL, self.line.released.notified());
            let _: Result<(), _> = released.await;
        }
        JournalToken::COMMITTED
    }

    fn finish(&mut self) -> JournalToken {
        match self.copy.take() {
            Some(copy) => self.queue.push(copy),
            None => JournalToken::COMMITTED,
        }
    }
}

impl Drop for HeldCopy {
    fn drop(&mut self) {
        self.finish();
    }
}
