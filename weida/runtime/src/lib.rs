//! Brokerless messaging over QUIC, with peers authenticated by their public keys.
//!
//! Create a [`Runtime`]. A server registers endpoints at *paths* of a [`Listener`], and a client
//! connects an endpoint to a URL with the server's key and one of those paths.
//!
//! ```
//! use weida::{Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> weida::Result<()> {
//! let runtime = Runtime::new(RuntimeConfig::default())?;
//!
//! // The server.
//! let identity = Identity::generate()?;
//! let key = identity.fingerprint()?;
//! let listener = runtime.listener();
//! let puller = listener.puller("/commands")?;
//! let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), identity).await?;
//! tokio::spawn(async move {
//!     while let Ok(command) = puller.recv_message(1024).await {
//!         assert_eq!(command.payload(), b"open");
//!         command.ack_pipelined();
//!     }
//! });
//!
//! // The client, which usually runs in another process.
//! let pusher = runtime.pusher(Trust::by_address());
//! pusher.connect(&format!("weida://{key}@{}/commands", binding.local_addr())).await?;
//! pusher.send_confirmed(TransferMeta::default().with_topic("valve.7"), b"open").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Read from a gateway
//!
//! ```no_run
//! use futures_util::StreamExt;
//! use weida::{ClientTls, ConsumerOptions, Identity, Runtime, RuntimeConfig, Trust};
//!
//! # async fn f(gateway: &str) -> weida::Result<()> {
//! let runtime = Runtime::new(RuntimeConfig::default())?;
//! let identity = Identity::load_or_create("me.pem")?;
//! let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
//!
//! // A subscriber gets what is published while it is connected and keeps up.
//! let subscriber = runtime.subscriber(tls.clone());
//! subscriber.subscribe("plant.*.temp").await?; // MQTT's `plant/+/temp`
//! subscriber.connect(&format!("{gateway}/plant")).await?;
//! let mut readings = subscriber.messages(1 << 20); // at most 1 MiB each
//! tokio::spawn(async move {
//!     while let Some(Ok(reading)) = readings.next().await {
//!         println!("{:?} {:?}", reading.topic(), reading.payload_bytes());
//!     }
//! });
//!
//! // This waits up to 15 s for the whole reply.
//! let requester = runtime.requester(tls.clone());
//! requester.connect(&format!("{gateway}/devices")).await?;
//! let reply: Vec<u8> = requester.ask("7.fan", "on").await?;
//!
//! // A queue keeps each message until a consumer has acknowledged it.
//! let jobs = runtime.queue_consumer(tls, ConsumerOptions::default().with_prefetch(16));
//! jobs.connect(&format!("{gateway}/jobs")).await?;
//! let job = jobs.recv().await?;
//! match std::fs::write("latest", job.payload()) {
//!     Ok(()) => job.ack().await?,
//!     Err(_) => job.requeue(),
//! }
//! runtime.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! Endpoints are like the ends of a channel: clone one to use it in several tasks. Each further
//! subscriber or consumer of one address opens a connection, and a server accepts 64 from one key.
//!
//! # Common tasks
//!
//! | To | Use |
//! | --- | --- |
//! | Send a message and know that it arrived | [`Pusher::send_confirmed`] |
//! | Receive messages | [`Puller::recv_message`], or [`Puller::messages`] for a `Stream` |
//! | Ask and answer | [`Requester::ask`] and [`IncomingRequest::respond`] |
//! | Do that with tower | The module `service`, with the Cargo feature `tower` |
//! | Broadcast by topic | [`Publisher`] and [`Subscriber`] |
//! | Share jobs among workers | [`QueueProducer`] and [`QueueConsumer`] |
//! | Name an MQTT topic | [`TransferMeta::with_original_topic`], [`IncomingMeta::original_topic`] |
//! | Keep a key across restarts | `Identity::load_or_create`, with [`ClientTls::with_identity`] |
//! | Start before the other side | [`Pusher::connect_lazy`], which every client has |
//! | Read headers and the time of arrival | [`Message::header`], [`Message::received_at`] |
//! | Test a handler | [`testing::message`] |
//! | Stop a service | [`Runtime::shutdown`], which waits for the accepted requests |
//! | End the program | Return from `main`: the runtime [delivers what was sent](Runtime#ending) |
//!
//! Each message is its own stream, a *transfer*, so payloads of any size can be
//! [streamed](streams). A receiver gets the messages of one topic and connection in order.
//!
//! # Cargo features
//!
//! | Feature | Adds |
//! | --- | --- |
//! | `aws-lc-rs` (default) | TLS with `aws-lc-rs`, which offers post-quantum key exchange |
//! | `ring` | TLS with `ring`, unless `aws-lc-rs` is enabled too. One of the two is required. |
//! | `generate` | The same as `ring`, for manifests that were written for the published crate |
//! | `cli` (default) | The `weida` command, which a library does not need |
//! | `tower` | The module `service` |
//! | `blocking` | The module `blocking`, with synchronous endpoints |
//! | `serde` | `Serialize` and `Deserialize` for [`Fingerprint`] |
//!
//! # The crate on crates.io
//!
//! This is an independent implementation that is wire-compatible with version 0.1.0-alpha.11 of the
//! `weida` crate on crates.io. That version lacks much of this API. The names in the modules below
//! can also be imported from the crate root, where that version has them.

