//! A survey in progress.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Sleep;
use weida_core::{Result, codes};

use super::collect::{SurveyReplies, survey_one};
use crate::connection::{Connection, shared_transfer};
use crate::cursor::RequestedReport;
use crate::exec::{Exec, TaskScope};
use crate::transfer::{IncomingTransfer, TransferMeta};

/// A survey in progress, which yields replies as they arrive.
///
/// Dropping it stops all open exchanges with CANCELED. Until then, unanswered exchanges stay open
/// even after the deadline, so that late replies are counted.
pub struct SurveyRun {
    exec: Exec,
    replies: Arc<SurveyReplies>,
    /// Replies whose body is being read, with the bytes read so far.
    reading: Vec<(IncomingTransfer, Vec<u8>)>,
    /// `None` if the deadline is too far away to represent.
    timer: Option<Pin<Box<Sleep>>>,
    expired: bool,
    respondents: usize,
    _collectors: TaskScope,
}

impl SurveyRun {
    /// Sends the request to each of `peers` and starts the deadline timer.
    pub(super) fn start(
        exec: &Exec,
        peers: &[(Connection, Arc<str>)],
        meta: &TransferMeta,
        body: &Bytes,
        deadline: Duration,
    ) -> Self {
        let deadline = exec.now().checked_add(deadline);
        let replies = SurveyReplies::new(peers.len(), deadline);
        let mut collectors = exec.scope();
        for (connection, path) in peers {
            let request = encode_request(connection, path, meta, body);
            collectors.spawn(survey_one(
                connection.clone(),
                request,
                Arc::clone(&replies),
            ));
        }
        Self {
            replies,
            reading: Vec::new(),
            timer: deadline.map(|deadline| Box::pin(exec.sleep_until(deadline))),
            expired: false,
            respondents: peers.len(),
            _collectors: collectors,
            exec: exec.clone(),
        }
    }

    /// Returns the next complete reply, or `None` once the deadline has passed or all respondents
    /// have replied.
    ///
    /// A respondent that rejects the request or disconnects yields one `Err`, and the survey
    /// continues. Reply bodies are read only during this call. A body longer than `max_bytes`
    /// yields [`Error::LimitExceeded`](crate::Error::LimitExceeded). Replies that were not returned
    /// by the deadline count as late, even if they had arrived.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Partially read replies are kept for the next call.
    pub async fn next(&mut self, max_bytes: usize) -> Option<Result<Vec<u8>>> {
        poll_fn(|cx| self.poll_next(cx, max_bytes)).await
    }

    /// Returns the number of replies discarded because they were not returned by the deadline.
    pub fn late(&self) -> u64 {
        let counted = self.replies.late();
        if !self.replies.is_expired(self.exec.now()) {
            return counted;
        }
        let ready = self.replies.state.lock().ready.iter().flatten().count();
        counted + (ready + self.reading.len()) as u64
    }

    /// Returns the number of respondents that were surveyed.
    pub fn respondents(&self) -> usize {
        self.respondents
    }

    fn poll_next(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Option<Result<Vec<u8>>>> {
        if self.expired {
            return Poll::Ready(None);
        }
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(cx).is_ready()
        {
            self.expired = true;
            self.discard_buffered();
            return Poll::Ready(None);
        }
        let all_replied = {
            let mut state = self.replies.state.lock();
            while let Some(outcome) = state.ready.pop_front() {
                match outcome {
                    Ok(reply) => self.reading.push((reply, Vec::new())),
                    Err(error) => return Poll::Ready(Some(Err(error))),
                }
            }
            state.waker = Some(cx.waker().clone());
            state.waiting == 0
        };
        for index in 0..self.reading.len() {
            let (reply, body) = &mut self.reading[index];
            if let Poll::Ready(read) = reply.poll_capped(cx, body, max) {
                let (_, body) = self.reading.swap_remove(index);
                return Poll::Ready(Some(read.map(|()| body)));
            }
        }
        if all_replied && self.reading.is_empty() {
            return Poll::Ready(None);
        }
        Poll::Pending
    }

    /// Discards all buffered replies as late.
    fn discard_buffered(&mut self) {
        let ready = std::mem::take(&mut self.replies.state.lock().ready);
        let reading = self.reading.drain(..).map(|(reply, _)| reply);
        for reply in ready.into_iter().flatten().chain(reading) {
            self.replies.discard_late(reply);
        }
    }
}

/// Encodes the request for one respondent.
fn encode_request(
    connection: &Connection,
    path: &str,
    meta: &TransferMeta,
    body: &Bytes,
) -> Result<[Bytes; 2]> {
    let head = meta.frame(path, &RequestedReport::untracked(connection, &meta.report))?;
    connection.check_header(head.header_bytes())?;
    Ok(shared_transfer(head, body))
}

impl Drop for SurveyRun {
    fn drop(&mut self) {
        // Streams owned by the collector tasks are stopped when the scope is dropped.
        let ready = std::mem::take(&mut self.replies.state.lock().ready);
        let reading = self.reading.drain(..).map(|(reply, _)| reply);
        for reply in ready.into_iter().flatten().chain(reading) {
            reply.refuse(codes::CANCELED);
        }
    }
}

impl fmt::Debug for SurveyRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SurveyRun")
            .field("respondents", &self.respondents)
            .field("late", &self.late())
            .finish_non_exhaustive()
    }
}
