//! Sending side of RADIO/DISH: sends the latest segment of each topic to all joined dishes.
//!
//! A *segment* is a message that the next one on its topic makes obsolete, such as a video frame.
//! It may consist of several *layers*. See `docs/internals/wire-protocol.md#segments`.

use std::sync::Arc;

use weida_core::{Error, PeerIdentity, Result};

use super::Radio;
use crate::dispatch::{EndpointHandler, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::pubsub::{Join, PathAttachment, TopicDrops};
use crate::radio::{DishDrops, Segment, SegmentTerms, Transmitter};

/// Internal state of a [`Radio`].
pub struct RadioState {
    // Dropped before `registration`, so that the next radio at this path does not inherit the
    // admission callback.
    attachment: PathAttachment,
    transmitter: Transmitter,
    registration: PathRegistration,
    _runtime: Arc<RuntimeGuard>,
}

impl Radio {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let registry = table.registry().ok_or(Error::Unsupported)?;
        let registration = table.register(path, EndpointHandler::Publisher)?;
        let config = &runtime.shared.config;
        let attachment = registry.attach(path, config);
        let max_topics = config.limits.max_sequence_scopes;
        Ok(Self {
            state: Arc::new(RadioState {
                transmitter: Transmitter::new(attachment.path(), max_topics),
                attachment,
                registration,
                _runtime: runtime,
            }),
        })
    }

    /// Returns the path that this radio serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Installs a callback that decides which joins are accepted.
    ///
    /// `admit` is called for each join, including repeats. A rejected join is not recorded and does
    /// not count against `max_subscriptions`. The connection stays open and the dish is not
    /// notified. Rejecting a repeat leaves the existing join in place; use [`Radio::evict`] to
    /// remove it. Installing the callback also checks all existing joins and removes those that it
    /// rejects. Calling this method again replaces the callback.
    ///
    /// `admit` runs on the dish's connection task, one call at a time, and must not block. A panic
    /// rejects the join. Base the decision on the authenticated peer: the dish chooses the filter,
    /// so it is not a credential.
    #[must_use]
    pub fn with_admission(self, admit: impl Fn(&Join<'_>) -> bool + Send + Sync + 'static) -> Self {
        self.state.attachment.set_join_admission(admit);
        self
    }

    /// Removes the exact `filter` from all connections of `peer` and returns how many had it. The
    /// dish is not notified and may join again, subject to the admission callback.
    pub fn evict(&self, peer: &PeerIdentity, filter: &str) -> usize {
        self.state.attachment.evict(peer, filter)
    }

    /// Starts the next segment of `topic`, with one stream per layer and dish.
    ///
    /// Only dishes that are joined at this call receive the segment. Having no dishes is not an
    /// error.
    ///
    /// The new segment supersedes the previous one on the topic. Copies of the previous segment
    /// that are unfinished or still queued are reset immediately. A finished copy gets a grace
    /// period to be acknowledged, estimated from the round-trip time and congestion window or from
    /// earlier copies on its connection. Local transports have no grace period. Every drop is
    /// counted by cause.
    ///
    /// ```no_run
    /// # async fn f(radio: weida::patterns::Radio, picture: Vec<u8>) -> weida::Result<()> {
    /// let max_age = std::time::Duration::from_millis(200);
    /// let terms = weida::patterns::SegmentTerms::default().with_max_age(max_age);
    /// let mut frame = radio.segment("camera.front", terms)?;
    /// frame.write(picture)?;
    /// frame.finish();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if the topic exceeds 256 bytes, and [`Error::Full`] if
    /// [`Limits::max_sequence_scopes`](crate::Limits::max_sequence_scopes) topics already have a
    /// segment in flight.
    pub fn segment(&self, topic: &str, terms: SegmentTerms) -> Result<Segment> {
        self.state.transmitter.segment(topic, terms)
    }

    /// Sends a single-datagram segment to all joined dishes and returns the number of copies. It
    /// uses the next segment number of `topic` and supersedes the previous segment like
    /// [`Radio::segment`].
    ///
    /// The first datagram opens one flow per dish and topic. While a flow is opening, only the
    /// latest datagram is kept. A copy is dropped and counted if the dish does not support
    /// datagrams, if it rejects the flow, or if the payload exceeds the connection's datagram size.
    /// There is no fallback to streams. A rejected flow is retried with a backoff from 100 ms to 30
    /// s.
    ///
    /// # Errors
    ///
    /// Same as [`Radio::segment`].
    pub fn datagram(&self, topic: &str, payload: impl AsRef<[u8]>) -> Result<usize> {
        self.state.transmitter.datagram(topic, payload.as_ref())
    }

    /// Returns the number of connections with at least one join.
    pub fn dish_count(&self) -> usize {
        self.state.attachment.path().subscriber_count()
    }

    /// Returns the total number of dropped copies.
    pub fn dropped(&self) -> u64 {
        self.state.transmitter.drops().total()
    }

    /// Returns the drop counts for `topic`, or `None` if there were no drops. At most
    /// [`Limits::max_sequence_scopes`](crate::Limits::max_sequence_scopes) topics are tracked.
    pub fn dropped_on(&self, topic: &str) -> Option<TopicDrops> {
        self.state.transmitter.drops().for_topic(topic)
    }

    /// Returns the drop counts of all tracked topics.
    pub fn drops(&self) -> Vec<TopicDrops> {
        self.state.transmitter.drops().all()
    }

    /// Returns the drop counts of each connected dish, summed over all topics.
    pub fn dish_drops(&self) -> Vec<DishDrops> {
        self.state.transmitter.dish_drops()
    }
}
