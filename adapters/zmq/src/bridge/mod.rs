//! The gateway's ZeroMQ adapter, which connects ZeroMQ sockets to routes.
//!
//! [`adapters`] is the entry for the gateway's registry, and [`config`] has the keys of its tables.
//! Each listener or broker is one [`ZmqSocket`].
//!
//! | Socket | ZeroMQ peers | weida pattern | Source file |
//! | --- | --- | --- | --- |
//! | SUB, XSUB | PUB, XPUB | `publish` | `subscriber` |
//! | PUB, XPUB | SUB, XSUB | `subscribe` | `publisher`, `demand` |
//! | PULL | PUSH | `push` | `puller` |
//! | PUSH | PULL | `pull` | `pusher` |
//! | ROUTER, REP | REQ, DEALER | `request` | `requests` |
//! | DEALER, REQ | REP, ROUTER | `reply` | `workers` |

mod acl;
mod adapter;
mod auth;
mod check;
mod claim;
mod component;
pub mod config;
mod demand;
mod ends;
mod frames;
mod intake;
mod job;
pub mod metrics;
mod names;
mod pattern;
mod publisher;
mod puller;
mod pusher;
mod reload;
mod requests;
mod seen;
pub mod settings;
mod setup;
mod sink;
mod station;
mod subscriber;
mod workers;

pub use adapter::adapters;
pub use claim::RoutingId;
pub use component::ZmqSocket;
pub use frames::{FrameLayout, FramePart, LayoutError};
pub use names::{TopicEncoding, ZEROMQ};
pub use pattern::SocketPattern;

/// The most messages that move between a socket and a route at once.
const BATCH_MESSAGES: usize = 128;

/// Charges a batch to the task's budget, so that the tasks that empty the queues get to run before
/// the queues overflow.
async fn pace(messages: usize) {
    for _ in 0..messages {
        tokio::task::consume_budget().await;
    }
}
