//! Reads one payload into memory.

use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::exec::poll_once;
use crate::peer_memory::{UNRESERVED_BYTES, UPLOAD_RETRY, Upload};
use crate::transfer::IncomingTransfer;

/// Interval at which the progress of a payload is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A payload has stalled if neither it nor its connection gets this many bytes in 30 s.
const STALL_BYTES: u64 = 4 << 10;
const STALL_CHECKS: u32 = 60;
const CHUNK_BYTES: usize = 64 << 10;
/// The first reservation for a payload that does not announce its length.
const GUESSED_BYTES: usize = 1 << 20;

/// The reason why a payload could not be read.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The payload exceeds the size limit.
    #[error("the payload exceeds the size limit")]
    TooLarge,
    /// The sender reset the stream, or the connection ended.
    #[error("the payload is incomplete")]
    Incomplete,
    /// The connection has carried almost nothing for 30 s.
    #[error("the sender stalled in the middle of the payload")]
    Stalled,
}

/// A payload that is being read. It is copied only if it arrives in several chunks.
pub(super) struct Payload {
    pub(super) transfer: IncomingTransfer,
    pub(super) max_bytes: usize,
    /// Set when the reading has ended.
    pub(super) result: Option<Result<(), PayloadError>>,
    first: Bytes,
    joined: BytesMut,
    /// The value of `progress` when it had last grown by `STALL_BYTES`, and the checks since then.
    progress_mark: u64,
    idle_checks: u32,
    /// The reservation, if the connection has an account and the payload needs one.
    upload: Option<Box<dyn Upload>>,
    /// The length up to which the payload may be read without a further reservation.
    reserved_bytes: usize,
}

impl Payload {
    pub(super) fn new(transfer: IncomingTransfer, max_bytes: usize) -> Self {
        let announced = transfer.meta().content_len;
        // Without an account, nothing is reserved.
        let has_account = transfer.connection_handle().memory().is_some();
        let is_too_large = announced.is_some_and(|bytes| bytes > max_bytes as u64);
        Self {
            transfer,
            max_bytes,
            result: is_too_large.then_some(Err(PayloadError::TooLarge)),
            first: Bytes::new(),
            joined: BytesMut::new(),
            progress_mark: 0,
            idle_checks: 0,
            upload: None,
            reserved_bytes: if has_account {
                UNRESERVED_BYTES
            } else {
                usize::MAX
            },
        }
    }

    pub(super) fn len(&self) -> usize {
        self.first.len() + self.joined.len()
    }

    /// Reads what has arrived, and returns whether the reading has ended.
    pub(super) fn read_available(&mut self) -> bool {
        loop {
            let in_turn = |upload: &mut dyn Upload, bytes| upload.try_resize_in_turn(bytes);
            if self.needs_memory() && !self.reserve(in_turn) {
                return false;
            }
            if poll_once(self.read_reserved()).is_pending() || self.result.is_some() {
                return self.result.is_some();
            }
        }
    }

    /// Like [`read_available`](Self::read_available), for a payload that must wait for an earlier one.
    /// It must not take the turn that the earlier one may need.
    pub(super) fn read_ahead(&mut self) {
        let needs_reservation = self.upload.is_none() || self.needs_memory();
        if !needs_reservation || self.reserve(|upload, bytes| upload.try_resize(bytes)) {
            let _: Poll<()> = poll_once(self.read_reserved());
        }
    }

    /// Returns whether the reading has stopped at the end of the reservation.
    pub(super) fn needs_memory(&self) -> bool {
        self.result.is_none() && self.len() > self.reserved_bytes
    }

    /// Reserves memory for the rest of the payload, and returns whether the reading may go on.
    fn reserve(&mut self, resize: fn(&mut dyn Upload, usize) -> bool) -> bool {
        let connection = self.transfer.connection_handle();
        // What a lost connection has left is in memory already.
        let memory = match connection.memory() {
            Some(memory) if !connection.link().is_closed() => memory,
            Some(_) | None => {
                self.reserved_bytes = usize::MAX;
                return true;
            }
        };
        let announced = self.transfer.meta().content_len;
        let mut bytes = announced.map_or(GUESSED_BYTES, |bytes| bytes as usize);
        if bytes < self.len() || bytes > self.max_bytes {
            bytes = self.max_bytes;
        }
        let upload = self.upload.get_or_insert_with(|| memory.upload());
        let is_reserved = resize(&mut **upload, bytes);
        if is_reserved {
            self.reserved_bytes = bytes;
        }
        is_reserved
    }

    /// Reads until the reading has ended, until nothing has arrived for one check, or until it is
    /// time to ask for memory again.
    pub(super) async fn read_until_idle(&mut self) {
        let exec = self.transfer.connection_handle().exec().clone();
        if self.needs_memory() {
            return exec.sleep(UPLOAD_RETRY).await;
        }
        loop {
            let before = self.len();
            let read = exec.timeout(CHECK_INTERVAL, self.read_reserved());
            if read.await.is_some() {
                return;
            }
            self.check_progress();
            if self.len() == before {
                return self.transfer.connection_handle().report_starvation();
            }
        }
    }

    fn check_progress(&mut self) {
        // On a slow line, a stream may wait behind others for any time. Local transports count no
        // bytes of the connection.
        let progress = self.transfer.connection_bytes_received();
        let progress = progress.max(self.len() as u64);
        if progress - self.progress_mark >= STALL_BYTES {
            self.progress_mark = progress;
            self.idle_checks = 0;
            return;
        }
        self.idle_checks += 1;
        if self.idle_checks >= STALL_CHECKS {
            self.result = Some(Err(PayloadError::Stalled));
        }
    }

    /// Reads until `result` is set, or the reservation is used up. This method is cancel safe.
    async fn read_reserved(&mut self) {
        while self.result.is_none() && !self.needs_memory() {
            self.result = match self.transfer.read_chunk(CHUNK_BYTES).await {
                Ok(Some(chunk)) => self.append(chunk).err().map(Err),
                Ok(None) => Some(Ok(())),
                Err(_) => Some(Err(PayloadError::Incomplete)),
            };
        }
    }

    fn append(&mut self, chunk: Bytes) -> Result<(), PayloadError> {
        if self.len() + chunk.len() > self.max_bytes {
            return Err(PayloadError::TooLarge);
        }
        if self.len() == 0 {
            self.first = chunk;
        } else {
            let first = std::mem::take(&mut self.first);
            self.joined.extend_from_slice(&first);
            self.joined.extend_from_slice(&chunk);
        }
        Ok(())
    }

    pub(super) fn finish(self) -> (IncomingTransfer, Result<Bytes, PayloadError>) {
        let result = self.result.unwrap_or(Err(PayloadError::Incomplete));
        let payload = if self.joined.is_empty() {
            self.first
        } else {
            self.joined.freeze()
        };
        (self.transfer, result.map(|()| payload))
    }
}
