//! The gateway's ZeroMQ adapter, which connects ZeroMQ sockets to routes.
//!
//! Describe the sockets and routes in a [`Config`], then run a [`ZmqAdapter`]. The adapter reaches the
//! rest of the gateway only through [`weida_bridge::Fabric`], and reports its state in [`metrics`].
//!
//! | Socket | ZeroMQ peers | weida pattern | Source file |
//! | --- | --- | --- | --- |
//! | SUB, XSUB | PUB, XPUB | `publish` | `subscriber` |
//! | PUB, XPUB | SUB, XSUB | `subscribe` | `publisher`, `demand` |
//! | PULL | PUSH | `push` | `puller` |
//! | PUSH | PULL | `pull` | `pusher` |
//! | ROUTER, REP | REQ, DEALER | `request` | `requests` |
//! | DEALER, REQ | REP, ROUTER | `reply` | `workers` |

mod adapter;
mod claim;
pub mod config;
mod demand;
mod door;
mod error;
mod frames;
mod grants;
mod intake;
pub mod metrics;
mod names;
mod publisher;
mod puller;
mod pusher;
mod reload;
mod requests;
mod seen;
mod sink;
mod station;
mod subscriber;
mod workers;

pub use adapter::{Bound, BoundAddr, Drained, ZmqAdapter, listen_at};
pub use claim::RoutingId;
pub use config::Config;
pub use error::{BindError, ConfigError, RunError};
pub use frames::{FrameLayout, FramePart, LayoutError};
pub use grants::{Grant, Who};
pub use names::{TopicEncoding, ZEROMQ};
pub use reload::{ReloadHandle, RouteSwitch};

/// The most messages that move between a socket and a route at once.
const BATCH_MESSAGES: usize = 128;

/// Charges a batch to the task's budget, so that the tasks that empty the queues get to run before
/// the queues overflow.
async fn pace(messages: usize) {
    for _ in 0..messages {
        tokio::task::consume_budget().await;
    }
}
