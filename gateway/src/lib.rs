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
//! | Buffering, retries, rate limits and dead-lettering | [`policy`] |
//! | Route state | [`route`] |
//! | Protocol adapter setup | [`mqtt`], [`amqp`], [`nats`], [`zmq`], [`adapters`] |
//! | Authentication and access control | [`identity`], [`logins`], [`grants`] |
//! | Persistence | [`store`], [`kept`] |
//! | Admin API and dashboard | [`admin`], [`state`] |
//! | Telemetry | [`metrics`], [`logging`], [`traces`], [`audit`] |
//!
//! # How a message is routed
//!
//! 1. The source's adapter gets the route's [`RouteService`](weida_bridge::RouteService) from
//!    [`GatewayFabric`](fabric::GatewayFabric) and calls it with the message. For a weida source,
//!    [`fabric`] reads the message and makes the call.
//! 2. The layers in [`policy`] count the message, check it for loops, size and conditions, and
//!    apply the route's deadline, buffer, concurrency and retry settings.
//! 3. The last layer sends the message to a weida peer, or queues it for the destination's
//!    adapter, which reads it from [`Fabric::deliveries`](weida_bridge::Fabric::deliveries). A
//!    route between two other protocols does not pass through weida.
//! 4. The outcome returns through the same layers to the source, which acknowledges or rejects the
//!    message in its own protocol.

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
pub mod policy;
pub mod route;
pub mod sockets;
pub mod state;
pub mod store;
pub mod supervisor;
pub mod traces;
pub mod zmq;
