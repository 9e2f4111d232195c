//! A message gateway that routes between MQTT, AMQP, NATS, ZeroMQ and weida.
//!
//! The gateway connects to existing brokers, accepts clients on its own listeners, and moves
//! messages along the routes in its configuration file. To try it, run
//! `weida-gateway quickstart --demo`.
//!
//! This library exists for the `weida-gateway` binary and its tests, and its Rust API is not
//! stable. The stable interfaces are the command line, the configuration file, the admin API and
//! the metrics.
//!
//! # Modules
//!
//! | Area | Modules |
//! | --- | --- |
//! | Command line | [`cli`] |
//! | Configuration parsing and validation | [`config`] |
//! | Startup, reload and shutdown | [`supervisor`], [`drain`] |
//! | Connecting routes to their sources and destinations | [`fabric`] |
//! | Route state | [`route`] |
//! | Protocol adapter setup | [`mqtt`], [`amqp`], [`nats`], [`zmq`], [`adapters`] |
//! | Authentication and access control | [`identity`], [`logins`], [`grants`] |
//! | Persistence | [`store`], [`kept`] |
//! | Admin API and dashboard | [`admin`], [`state`] |
//! | Telemetry | [`metrics`], [`logging`], [`traces`], [`audit`] |
//!
//! # How a message is routed
//!
//! 1. The source's adapter gets a [`SourceHandle`](weida_bridge::SourceHandle) from
//!    [`GatewayFabric`](fabric::GatewayFabric) and pushes the message into it. For a weida source,
//!    [`fabric`] does that.
//! 2. The route's rules check the message for loops, size and conditions.
//! 3. The route's [`Engine`](weida_bridge::Engine) queues it, and the destination's adapter takes
//!    it from a [`SinkHandle`](weida_bridge::SinkHandle). A route between two other protocols does
//!    not pass through weida.
//! 4. The adapter reports the outcome. The engine retries the message, dead-letters it, or tells
//!    the source to acknowledge it.

pub mod adapters;
pub mod admin;
pub mod amqp;
pub mod audit;
pub mod cli;
pub mod config;
pub mod drain;
pub mod fabric;
pub mod grants;
pub mod identity;
pub mod kept;
pub mod logging;
pub mod logins;
pub mod metrics;
pub mod mqtt;
pub mod nats;
mod opened;
mod place;
pub mod route;
pub mod sockets;
pub mod state;
pub mod store;
pub mod supervisor;
pub mod traces;
pub mod zmq;
