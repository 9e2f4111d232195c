//! Pub and Sub for threads that wait. Publishing never waits by itself; only a
//! streamed publish can.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::{Result, TraceContext};

use super::IncomingTransfer;
use super::endpoint::{dialling, endpoint};
use super::wait::Wait;
use crate::pubsub::{Admission, Published, SubscriptionRequest, TopicDrops};
use crate::transfer::TransferMeta;

/// A [`weida::Publisher`](crate::Publisher) for threads that wait. Clones are
/// the same endpoint.
#[derive(Clone, Debug)]
pub struct Publisher {
    inner: Arc<crate::Publisher>,
    wait: Wait,
}

impl Publisher {
    pub(super) fn new(inner: crate::Publisher, wait: &Wait) -> Self {
        Self {
            inner: Arc::new(inner),
            wait: wait.clone(),
        }
    }

    /// The path this publisher serves.
    pub fn path(&self) -> &str {
        self.inner.path()
    }

    /// Lets `decide` say whose copies are sent. It runs on the reactor, where no
    /// blocking call is allowed; see
    /// [`weida::Publisher::with_admission`](crate::Publisher::with_admission).
    #[must_use]
    pub fn with_admission(
        self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) -> Self {
        self.inner.set_admission(decide);
        self
    }

    /// Queues one copy of `payload` for every connection with a filter that
    /// matches `topic`, and returns how many. Never waits for a subscriber.
    ///
    /// # Errors
    ///
    /// As [`weida::Publisher::publish`](crate::Publisher::publish).
    pub fn publish(&self, topic: &str, payload: impl Into<Bytes>) -> Result<usize> {
        self.inner.publish(topic, payload)
    }

    /// [`Publisher::publish`] with the caller's trace context.
    ///
    /// # Errors
    ///
    /// As [`Publisher::publish`].
    pub fn publish_with_trace(
        &self,
        topic: &str,
        payload: impl Into<Bytes>,
        trace: TraceContext,
    ) -> Result<usize> {
        self.inner.publish_with_trace(topic, payload, trace)
    }

    /// [`Publisher::publish`] with metadata, saying also how many copies were
    /// dropped.
    ///
    /// # Errors
    ///
    /// As [`weida::Publisher::publish_with`](crate::Publisher::publish_with).
    pub fn publish_with(
        &self,
        topic: &str,
        meta: &TransferMeta,
        payload: impl Into<Bytes>,
    ) -> Result<Published> {
        self.inner.publish_with(topic, meta, payload)
    }

    /// Opens a streamed publish: a payload of any size, never held whole.
    pub fn open(&self, topic: &str) -> FanOut {
        FanOut {
            inner: self.inner.open(topic),
            wait: self.wait.clone(),
        }
    }

    /// Connections with at least one filter at this path.
    pub fn subscriber_count(&self) -> usize {
        self.inner.subscriber_count()
    }

    /// Filters held at this path, summed over connections.
    pub fn filter_count(&self) -> usize {
        self.inner.filter_count()
    }

    /// Copies that were not sent, over topics and causes.
    pub fn dropped(&self) -> u64 {
        self.inner.dropped()
    }

    /// What was dropped on `topic`, by cause; `None` if nothing was.
    pub fn dropped_on(&self, topic: &str) -> Option<TopicDrops> {
        self.inner.dropped_on(topic)
    }

    /// Every topic that lost a copy.
    pub fn drops(&self) -> Vec<TopicDrops> {
        self.inner.drops()
    }
}

/// A streamed publish of a [`Publisher`].
#[derive(Debug)]
pub struct FanOut {
    inner: crate::FanOut,
    wait: Wait,
}

impl FanOut {
    /// The topic this is published on.
    pub fn topic(&self) -> &str {
        self.inner.topic()
    }

    /// Subscribers still receiving. It only falls.
    pub fn subscribers(&self) -> usize {
        self.inner.subscribers()
    }

    /// Writes `chunk` to every subscriber still receiving, waits up to `limit`
    /// for those without room, and returns how many are left.
    ///
    /// # Errors
    ///
    /// As [`weida::FanOut::write_within`](crate::FanOut::write_within), and
    /// [`Error::Runtime`](crate::Error::Runtime) inside a reactor.
    pub fn write_within(&mut self, chunk: impl Into<Bytes>, limit: Duration) -> Result<usize> {
        // The call ends by itself at `limit`; a wait of its own would abandon
        // the message for everybody.
        let wait = self.wait.clone();
        let wait = wait.with_limit(limit.saturating_add(super::DEFAULT_WAIT));
        wait.on(self.inner.write_within(chunk, limit))
    }

    /// Writes `chunk` to whoever has room now and returns how many are left.
    ///
    /// # Errors
    ///
    /// As [`weida::FanOut::write_now`](crate::FanOut::write_now).
    pub fn write_now(&mut self, chunk: impl Into<Bytes>) -> Result<usize> {
        self.inner.write_now(chunk)
    }

    /// Ends the message for everybody still receiving and returns how many.
    pub fn finish(self) -> usize {
        self.inner.finish()
    }
}

/// A [`weida::Subscriber`](crate::Subscriber) whose calls block. Clones are the
/// same endpoint.
#[derive(Clone, Debug)]
pub struct Subscriber {
    inner: Arc<crate::Subscriber>,
    wait: Wait,
}

impl Subscriber {
    endpoint!(crate::Subscriber);

    dialling! {
        /// Dials a publisher, sends every filter registered so far, and keeps the
        /// address. `Ok` is no answer of the publisher.
        ///
        /// # Errors
        ///
        /// As [`weida::Subscriber::connect`](crate::Subscriber::connect), and as the
        /// [module](super) says.
        connect;
        /// Forgets a dialled address and takes the filters back there; whether it
        /// was known.
        disconnect;
    }

    /// Registers interest in every topic `filter` matches, at every publisher
    /// connected now or later. A publisher never answers it.
    ///
    /// # Errors
    ///
    /// As [`weida::Subscriber::subscribe`](crate::Subscriber::subscribe), and as
    /// the [module](super) says.
    pub fn subscribe(&self, filter: &str) -> Result<()> {
        self.wait.on(self.inner.subscribe(filter))
    }

    /// Takes a filter back everywhere.
    ///
    /// # Errors
    ///
    /// As [`Subscriber::subscribe`].
    pub fn unsubscribe(&self, filter: &str) -> Result<()> {
        self.wait.on(self.inner.unsubscribe(filter))
    }

    /// Filters registered here.
    pub fn filter_count(&self) -> usize {
        self.inner.filter_count()
    }

    /// Waits for the next message. Nothing is lost when the limit comes first.
    ///
    /// # Errors
    ///
    /// As [`weida::Subscriber::recv`](crate::Subscriber::recv), and as the
    /// [module](super) says.
    pub fn recv(&self) -> Result<IncomingTransfer> {
        let transfer = self.wait.on(self.inner.recv())?;
        Ok(IncomingTransfer::new(transfer, &self.wait))
    }
}
