//! The gateway's ZeroMQ adapter, which connects ZeroMQ sockets to routes.
//!
//! [`adapters`] returns the adapters for the gateway's registry, and [`config`] defines their
//! configuration keys. Each listener or broker is one [`ZmqSocket`]. See `docs/protocols/zmq.md`.
//!
//! | Socket | ZeroMQ peers | weida pattern | Source file |
//! | --- | --- | --- | --- |
//! | SUB, XSUB | PUB, XPUB | `publish` | `sub_source` |
//! | PUB, XPUB | SUB, XSUB | `subscribe` | `pub_sink`, `subscriptions` |
//! | PULL | PUSH | `push` | `pull_source` |
//! | PUSH | PULL | `pull` | `push_sink` |
//! | ROUTER, REP | REQ, DEALER | `request` | `router_source` |
//! | DEALER, REQ | REP, ROUTER | `reply` | `dealer_sink` |
//! | ROUTER, DEALER, PAIR | any that match | one-way, in both directions | `duplex` |

mod acl;
mod adapter;
mod auth;
mod cbor;
mod check;
mod client;
mod component;
pub mod config;
mod dealer_sink;
mod duplex;
mod forwarder;
mod frame_list;
mod frames;
mod gate;
mod input;
pub mod metrics;
mod output;
mod pattern;
mod pub_sink;
mod pull_source;
mod push_sink;
mod reload;
mod reply_envelope;
mod route_ends;
mod router_source;
mod routing_id;
pub mod settings;
mod setup;
mod socket_context;
mod sub_source;
mod subscriptions;
mod topics;

pub use adapter::adapters;
pub use component::ZmqSocket;
pub use frame_list::{FrameList, LayoutError};
pub use frames::FrameLayout;
pub use pattern::SocketPattern;
pub use routing_id::RoutingId;
pub use topics::{TopicEncoding, TopicSeparator, ZEROMQ};

/// Maximum number of messages moved between a socket and a route in one batch.
const BATCH_MESSAGES: usize = 128;

/// Charges a batch to the task's cooperative budget, so that the tasks that drain the queues run
/// before the queues overflow.
async fn consume_budget(messages: usize) {
    for _ in 0..messages {
        tokio::task::consume_budget().await;
    }
}
