//! The route engine of the weida gateway, and its interface to protocol adapters.
//!
//! A route moves messages from a source to a sink. The source's adapter converts each message to an
//! [`Envelope`] and pushes it into a [`SourceHandle`]. The sink's adapter receives it from a
//! [`SinkHandle`] and reports an [`Outcome`]. The [`engine`] in between orders, retries, spools and
//! dead-letters messages, and notifies the source when a message can be acknowledged.
//!
//! This crate contains no protocol code and opens no sockets.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`message`] | Envelopes, topics and their mapping, headers, and outcomes |
//! | [`engine`] | Ordering, retries, spooling and dead letters of one route |
//! | [`adapter`] | The traits of an adapter, and what the gateway gives it |
//! | [`sink`] | The unsent messages, messages in flight and pending replies of a sink |
//! | [`access`] | Logins, admission and ACLs of listeners |
//! | [`config`] | Configuration values, secrets and diagnostics |
//! | [`store`] | The interface to the gateway's storage |
//! | [`metrics`](mod@metrics) | Metric names |
//! | [`traffic`] | What the process is carrying, for the gateway's batching |
//! | `cluster` | A cluster's replicated log, with the feature of that name |
//!
//! # Example
//!
//! ```
//! use tokio::time::Instant;
//! use weida_engine::engine::{Engine, RouteSettings};
//! use weida_engine::{AckAction, Envelope, Outcome, Topic, WEIDA};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! let engine = Engine::new("readings".into(), None);
//! let ends = engine.prepare(RouteSettings::default());
//! let mut source = ends.source();
//! let mut sink = ends.sink().unwrap();
//! ends.activate();
//!
//! let topic = Topic::new(&WEIDA, "plant.7.temp");
//! source.push(Some(1), Envelope::new(topic, "21.5".into(), Instant::now()));
//! let mut acks = Vec::new();
//! let mut deliveries = Vec::new();
//! source.acks(&mut acks).await; // Returns when the route has admitted the message.
//!
//! sink.recv_many(&mut deliveries, 64).await;
//! sink.complete(deliveries.iter().map(|delivery| (delivery.id, Outcome::Accepted)));
//!
//! source.acks(&mut acks).await;
//! assert_eq!((acks[0].tag, acks[0].action), (1, AckAction::Acknowledge));
//! # }
//! ```

pub mod access;
pub mod adapter;
#[cfg(feature = "cluster")]
pub mod cluster;
pub mod conceal;
pub mod config;
pub mod dyn_eq;
pub mod engine;
pub mod message;
pub mod metrics;
pub mod sink;
pub mod store;
pub mod traffic;
mod weak_list;

#[cfg(feature = "test-util")]
pub use adapter::memory::MemoryRouteTable;
pub use adapter::pressure::Pressure;
pub use adapter::rejection::Rejection;
pub use adapter::route_table::{RouteTable, RouteTableError};
pub use adapter::scope::{ShutdownSummary, TaskScope};
pub use adapter::{Adapter, Component, ComponentContext};
pub use config::backoff::{Backoff, Reconnect};
pub use engine::guarantee::DeliveryPlan;
pub use engine::route::{
    AckOn, ColumnEvaluator, ColumnValue, DeliveryClass, LossDescription, NameEvaluator,
    NameRejected, Pattern, ResponseEvaluator, ResponseStatus, RetainPolicy, Route, TopicMapping,
};
pub use engine::{
    Ack, AckAction, AckTag, Completer, ConnectionState, Counters, Delivery, DeliveryId, Engine,
    REMOVED_FILTER, SinkHandle, SourceHandle,
};
pub use futures_core::future::BoxFuture;
pub use message::envelope::{
    DeadLetterInfo, Envelope, GatewayId, Original, OriginalParts, Principal, SessionRef,
    SourceKind, SourceMode, Trace, Via, ViaError,
};
pub use message::header_names::HeaderNames;
pub use message::headers::{HeaderType, Headers, HeadersError};
pub use message::id::MessageId;
pub use message::names::{
    Captures, NameError, OverlapIndex, ReservedNameError, ReservedNames, Template, TemplateError,
    TopicSyntax, WEIDA,
};
pub use message::outcome::replies::{MoreReplies, ReplyQueues, ReplySender, ReplyStream};
pub use message::outcome::request_failure::RequestFailure;
pub use message::outcome::{DropCause, Level, Outcome, Reason, Refusal, Reply};
pub use message::remedy;
pub use message::resync::{Resent, ResyncRequests};
pub use message::route_id::RouteId;
pub use message::session::SessionKey;
pub use message::terms::{Guarantee, Keeps, MaxWait, Terms, WriterKeys};
pub use message::topic::Topic;
pub use message::untrusted::Untrusted;
pub use store::{CommitToken, MemoryStore, Store, StoreError};
pub use weak_list::WeakList;

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
