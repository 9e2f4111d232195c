//! Async ZeroMQ in pure Rust: an implementation of ZMTP 3.1 on tokio that interoperates with
//! libzmq.
//!
//! Create a [`Context`], then create sockets in it. Each ZeroMQ socket type is a Rust type that has
//! only the methods valid for it.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), weida_zmq::Error> {
//! use weida_zmq::{Context, RepSocket, ReqSocket};
//!
//! let context = Context::new();
//! let mut rep = RepSocket::new(&context)?;
//! let endpoint = rep.bind("tcp://127.0.0.1:*")?;
//!
//! let mut req = ReqSocket::new(&context)?;
//! req.connect(&endpoint)?;
//! req.send("hello").await?;
//! let request = rep.recv().await?;
//! rep.send(request.into_frames().swap_remove(0)).await?;
//! assert_eq!(req.recv().await?.first(), "hello");
//! # Ok(())
//! # }
//! ```
//!
//! - [`SocketOptions`] sets high-water marks, timeouts, heartbeats and [`Security`].
//! - [`XPubSocket::with_admission`] creates a publisher that accepts or rejects each subscription.
//! - [`proxy()`] forwards messages between two sockets.
//! - [`zmtp`] is the wire protocol on its own, without I/O.
//!
//! `docs/glossary.md` in the repository defines the project's terms.
//!
//! # Features
//!
//! - `draft`: the CLIENT, SERVER, RADIO, DISH, SCATTER, GATHER, PEER and CHANNEL socket types.
//! - `libsodium`: use libsodium for CURVE. Building it needs `make` and a C compiler.
//! - `bridge`: the ZeroMQ adapter of the weida gateway.

#[cfg(feature = "bridge")]
pub mod bridge;
mod context;
mod core;
mod endpoint;
mod engine;
mod error;
mod message;
mod monitor;
mod options;
mod proxy;
mod socket;
pub mod z85;
mod zap;
pub mod zmtp;

pub use context::{Context, ContextOptions};
pub use core::{Counters, PeerSnapshot, Traffic};
pub use engine::EndpointState;
pub use error::{Error, RefuseError, TrySendError};
pub use message::{Message, PeerInfo};
pub use monitor::{EventKind, MONITOR_QUEUE_CAPACITY, MonitorEvent, MonitorStream};
pub use options::{
    CurveAuth, DuplicatePolicy, Keepalive, LiveOption, OPTIONS, OptionInfo, OptionSupport,
    OptionValue, PlainAuth, Security, SocketOptions, SubOverflow, SubscriptionModel,
};
pub use proxy::{
    ControlSocket, ProxyCommand, ProxyControl, ProxyFuture, ProxySocket, ProxyStatistics, proxy,
    proxy_controlled, proxy_steerable,
};
pub use socket::{
    BoundEndpoint, CloseReport, DealerSocket, EndpointStatus, EventToken, PairSocket, PubSocket,
    PullSocket, PushSocket, RecvHalf, RefuseOutcome, RepSocket, ReqSocket, RouterEvent,
    RouterEvents, RouterSocket, SendHalf, SubSocket, XPubEvent, XPubSocket, XSubSocket,
};
#[cfg(feature = "draft")]
pub use socket::{
    ChannelSocket, ClientSocket, DishSocket, GatherSocket, PeerSocket, RadioSocket, ScatterSocket,
    ServerSocket,
};
pub use zap::{ZAP_ENDPOINT, ZapFuture, ZapHandler, ZapReply, ZapRequest};
pub use zmtp::curve::{CurveKey, CurveSecret};

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Generates a CURVE key pair and returns the secret key and the public key.
#[must_use]
pub fn curve_keypair() -> (CurveSecret, CurveKey) {
    let secret = CurveSecret::from_bytes(rand::random());
    let public = secret.public();
    (secret, public)
}
