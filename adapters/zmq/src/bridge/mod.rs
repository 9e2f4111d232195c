//! Between the peers of ZeroMQ sockets and weida: the adapter that a gateway runs. [zmq 17]
//!
//! The library outside of this module knows nothing of weida; this module needs the feature `bridge`. It sees weida only as a
//! [`weida_bridge::Fabric`].
//!
//! | Socket here | Foreign peers | weida | File |
//! | --- | --- | --- | --- |
//! | SUB, XSUB | PUB, XPUB | `publish` | `subscriber` |
//! | PUB, XPUB | SUB, XSUB | `subscribe` | `publisher`, `demand` |
//! | PULL | PUSH | `push` | `puller` |
//! | PUSH | PULL | `pull` | `pusher` |
//! | ROUTER, REP | REQ, DEALER | `request` | `requests` |
//! | DEALER, REQ | REP, ROUTER | `reply` | `workers` |
//!
//! | Question | Where |
//! | --- | --- |
//! | What is it told, and what does it refuse? | [`config`] |
//! | Who may do what? | `grants`, `door` |
//! | How is a message spelled on the other side? | `names`, `frames` |
//! | Messages into routes, messages out of them | `intake`, `sink` |
//! | Who is connected, and how is the other side? | `station`, `claim` |
//! | What does it say about itself? | [`metrics`] |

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
