//! Runtime configuration.

use std::time::Duration;

use weida_core::{GuaranteeSet, Limits, Result};

use crate::network::Network;
use crate::quic_config::Handshake;
use crate::reconnect::{OutboxFull, ReconnectPolicy};
use crate::resolver::{Discovery, SharedResolver};

/// The [`private_capability`](RuntimeConfig::private_capability) of a gateway.
pub const GATEWAY_CAPABILITY: u64 = 0x7767_0002;

/// Configuration of a [`Runtime`](crate::Runtime).
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Limits for every connection that this runtime dials or accepts.
    pub limits: Limits,
    /// Maximum number of connections per binding. Further connection attempts are refused before
    /// any state is allocated for them. Defaults to 1024.
    pub max_connections: usize,
    /// Maximum number of connections per authenticated key and binding. Anonymous connections
    /// cannot be attributed to a peer, so they count only against `max_connections`. Defaults
    /// to 64.
    pub max_connections_per_peer: usize,
    /// Capacity of each endpoint's receive queue, in messages. A full queue applies backpressure to
    /// the senders and drops nothing. Defaults to 256.
    pub endpoint_queue: usize,
    /// Maximum number of resolved addresses tried per host name, in resolver order. Defaults to 8.
    pub max_resolved_addresses: usize,
    /// Number of worker threads that [`Runtime::owned`](crate::Runtime::owned) starts. Must not be
    /// zero. Defaults to 1.
    pub worker_threads: usize,
    /// Maximum time that a runtime keeps delivering what was sent when it
    /// [ends](crate::Runtime#ending). With zero, it closes at once. Defaults to 5 s.
    pub linger: Duration,
    /// Maximum total time that a shutdown then waits for the sockets to become idle. Defaults to 1 s.
    pub shutdown_timeout: Duration,
    /// Guarantees that this runtime offers and also requires of its peers. Defaults to the core
    /// set.
    ///
    /// In addition to the core set, this version supports two ordering levels and one deduplication
    /// level. Any other level makes the first bind or connect fail.
    ///
    /// With ordering, a producer numbers its one-way messages from 0 on each connection: a pusher
    /// per path, a publisher per topic. With `PerProducerDetect`,
    /// [`IncomingMeta::gap`](crate::IncomingMeta::gap) reports the numbers missing before a
    /// message. With `PerProducerReassemble`, out-of-order messages are buffered without a timeout,
    /// up to [`Limits::max_reorder_hold`] at a time. A message that its sender cancels leaves a
    /// gap, which is skipped only when that limit is reached or the connection closes. Like the
    /// released `weida` crate (alpha.11), the receiver tracks each topic of a path separately, so
    /// do not set topics on ordered pushes: they would appear as gaps.
    ///
    /// `Bounded` deduplication reads and discards a numbered message that repeats within the
    /// window; see [`Runtime::suppressed_duplicates`](crate::Runtime::suppressed_duplicates). It
    /// relies on sequence numbers, so it has no effect without ordering.
    pub guarantees: GuaranteeSet,
    /// Whether an address without a port may resolve to a set of nodes. Allowed by default.
    pub discovery: Discovery,
    /// Host name resolver. Defaults to the system resolver.
    pub resolver: SharedResolver,
    /// Time to wait for one resolved address before trying the next as well (RFC 8305 §5).
    /// Defaults to 250 ms.
    pub connect_attempt_timeout: Duration,
    /// Backoff for reconnecting after a connection is lost. Defaults to unlimited attempts with a
    /// jittered delay that doubles from 100 ms to 30 s.
    pub reconnect: ReconnectPolicy,
    /// Maximum time that `open` waits for a lost peer to reconnect. With `None`, the default, it
    /// waits until reconnection succeeds or is abandoned.
    pub send_timeout: Option<Duration>,
    /// Whether to ask dialed peers to acknowledge every packet immediately
    /// (draft-ietf-quic-ack-frequency). Defaults to `false`, which saves one packet per request but
    /// delays the receipt of a single transfer by up to 25 ms. Enable it if the application waits
    /// for [receipts](crate::Delivery). Has no effect on peers without the extension.
    pub prompt_receipts: bool,
    /// An application-defined capability code that this runtime lists in its HELLO, so that two
    /// instances of the same application can detect each other. `None` by default. Other peers
    /// ignore it. Choose a random number above 2^16, because the protocol reserves the small ones.
    ///
    /// If both ends of a QUIC connection list the same code, a stream whose header is delayed is
    /// not stopped after [`Limits::header_timeout_ms`].
    #[doc(hidden)]
    pub private_capability: Option<u64>,
    /// The longest idle timeout that a client with the same `private_capability` can get from a
    /// binding. With `None`, the default, [`Limits::idle_timeout`] applies as to any other client.
    #[doc(hidden)]
    pub capability_idle_timeout: Option<Duration>,
    /// Maximum number of messages that an outbox buffers while no peer is connected. Defaults
    /// to 1000.
    pub outbox_messages: usize,
    /// Maximum total payload size in an outbox, in bytes. Defaults to 8 MiB.
    pub outbox_bytes: usize,
    /// Behavior of `send` when the outbox is full. By default it waits.
    pub outbox_full: OutboxFull,
    /// Maximum number of concurrent handshakes per binding. On a Unix socket, this limits both the
    /// sockets that have not sent their connection preface and, separately, the peers waiting for a
    /// slot under `max_connections`. Defaults to 256.
    pub max_handshakes: usize,
    /// Number of concurrent handshakes at which a binding starts sending Retry packets to
    /// unvalidated addresses (RFC 9000 §8.1.2). Zero means always and `usize::MAX` never. Defaults
    /// to 64.
    pub retry_above_handshakes: usize,
    /// Network for the QUIC sockets: system UDP or, with the `test-util` feature, a simulated
    /// network.
    pub network: Network,
}

