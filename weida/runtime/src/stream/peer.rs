//! The client side of the raw stream layer.

use std::fmt;
use std::sync::{Arc, OnceLock};

use weida_core::Result;

use super::open;
use super::outgoing_flow::{self, Flow};
use crate::flow::FlowMeta;
use crate::guard::RuntimeGuard;
use crate::outbox::Outbox;
use crate::pubsub::{TopicDrops, check_topic};
use crate::radio::{PeerSegments, Segment, SegmentTerms};
use crate::slot::{Dialer, impl_client_methods};
use crate::tls::ClientTls;
use crate::transfer::{OutgoingTransfer, ReplyStream, TransferMeta};

/// A client that opens raw streams, without a messaging pattern.
///
/// It distributes streams round-robin among its dialed addresses. Lost connections are
/// reestablished according to [`RuntimeConfig::reconnect`](crate::RuntimeConfig::reconnect).
/// Clones share the connections.
///
#[doc = include_str!("../endpoint/examples/raw.md")]
#[derive(Clone)]
pub struct Peer {
    outbox: Arc<Outbox>,
    /// Allocated for the first segment.
    segments: Arc<OnceLock<Box<PeerSegments>>>,
    runtime: Arc<RuntimeGuard>,
}

impl Peer {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let dialer = Dialer::new(&runtime.pool, tls, None);
        Self {
            outbox: Arc::new(Outbox::new(dialer)),
            segments: Arc::default(),
            runtime,
        }
    }

    fn dialer(&self) -> &Dialer {
        self.outbox.dialer()
    }

    impl_client_methods! {
        /// Connects to `url` and reconnects if the connection is lost.
        ///
        /// `url` is `weida://[fingerprint@]host[:port]/path`,
        /// `weida+unix://percent-encoded-socket/path` or `weida+inproc://bus/path`. The endpoint's
        /// trust configuration does not apply to local addresses.
        ///
        /// Returns once HELLO is negotiated. Endpoints with the same address and TLS configuration
        /// share a connection.
        ///
        /// ```no_run
        /// # async fn f(runtime: weida::Runtime, server_key: weida::Fingerprint)
        /// # -> weida::Result<()> {
        /// let peer = runtime.peer(weida::Trust::by_address());
        /// peer.connect(&format!("weida://{server_key}@hub.example.com:7443/jobs")).await?;
        /// # Ok(()) }
        /// ```
        ///
        /// # Errors
        ///
        /// If this call fails, the address is not stored and no reconnect is attempted.
        ///
        /// - [`Error::InvalidAddress`](crate::Error::InvalidAddress) if `url` is invalid.
        /// - [`Error::Untrusted`](crate::Error::Untrusted) if the server's key is not trusted.
        /// - [`Error::Tls`](crate::Error::Tls) if the TLS handshake fails for another reason.
        /// - [`Error::Negotiation`](crate::Error::Negotiation) if the peers are incompatible.
        /// - [`Error::ConnectionLost`](crate::Error::ConnectionLost) if the server closes the
        ///   connection.
        /// - [`Error::Unreachable`](crate::Error::Unreachable) if it does not answer.
        connect;
        /// Removes `url` and returns whether it was known. Its pooled connection closes after being
        /// unused for [`Limits::idle_timeout`](crate::Limits::idle_timeout).
        disconnect;
        peer_count;
    }

    /// Returns the number of messages that the outbox has discarded.
    pub fn dropped(&self) -> u64 {
        self.outbox.dropped()
    }

    /// Opens a one-way transfer to the next peer and writes its header.
    ///
    /// If all peers are disconnected, waits up to
    /// [`RuntimeConfig::send_timeout`](crate::RuntimeConfig::send_timeout) for a reconnect. At the
    /// peer's stream limit, waits for stream credit.
    ///
    /// # Errors
    ///
    /// - [`Error::NotConnected`](crate::Error::NotConnected) if no address has been dialed.
    /// - [`Error::ConnectionLost`](crate::Error::ConnectionLost) if the timeout expires, or
    ///   [`Error::Unreachable`](crate::Error::Unreachable) if the server has never answered by then.
    /// - The cause if reconnection was abandoned for all addresses.
    /// - [`Error::LimitExceeded`](crate::Error::LimitExceeded) if the metadata exceeds a size
    ///   limit.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. A stream with a partly written header is reset.
    pub async fn open(&self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        open::open_uni(self.dialer(), &meta).await
    }

    /// Opens an exchange with the next peer. Waits like [`Peer::open`].
    ///
    /// # Errors
    ///
    /// Same as [`Peer::open`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Peer::open`].
    pub async fn open_bi(&self, meta: TransferMeta) -> Result<(OutgoingTransfer, ReplyStream)> {
        open::open_bi(self.dialer(), &meta).await
    }

    /// Opens a datagram flow to the next peer. Waits for a peer like [`Peer::open`], but not for
    /// the peer to accept the flow; a later [`Flow::send`] reports a rejection.
    ///
    /// Flows require both sides to set
    /// [`Limits::datagram_receive_bytes`](crate::Limits::datagram_receive_bytes).
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatagramsUnavailable`](crate::Error::DatagramsUnavailable) if the
    /// connection does not support datagrams; there is no fallback to streams. Otherwise the same
    /// as [`Peer::open`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn open_flow(&self, meta: FlowMeta) -> Result<Flow> {
        outgoing_flow::open(self.dialer(), meta).await
    }

    /// Starts the next segment of `topic` to the next peer, and supersedes the previous one like
    /// [`Radio::segment`](crate::Radio::segment). Waits for a peer like [`Peer::open`].
    ///
    /// The server receives one stream per layer, with
    /// [`IncomingMeta::topic`](crate::IncomingMeta::topic),
    /// [`IncomingMeta::segment`](crate::IncomingMeta::segment) and
    /// [`IncomingMeta::layer`](crate::IncomingMeta::layer) set. Segment numbers increase per
    /// connection, path and topic, and restart on a new connection.
    /// [`Limits::subscriber_buffer_bytes`](crate::Limits::subscriber_buffer_bytes) limits the data
    /// queued for all segments of this peer. [`Peer::segment_drops`] counts the drops.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`](crate::Error::LimitExceeded) if the topic exceeds 256
    /// bytes, and [`Error::Full`](crate::Error::Full) if
    /// [`Limits::max_sequence_scopes`](crate::Limits::max_sequence_scopes) topics
    /// already have a segment in flight. Otherwise the same as [`Peer::open`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn segment(&self, topic: &str, terms: SegmentTerms) -> Result<Segment> {
        let config = &self.runtime.shared.config;
        let segments = self
            .segments
            .get_or_init(|| Box::new(PeerSegments::new(config)));
        check_topic(topic)?;
        let mut selector = self.dialer().selector();
        loop {
            let (connection, slot) = selector.next().await?;
            if connection.is_live()
                && let Some(topics) = slot.segment_topics(&connection)
            {
                return segments.segment(&connection, slot.path(), &topics, topic, terms);
            }
            selector.wait_for_loss(&connection, &slot).await?;
        }
    }

    /// Returns the drop counts of [`Peer::segment`] for `topic`, or `None` if there were no drops.
    pub fn segment_drops(&self, topic: &str) -> Option<TopicDrops> {
        self.segments.get()?.drops().for_topic(topic)
    }

    /// Sends `body` as one one-way transfer without waiting for its receipt.
    ///
    /// If a peer is connected and the outbox is empty, the message is written directly. Otherwise
    /// it is copied to the outbox and written in order after a reconnect.
    /// [`RuntimeConfig::outbox_full`](crate::RuntimeConfig::outbox_full) determines what happens if
    /// the outbox is full. A message is never resent once it has been written to a connection.
    ///
    /// After this endpoint is dropped, queued messages wait up to
    /// [`RuntimeConfig::linger`](crate::RuntimeConfig::linger) for a peer. The rest are discarded,
    /// logged and counted in
    /// [`Runtime::abandoned_bodies`](crate::Runtime::abandoned_bodies).
    ///
    /// # Errors
    ///
    /// - [`Error::NotConnected`](crate::Error::NotConnected) if no address has been dialed.
    /// - [`Error::LimitExceeded`](crate::Error::LimitExceeded) if the message must be queued and
    ///   exceeds `outbox_bytes`.
    /// - [`Error::Full`](crate::Error::Full) if the outbox is full and the policy is `Reject`.
    /// - The cause if reconnection was abandoned for all addresses.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while waiting, nothing is sent or queued. After the first byte is
    /// written, dropping it resets the transfer.
    pub async fn send(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        self.outbox.send(meta, body.as_ref()).await
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").finish_non_exhaustive()
    }
}
