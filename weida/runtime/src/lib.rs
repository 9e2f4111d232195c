//! Brokerless messaging over QUIC, with peers authenticated by their public keys.
//!
//! Create a [`Runtime`], register server endpoints on a [`Listener`], and connect clients such as
//! [`Requester`], [`Pusher`] or [`Subscriber`] to them. Each message is its own stream, so payloads
//! of any size can be sent and received without buffering them. A [receipt](Delivery) means only
//! that the peer's transport received the message; use a request if you need a confirmation from
//! the application.
//!
//! This is an independent implementation that is wire-compatible with the `weida` crate on
//! crates.io (0.1.0-alpha.11). `cargo install weida` and a crates.io dependency give you that
//! crate, not this one. In a clone of this repository, run
//! `cargo install --locked --path weida/runtime` for the command, or use a path dependency on that
//! directory for the library. `docs/migration.md` lists the differences.
//!
//! # Terms
//!
//! - A *binding* is a socket on which a [`Listener`] accepts connections.
//! - A *path*, such as `/echo`, identifies an endpoint on a listener.
//! - A *transfer* is one message on its own stream: a frame head (preamble and header), then the
//!   payload. Its receiver can report progress with *cursors*: the number of bytes that have
//!   reached a level such as accepted or stored.
//! - An *exchange* is a request and its reply on one bidirectional stream.
//! - A *flow* is a sequence of unreliable datagrams.
//!
//! `docs/glossary.md` in the repository defines the project's terms.
//!
//! # Example
//!
//! ```
//! use weida::{Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> weida::Result<()> {
//! let runtime = Runtime::new(RuntimeConfig::default())?;
//! let identity = Identity::generate()?;
//! let key = identity.fingerprint()?;
//! let listener = runtime.listener();
//! let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), identity).await?;
//! let replier = listener.replier("/echo")?;
//!
//! let requester = runtime.requester(Trust::by_address());
//! let url = format!("weida://{key}@{}/echo", binding.local_addr());
//! requester.connect(&url).await?;
//!
//! let answer = async {
//!     let mut request = replier.accept().await?;
//!     let body = request.body().read_capped(1024).await?;
//!     let mut reply = request.reply(TransferMeta::default()).await?;
//!     reply.write_all(&body).await?;
//!     reply.finish().map(drop)
//! };
//! let (reply, answered) = tokio::join!(requester.request(b"hello"), answer);
//! answered?;
//! assert_eq!(reply?.collect(1024).await?, b"hello");
//! # runtime.shutdown().await;
//! # Ok(())
//! # }
//! ```

// The modules form layers. Each uses only those listed before it:
//
// 1. Utilities, credentials and configuration: `exec`, `queue`, `identity`, `tls`, `config`, ...
// 2. `shared`: the configuration, tasks and counters of a runtime.
// 3. `link`: streams over QUIC, Unix sockets or in-process pipes.
// 4. `connection`: HELLO, frame heads and the state of one connection.
// 5. `cursor`, `transfer`, `flow`, `pubsub`, `radio`: messages on a connection.
// 6. `dispatch`: accepts streams and routes them to the endpoint at their path.
// 7. `dial`, `pool`, `slot`, `outbox`: outgoing connections and reconnecting.
// 8. `guard`, `drain`: the lifetime of a runtime.
// 9. `stream`, `endpoint`, `listener`, `runtime`, `blocking`: the public API.

mod access;
#[cfg(feature = "blocking")]
pub mod blocking;
mod config;
mod connection;
mod cursor;
mod cursor_set;
mod dial;
mod dispatch;
mod drain;
mod endpoint;
mod exec;
mod flow;
mod guard;
mod handoff;
mod identity;
mod link;
mod listener;
mod network;
mod outbox;
mod pending_writes;
mod pool;
mod pubsub;
mod queue;
mod quic_config;
mod radio;
mod reconnect;
mod reset;
mod resolver;
mod runtime;
mod scopes;
mod shared;
mod slot;
mod socket;
mod stats;
mod stream;
mod tls;
mod totals;
mod transfer;
mod trust;