// The modules form layers. Each uses only those listed before it:
//
// 1. Utilities, credentials and configuration: `exec`, `queue`, `identity`, `tls`, `config`, ...
// 2. `shared`: the configuration, tasks and counters of a runtime.
// 3. `link`: streams over QUIC, Unix sockets or in-process pipes.
// 4. `connection`: HELLO, frame heads and the state of one connection.
// 5. `cursor`, `transfer`, `flow`, `pubsub`, `radio`, `reader`: messages on a connection.
// 6. `dispatch`: accepts streams and routes them to the endpoint at their path.
// 7. `dial`, `pool`, `slot`, `outbox`: outgoing connections and reconnecting.
// 8. `drain`, `guard`: the lifetime of a runtime.
// 9. `stream`, `endpoint`, `listener`, `runtime`, `blocking`, `service`: the public API.

mod access;
#[cfg(feature = "blocking")]
pub mod blocking;
mod budget;
mod config;
mod connection;
mod credit;
mod crypto;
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
mod peer_memory;
mod pending_writes;
mod pool;
mod pubsub;
mod queue;
mod quic_config;
mod radio;
mod reader;
mod reconnect;
mod reset;
mod resolver;
mod runtime;
mod scopes;
#[cfg(feature = "tower")]
pub mod service;
mod shared;
mod slot;
mod socket;
mod stats;
mod stream;
mod tls;
mod totals;
mod transfer;
mod trust;

pub use config::RuntimeConfig;
pub use endpoint::{
    ConsumerOptions, Publisher, Puller, Pusher, QueueConsumer, QueueProducer, Replier, Requester,
    Subscriber,
};
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub use handoff::fuzzing;
pub use identity::Identity;
pub use listener::{Binding, Listener};
pub use runtime::Runtime;
pub use tls::{ClientTls, ServerTls};
pub use transfer::{IncomingMeta, IncomingRequest, IncomingTransfer, Message, TransferMeta};
pub use trust::Trust;
pub use weida_core::{Error, Fingerprint, Result};

// The published crate has all its names in the root.
#[doc(hidden)]
pub use self::{
    auth::*, datagrams::*, monitoring::*, net::*, patterns::*, settings::*, streams::*, wire::*,
};

/// Keys that rotate, trust in clients, access policies, and claims about a message's sender.
pub mod auth {
    pub use weida_core::{LocalPrincipal, PeerIdentity};

    pub use crate::access::{AcceptedConnection, AccessPolicy, DeniedAccess};
    pub use crate::identity::{
        FilesOptions, IdentityEvent, IdentityEvents, IdentitySource, Pem, WeakIdentitySource,
    };
    pub use crate::pubsub::{Admission, SubscriptionRequest};
    pub use crate::tls::PeerChain;
    pub use crate::transfer::{Claim, ClientId, ForwardedKey, Principal};
    pub use crate::trust::{ClientTrust, TrustSource, WeakTrustSource};
}

/// Flows of unreliable datagrams.
pub mod datagrams {
    pub use weida_core::DEFAULT_DATAGRAM_RECEIVE_BYTES;

    pub use crate::flow::{FlowInfo, FlowMeta, FlowStats, IncomingFlow};
    pub use crate::stream::Flow;
}

/// Connection events, statistics, drop counts and trace contexts.
pub mod monitoring {
    pub use weida_core::{CloseReason, LossCause, TraceContext};

    pub use crate::connection::ConnectionId;
    pub use crate::drain::Drained;
    pub use crate::endpoint::BusDrops;
    pub use crate::pubsub::TopicDrops;
    pub use crate::radio::DishDrops;
    pub use crate::reconnect::{GiveUp, PeerEvent, PeerEvents};
    pub use crate::stats::{ConnectionStats, PathStats, RemoteStats, TransportStats, UdpCounts};
    pub use crate::totals::{
        BindingStats, DirectionTotals, HandshakeTimes, LiveConnection, TransportTotals,
    };
    pub use crate::transfer::{Gap, new_trace};
}

/// Addresses, name resolution, local transports, and the hand-over of a socket.
pub mod net {
    pub use weida_core::{Address, DEFAULT_PORT, EndpointAddr, InprocAddr, PipeAddr, UnixAddr};

