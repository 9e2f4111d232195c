//! A received message, and the report that acknowledges it.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;
use weida_core::{Acknowledgement, CursorLevel, Error, Result, codes};

use super::extension_keys::MESSAGE_ID;
use super::incoming::IncomingTransfer;
use super::meta::{IncomingMeta, TransferMeta};
use crate::cursor::{REFUSED_LEVEL, RETRY_LEVEL, ReportReceipt, Reporter};
use crate::exec::poll_once;
use crate::link::SendError;
use crate::shared::RuntimeShared;

/// Generates the accessors that all complete messages share, for a type with the methods `meta` and
/// `bytes`.
macro_rules! impl_message_accessors {
    () => {
        /// Returns the payload.
        pub fn payload(&self) -> &[u8] {
            self.bytes()
        }

        /// Returns the payload as `Bytes`, without copying it.
        pub fn payload_bytes(&self) -> ::bytes::Bytes {
            self.bytes().clone()
        }

        /// Returns the topic that filters match, such as `plant.7.temp`.
        pub fn topic(&self) -> Option<&str> {
            self.meta().topic.as_deref()
        }

        /// Returns the topic as the message's source named it, such as `plant/7/temp`. See
        /// [`IncomingMeta::original_topic`].
        pub fn original_topic(&self) -> Option<&str> {
            self.meta().original_topic()
        }

        /// Returns the names and values of the headers, in order.
        pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
            self.meta().headers()
        }

        /// Returns the value of the first header with exactly this name.
        pub fn header(&self, name: &str) -> Option<&str> {
            self.meta().header(name)
        }

        /// Returns the ID by which a repeat can be recognized. See [`IncomingMeta::id`].
        pub fn id(&self) -> Option<&str> {
            self.meta().id()
        }

        /// Returns the number of this delivery. See [`IncomingMeta::delivery_count`].
        pub fn delivery_count(&self) -> u64 {
            self.meta().delivery_count()
        }

        /// Returns when the first gateway received the message. See
        /// [`IncomingMeta::received_at`].
        pub fn received_at(&self) -> Option<::std::time::SystemTime> {
            self.meta().received_at()
        }
    };
}

#[cfg(any(feature = "blocking", feature = "tower"))]
pub(crate) use impl_message_accessors;

/// A complete message from a queue, a pusher or a publisher.
///
/// A queue or gateway keeps the message until it is [acknowledged](Self::ack). If the connection
/// ends first, it delivers the message again. Dropping the message [requeues](Self::requeue) it. A
/// published message needs no acknowledgement.
#[derive(Debug)]
pub struct Message {
    source: Source,
    payload: Bytes,
    acker: Acker,
}

#[derive(Debug)]
enum Source {
    Received(IncomingTransfer),
    Test(Box<IncomingMeta>),
}

/// What a handler has done with a [test message](test_message).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageOutcome {
    /// It was acknowledged.
    Acknowledged,
    /// It was requeued or dropped.
    Requeued,
    /// It was requeued with this delay.
    RequeuedAfter(Duration),
    /// It was rejected.
    Rejected,
}

/// A handle that shows the outcome of a [test message](test_message).
#[derive(Clone, Debug, Default)]
pub struct OutcomeHandle(Arc<OnceLock<MessageOutcome>>);

impl OutcomeHandle {
    /// Returns the outcome, or `None` while the handler still has the message.
    #[must_use]
    pub fn get(&self) -> Option<MessageOutcome> {
        self.0.get().copied()
    }
}

/// Creates a message as if an anonymous peer had sent it, and a handle to its outcome. The message
/// has a new [ID](Message::id). To test a repeat, use [`message_with_id`](test_message_with_id).
///
/// ```
/// use weida::testing::{self, MessageOutcome};
///
/// fn handle(reading: weida::Message) {
///     match reading.topic() {
///         Some("plant.7.temp") => reading.ack_pipelined(),
///         _ => reading.requeue(),
///     }
/// }
///
/// let meta = weida::TransferMeta::default().with_topic("plant.7.temp");
/// let (reading, outcome) = testing::message(meta, "21.5");
/// handle(reading);
/// assert_eq!(outcome.get(), Some(MessageOutcome::Acknowledged));
/// ```
pub fn test_message(meta: TransferMeta, payload: impl Into<Bytes>) -> (Message, OutcomeHandle) {
    let id = format!("{:032x}", rand::random::<u128>());
    test_message_with_id(&id, meta, payload)
}

