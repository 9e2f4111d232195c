//! Blocking publish/subscribe endpoints.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::{Result, TraceContext};

use super::IncomingTransfer;
use super::endpoint::{endpoint, impl_client_methods};
use super::wait::BlockingExecutor;
use crate::pubsub::{Admission, Published, SubscriptionRequest, TopicDrops};
use crate::transfer::TransferMeta;

/// A blocking [`weida::Publisher`](crate::Publisher). Clones share the same endpoint.
#[derive(Clone, Debug)]
pub struct Publisher {
    inner: Arc<crate::Publisher>,
    wait: BlockingExecutor,
}

impl Publisher {
    pub(super) fn new(inner: crate::Publisher, wait: &BlockingExecutor) -> Self {
        Self {
            inner: Arc::new(inner),
            wait: wait.clone(),
        }
    }

    /// Returns the endpoint path.
    pub fn path(&self) -> &str {
        self.inner.path()
    }

    /// Sets the callback that authorizes subscriptions. It runs on the tokio runtime and must not
    /// make blocking calls; see
    /// [`weida::Publisher::with_admission`](crate::Publisher::with_admission).
    #[must_use]
    pub fn with_admission(
        self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) -> Self {
        self.inner.set_admission(decide);
        self
    }

    /// Queues `payload` for every subscriber with a filter that matches `topic`, and returns their
    /// number. Never blocks.
    ///
    /// # Errors
    ///
    /// See [`weida::Publisher::publish`](crate::Publisher::publish).
    pub fn publish(&self, topic: &str, payload: impl Into<Bytes>) -> Result<usize> {
        self.inner.publish(topic, payload)
    }

    /// Like [`Publisher::publish`], with a trace context.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`].
    pub fn publish_with_trace(
        &self,
        topic: &str,
        payload: impl Into<Bytes>,
        trace: TraceContext,
    ) -> Result<usize> {
        self.inner.publish_with_trace(topic, payload, trace)
    }

    /// Like [`Publisher::publish`], with metadata. Also returns the number of dropped copies.
    ///
    /// # Errors
    ///
    /// See [`weida::Publisher::publish_with`](crate::Publisher::publish_with).
    pub fn publish_with(
        &self,
        topic: &str,
        meta: &TransferMeta,
        payload: impl Into<Bytes>,
    ) -> Result<Published> {
        self.inner.publish_with(topic, meta, payload)
    }

    /// Starts a streaming publish, for a payload of any size.
    pub fn open(&self, topic: &str) -> FanOut {
        FanOut {
            inner: self.inner.open(topic),
            wait: self.wait.clone(),
        }
    }

    /// Returns the number of connections with at least one subscription.
    pub fn subscriber_count(&self) -> usize {
        self.inner.subscriber_count()
    }

    /// Returns the number of subscriptions across all connections.
    pub fn filter_count(&self) -> usize {
        self.inner.filter_count()
    }

    /// Returns the total number of dropped copies.
    pub fn dropped(&self) -> u64 {
        self.inner.dropped()
    }

    /// Returns the drop counts of `topic` by cause, or `None` if there were no drops.
    pub fn dropped_on(&self, topic: &str) -> Option<TopicDrops> {
        self.inner.dropped_on(topic)
    }

    /// Returns the drop counts of every topic with drops.
    pub fn drops(&self) -> Vec<TopicDrops> {
        self.inner.drops()
    }
}

/// A streaming publish, created by [`Publisher::open`].
#[derive(Debug)]
pub struct FanOut {
    inner: crate::FanOut,
    wait: BlockingExecutor,
}

impl FanOut {
    /// Returns the topic.
    pub fn topic(&self) -> &str {
        self.inner.topic()
    }

    /// Returns the number of subscribers that are still receiving. It never increases.
    pub fn subscribers(&self) -> usize {
        self.inner.subscribers()
    }

    /// Writes `chunk` to all remaining subscribers, waiting up to `limit` for those whose buffer is
    /// full. Returns the number of subscribers that remain.
    ///
    /// # Errors
    ///
    /// See [`weida::FanOut::write_within`](crate::FanOut::write_within). Returns
    /// [`Error::Runtime`](crate::Error::Runtime) on a tokio thread.
    pub fn write_within(&mut self, chunk: impl Into<Bytes>, limit: Duration) -> Result<usize> {
        // The inner call returns after `limit`. An earlier timeout would abort the message for all
        // subscribers.
        let wait = self.wait.clone();
        let wait = wait.with_limit(limit.saturating_add(super::DEFAULT_WAIT));
        wait.run(self.inner.write_within(chunk, limit))
    }

    /// Writes `chunk` to the subscribers that have buffer space, and returns the number that
    /// remain.
    ///
    /// # Errors
    ///
    /// See [`weida::FanOut::write_now`](crate::FanOut::write_now).
    pub fn write_now(&mut self, chunk: impl Into<Bytes>) -> Result<usize> {
        self.inner.write_now(chunk)
    }

    /// Finishes the message and returns the number of remaining subscribers.
    pub fn finish(self) -> usize {
        self.inner.finish()
    }
}

/// A blocking [`weida::Subscriber`](crate::Subscriber). Clones share the same endpoint.
#[derive(Clone, Debug)]
pub struct Subscriber {
    inner: Arc<crate::Subscriber>,
    wait: BlockingExecutor,
}

impl Subscriber {
    endpoint!(crate::Subscriber);

    impl_client_methods! {
        /// Connects to a publisher and sends the current subscriptions. `Ok` does not mean that the
        /// publisher accepted them.
        ///
        /// # Errors
        ///
        /// See [`weida::Subscriber::connect`](crate::Subscriber::connect) and the
        /// [module documentation](super).
        connect;
        /// Unsubscribes from a publisher and removes its address. Returns `false` if the address is
        /// unknown.
        disconnect;
    }

    /// Subscribes to `filter` at all current and future publishers. Publishers do not acknowledge
    /// subscriptions.
    ///
    /// # Errors
    ///
    /// See [`weida::Subscriber::subscribe`](crate::Subscriber::subscribe) and the
    /// [module documentation](super).
    pub fn subscribe(&self, filter: &str) -> Result<()> {
        self.wait.run(self.inner.subscribe(filter))
    }

    /// Unsubscribes from `filter` at all publishers.
    ///
    /// # Errors
    ///
    /// See [`Subscriber::subscribe`].
    pub fn unsubscribe(&self, filter: &str) -> Result<()> {
        self.wait.run(self.inner.unsubscribe(filter))
    }

    /// Returns the number of subscriptions.
    pub fn filter_count(&self) -> usize {
        self.inner.filter_count()
    }

    /// Receives the next message. A timeout loses no message.
    ///
    /// # Errors
    ///
    /// See [`weida::Subscriber::recv`](crate::Subscriber::recv) and the
    /// [module documentation](super).
    pub fn recv(&self) -> Result<IncomingTransfer> {
        let transfer = self.wait.run(self.inner.recv())?;
        Ok(IncomingTransfer::new(transfer, &self.wait))
    }
}