    #[doc(hidden)]
    pub use crate::config::{DialOptions, GATEWAY_CAPABILITY};
    pub use crate::handoff::Handoff;
    pub use crate::listener::{LocalBinding, UnixBinding};
    pub use crate::network::Network;
    #[cfg(feature = "test-util")]
    pub use crate::network::{SimLink, SimNet, SimStats};
    #[doc(hidden)]
    pub use crate::quic_config::Handshake;
    pub use crate::resolver::{
        Discovery, MAX_OUTSTANDING_LOOKUPS, Resolved, Resolver, SharedResolver, SystemResolver,
    };
    #[doc(hidden)]
    pub use crate::stream::RawConnection;
}

/// The patterns PAIR, SURVEY, BUS and RADIO/DISH, and the types that all endpoints are made of.
pub mod patterns {
    pub use weida_core::filter;

    pub use crate::endpoint::{
        Bus, BusMember, Cast, Dish, Endpoint, Pair, Paired, Pattern, Pub, Pull, Push, Radio, Rep,
        Req, Respond, Respondent, Sub, Survey, SurveyRun, Surveyor, Tune,
    };
    pub use crate::pubsub::{FanOut, Join, Published};
    pub use crate::radio::{JoinTerms, MAX_SEGMENT_LAYERS, Received, Segment, SegmentTerms};
}

/// The parts with which a relay or a queue reads transfers fairly, in order and within bounds.
#[doc(hidden)]
pub mod relay {
    pub use crate::budget::{ByteBudget, QueuedCopy};
    pub use crate::credit::MIN_WINDOW_BYTES;
    pub use crate::peer_memory::{
        MessageSize, PeerMemory, SharedCharge, UNRESERVED_BYTES, UPLOAD_RETRY, Upload,
    };
    pub use crate::reader::{
        FairQueue, PayloadError, PayloadReader, ReadOrder, ReadPermit, ReadTransfer, SenderKey,
    };
}

/// The types of the fields of [`RuntimeConfig`], and the executor.
pub mod settings {
    pub use weida_core::{
        Backpressure, Congestion, Deduplication, DeliveryLevel, Durability, GuaranteeSet, Limits,
        OrderingMode, ProducerNaming,
    };

    pub use crate::exec::Exec;
    pub use crate::reconnect::{OutboxFull, ReconnectPolicy};
}

/// Streamed transfers, their receipts and reports, and endpoints without a pattern.
///
/// A *receipt* means that the peer's transport has a transfer. A *report* comes from the receiving
/// application, with *cursors*: the number of bytes that have reached a level such as accepted or
/// stored. An *exchange* is a request and its reply on one bidirectional stream.
pub mod streams {
    pub use weida_core::{Acknowledgement, CursorLevel, ErrorCode, ReportMode, StopReason};

    pub use crate::cursor::{Cursors, REFUSED_LEVEL, RETRY_LEVEL, Reporter};
    pub use crate::cursor_set::CursorSet;
    pub use crate::dispatch::{Consumer, ConsumerId, CreditGrant, Incoming};
    pub use crate::stream::{Acceptor, Peer};
    pub use crate::transfer::{Acker, Delivery, OutgoingTransfer, ReplyStream, TransferFailure};
}

/// Messages for the unit tests of a handler. They need no runtime.
pub mod testing {
    pub use crate::transfer::{
        MessageOutcome, OutcomeHandle, test_message as message,
        test_message_with_id as message_with_id,
    };
}

/// Constants of the wire protocol, and application-defined header fields.
pub mod wire {
    pub use weida_core::codes;
    pub use weida_protocol::{ExtensionItem, ExtensionValue, ExtensionsBuf, VERSION};

    pub use crate::endpoint::{DELETE_SUBSCRIPTION_CONTENT_TYPE, SUBSCRIPTION_CONTENT_TYPE};
    pub use crate::tls::{ALPN, Alpn, RAFT_ALPN};
    pub use crate::transfer::extension_keys;
}

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Runs the examples of the user guide as doctests.
#[cfg(doctest)]
mod chapters {
    #[doc = include_str!("../../../docs/guides/runtime/identity.md")]
    struct Identity;
    #[doc = include_str!("../../../docs/guides/runtime/patterns.md")]
    struct Patterns;
    #[doc = include_str!("../../../docs/guides/queues.md")]
    struct Queues;
    #[doc = include_str!("../../../docs/guides/rust-programs.md")]
    struct Programs;
    #[doc = include_str!("../../../docs/guides/runtime/guarantees.md")]
    struct Guarantees;
    #[doc = include_str!("../../../docs/guides/runtime/limits.md")]
    struct Limits;
}
