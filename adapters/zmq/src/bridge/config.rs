//! The ZeroMQ keys of `[[listener]]`, `[[broker]]`, `route.from` and `route.to`.

pub(crate) mod check;
pub(crate) mod pattern;
pub mod settings;

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{Bind, Count, FilePath, GIB, HOUR, KIB, OneOrMany, Secret, Size, Time};

use super::{FrameLayout, SocketPattern, TopicEncoding, TopicSeparator};
use crate::CurveKey;

/// The ZeroMQ keys of a listener, which binds a socket, or of a broker, which connects one.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Options {
    /// The type of the gateway's own socket. `sub`, `pull` and `rep` are route sources; `pub`,
    /// `push` and `req` are destinations; `router`, `dealer` and `pair` can be both.
    pub pattern: SocketPattern,
    /// Encrypts connections with CURVE, and authenticates peers by their keys.
    pub curve: Option<Curve>,
    /// Uses the PLAIN mechanism, which sends a password in clear text. A broker sends `username`
    /// and `password`. For a listener, this is short for `auth = ["password"]`.
    #[serde(default)]
    pub plain: bool,
    /// Socket options.
    #[serde(default)]
    pub zmq: Tuning,
    /// The endpoints to bind, with resolved paths, and their addresses.
    #[serde(skip)]
    pub(super) bind_endpoints: Vec<(String, Bind)>,
    /// The endpoints to connect to, with resolved paths.
    #[serde(skip)]
    pub(super) connect_endpoints: Vec<String>,
    /// The content of `curve.allowed_keys_file`, so that a reload notices a change.
    #[serde(skip)]
    pub(super) allowed_keys: Option<BTreeSet<CurveKey>>,
}

/// CURVE keys. Each is 40 characters of Z85.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Curve {
    /// The gateway's secret key. Required.
    pub secret_key: Option<Secret>,
    /// Brokers only, and required there: the public key of the server.
    pub server_key: Option<String>,
    /// Listeners only: a file with the public keys that may connect, one per line. Without it, any
    /// key may connect.
    pub allowed_keys_file: Option<FilePath>,
}

/// Socket options. An option that libzmq also has uses libzmq's name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Tuning {
    /// Listeners only: accepts anonymous peers from other machines, without encryption.
    pub allow_insecure: bool,
    /// Maximum number of messages queued for one peer. The default is 10,000 for `pub` and
    /// `router`, which drop further messages, and 1,000 otherwise.
    pub sndhwm: Option<Count<1, 10_000_000>>,
    /// Maximum number of messages queued from one peer.
    #[default(Count::new(1000))]
    pub rcvhwm: Count<1, 10_000_000>,
    /// Maximum number of bytes queued per peer and direction. The default is 1 MiB, and the peers
    /// of a `pub` or `router` socket share up to 128 MiB more for bursts.
    pub queue_bytes: Option<Size<KIB, GIB>>,
    /// The time between pings. The default is none, because a busy libzmq peer does not reply.
    pub heartbeat_ivl: Option<Time<0, HOUR>>,
    /// How long to wait for traffic after a ping. The default is `heartbeat_ivl`.
    pub heartbeat_timeout: Option<Time<1, HOUR>>,
    /// Listeners only: endpoints to connect to as well. The ACL rules apply to those peers too.
    pub connect: OneOrMany<String>,
    /// Brokers only: endpoints to bind as well. Peers that connect there are fully trusted.
    pub bind: OneOrMany<String>,
    /// `dealer` and `req` brokers only: the routing ID to present to a ROUTER.
    pub routing_id: Option<String>,
}

/// A ZeroMQ socket as the source of a route.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Source {
    /// `sub` only: the prefixes to subscribe to, without wildcards. The default is everything.
    pub topic: OneOrMany<String>,
    /// The frames of a message: `single`, `topic-payload`, `cbor` (all frames as one array), or one
    /// template per frame, such as `["{topic}", "{payload}", "{meta.sequence:u32le}"]` or
    /// `"{topic} {payload}"`. The default reads any message, with the simplest layout that fits.
    pub frames: Option<OneOrMany<String>>,
    /// How topic frames are converted to text.
    pub topic_encoding: TopicEncoding,
    /// The character between the segments of a topic frame.
    pub topic_separator: TopicSeparator,
    /// `sub` only: subscribes only while the weida destination has a subscriber.
    pub subscribe_on_demand: bool,
    /// `router` and `rep` only: the reply that a requester receives when its request fails.
    pub on_error: OnError,
    /// `router` only: maximum number of pending requests per peer.
    #[default(Count::new(256))]
    pub max_pending_per_peer: Count<1, 65_536>,
    /// The parsed form of `frames`.
    #[serde(skip)]
    pub(super) layout: FrameLayout,
}

/// A ZeroMQ socket as the destination of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Sink {
    /// The template for the topic frame. The default is the source's topic.
    pub topic: Option<String>,
    /// The frames of a message, as in `from`. A template can also use `{peer}`. By default, a
    /// message from ZeroMQ is written as it was read. Others are `topic-payload` for `pub`, and
    /// otherwise `single`.
    pub frames: Option<OneOrMany<String>>,
    /// How topics are converted to topic frames.
    pub topic_encoding: TopicEncoding,
    /// The character between the segments of a topic frame.
    pub topic_separator: TopicSeparator,
    /// The parsed form of `frames`.
    #[serde(skip)]
    pub(super) layout: FrameLayout,
}

/// The reply that a requester receives when its request fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnError {
    /// No reply is sent. `zmq_unanswered_total` counts the request.
    #[default]
    Silent,
    /// Three frames: `ERR`, a code and a description.
    Frames,
}
