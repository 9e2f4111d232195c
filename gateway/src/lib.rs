//! The gateway as a library, so that its tests can start parts of it; the process is the binary `weida-gateway`.
//!
//! Nothing here is a promise to other crates: the promised surface is the command line, the configuration file, the
//! admin API and the metrics.
//!
//! | Question | File |
//! | --- | --- |
//! | Which commands are there? | [`cli`] |
//! | What may the file say, and what does it mean? | [`config`]: `keys` (every key), `build` (the checks), `valid` (the result) |
//! | In which order do things start and stop? | [`supervisor`], [`drain`] |
//! | How does a message get from an adapter to weida and back? | [`fabric`]: `mod` (routes), `outbound` and `deliver` (feet), `pump` and `inbound` (readers), `extension` (header keys) |
//! | What may delay, refuse, drop or repeat it? | [`policy`] |
//! | How is one route doing? | [`route`] |
//! | Who may do what on a weida listener? | [`grants`] |
//! | Which key are we? | [`identity`] |
//! | How do MQTT, AMQP, NATS and ZeroMQ get their configuration? | [`mqtt`], [`amqp`], [`nats`], [`zmq`]; who replaces an adapter when a reload changes it: `opened`; what they refuse of it: [`adapters`]; who knows passwords: [`logins`] |
//! | What outlives the process? | [`store`]; what routes keep there: [`kept`] |
//! | What do operators see? | [`admin`] (pages), [`metrics`] (series), [`state`] (what both read), [`logging`], [`traces`], [`audit`] |
//!
//! # Life of a message
//!
//! An adapter asks [`GatewayFabric`](fabric::GatewayFabric) for the [`RouteService`](weida_bridge::RouteService) of a route
//! and calls it with an envelope. `Detach::call` begins it there and leaves what waits to the route's `Crew`; `Observe::call`
//! writes it into the ledger; `Rules::apply` judges loops, size and conditions; deadline, admission, concurrency, retry, gate and
//! attempt let it through to the foot, for example `PushFoot::push`, which opens a weida transfer. The outcome goes the same way
//! up, `Observation::end` ends the life in the ledger, and the adapter hears it. From weida, `PullPump::run` reads a transfer,
//! `inbound::collect` makes it an envelope, the same stack runs, and `DeliverFoot::call` puts it into the queue that the adapter
//! took with [`Fabric::deliveries`](weida_bridge::Fabric::deliveries). Between two foreign sides the first half is that of the
//! source's adapter and the second that of the destination's: the stack that the one calls ends in `DeliverFoot`, and the other
//! takes the message from its queue. No weida transfer is opened.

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
