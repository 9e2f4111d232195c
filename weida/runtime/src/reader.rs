//! Reads whole payloads from many peers at once, in the order of each topic.
//!
//! ```text
//! endpoint queue ─▶ FairQueue ─▶ PayloadReader ─▶ application
//!                   (by peer)    (by connection and topic)
//! ```

mod fair_queue;
mod lanes;
mod payload;

use std::task::Poll;

use weida_core::Result;

use self::fair_queue::MAX_READS_PER_PEER;
pub use self::fair_queue::{FairQueue, ReadPermit, SenderKey};
pub use self::lanes::{PayloadReader, ReadOrder, ReadTransfer};
pub use self::payload::PayloadError;
use crate::exec::poll_once;
use crate::transfer::{Acker, IncomingTransfer, Message};

/// The transfers that an endpoint has taken from its queue, and has not returned yet.
pub(crate) struct EndpointReader<T> {
    unread: FairQueue<SenderKey, (IncomingTransfer, T)>,
    reader: PayloadReader<(T, Option<ReadPermit>)>,
    order: ReadOrder,
}

impl<T: Send + 'static> EndpointReader<T> {
    /// Creates a reader that reads at most `share` transfers of one peer at once.
    pub(crate) fn new(order: ReadOrder, share: usize) -> Self {
        Self {
            unread: FairQueue::with_max_reads(share),
            reader: PayloadReader::default(),
            order,
        }
    }

    /// Returns whether the reader holds no transfer.
    #[cfg(feature = "tower")]
    pub(crate) fn is_empty(&self) -> bool {
        self.unread.is_empty() && self.reader.is_empty()
    }

    /// Returns the next transfer that has been read. `recv` receives further ones.
    ///
    /// With [`ReadOrder::Any`], a transfer comes with a permit, and counts toward the share of its
    /// peer until the caller drops that. If the caller `is_full`, the share is one transfer.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `recv` is.
    pub(crate) async fn next<F>(
        &mut self,
        max_bytes: usize,
        is_full: bool,
        recv: impl Fn() -> F,
    ) -> Result<ReadTransfer<(T, Option<ReadPermit>)>>
    where
        F: Future<Output = Result<(IncomingTransfer, T)>>,
    {
        loop {
            // Earlier transfers come first, or a fast peer could keep them waiting.
            if let Poll::Ready(Some(read)) = poll_once(self.reader.next(true)) {
                return Ok(read);
            }
            while let Some((permit, (transfer, context))) =
                self.unread.pop_for(is_full || self.reader.is_full())
            {
                let (lane_permit, caller_permit) = match self.order {
                    ReadOrder::Any => (None, Some(permit)),
                    ReadOrder::Topic | ReadOrder::Connection => (Some(permit), None),
                };
                let context = (context, caller_permit);
                let reader = &mut self.reader;
                let read = reader.start(transfer, self.order, lane_permit, max_bytes, context);
                if let Some(read) = read {
                    return Ok(read);
                }
            }
            tokio::select! {
                biased;
                Some(read) = self.reader.next(true) => return Ok(read),
                received = recv() => {
                    let (transfer, context) = received?;
                    let sender = SenderKey::new(transfer.meta().peer, transfer.connection());
                    let unread = (transfer, context);
                    self.unread.push(sender, unread, |unread| unread.0.is_connection_lost());
                }
            }
        }
    }
}

/// Reads the messages of a puller or a subscriber.
pub(crate) struct MessageReader(tokio::sync::Mutex<EndpointReader<()>>);

impl MessageReader {
    pub(crate) fn new() -> Self {
        Self(EndpointReader::new(ReadOrder::Topic, MAX_READS_PER_PEER).into())
    }

    /// Returns the next complete message, and refuses those that cannot be read.
    pub(crate) async fn next<F>(&self, max_bytes: usize, recv: impl Fn() -> F) -> Result<Message>
    where
        F: Future<Output = Result<IncomingTransfer>>,
    {
        let recv = || {
            let transfer = recv();
            async { Ok((transfer.await?, ())) }
        };
        let mut reader = self.0.lock().await;
        loop {
            let read = reader.next(max_bytes, false, &recv).await?;
            let acker = Acker::new(&read.transfer, None);
            match read.payload {
                Ok(payload) => return Ok(Message::new(read.transfer, payload.into(), acker)),
                Err(PayloadError::TooLarge) => {
                    tracing::warn!(max_bytes, "rejected a message that is too large");
                    drop(acker.reject());
                }
                Err(PayloadError::Incomplete | PayloadError::Stalled) => acker.release(),
            }
        }
    }
}
