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

pub use self::fair_queue::{FairQueue, ReadPermit, SenderKey};
pub use self::lanes::{PayloadReader, ReadOrder, ReadTransfer};
pub use self::payload::PayloadError;
use crate::exec::poll_once;
use crate::transfer::{Acker, IncomingTransfer, Message};

/// The transfers that an endpoint has taken from its queue, and has not returned yet.
pub(crate) struct EndpointReader<T> {
    unread: FairQueue<SenderKey, (IncomingTransfer, T)>,
    reader: PayloadReader<T>,
    order: ReadOrder,
}

impl<T: Send + 'static> EndpointReader<T> {
    pub(crate) fn new(order: ReadOrder) -> Self {
        Self {
            unread: FairQueue::new(usize::MAX),
            reader: PayloadReader::default(),
            order,
        }
    }

    /// Returns the next transfer that has been read. `recv` receives further ones.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `recv` is.
    pub(crate) async fn next<F>(
        &mut self,
        max_bytes: usize,
        recv: impl Fn() -> F,
    ) -> Result<ReadTransfer<T>>
    where
        F: Future<Output = Result<(IncomingTransfer, T)>>,
    {
        loop {
            // Earlier transfers come first, or a fast peer could keep them waiting.
            if let Poll::Ready(Some(read)) = poll_once(self.reader.next(true)) {
                return Ok(read);
            }
            while let Some((permit, (transfer, context))) =
                self.unread.pop_for(self.reader.is_full())
            {
                let reader = &mut self.reader;
                let read = reader.start(transfer, self.order, Some(permit), max_bytes, context);
                if let Some(read) = read {
                    return Ok(read);
                }
            }
            tokio::select! {
                biased;
                Some(read) = self.reader.next(true) => return Ok(read),
                received = recv(), if !self.unread.is_full() => {
                    let (transfer, context) = received?;
                    let sender = SenderKey::new(transfer.meta().peer, transfer.connection());
                    self.unread.push(sender, (transfer, context));
                }
            }
        }
    }
}

/// Reads the messages of a puller or a subscriber.
pub(crate) struct MessageReader(tokio::sync::Mutex<EndpointReader<()>>);

impl MessageReader {
    pub(crate) fn new() -> Self {
        Self(EndpointReader::new(ReadOrder::Topic).into())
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
            let read = reader.next(max_bytes, &recv).await?;
            let acker = Acker::new(&read.transfer, None);
            match read.payload {
                Ok(payload) => {
                    return Ok(Message {
                        transfer: read.transfer,
                        payload: payload.into(),
                        acker,
                    });
                }
                Err(PayloadError::TooLarge) => {
                    tracing::warn!(max_bytes, "rejected a message that is too large");
                    drop(acker.reject());
                }
                Err(PayloadError::Incomplete | PayloadError::Stalled) => acker.release(),
            }
        }
    }
}
