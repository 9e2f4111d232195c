//! The MQTT 3.1.1 and 5.0 adapter of the weida gateway.
//!
//! [`MqttAdapter`] is an MQTT server with persistent sessions. Its clients exchange messages with
//! each other and, through a [`weida_bridge::Fabric`], with the gateway's routes.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`config`] | Listener, grant and route settings, and their validation |
//! | [`client`] | Connections to existing brokers |
//! | [`codec`] | Packet encoding and decoding, without I/O |
//! | [`state`] | Connection state machines, without I/O |
//! | [`store`] | Persistence of sessions and retained messages |
//! | [`metrics`] | Listener metrics |
//!
//! # Example
//!
//! Run a server that accepts anonymous clients on loopback:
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
