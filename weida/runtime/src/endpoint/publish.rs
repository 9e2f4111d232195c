//! Sending side of PUB/SUB.

use std::sync::Arc;

use bytes::Bytes;
use weida_core::{Error, Result, TraceContext};

use super::Publisher;
use crate::dispatch::{EndpointHandler, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::pubsub::{
    Admission, DropTable, FanOut, PathAttachment, PublishMeta, Published, SubscriptionRequest,
    TopicDrops,
};
use crate::transfer::TransferMeta;

/// Internal state of a [`Publisher`].
pub struct PubState {
    // Dropped before `registration`, so that the next publisher at this path does not inherit the
    // admission callback.
    attachment: PathAttachment,
    registration: PathRegistration,
    drops: Arc<DropTable>,
    runtime: Arc<RuntimeGuard>,
}

impl Publisher {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let registration = table.register(path, EndpointHandler::Publisher)?;
        Self::with_registration(runtime, table, registration)
    }

    pub(crate) fn with_registration(
        runtime: Arc<RuntimeGuard>,
        table: &EndpointTable,
        registration: PathRegistration,
    ) -> Result<Self> {
        let registry = table.registry().ok_or(Error::Unsupported)?;
        let config = &runtime.shared.config;
        Ok(Self {
            state: Arc::new(PubState {
                attachment: registry.attach(registration.path(), config),
                registration,
                drops: Arc::new(DropTable::new(config.limits.max_sequence_scopes)),
                runtime,
            }),
        })
    }

    /// Returns the path that this publisher serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Installs a callback that decides which subscriptions receive messages.
    ///
    /// `decide` is called for each filter before it is recorded, again whenever the filter is
    /// repeated, and immediately for all existing filters. The latest result applies. Calling this
    /// method again replaces the callback.
    ///
    /// A declined filter is still recorded and counts against `max_subscriptions`, but receives no
    /// messages. The subscriber is not notified. A message that matches only declined filters of a
    /// connection counts as [`TopicDrops::declined`].
    ///
    /// `decide` runs on the subscriber's connection task, one call at a time, and must not block. A
    /// panic declines the filter. Base the decision on the authenticated peer and the path: the
    /// subscriber chooses the filter, so it is not a credential.
    ///
    /// ```no_run
    /// # use weida::{Fingerprint, Listener};
    /// # async fn example(listener: Listener, operator: Fingerprint) -> weida::Result<()> {
    /// use weida::Admission;
    ///
    /// let publisher = listener.publisher("/readings")?.with_admission(move |request| {
    ///     match request.peer.and_then(|peer| peer.key()) {
    ///         Some(key) if key == operator => Admission::Record,
    ///         _ => Admission::DeclineCopies,
    ///     }
    /// });
    /// publisher.publish("plant.7.temp", "21.5")?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_admission(
        self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) -> Self {
        self.set_admission(decide);
        self
    }

    /// Like [`Publisher::with_admission`], for a publisher that is already shared.
    pub fn set_admission(
        &self,
        decide: impl Fn(&SubscriptionRequest<'_>) -> Admission + Send + Sync + 'static,
    ) {
        self.state.attachment.set_admission(decide);
    }

    /// Queues a copy of `payload` for every connection with a filter that matches `topic`, and
    /// returns the number of copies.
    ///
    /// This never waits for a subscriber. If a subscriber's queue is full (see
    /// [`Limits::subscriber_buffer_bytes`](weida_core::Limits::subscriber_buffer_bytes), across all
    /// paths of its connection), its copy is dropped and counted; other subscribers are unaffected.
    /// Copies have no receipts and are not guaranteed to arrive. Having no subscribers is not an
    /// error.
    ///
    /// ```no_run
    /// # async fn f(publisher: weida::Publisher) -> weida::Result<()> {
    /// let recipients = publisher.publish("plant.7.temp", "21.5")?;
    /// println!("queued for {recipients} subscribers");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`], without sending anything, if the payload exceeds the byte
    /// limit or the topic exceeds 256 bytes.
    pub fn publish(&self, topic: &str, payload: impl Into<Bytes>) -> Result<usize> {
        self.publish_inner(topic, payload.into(), None)
    }

    /// Like [`Publisher::publish`], with a trace context from an incoming message or from
    /// [`new_trace`](crate::new_trace). The runtime never creates one implicitly.
    ///
    /// # Errors
    ///
    /// Same as [`Publisher::publish`].
    pub fn publish_with_trace(
        &self,
        topic: &str,
        payload: impl Into<Bytes>,
        trace: TraceContext,
    ) -> Result<usize> {
        self.publish_inner(topic, payload.into(), Some(trace))
    }

    /// Like [`Publisher::publish`], with metadata. Also returns the number of dropped copies.
    ///
    /// Every copy carries the content type, producer, trace and extensions of `meta`.
    /// Other fields are ignored.
    ///
    /// ```no_run
    /// # fn f(publisher: weida::Publisher) -> weida::Result<()> {
    /// let meta = weida::TransferMeta::default().with_content_type("text/plain");
    /// let published = publisher.publish_with("plant.7.temp", &meta, "21.5")?;
    /// println!("{} copies queued, {} dropped", published.copies, published.dropped);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Publisher::publish`]. Also fails if the metadata exceeds a size limit.
    pub fn publish_with(
        &self,
        topic: &str,
        meta: &TransferMeta,
        payload: impl Into<Bytes>,
    ) -> Result<Published> {
        let headers = PublishMeta {
            trace: meta.trace,
            tracestate: meta.tracestate(),
            content_type: meta.content_type.as_deref(),
            producer: meta.producer.map(|key| *key.as_bytes()),
            extensions: meta.extensions.as_extensions(),
        };
        let path = self.state.attachment.path();
        path.publish(topic, payload.into(), &headers, &self.state.drops)
    }

    fn publish_inner(
        &self,
        topic: &str,
        payload: Bytes,
        trace: Option<TraceContext>,
    ) -> Result<usize> {
        let headers = PublishMeta {
            trace,
            ..PublishMeta::default()
        };
        let path = self.state.attachment.path();
        let published = path.publish(topic, payload, &headers, &self.state.drops)?;
        Ok(published.copies)
    }

    /// Starts publishing a streamed message. The payload may have any size and is written chunk by
    /// chunk to one stream per subscriber.
    ///
    /// The set of subscribers is fixed at this call. If the topic exceeds 256 bytes, nothing is
    /// sent and every write fails.
    ///
    /// ```no_run
    /// # async fn f(publisher: weida::Publisher, chunks: Vec<Vec<u8>>) -> weida::Result<()> {
    /// let mut firmware = publisher.open("firmware.v2");
    /// for chunk in chunks {
    ///     firmware.write_within(chunk, std::time::Duration::from_secs(5)).await?;
    /// }
    /// firmware.finish();
    /// # Ok(()) }
    /// ```
    pub fn open(&self, topic: &str) -> FanOut {
        self.open_inner(topic, None)
    }

    /// Like [`Publisher::open`], with a trace context.
    pub fn open_with_trace(&self, topic: &str, trace: TraceContext) -> FanOut {
        self.open_inner(topic, Some(trace))
    }

    fn open_inner(&self, topic: &str, trace: Option<TraceContext>) -> FanOut {
        let PubState {
            attachment,
            drops,
            runtime,
            ..
        } = &*self.state;
        FanOut::open(attachment.path(), topic, trace, drops, &runtime.shared.exec)
    }

    /// Returns the number of connections with at least one filter at this path, including declined
    /// filters.
    pub fn subscriber_count(&self) -> usize {
        self.state.attachment.path().subscriber_count()
    }

    /// Returns the number of filters at this path, summed over all connections.
    pub fn filter_count(&self) -> usize {
        self.state.attachment.path().filter_count()
    }

    /// Returns one of the admitted filters for which `predicate` is true. This visits every filter,
    /// and publishing waits meanwhile.
    #[doc(hidden)]
    pub fn find_filter(&self, predicate: fn(&str) -> bool) -> Option<String> {
        self.state.attachment.path().find_filter(predicate)
    }

    /// Finds a queue consumer that reads this path, and returns what `describe` makes of its peer.
    /// This visits every filter.
    #[doc(hidden)]
    pub fn describe_consumer(
        &self,
        describe: impl FnOnce(Option<&weida_core::PeerIdentity>) -> String,
    ) -> Option<String> {
        let connection = self.state.attachment.path().find_consumer()?;
        Some(describe(connection.peer().as_ref()))
    }

    /// Returns whether there are subscribers, and all of them would miss a payload of this size
    /// because their queues are full.
    pub fn is_full(&self, payload_bytes: usize) -> bool {
        self.state.attachment.path().is_full(payload_bytes)
    }

    /// Returns whether a subscriber of `topic` would miss a payload of this size only because its
    /// account has no room.
    #[doc(hidden)]
    pub fn lacks_memory(&self, topic: &str, payload_bytes: usize) -> bool {
        let path = self.state.attachment.path();
        path.lacks_memory(topic, payload_bytes)
    }

    /// Returns the total number of dropped copies.
    pub fn dropped(&self) -> u64 {
        self.state.drops.total()
    }

    /// Returns the drop counts for `topic`, or `None` if there were no drops. At most
    /// [`Limits::max_sequence_scopes`](weida_core::Limits::max_sequence_scopes) topics are tracked;
    /// drops on further topics appear only in [`Publisher::dropped`].
    pub fn dropped_on(&self, topic: &str) -> Option<TopicDrops> {
        self.state.drops.for_topic(topic)
    }

    /// Returns the drop counts of all tracked topics.
    pub fn drops(&self) -> Vec<TopicDrops> {
        self.state.drops.all()
    }
}
