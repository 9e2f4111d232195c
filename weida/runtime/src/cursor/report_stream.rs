//! The outgoing CURSOR stream of a report, opened lazily for the first record. See
//! `docs/internals/wire-protocol.md#cursors`.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_core::{Error, Result};
use weida_protocol::{CursorHeader, CursorRecord, EncodeError, FrameKind, encode_cursor_record};

use crate::connection::{Connection, EncodedHead};
use crate::exec::poll_once;
use crate::link::{SendError, SendHalf};

/// The stream of one report and its unsent bytes.
///
/// ```text
/// Unopened ──first record──▶ Opening ──stream credit──▶ Open ──FIN──▶ Closed
///     └──────────────────────────┴──refused, stopped, lost─┴─────────────▲
/// ```
pub(super) struct ReportStream {
    report_id: u64,
    state: State,
    /// The frame head and at most two records per level. Only the final records are added while
    /// earlier ones are unsent.
    unsent: BytesMut,
    /// Time since which the stream has made no progress.
    stalled: Option<Instant>,
}

/// Completes when the peer's transport has the whole report, or the stream has failed.
pub(crate) type ReportReceipt = Pin<Box<dyn Future<Output = Result<(), SendError>> + Send>>;

type OpenFuture = Pin<Box<dyn Future<Output = Result<SendHalf>> + Send>>;

enum State {
    Unopened,
    /// Waiting for stream credit. The mutex is never locked; it only makes the reporter `Sync`.
    Opening(Mutex<OpenFuture>),
    Open(SendHalf),
    /// The stream was finished or abandoned.
    Closed,
}

/// Error for a report stream that can no longer be written.
#[derive(Debug)]
pub(super) struct StreamClosed;

impl ReportStream {
    pub(super) fn new(report_id: u64) -> Self {
        Self {
            report_id,
            state: State::Unopened,
            unsent: BytesMut::new(),
            stalled: None,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Returns whether all pushed records have been written.
    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Queues the CURSOR frame's preamble and header if that has not been done yet.
    pub(super) fn queue_head(&mut self, connection: &Connection) {
        if !self.unsent.is_empty() || !matches!(self.state, State::Unopened) {
            return;
        }
        let header = CursorHeader {
            report_id: self.report_id,
        };
        let head = EncodedHead::encode(FrameKind::Cursor, &header)
            .and_then(|head| connection.check_header(head.header_bytes()).map(|()| head));
        match head {
            Ok(head) => self.unsent.extend_from_slice(head.as_bytes()),
            // The connection is closed, or the peer's header limit is too small even for this head.
            Err(_) => self.state = State::Closed,
        }
    }

    pub(super) fn push(&mut self, record: CursorRecord) {
        if !self.is_closed() {
            // A header can request a level that a record cannot encode. Such a level is never
            // reported.
            let _: Result<(), EncodeError> = encode_cursor_record(record, &mut self.unsent);
        }
    }

    /// Opens the stream if necessary and writes the pushed records.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
    ) -> Poll<Result<(), StreamClosed>> {
        loop {
            match &mut self.state {
                State::Unopened => {
                    // Stream credit is almost always available, so try without boxing first.
                    self.state = match poll_once(connection.open_uni()) {
                        Poll::Ready(Ok(stream)) => State::Open(stream),
                        Poll::Ready(Err(Error::NoParkedConnection)) | Poll::Pending => {
                            let open: OpenFuture = Box::pin(open(connection.clone()));
                            State::Opening(Mutex::new(open))
                        }
                        Poll::Ready(Err(_)) => State::Closed,
                    };
                }
                State::Opening(open) => {
                    let open = open.get_mut();
                    self.state = match ready!(open.as_mut().poll(cx)) {
                        Ok(stream) => State::Open(stream),
                        Err(_) => State::Closed,
                    };
                    self.stalled = None;
                }
                State::Open(stream) => {
                    if self.unsent.is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                    match ready!(stream.poll_write(cx, &self.unsent)) {
                        Ok(written) => {
                            self.unsent.advance(written);
                            self.stalled = None;
                        }
                        Err(_) => self.state = State::Closed,
                    }
                }
                State::Closed => return Poll::Ready(Err(StreamClosed)),
            }
        }
    }

    /// Returns when the current stall began, starting it at `now` if necessary.
    pub(super) fn stalled_since(&mut self, now: Instant) -> Instant {
        *self.stalled.get_or_insert(now)
    }

    /// Returns the transport receipt of an open stream.
    pub(super) fn receipt(&self) -> Option<ReportReceipt> {
        let State::Open(stream) = &self.state else {
            return None;
        };
        Some(Box::pin(stream.acknowledged()))
    }

    /// Finishes a flushed report and tracks its receipt for a drain.
    pub(super) fn finish(&mut self, connection: &Connection) {
        if let State::Open(mut stream) = std::mem::replace(&mut self.state, State::Closed)
            && stream.finish().is_ok()
        {
            // The sender stops the stream if it has read the outcome before the FIN.
            stream.expect_stop();
            connection.track_receipt(stream);
        }
    }

    /// Abandons the report and resets the stream if it is open.
    pub(super) fn abandon(&mut self, connection: &Connection) {
        tracing::debug!(
            connection = %connection.id(),
            report = self.report_id,
            "peer is not reading the report; reporting stopped"
        );
        self.state = State::Closed;
        self.unsent = BytesMut::new();
    }
}

/// Opens the stream, waiting for stream credit or, on a Unix socket, briefly for the peer to open a
/// spare ("parked") connection.
async fn open(connection: Connection) -> Result<SendHalf> {
    let mut tries = PARKED_RETRIES;
    loop {
        match connection.open_uni().await {
            Err(Error::NoParkedConnection) if tries > 0 => {
                tries -= 1;
                connection.exec().delay(PARKED_RETRY_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

/// Retry interval while the peer has no parked connection. Peers replace them quickly, so the
/// report is abandoned after 250 ms.
const PARKED_RETRY_INTERVAL: Duration = Duration::from_millis(5);
const PARKED_RETRIES: u32 = 50;
