//! Configuration of a runtime.

use std::time::Duration;

use weida_core::{GuaranteeSet, Limits, Result};

use crate::network::Network;
use crate::reconnect::{OutboxFull, ReconnectPolicy};
use crate::resolver::{Discovery, SharedResolver};

/// Configuration of one [`Runtime`](crate::Runtime). `[weida 15.1]`
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Bounds of every connection this runtime dials or accepts.
    pub limits: Limits,
    /// Connections one binding holds at once. 1024. At the cap a dial is
    /// refused before any state exists for it. `[weida CN-8]`
    pub max_connections: usize,
    /// Connections one proved key holds on one binding at once. 64. Anonymous
    /// connections count against `max_connections` only, because two of them
    /// cannot be shown to be one peer. `[weida CN-9]`
    pub max_connections_per_peer: usize,
    /// Arrivals queued per registered path. 256. A full queue is not grown and
    /// drops nothing: its senders wait. `[weida FC-4]`
    pub endpoint_queue: usize,
    /// Addresses tried for one name, in resolver order. 8.
    pub max_resolved_addresses: usize,
    /// Threads of the reactor [`Runtime::owned`](crate::Runtime::owned) starts.
    /// 1; zero is refused.
    pub worker_threads: usize,
    /// Longest a close waits for its sockets to go idle. 1 s, one budget for
    /// the whole call. `[weida DR-1]`
    pub shutdown_timeout: Duration,
    /// What this runtime offers and at once requires. Core. `[weida GS-1]`
    ///
    /// Beside core, this version honours two levels of ordering and one of
    /// deduplication; any other is refused at the first bind or connect, before
    /// any traffic. `[weida GS-9]`
    ///
    /// Ordering makes a producer number its one-way messages: a pusher those of
    /// one path, a publisher those of one topic, from 0 on every connection.
    /// Under `PerProducerDetect` an arrival says what is missing before it, in
    /// [`IncomingMeta::gap`](crate::IncomingMeta::gap). Under
    /// `PerProducerReassemble` it waits for its turn, at most
    /// [`Limits::max_reorder_hold`] of them at once and for as long as it takes;
    /// a message whose sender cancels it is a hole that ends only at that bound
    /// or with the connection. A receiver counts each topic of a path by itself,
    /// and so does the published release: do not put topics on ordered pushes,
    /// they look like gaps. `[weida GS-5]`, `[wire 13]`
    ///
    /// `Bounded` deduplication reads a repeat of a numbered message within the
    /// window to its end and throws it away; see
    /// [`Runtime::suppressed_duplicates`](crate::Runtime::suppressed_duplicates).
    /// It goes by the numbers, so without ordering it finds none. `[weida GS-6]`
    pub guarantees: GuaranteeSet,
    /// Whether an address without a port may name a set of nodes. It may.
    pub discovery: Discovery,
    /// What a host name means. The system's resolver.
    pub resolver: SharedResolver,
    /// How long a dial waits on one resolved address before it tries the next;
    /// the last one keeps the whole handshake budget. 250 ms. `[weida AD-9]`
    pub connect_attempt_timeout: Duration,
    /// How a lost address is redialled. 100 ms doubling to 30 s, with jitter,
    /// for ever.
    pub reconnect: ReconnectPolicy,
    /// How long an `open` waits for a lost peer to come back; `None`, the
    /// default, waits as long as the redial does. `[weida RD-1]`
    pub send_timeout: Option<Duration>,
    /// Whether the peers that this runtime dials are asked to acknowledge every
    /// packet at once (draft-ietf-quic-ack-frequency). They are not: the receipt
    /// of a lone transfer then comes up to 25 ms late, and a request costs one
    /// packet less. For who waits for [receipts](crate::Delivery). A peer without
    /// the extension is not asked.
    pub prompt_receipts: bool,
    /// A capability code that this runtime lists in its HELLO, by which two instances of one
    /// application recognize each other. None by default. Other peers ignore it. Choose a random
    /// number above 2^16: the protocol allocates the small ones.
    ///
    /// If both ends of a QUIC connection list the same code, it carries transfers that set
    /// [`TransferMeta::needs_capability`](crate::TransferMeta::needs_capability), and one-way
    /// transfers reach their endpoint in the order in which they were opened. Later transfers
    /// wait at most [`Limits::header_timeout_ms`] for a missing header.
    pub private_capability: Option<u64>,
    /// Bodies an outbox holds while no peer is live. 1000.
    pub outbox_messages: usize,
    /// Bytes those bodies may sum to. 8 MiB.
    pub outbox_bytes: usize,
    /// What a `send` does at either bound. It waits.
    pub outbox_full: OutboxFull,
    /// Handshakes one binding runs at once. Of a local socket: peers that have not
    /// said what they are, and as many that wait for one of `max_connections`.
    /// 256. `[weida CN-10]`
    pub max_handshakes: usize,
    /// Handshakes in progress from which an address that has not proved itself
    /// is answered with a stateless Retry. 64; zero always, `usize::MAX` never.
    pub retry_above_handshakes: usize,
    /// Where the QUIC sockets live: the system's UDP or, with the cargo feature
    /// `test-util`, a simulated network.
    pub network: Network,
}

impl RuntimeConfig {
    /// Refuses guarantees this build does not honour. `[weida GS-9]`
    ///
    /// # Errors
    ///
    /// [`Error::Negotiation`](weida_core::Error::Negotiation) that names the
    /// level which is not built, or the rule by which the set contradicts itself.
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
            shutdown_timeout: Duration::from_secs(1),
            guarantees: GuaranteeSet::CORE,
            discovery: Discovery::default(),
            resolver: SharedResolver::default(),
            connect_attempt_timeout: Duration::from_millis(250),
            reconnect: ReconnectPolicy::default(),
            send_timeout: None,
            prompt_receipts: false,
            private_capability: None,
            outbox_messages: 1000,
            outbox_bytes: 8 << 20,
            outbox_full: OutboxFull::Block,
            max_handshakes: 256,
            retry_above_handshakes: 64,
            network: Network::default(),
        }
    }
}
