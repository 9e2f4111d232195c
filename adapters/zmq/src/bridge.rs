//! The gateway's ZeroMQ adapter, which connects ZeroMQ sockets to routes.
//!
//! [`adapters`] returns the adapters for the gateway's registry, and [`config`] defines their
//! configuration keys. Each listener or broker is one [`ZmqSocket`].
//!
//! | Socket | ZeroMQ peers | weida pattern | Module in `routes` |
//! | --- | --- | --- | --- |
//! | SUB, XSUB | PUB, XPUB | `publish` | `source::subscribe` |
//! | PUB, XPUB | SUB, XSUB | `subscribe` | `sink::publish` |
//! | PULL | PUSH | `push` | `source::pull` |
//! | PUSH | PULL | `pull` | `sink::push` |
//! | ROUTER, REP | REQ, DEALER | `request` | `source::router` |
//! | DEALER, REQ | REP, ROUTER | `reply` | `sink::dealer` |
//! | ROUTER, DEALER, PAIR | any that match | one-way, in both directions | `duplex` |

mod adapter;
pub mod config;
mod framing;
mod handshake_errors;
mod listener;
pub mod metrics;
mod output;
mod routes;
mod setup;
mod socket_context;

pub use self::framing::frame_list::{FrameList, LayoutError};
pub use self::framing::frames::FrameLayout;
pub use self::framing::routing_id::RoutingId;
pub use self::framing::topic::{TopicEncoding, TopicSeparator, ZEROMQ};
pub use adapter::adapters;
pub use adapter::component::ZmqSocket;
pub use config::pattern::SocketPattern;

/// Maximum number of messages moved between a socket and a route in one batch.
const BATCH_MESSAGES: usize = 128;

/// Charges a batch to the task's cooperative budget, so that the tasks that drain the queues run
/// before the queues overflow.
async fn consume_budget(messages: usize) {
    for _ in 0..messages {
        tokio::task::consume_budget().await;
    }
}
