//! Sends a survey's requests and buffers the replies for its `SurveyRun`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_core::{Result, codes};

use crate::connection::Connection;
use crate::stream;
use crate::transfer::IncomingTransfer;

/// The replies to one survey; at most one per respondent.
pub(super) struct SurveyReplies {
    pub(super) state: Mutex<State>,
    deadline: Option<Instant>,
    late: AtomicU64,
}

#[derive(Default)]
pub(super) struct State {
    /// Replies that the `SurveyRun` has not taken yet. Only their headers have been read.
    pub(super) ready: VecDeque<Result<IncomingTransfer>>,
    /// Number of respondents that may still reply.
    pub(super) waiting: usize,
    pub(super) waker: Option<Waker>,
}

impl SurveyReplies {
    pub(super) fn new(respondents: usize, deadline: Option<Instant>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                waiting: respondents,
                ..State::default()
            }),
            deadline,
            late: AtomicU64::new(0),
        })
    }

    pub(super) fn late(&self) -> u64 {
        self.late.load(Ordering::Relaxed)
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Cancels and counts a reply that missed the deadline.
    pub(super) fn discard_late(&self, reply: IncomingTransfer) {
        reply.refuse(codes::CANCELED);
        self.late.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the outcome for one respondent. `None` means that the request was not sent in time.
    fn complete(&self, now: Instant, outcome: Option<Result<IncomingTransfer>>) {
        let mut late = None;
        let mut state = self.state.lock();
        state.waiting -= 1;
        match outcome {
            Some(Ok(reply)) if self.is_expired(now) => late = Some(reply),
            Some(reply_result) => state.ready.push_back(reply_result),
            None => {}
        }
        let waker = state.waker.take();
        drop(state);
        if let Some(reply) = late {
            self.discard_late(reply);
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Sends the request to one respondent and waits for its reply. Sending stops at the deadline, but
/// waiting does not, so that late replies are counted.
pub(super) async fn survey_one(
    connection: Connection,
    request: Result<[Bytes; 2]>,
    replies: Arc<SurveyReplies>,
) {
    let exec = connection.exec().clone();
    let send = async {
        let sent = stream::send_request(&connection, request?).await;
        sent.map_err(|error| error.into_error(&connection))
    };
    let sent = match replies.deadline {
        None => Some(send.await),
        Some(deadline) => {
            let remaining = deadline.saturating_duration_since(exec.now());
            exec.timeout(remaining, send).await
        }
    };
    let outcome = match sent {
        None => None,
        Some(Err(error)) => Some(Err(error)),
        Some(Ok(sent)) => Some(sent.reply().await),
    };
    replies.complete(exec.now(), outcome);
}