impl RuntimeConfig {
    /// Checks that the configured guarantees are consistent and supported.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Negotiation`](weida_core::Error::Negotiation) with the unsupported level or
    /// the inconsistency.
    pub(crate) fn check_guarantees(&self) -> Result<()> {
        self.guarantees.validate()?;
        Ok(self.guarantees.check_implemented()?)
    }
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            max_connections: 1024,
            max_connections_per_peer: 64,
            endpoint_queue: 256,
            max_resolved_addresses: 8,
            worker_threads: 1,
            linger: Duration::from_secs(5),
            shutdown_timeout: Duration::from_secs(1),
            guarantees: GuaranteeSet::CORE,
            discovery: Discovery::default(),
            resolver: SharedResolver::default(),
            connect_attempt_timeout: Duration::from_millis(250),
            reconnect: ReconnectPolicy::default(),
            send_timeout: None,
            prompt_receipts: false,
            private_capability: None,
            capability_idle_timeout: None,
            outbox_messages: 1000,
            outbox_bytes: 8 << 20,
            outbox_full: OutboxFull::Block,
            max_handshakes: 256,
            retry_above_handshakes: 64,
            network: Network::default(),
        }
    }
}

/// The settings in which a [`RawConnection`](crate::RawConnection) differs from the [`Limits`] of
/// its runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DialOptions {
    /// Replaces [`Limits::keep_alive`].
    pub keep_alive: Duration,
    /// Replaces [`Limits::idle_timeout`].
    pub idle_timeout: Duration,
    /// How often the first packets are sent.
    pub handshake: Handshake,
}

impl DialOptions {
    /// Creates the settings of one connection.
    #[must_use]
    pub const fn new(keep_alive: Duration, idle_timeout: Duration, handshake: Handshake) -> Self {
        Self {
            keep_alive,
            idle_timeout,
            handshake,
        }
    }
}
