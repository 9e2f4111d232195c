//! MQTT 3.1.1 and 5.0 for the weida gateway: server, sessions and routes.
//!
//! A listener is a complete MQTT server for its own clients and the source and sink of routes.
//! It sees weida only as a [`weida_bridge::Fabric`].
//!
//! | Question | Where |
//! | --- | --- |
//! | Which bytes? | [`codec`] |
//! | Which packet is legal when? | [`state`] |
//! | What outlives a packet: subscriptions, queues, takeover? | `session`, `router` |
//! | What is on the disk? | [`store`] |
//! | Sockets, TLS, the loop of one connection | `io` |
//! | Routes, names, acknowledgements across weida | `bridge` |
//! | What does it say about itself? | `sys`, [`metrics`] |
//! | Existing brokers, dialled | [`client`] |
//! | Who may do what? | `auth`, `acl` |
//! | What is it told, and what does it refuse? | [`config`] |
//!
//! # A listener for everybody on this machine
//!
//! ```no_run
//! # async fn demo(stop: tokio_util::sync::CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//! use weida_bridge::MemoryFabric;
//! use weida_mqtt::config::{AuthMethod, Config, Grant, GrantFilter, ListenerConfig, Who};
//! use weida_mqtt::MqttAdapter;
//!
//! let mut listener = ListenerConfig::new("mqtt", "127.0.0.1:1883".parse()?);
//! listener.auth = vec![AuthMethod::Anonymous];
//! let everything = vec![GrantFilter::parse("#")?];
//! let grant = Grant {
//!     who: vec![Who::new("anonymous")],
//!     publish: everything.clone(),
//!     subscribe: everything,
//!     ..Grant::default()
//! };
//! let config = Config { listeners: vec![listener], grants: vec![grant], ..Config::default() };
//! let bound = MqttAdapter::new(config, Arc::new(MemoryFabric::new()))?.bind().await?;
//! println!("{:?}", bound.local_addrs());
//! bound.run(stop).await?;
//! # Ok(()) }
//! ```

mod acl;
mod adapter;
mod auth;
mod bridge;
pub mod client;
pub mod codec;
pub mod config;
mod error;
mod io;
pub mod metrics;
mod router;
mod session;
pub mod state;
pub mod store;
mod sys;

pub use adapter::{
    Bound, BoundAddr, Drained, MqttAdapter, Renewal, RenewalError, Renewer, SessionControl,
};
pub use auth::PasswordFileError;
#[cfg(feature = "scram")]
pub use auth::scram::{is_scram_hash, scram_hash, scram_verify};
pub use bridge::{MQTT, RESERVED_TOPICS};
pub use config::{Config, ConfigError};
pub use error::{BindError, RunError, TlsError};
pub use io::Inherited;
pub use session::SessionView;
pub use store::{Stored, StoredBrokers};

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