/// Like [`message`](test_message), with this [ID](Message::id), unless `meta` already has one.
///
/// ```
/// use weida::{TransferMeta, testing};
///
/// let (first, _) = testing::message(TransferMeta::default(), "21.5");
/// let id = first.id().unwrap();
/// let (repeat, _) = testing::message_with_id(id, TransferMeta::default(), "21.5");
/// assert_eq!(repeat.id(), Some(id));
/// ```
pub fn test_message_with_id(
    id: &str,
    mut meta: TransferMeta,
    payload: impl Into<Bytes>,
) -> (Message, OutcomeHandle) {
    let _: Result<(), _> = meta.extensions.insert(MESSAGE_ID, &id.into());
    let outcome = OutcomeHandle::default();
    let message = Message {
        source: Source::Test(Box::new(IncomingMeta::for_test(meta))),
        payload: payload.into(),
        acker: Acker {
            reporter: None,
            listener: None,
            handle: Some(outcome.clone()),
        },
    };
    (message, outcome)
}

impl Message {
    /// Creates a message. A slice of a packet would keep the whole receive buffer alive, so the
    /// payload has an allocation of its own.
    pub(crate) fn new(transfer: IncomingTransfer, payload: Vec<u8>, acker: Acker) -> Self {
        Self {
            source: Source::Received(transfer),
            payload: payload.into(),
            acker,
        }
    }

    /// Returns the message's topic, headers, sender and other metadata.
    pub fn meta(&self) -> &IncomingMeta {
        match &self.source {
            Source::Received(transfer) => transfer.meta(),
            Source::Test(meta) => meta,
        }
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.payload
    }

    impl_message_accessors!();

    /// Reports the message as processed, and waits until the sender has received that report. The
    /// program may then exit. This takes a round trip; [`ack_pipelined`](Self::ack_pipelined) does
    /// not.
    ///
    /// ```no_run
    /// # async fn f(message: weida::Message) -> weida::Result<()> {
    /// match std::fs::write("latest", message.payload()) {
    ///     Ok(()) => message.ack().await?,
    ///     Err(_) => message.requeue(),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Indeterminate`] if the connection was lost first. The message may then be
    /// delivered again, and the program can keep receiving.
    ///
    /// # Cancel safety
    ///
    /// The call sends the report. Dropping the future only ends the wait.
    pub fn ack(self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.acker.ack(self.payload.len() as u64)
    }

    /// Reports the message as processed without waiting. A program that then ends still
    /// [delivers](crate::Runtime#ending) the report.
    pub fn ack_pipelined(self) {
        self.acker.ack_pipelined(self.payload.len() as u64);
    }

    /// Returns the message to its sender as a failed attempt. See [`Acker::requeue`].
    pub fn requeue(self) {
        self.acker.requeue();
    }

    /// Like [`requeue`](Self::requeue), with a delay. See [`Acker::requeue_after`].
    pub fn requeue_after(self, delay: Duration) {
        self.acker.requeue_after(delay);
    }

    /// Reports that the message can never be processed. See [`Acker::reject`].
    ///
    /// ```no_run
    /// # async fn f(message: weida::Message) -> weida::Result<()> {
    /// if std::str::from_utf8(message.payload()).is_err() {
    ///     message.reject().await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// Same as [`ack`](Self::ack).
    pub fn reject(self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.acker.reject()
    }
}

/// The subscription that a delivery belongs to.
pub(crate) trait AckListener: Send + Sync {
    /// Returns the tracker of the reports that wait for the transport.
    fn blocked_reports(&self) -> &TaskTracker;

    /// Records that the report of a delivery has been written.
    fn on_reported(&self);
}

/// Reports the outcome of one delivery to its sender, which frees a slot of a queue consumer's
/// prefetch window. Dropping the acker [requeues](Self::requeue) the message.
pub struct Acker {
    /// `None` if the sender has requested no report, and once it has got one.
    reporter: Option<(Reporter, Arc<RuntimeShared>)>,
    listener: Option<Arc<dyn AckListener>>,
    /// Set for a test message.
    handle: Option<OutcomeHandle>,
}

#[derive(Clone, Copy)]
enum Outcome {
    /// This many bytes were processed.
    Processed(u64),
    /// The message is refused with this code.
    Refused(u64),
    Requeued,
    RequeuedAfter(Duration),
}

impl Outcome {
    const fn for_test(self) -> MessageOutcome {
        match self {
            Self::Processed(_) => MessageOutcome::Acknowledged,
            Self::Refused(_) => MessageOutcome::Rejected,
            Self::Requeued => MessageOutcome::Requeued,
            Self::RequeuedAfter(delay) => MessageOutcome::RequeuedAfter(delay),
        }
    }
}

impl Acker {
    /// The longest delay of [`requeue_after`](Self::requeue_after).
    pub const MAX_DELAY: Duration = Duration::from_secs(30);

    pub(crate) fn new(transfer: &IncomingTransfer, listener: Option<Arc<dyn AckListener>>) -> Self {
        let shared = transfer.connection_handle().shared();
        let reporter = transfer.reporter();
        Self {
            reporter: reporter.map(|reporter| (reporter, Arc::clone(shared))),
            listener,
            handle: None,
        }
    }

