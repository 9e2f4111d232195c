//! Reads the payloads of incoming weida transfers, and turns them into messages.

use std::fmt;
use std::marker::PhantomData;

use smart_default::SmartDefault;
use tokio::time::Instant;
use weida::IncomingTransfer;
use weida::relay::{self, PayloadError, ReadOrder, ReadPermit, ReadTransfer};

use crate::codec::{Codec, ReadError};

/// A transfer that has been read.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReceivedTransfer<M, T> {
    /// The transfer. Dropping it stops the stream if it was not read to its end.
    pub transfer: IncomingTransfer,
    /// The message, or as much of it as is known if there is an `error`.
    pub message: M,
    /// The reason why the message is incomplete.
    pub error: Option<ReadError>,
    /// The size of the payload, or 0 if there is an `error`.
    pub bytes: u64,
    /// The value that was passed to [`PayloadReader::start`].
    pub context: T,
}

/// A [`relay::PayloadReader`] that decodes the transfers with a [`Codec`].
#[derive(SmartDefault)]
pub struct PayloadReader<C: Codec, T> {
    reader: relay::PayloadReader<(Instant, T)>,
    codec: PhantomData<fn() -> C>,
}

impl<C: Codec, T: Send + 'static> PayloadReader<C, T> {
    /// Returns whether the reader holds no transfer.
    pub fn is_empty(&self) -> bool {
        self.reader.is_empty()
    }

    /// See [`relay::PayloadReader::is_full`].
    pub fn is_full(&self) -> bool {
        self.reader.is_full()
    }

    /// See [`relay::PayloadReader::start`].
    pub fn start(
        &mut self,
        transfer: IncomingTransfer,
        order: ReadOrder,
        permit: Option<ReadPermit>,
        max_bytes: usize,
        received_at: Instant,
        context: T,
    ) -> Option<ReceivedTransfer<C::Message, T>> {
        let context = (received_at, context);
        let read = self
            .reader
            .start(transfer, order, permit, max_bytes, context);
        read.map(decode::<C, T>)
    }

    /// See [`relay::PayloadReader::next`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self, has_capacity: bool) -> Option<ReceivedTransfer<C::Message, T>> {
        self.reader.next(has_capacity).await.map(decode::<C, T>)
    }

    /// See [`relay::PayloadReader::next_if`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next_if(
        &mut self,
        has_capacity: impl Fn(&T) -> bool,
    ) -> Option<ReceivedTransfer<C::Message, T>> {
        let next = self
            .reader
            .next_if(move |(_, context)| has_capacity(context));
        next.await.map(decode::<C, T>)
    }
}

impl<C: Codec, T> fmt::Debug for PayloadReader<C, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reader.fmt(f)
    }
}

fn decode<C: Codec, T>(read: ReadTransfer<(Instant, T)>) -> ReceivedTransfer<C::Message, T> {
    let (received_at, context) = read.context;
    let mut message = C::decode(read.transfer.meta(), received_at);
    let bytes = read.payload.as_ref().map_or(0, |payload| payload.len());
    let set = read
        .payload
        .map(|payload| C::set_payload(&mut message, payload));
    ReceivedTransfer {
        transfer: read.transfer,
        message,
        error: set.err().map(|error| match error {
            PayloadError::TooLarge => ReadError::TooLarge,
            PayloadError::Stalled => ReadError::Stalled,
            _ => ReadError::Incomplete,
        }),
        bytes: bytes as u64,
        context,
    }
}
