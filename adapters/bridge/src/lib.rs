//! The route engine of the weida gateway, and its interface to protocol adapters.
//!
//! A route moves messages from a source to a sink. The source's adapter converts each message to an
//! [`Envelope`] and pushes it into a [`SourceHandle`]. The sink's adapter receives it from a
//! [`SinkHandle`] and reports an [`Outcome`]. The [`engine`] in between orders, retries, spools and
//! dead-letters messages, and notifies the source when a message can be acknowledged.
//! `docs/delivery.md` specifies its behaviour.
//!
//! This crate contains no protocol code and opens no sockets.
//!
//! `docs/glossary.md` in the repository defines the project's terms.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Messages | [`envelope`], [`topic`], [`headers`], [`body`], [`message_id`], [`reserved`] |
//! | Routes | [`route`], [`engine`], [`route_table`], [`resync`] |
//! | Topic mapping and templates | [`names`] |
//! | Delivery results | [`outcome`], [`RequestFailure`] |
//! | Writing an adapter | [`adapter`], [`config`], [`auth`], [`acl`], [`status`]; `memory` |
//! | Sessions and persistence | [`session`], [`store`] |
//! | Shards of a cluster | `cluster` |
//! | Resource limits | [`limits`], [`pressure`] |
//! | Tasks and reconnects | [`scope`], [`backoff`] |
//! | Metric names | [`metrics`](mod@metrics) |
//!
//! # Example
//!
//! ```
//! use tokio::time::Instant;
//! use weida_bridge::engine::{Engine, RouteSettings};
//! use weida_bridge::{AckAction, Envelope, Outcome, Topic, WEIDA};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! let engine = Engine::new("readings".into(), None);
//! let ends = engine.prepare(RouteSettings::default());
//! let (mut source, mut sink) = (ends.source(), ends.sink().unwrap());
//! ends.activate();
//!
//! let topic = Topic::new(&WEIDA, "plant.7.temp");
//! source.push(Some(1), Envelope::new(topic, "21.5".into(), Instant::now()));
//! let (mut acks, mut deliveries) = (Vec::new(), Vec::new());
//! source.acks(&mut acks).await; // Returns when the route has admitted the message.
//!
//! sink.recv_many(&mut deliveries, 64).await;
//! sink.complete(deliveries.iter().map(|delivery| (delivery.id, Outcome::Accepted)));
//!
//! source.acks(&mut acks).await;
//! assert_eq!((acks[0].tag, acks[0].action), (1, AckAction::Acknowledge));
//! # }
//! ```

pub mod acl;
pub mod adapter;
pub mod auth;
pub mod backoff;
pub mod body;
pub mod clients;
#[cfg(feature = "cluster")]
pub mod cluster;
pub mod config;
pub mod engine;
pub mod envelope;
pub mod headers;
pub mod limits;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
pub mod message_id;
pub mod metrics;
pub mod names;
pub mod outcome;
pub mod pressure;
pub mod rejection;
pub mod reserved;
pub mod resync;
pub mod route;
mod route_id;
pub mod route_table;
pub mod scope;
pub mod session;
pub mod status;
pub mod store;
pub mod topic;
pub mod untrusted;

pub use adapter::{Adapter, Component, ComponentContext};
pub use backoff::{Backoff, Reconnect};
pub use engine::{
    Ack, AckAction, AckTag, Completer, ConnectionState, Counters, Delivery, DeliveryId, Engine,
    REMOVED_FILTER, SinkHandle, SourceHandle,
};
pub use envelope::{
    DeadLetterInfo, Envelope, GatewayId, Original, OriginalParts, Principal, SessionRef, Trace,
    Via, ViaError,
};
pub use futures_core::future::BoxFuture;
pub use headers::{HeaderType, Headers, HeadersError};
#[cfg(feature = "test-util")]
pub use memory::MemoryRouteTable;
pub use message_id::MessageId;
pub use names::{
    Captures, NameError, ReservedNameError, ReservedNames, Template, TemplateError, TopicSyntax,
    WEIDA,
};
pub use outcome::replies::{MoreReplies, ReplyQueues, ReplySender, ReplyStream};
pub use outcome::request_failure::RequestFailure;
pub use outcome::{DropCause, Level, Outcome, Reason, Refusal, Reply};
pub use pressure::Pressure;
pub use rejection::Rejection;
pub use resync::{Resent, ResyncRequests};
pub use route::{
    AckOn, DeliveryClass, HeaderNames, LossDescription, NameEvaluator, NameRejected, Pattern,
    RetainPolicy, Route, TopicMapping,
};
pub use route_id::RouteId;
pub use route_table::{RouteTable, RouteTableError};
pub use scope::{ShutdownSummary, TaskScope};
pub use session::SessionKey;
pub use store::{CommitToken, MemoryStore, Store, StoreError};
pub use topic::Topic;
pub use untrusted::Untrusted;

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
