//! Types and traits shared by the weida gateway and its protocol adapters.
//!
//! An adapter reaches the gateway through the [`Fabric`] trait. It converts each incoming message
//! to an [`Envelope`] and calls the route's [`RouteService`], and it reads outgoing messages from
//! [`Deliveries`]. In both directions the result is an [`Outcome`]. The source is acknowledged only
//! when that outcome [satisfies](Outcome::satisfies) the route's acknowledgement level.
//!
//! This crate contains no protocol code and opens no sockets.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Messages | [`envelope`], [`body`], [`message_id`], [`reserved`] |
//! | Route settings | [`route`] |
//! | Topic mapping and templates | [`names`] |
//! | Delivery results and counters | [`outcome`], [`no_answer`], [`ledger`] |
//! | Interface to the gateway | [`fabric`]; `memory` for tests |
//! | Sessions and persistence | [`session`], [`store`] |
//! | Resource limits | [`limits`], [`pressure`], [`newcomers`] |
//! | Tasks and reconnects | [`scope`], [`backoff`] |
//! | Metric names | [`metrics`] |
//!
//! # Example
//!
//! Pass an incoming message to a route:
//!
//! ```
//! use bytes::Bytes;
//! use tokio::time::Instant;
//! use tower_service::Service;
//! use weida_bridge::names::{Captures, Space, Template, WEIDA};
//! use weida_bridge::{AckOn, DropCause, Envelope, RouteService, Outcome, RouteId};
//!
//! // The topic syntax of the adapter's protocol.
//! const SLASHES: Space = Space::new('/').one("+").rest("#").reserve("+#\0").refuse_empty();
//!
//! /// Forwards a message and returns whether to acknowledge it.
//! async fn bridge(ingress: &mut RouteService, template: &Template, name: &str, payload: Bytes) -> bool {
//!     let captures = Captures::new(&SLASHES, "plant/#", name);
//!     let topic = match template.render(&captures).map(weida_core::Topic::new) {
//!         Ok(Ok(topic)) => topic,
//!         Ok(Err(_too_long)) => return false,
//!         Err(refused) => {
//!             assert_eq!(refused.cause(), DropCause::BadName);
//!             return false;
//!         }
//!     };
//!     let envelope = Envelope::new(RouteId::new("readings"), topic, payload, Instant::now());
//!     // Backpressure: a real adapter keeps handling pings and acknowledgements while it waits.
//!     let Ok(ready) = ingress.ready().await else { return false };
//!     ready.call(envelope).await.is_ok_and(|outcome| outcome.satisfies(AckOn::Receipt))
//! }
//!
//! # #[cfg(feature = "test-util")]
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # use weida_bridge::{Fabric, MemoryFabric};
//! let fabric = MemoryFabric::new();
//! let probe = fabric.add_ingress("readings", Outcome::Receipt);
//! let mut ingress = fabric.ingress(&RouteId::new("readings"))?;
//! let template = Template::parse("{rest}", &WEIDA)?;
//! assert!(bridge(&mut ingress, &template, "plant/7.1/temp", Bytes::from_static(b"21.5")).await);
//! assert_eq!(probe.next().await.topic.as_str(), "7%2E1.temp");
//!
//! probe.answer(Outcome::Indeterminate);
//! assert!(!bridge(&mut ingress, &template, "plant/7.1/temp", Bytes::from_static(b"21.5")).await);
//! # Ok(()) }
//! # #[cfg(not(feature = "test-util"))] fn main() {}
//! ```

pub mod backoff;
pub mod body;
pub mod claim;
pub mod envelope;
pub mod fabric;
pub mod ledger;
pub mod limits;
#[cfg(feature = "test-util")]
pub mod memory;
pub mod message_id;
pub mod metrics;
pub mod names;
pub mod newcomers;
pub mod no_answer;
pub mod outcome;
pub mod pressure;
pub mod refused;
pub mod reserved;
pub mod roster;
pub mod route;
pub mod scope;
pub mod session;
pub mod store;

pub use backoff::{Backoff, Reconnect};
pub use claim::Claim;
pub use envelope::{
    Envelope, GatewayId, GivenUp, Looped, Meta, MetaError, Principal, SessionRef, Trace, Via,
    ViaError,
};
pub use fabric::{
    BoxFuture, Deliveries, Delivery, DeliverySender, Fabric, FabricError, FabricErrorKind, Reach,
    Retry, RouteService, Settled, Side,
};
pub use ledger::{Ledger, LedgerSnapshot, Life};
#[cfg(feature = "test-util")]
pub use memory::MemoryFabric;
pub use message_id::MessageId;
pub use names::{
    Captures, NameError, ReservedNameError, ReservedNames, Space, Template, TemplateError, WEIDA,
};
pub use no_answer::NoAnswer;
pub use outcome::{DropCause, Level, Outcome, Refusal, Reply};
pub use pressure::Pressure;
pub use refused::TurnedAway;
pub use route::{
    AckOn, DeliveryClass, Direction, MetaNames, NamedLoss, Pattern, RetainPolicy, Route, RouteId,
};
pub use scope::{Finished, Scope};
pub use session::SessionKey;
pub use store::{CommitToken, MemoryStore, Store, StoreError};

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
