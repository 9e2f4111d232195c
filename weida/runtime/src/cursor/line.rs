//! The CURSOR stream a report goes out on, opened with its first record.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::time::Instant;
use weida_core::{Error, Result};
use weida_protocol::{CursorHeader, CursorRecord, EncodeError, FrameKind, encode_cursor_record};

use crate::connection::head::Frame;
use crate::connection::{Connection, SendHalf};
use crate::exec::poll_once;

/// The stream of one report and the bytes it did not take yet.
///
/// ```text
/// unopened ──first record──▶ opening ──stream credit──▶ open ──FIN──▶ quiet
///     └──────────────────────────┴──refused, stopped, lost─┴────────────▲
/// ```
pub(super) struct ReportStream {
    report_id: u64,
    state: State,
    /// The head and at most two records a level: none is added while an
    /// earlier one waits, but for the last ones.
    unsent: BytesMut,
    /// Since when the peer takes nothing.
    stalled: Option<Instant>,
}

type Opening = Pin<Box<dyn Future<Output = Result<SendHalf>> + Send>>;

enum State {
    Unopened,
    /// Waiting for stream credit. The lock is never taken: it makes a reporter
    /// shareable whatever the transport's future is.
    Opening(Mutex<Opening>),
    Open(SendHalf),
    /// Nothing is written any more.
    Quiet,
}

/// Nothing will be written any more.
#[derive(Debug)]
pub(super) struct Broken;

impl ReportStream {
    pub(super) fn new(report_id: u64) -> Self {
        Self {
            report_id,
            state: State::Unopened,
            unsent: BytesMut::new(),
            stalled: None,
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        matches!(self.state, State::Quiet)
    }

    /// Whether everything pushed was taken.
    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Puts the frame head in front, once.
    pub(super) fn begin(&mut self, connection: &Connection) {
        if !self.unsent.is_empty() || !matches!(self.state, State::Unopened) {
            return;
        }
        let header = CursorHeader {
            report_id: self.report_id,
        };
        let head = Frame::encode(FrameKind::Cursor, &header)
            .and_then(|head| connection.check_header(head.header_bytes()).map(|()| head));
        match head {
            Ok(head) => self.unsent.extend_from_slice(head.as_bytes()),
            // A peer that takes no header of ten bytes, or is gone.
            Err(_) => self.state = State::Quiet,
        }
    }

    pub(super) fn push(&mut self, record: CursorRecord) {
        if !self.is_quiet() {
            // A header can order a level that no record can carry: it is never reported, as one that is never reached.
            let _: std::result::Result<(), EncodeError> =
                encode_cursor_record(record, &mut self.unsent);
        }
    }

    /// Opens the stream if needed and writes what was pushed.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
    ) -> Poll<Result<(), Broken>> {
        loop {
            match &mut self.state {
                State::Unopened => {
                    // Credit is nearly always there, and then nothing is boxed.
                    self.state = match poll_once(connection.open_uni()) {
                        Poll::Ready(Ok(stream)) => State::Open(stream),
                        Poll::Ready(Err(Error::NoParkedConnection)) | Poll::Pending => {
                            let open: Opening = Box::pin(open(connection.clone()));
                            State::Opening(Mutex::new(open))
                        }
                        Poll::Ready(Err(_)) => State::Quiet,
                    };
                }
                State::Opening(open) => {
                    let open = open.get_mut().unwrap_or_else(PoisonError::into_inner);
                    self.state = match ready!(open.as_mut().poll(cx)) {
                        Ok(stream) => State::Open(stream),
                        Err(_) => State::Quiet,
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
                        Err(_) => self.state = State::Quiet,
                    }
                }
                State::Quiet => return Poll::Ready(Err(Broken)),
            }
        }
    }

    /// Since when nothing was taken; `now` if this is the first time.
    pub(super) fn stalled_since(&mut self, now: Instant) -> Instant {
        *self.stalled.get_or_insert(now)
    }

    /// Ends a flushed report and leaves its receipt to a drain.
    pub(super) fn finish(&mut self, connection: &Connection) {
        if let State::Open(mut stream) = std::mem::replace(&mut self.state, State::Quiet)
            && stream.finish().is_ok()
        {
            connection.park_receipt(stream);
        }
    }

    /// Gives the report up; an open stream is reset.
    pub(super) fn quiet(&mut self, connection: &Connection) {
        tracing::debug!(
            connection = %connection.id(),
            report = self.report_id,
            "peer is not reading the report; reporting stopped"
        );
        self.state = State::Quiet;
        self.unsent = BytesMut::new();
    }
}

/// Opens the stream, waiting for the peer's stream credit; on a local socket
/// for a connection that the peer parks, if one is used up just now.
async fn open(connection: Connection) -> Result<SendHalf> {
    let mut tries = PARKED_TRIES;
    loop {
        match connection.open_uni().await {
            Err(Error::NoParkedConnection) if tries > 0 => {
                tries -= 1;
                connection.shared().exec.sleep(PARKED_WAIT).await;
            }
            opened => return opened,
        }
    }
}

/// A peer that parks at all replaces what was used within moments; one that
/// does not is given up in a quarter of a second.
const PARKED_WAIT: Duration = Duration::from_millis(5);
const PARKED_TRIES: u32 = 50;