pub use access::{AcceptedConnection, AccessPolicy, DeniedAccess};
pub use config::{DialOptions, RuntimeConfig};
pub use connection::ConnectionId;
pub use cursor::{Cursors, REFUSED_LEVEL, Reporter};
pub use cursor_set::CursorSet;
pub use dispatch::{Consumer, ConsumerId, CreditGrant, Incoming};
pub use drain::Drained;
pub use endpoint::{
    Bus, BusDrops, BusMember, Cast, Dish, Endpoint, Pair, Paired, Pattern, Pub, Publisher, Pull,
    Puller, Push, Pusher, Radio, Rep, Replier, Req, Requester, Respond, Respondent, Sub,
    Subscriber, Survey, SurveyRun, Surveyor, Tune,
};
pub use endpoint::{
    ConsumerOptions, DELETE_SUBSCRIPTION_CONTENT_TYPE, QueueConsumer, QueueProducer,
    SUBSCRIPTION_CONTENT_TYPE,
};
pub use exec::Exec;
pub use flow::{FlowInfo, FlowMeta, FlowStats, IncomingFlow};
pub use handoff::Handoff;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub use handoff::fuzzing;
pub use identity::{
    FilesOptions, Identity, IdentityEvent, IdentityEvents, IdentitySource, Pem, WeakIdentitySource,
};
pub use listener::{Binding, Listener, LocalBinding, UnixBinding};
pub use network::Network;
#[cfg(feature = "test-util")]
pub use network::{SimLink, SimNet, SimStats};
pub use pubsub::{Admission, FanOut, Join, Published, SubscriptionRequest, TopicDrops};
pub use radio::{DishDrops, JoinTerms, MAX_SEGMENT_LAYERS, Received, Segment, SegmentTerms};
pub use reconnect::{GiveUp, OutboxFull, PeerEvent, PeerEvents, ReconnectPolicy};
pub use resolver::{
    Discovery, MAX_OUTSTANDING_LOOKUPS, Resolved, Resolver, SharedResolver, SystemResolver,
};
pub use runtime::Runtime;
pub use stats::{ConnectionStats, PathStats, RemoteStats, TransportStats, UdpCounts};
pub use stream::{Acceptor, Flow, Peer, RawConnection};
pub use tls::{ALPN, Alpn, ClientTls, PeerChain, RAFT_ALPN, ServerTls};
pub use totals::{BindingStats, DirectionTotals, HandshakeTimes, LiveConnection, TransportTotals};
pub use transfer::{
    Acker, Claim, ClientId, Delivery, ForwardedKey, Gap, IncomingMeta, IncomingRequest,
    IncomingTransfer, Message, OutgoingTransfer, Principal, ReplyStream, TransferFailure,
    TransferMeta, extension_keys, new_trace,
};
pub use trust::{ClientTrust, Trust, TrustSource, WeakTrustSource};
pub use weida_core::{
    Acknowledgement, Address, Backpressure, CloseReason, Congestion, CursorLevel,
    DEFAULT_DATAGRAM_RECEIVE_BYTES, DEFAULT_PORT, Deduplication, DeliveryLevel, Durability,
    EndpointAddr, Error, ErrorCode, Fingerprint, GuaranteeSet, InprocAddr, Limits, LocalPrincipal,
    LossCause, OrderingMode, PeerIdentity, PipeAddr, ProducerNaming, ReportMode, Result,
    StopReason, TraceContext, UnixAddr, codes, filter,
};
pub use weida_protocol::{ExtensionItem, ExtensionValue, ExtensionsBuf, VERSION};

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Runs the examples of the user guide as doctests.
#[cfg(doctest)]
mod chapters {
    #[doc = include_str!("../../../docs/runtime/addresses.md")]
    struct Addresses;
    #[doc = include_str!("../../../docs/runtime/identity.md")]
    struct Identity;
    #[doc = include_str!("../../../docs/runtime/patterns.md")]
    struct Patterns;
    #[doc = include_str!("../../../docs/queues.md")]
    struct Queues;
    #[doc = include_str!("../../../docs/rust-receiver.md")]
    struct Receiver;
    #[doc = include_str!("../../../docs/runtime/guarantees.md")]
    struct Guarantees;
    #[doc = include_str!("../../../docs/runtime/failures.md")]
    struct FailureWindow;
    #[doc = include_str!("../../../docs/limits.md")]
    struct Limits;
    #[doc = include_str!("../../../docs/runtime/tuning.md")]
    struct Tuning;
}
