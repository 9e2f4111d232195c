//! Reads the payloads of incoming weida transfers, and turns them into messages.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use smart_default::SmartDefault;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use weida::{ConnectionId, IncomingTransfer};

use crate::codec::{Codec, ReadError};

/// Number of concurrent reads at which a reader is full.
const MAX_READING: usize = 64;
/// A connection is stalled if it takes longer than [`STALL_TIME`] to deliver this many bytes.
const STALL_BYTES: usize = 4 << 10;
const STALL_TIME: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 64 << 10;

/// A transfer that has been read.
#[derive(Debug)]
pub struct ReceivedTransfer<M, T> {
    /// The transfer. Dropping it stops the stream if it was not read to its end.
    pub transfer: IncomingTransfer,
    /// The message, or as much of it as is known if there is an `error`.
    pub message: M,
    /// The reason why the message is incomplete.
    pub error: Option<ReadError>,
    /// The size of the payload.
    pub bytes: u64,
    /// The value that was passed to [`PayloadReader::start`].
    pub context: T,
}

/// Reads payloads concurrently. Transfers with the same ordering key on one connection are yielded
/// in the order in which they were started.
#[derive(SmartDefault)]
pub struct PayloadReader<C: Codec, T> {
    reading: FuturesUnordered<BoxFuture<'static, ReceivedTransfer<C::Message, T>>>,
    /// For each connection and ordering key, a channel that closes when its latest transfer has
    /// been yielded. It gets a value if that transfer has stalled.
    latest: HashMap<(ConnectionId, u64), oneshot::Receiver<()>>,
}

impl<C: Codec, T: Send + 'static> PayloadReader<C, T> {
    /// Returns whether no transfer is being read.
    pub fn is_empty(&self) -> bool {
        self.reading.is_empty()
    }

    /// Returns whether the caller may only [`start`](Self::start) a transfer of a peer that has no
    /// other one in the reader. See [`FairQueue::pop_for`](super::FairQueue::pop_for).
    pub fn is_full(&self) -> bool {
        self.reading.len() >= MAX_READING
    }

    /// Starts to read a transfer. Returns it at once if it is already complete and no earlier
    /// transfer with its key is pending. Otherwise [`next`](Self::next) yields it later.
    pub fn start(
        &mut self,
        transfer: IncomingTransfer,
        key: Option<u64>,
        max_bytes: usize,
        received_at: Instant,
        context: T,
    ) -> Option<ReceivedTransfer<C::Message, T>> {
        let key = key.map(|key| (transfer.connection(), key));
        let previous = key.and_then(|key| self.latest.remove(&key));
        let previous = previous.and_then(|mut closed| is_open(&mut closed).then_some(closed));
        let mut payload = Payload::new(transfer, max_bytes);
        let ended = payload.read(usize::MAX).now_or_never();
        if let (Some(result), None) = (ended, &previous) {
            return Some(payload.finish::<C, T>(result, received_at, context));
        }
        let (yielded, closed) = oneshot::channel();
        if let Some(key) = key {
            if self.latest.len() >= 2 * MAX_READING {
                self.latest.retain(|_, closed| is_open(closed));
            }
            self.latest.insert(key, closed);
        }
        self.reading.push(Box::pin(async move {
            let mut result = match ended {
                Some(result) => result,
                None => payload.read_unless_stalled().await,
            };
            if let Some(previous) = previous {
                let has_previous_stalled = previous.await.is_ok();
                // This transfer must not overtake the resend of the stalled one. A sender that
                // reads no reports resends neither.
                if has_previous_stalled && !payload.transfer.meta().report.is_empty() {
                    result = Err(ReadError::Stalled);
                }
            }
            if result == Err(ReadError::Stalled) {
                let _: Result<(), ()> = yielded.send(());
            }
            payload.finish::<C, T>(result, received_at, context)
        }));
        None
    }

    /// Returns the next transfer that has been read, or `None` if none is being read.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<ReceivedTransfer<C::Message, T>> {
        self.reading.next().await
    }
}

impl<C: Codec, T> fmt::Debug for PayloadReader<C, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PayloadReader")
            .field("reading", &self.reading.len())
            .finish_non_exhaustive()
    }
}

fn is_open(channel: &mut oneshot::Receiver<()>) -> bool {
    channel.try_recv() == Err(oneshot::error::TryRecvError::Empty)
}

/// A payload that is being read. It is copied only if it arrives in several chunks.
struct Payload {
    transfer: IncomingTransfer,
    max_bytes: usize,

    first: Bytes,
    joined: BytesMut,
    is_complete: bool,
}

impl Payload {
    fn new(transfer: IncomingTransfer, max_bytes: usize) -> Self {
        Self {
            transfer,
            max_bytes,
            first: Bytes::new(),
            joined: BytesMut::new(),
            is_complete: false,
        }
    }

    fn len(&self) -> usize {
        self.first.len() + self.joined.len()
    }

    /// Reads until the payload ends or at least `until_bytes` have been read. This method is cancel
    /// safe.
    async fn read(&mut self, until_bytes: usize) -> Result<(), ReadError> {
        let announced = self.transfer.meta().content_len;
        if announced.is_some_and(|bytes| bytes > self.max_bytes as u64) {
            return Err(ReadError::TooLarge);
        }
        while self.len() < until_bytes {
            let chunk = self.transfer.read_chunk(CHUNK_BYTES).await;
            let Some(chunk) = chunk.map_err(|_| ReadError::Incomplete)? else {
                self.is_complete = true;
                break;
            };
            if self.len() + chunk.len() > self.max_bytes {
                return Err(ReadError::TooLarge);
            }
            if self.len() == 0 {
                self.first = chunk;
            } else {
                self.joined
                    .extend_from_slice(&std::mem::take(&mut self.first));
                self.joined.extend_from_slice(&chunk);
            }
        }
        Ok(())
    }

    async fn read_unless_stalled(&mut self) -> Result<(), ReadError> {
        while !self.is_complete {
            let before = self.transfer.connection_bytes_received();
            match timeout(STALL_TIME, self.read(self.len() + STALL_BYTES)).await {
                Ok(read) => read?,
                Err(_elapsed) => {
                    let received = self.transfer.connection_bytes_received() - before;
                    if received < STALL_BYTES as u64 {
                        return Err(ReadError::Stalled);
                    }
                }
            }
        }
        Ok(())
    }

    fn finish<C: Codec, T>(
        self,
        result: Result<(), ReadError>,
        now: Instant,
        context: T,
    ) -> ReceivedTransfer<C::Message, T> {
        let meta = self.transfer.meta();
        let bytes = self.len() as u64;
        let mut message = C::decode(meta, now);
        if result.is_ok() {
            let payload = if self.joined.is_empty() {
                self.first
            } else {
                self.joined.freeze()
            };
            C::set_payload(&mut message, payload);
        }
        ReceivedTransfer {
            transfer: self.transfer,
            message,
            error: result.err(),
            bytes,
            context,
        }
    }
}
