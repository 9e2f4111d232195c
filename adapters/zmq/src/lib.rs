//! Async ZeroMQ in pure Rust: an implementation of ZMTP 3.1 on tokio that interoperates with
//! libzmq.
//!
//! Create a [`Context`], then create sockets in it. Each ZeroMQ socket type is a Rust type that has
//! only the methods valid for it.
//!
//! ```
//! use weida_zmq::{Context, RepSocket, ReqSocket};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), weida_zmq::Error> {
//!     let context = Context::new();
//!     let mut server = RepSocket::new(&context)?;
//!     let endpoint = server.bind("tcp://127.0.0.1:*")?;
//!     let mut client = ReqSocket::new(&context)?;
//!     client.connect(&endpoint)?;
//!
//!     client.send("world").await?;
//!     let request = server.recv().await?;
//!     server.send(format!("hello, {}", request.text(0)?)).await?;
//!     assert_eq!(client.recv().await?[0], "hello, world");
//!     Ok(())
//! }
//! ```
//!
//! `bind` and `connect` return at once, so there is nothing to await. The socket connects and
//! reconnects in the background. Most sockets send and receive through `&self`, so tasks can share
//! one in an `Arc`.
//!
//! - [`Message`] lists what `send` accepts, and has the methods of a deque.
//! - [`SocketSend`] and [`SocketRecv`] let you write code for several socket types.
//! - [`SocketOptions`] sets high-water marks, timeouts, heartbeats and [`Security`].
//! - [`XPubSocket::with_admission`] creates a publisher that accepts or rejects each subscription.
//! - [`proxy()`] forwards messages between two sockets.
//! - [`zmtp`] is the wire protocol on its own, without I/O.
//!
//! # Closing and exiting
//!
//! `send` queues a message, and a background task writes it. A socket that is dropped keeps sending
//! its queue for up to [`linger`](SocketOptions#structfield.linger), which is 1 s by default.
//!
//! The same holds when `main` returns. Like `zmq_ctx_term`, the shutdown of the runtime closes its
//! sockets and waits until their queues are sent or their `linger` has expired, so this program
//! delivers its message:
//!
//! ```no_run
//! use weida_zmq::{Context, PushSocket};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), weida_zmq::Error> {
//!     let push = PushSocket::new(&Context::new())?;
//!     push.connect("tcp://127.0.0.1:5555")?;
//!     push.send("job").await
//! }
//! ```
//!
//! Raise `linger` if the peer may be slow or start late. Call `close().await` to find out whether
//! messages were lost, and before [`std::process::exit`], which waits for nothing.
//!
//! A publisher drops messages that have no subscriber yet. Call
//! [`wait_for_subscribers`](PubSocket::wait_for_subscribers) before you send the first one.
//!
//! # Streams and sinks
//!
//! A socket that receives is a [`Stream`](futures_core::Stream) of `Result<Message, Error>`, and a
//! socket that sends is a [`Sink`](futures_sink::Sink) of [`Message`].
//!
//! ```no_run
//! use futures_util::{StreamExt, TryStreamExt};
//! use weida_zmq::{Context, Message, PubSocket, PullSocket};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), weida_zmq::Error> {
//! let context = Context::new();
//! let readings = PullSocket::new(&context)?;
//! readings.bind("tcp://*:5555")?;
//! let feed = PubSocket::new(&context)?;
//! feed.bind("tcp://*:5556")?;
//! readings
//!     .map_ok(|reading| Message::from(("sensor", &reading[0])))
//!     .forward(feed)
//!     .await
//! # }
//! ```
//!
//! - A stream ends when its context shuts down, and after it has yielded [`Error::Refused`] or
//!   [`Error::State`]. It continues after a `recv_timeout`, which yields [`Error::Again`].
//! - Flushing or closing a sink waits until the socket has queued the message, as `send` does. It
//!   does not close the socket.
//! - REQ and REP must still alternate, so use them in a loop and not with `forward`.
//! - The stream of an [`XPubSocket`] yields [`XPubEvent`]s.
//! - The draft socket types are not sinks, because they cannot send a multipart message.
//!
//! # Features
//!
//! - `draft`: the CLIENT, SERVER, RADIO, DISH, SCATTER, GATHER, PEER and CHANNEL socket types.
//! - `bridge`: the ZeroMQ adapter of the weida gateway.

#[cfg(feature = "bridge")]
pub mod bridge;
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

pub use bytes::Bytes;
pub use core::{Counters, PeerSnapshot, Traffic};
pub use engine::EndpointState;
pub use engine::context::{Context, ContextOptions};
pub use error::Error;
pub use message::TrySendError;
pub use message::{IntoFrame, Message, PeerInfo};
pub use monitor::{EventKind, MONITOR_QUEUE_CAPACITY, MonitorEvent, MonitorStream};
pub use options::{
    CurveAuth, DuplicatePolicy, Keepalive, LiveOption, OPTIONS, OptionInfo, OptionSupport,
    OptionValue, PlainAuth, RenewSecurity, Security, SocketOptions, SubOverflow, SubscriptionModel,
};
pub use proxy::{
    ControlSocket, ProxyCommand, ProxyControl, ProxyFuture, ProxySocket, ProxyStatistics, proxy,
    proxy_controlled, proxy_steerable,
};
pub use socket::{
    BoundEndpoint, CloseReport, DealerSocket, EndpointStatus, EventToken, PairSocket, PubSocket,
    PullSocket, PushSocket, RecvHalf, RefuseOutcome, RepSocket, ReqSocket, RouterEvent,
    RouterEvents, RouterSocket, SendHalf, SocketRecv, SocketSend, SubSocket, Unbinding, XPubEvent,
    XPubSocket, XSubSocket,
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