    /// Reports the first `bytes` of the payload as processed, and waits until the sender has
    /// received that. A queue removes the message if that is all of it, and requeues it otherwise.
    ///
    /// # Errors
    ///
    /// Same as [`Message::ack`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Message::ack`].
    pub fn ack(self, bytes: u64) -> impl Future<Output = Result<()>> + Send + use<> {
        self.confirmed(Outcome::Processed(bytes))
    }

    /// Like [`ack`](Self::ack), without waiting. See [`Message::ack_pipelined`].
    pub fn ack_pipelined(mut self, bytes: u64) {
        self.finish(Outcome::Processed(bytes), None);
    }

    /// Returns the message to its sender. A queue delivers it again after a backoff of at most
    /// 30 s. By default, it dead-letters a message that has failed 16 times and for ten minutes,
    /// both while other messages succeeded.
    pub fn requeue(self) {
        drop(self);
    }

    /// Like [`requeue`](Self::requeue), but a queue waits for `delay` instead of its backoff. A longer
    /// delay than [`MAX_DELAY`](Self::MAX_DELAY) is shortened to that. A gateway that pushes uses the
    /// backoff of its route.
    pub fn requeue_after(mut self, delay: Duration) {
        self.finish(Outcome::RequeuedAfter(delay.min(Self::MAX_DELAY)), None);
    }

    /// Returns a message that was not looked at. Unlike [`requeue`](Self::requeue), this does not
    /// count as a failed attempt.
    pub fn release(mut self) {
        self.finish(Outcome::Refused(codes::CANCELED), None);
    }

    /// Asks the sender to dead-letter the message, and waits until it has received that. Unless
    /// [`can_reject`](Self::can_reject) is true, a queue requeues the message instead.
    ///
    /// # Errors
    ///
    /// Same as [`Message::ack`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Message::ack`].
    pub fn reject(self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.confirmed(Outcome::Refused(codes::REJECTED))
    }

    /// Returns whether the sender distinguishes a rejection from a requeue. A gateway does.
    pub fn can_reject(&self) -> bool {
        let reporter = self.reporter.as_ref();
        reporter.is_some_and(|(reporter, _)| reporter.levels().contains(&REFUSED_LEVEL))
    }

    fn confirmed(mut self, outcome: Outcome) -> impl Future<Output = Result<()>> + Send + use<> {
        let is_requested = self.reporter.is_some();
        let (sender, written) = oneshot::channel();
        self.finish(outcome, Some(sender));
        async move {
            if !is_requested {
                return Ok(());
            }
            match written.await.map_err(|_| Error::Indeterminate)?.await {
                // The sender stops the stream if it has read the outcome before the FIN.
                Ok(()) | Err(SendError::Stopped(_)) => Ok(()),
                Err(_) => Err(Error::Indeterminate),
            }
        }
    }

    fn finish(&mut self, outcome: Outcome, waiter: Option<oneshot::Sender<ReportReceipt>>) {
        use Acknowledgement::{Accepted, Processed, TransportReceipt};

        let listener = self.listener.take();
        if let Some(handle) = self.handle.take() {
            handle.0.get_or_init(|| outcome.for_test());
        }
        let Some((mut reporter, shared)) = self.reporter.take() else {
            return listener.iter().for_each(|listener| listener.on_reported());
        };
        let tracked = listener
            .as_ref()
            .map(|listener| listener.blocked_reports().token());
        let mut report = Box::pin(async move {
            let _tracked = tracked;
            match outcome {
                // The reporter skips the levels that the sender did not request.
                Outcome::Processed(bytes) => {
                    for level in [TransportReceipt, Accepted, Processed] {
                        drop(reporter.report(CursorLevel::from(level), bytes).await);
                    }
                }
                Outcome::Refused(code) => drop(reporter.report(REFUSED_LEVEL, code).await),
                Outcome::Requeued => {}
                Outcome::RequeuedAfter(delay) => {
                    drop(reporter.report(RETRY_LEVEL, delay.as_millis() as u64).await);
                }
            }
            let receipt = reporter.end(waiter.is_some()).await;
            if let Some((waiter, receipt)) = waiter.zip(receipt) {
                drop(waiter.send(receipt));
            }
            // Granting credit only now lets the prefetch window bound the waiting reports.
            if let Some(listener) = listener {
                listener.on_reported();
            }
        });
        if poll_once(report.as_mut()).is_pending() {
            shared.spawn_sender(report);
        }
    }
}

impl Drop for Acker {
    fn drop(&mut self) {
        self.finish(Outcome::Requeued, None);
    }
}

impl fmt::Debug for Acker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acker").finish_non_exhaustive()
    }
}
