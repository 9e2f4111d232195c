//! The keys of a `[[listener]]` with `protocol = "mqtt"`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::access::auth::PrincipalPattern;
use weida_engine::config::{Count, GIB, HOUR, KIB, MIB, Parsed, SECOND, Size, Time, YEAR};
use weida_net::accept::ProxyProtocol;

use super::SessionExpiry;

/// The keys of an MQTT listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct ListenerOptions {
    /// The longest time that a session lasts without its client. The default is `"never"`, or 0 s
    /// if the store does not sync. An MQTT 5 client can ask for less.
    pub session_expiry_max: Option<SessionExpiry>,
    /// Lets the sessions of anonymous clients outlast their connections. Any client that uses the
    /// same client ID then gets the session's messages. They do by default, but only with an explicit
    /// `true` does such a session take a route's message that waits for a subscriber.
    pub anonymous_sessions: Option<bool>,
    /// The maximum keep-alive interval of a client.
    #[default(Time::new(1200 * SECOND))]
    pub keep_alive_max: Time<SECOND, { 65_535 * SECOND }>,
    /// The load balancers that send a PROXY header of version 1 or 2, as IP addresses or as ranges
    /// such as `"10.0.0.0/24"`.
    pub proxy_protocol: ProxyProtocol,
    /// Whether different principals can use the same client ID.
    pub client_id_scope: ClientIdScope,
    /// The action for a rejected PUBLISH of an MQTT 3.1.1 client, which has no error codes.
    /// Bridges, and clients that publish to a denied `$` topic, stay connected.
    pub v3_deny_action: V3DenyAction,
    /// Further MQTT settings.
    pub mqtt: ListenerMqtt,
}

/// The `mqtt` table of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct ListenerMqtt {
    /// Serves MQTT over WebSocket instead of plain MQTT. Write `{}` for the defaults.
    pub websocket: Option<WebSocket>,
    /// Maximum number of QoS 1 and 2 messages in one session's queue. By default, no count limits
    /// it.
    pub queue_messages: Option<Count<1, 1_000_000>>,
    /// Maximum total size of the QoS 1 and 2 messages in one session's queue. A message counts with its
    /// topic, its properties and 64 bytes. By default, a stored session is limited only by its share of the
    /// store. Other sessions have 8 MiB.
    pub queue_bytes: Option<Size<KIB, GIB>>,
    /// The overflow policy of a full queue.
    pub queue_full: QueueFull,
    /// The principals whose full queue may block publishers, with `queue_full = "block"`. For all
    /// others, the newest message is dropped.
    pub queue_block_for: Vec<Parsed<PrincipalPattern>>,
    /// Also queues QoS 0 messages for disconnected clients. Those of a stored session outlast a
    /// restart, but not a crash.
    pub queue_qos0: bool,
    /// Listeners of one group share their sessions, and their clients can exchange messages.
    #[default("default".to_owned())]
    pub group: String,
    /// Sends messages only to routes, and never from client to client.
    pub routes_only: bool,
    /// Accepts and delivers retained messages.
    #[default(true)]
    pub retain: bool,
    /// The highest QoS.
    #[default(Count::new(2))]
    pub max_qos: Count<0, 2>,
    /// Publishes statistics under `$SYS/gateway/`.
    pub sys_topics: bool,
    /// Maximum number of unacknowledged messages from one client.
    #[default(Count::new(64))]
    pub receive_maximum: Count<1, 65_535>,
    /// Maximum number of unacknowledged messages to one client. The default is 64, or 20 for MQTT
    /// 3.1.1.
    pub max_inflight_out: Option<Count<1, 65_534>>,
    /// The failures that a disconnected client's session survives.
    pub durable_sessions: DurableSessions,
    /// Which member of a shared subscription gets a message.
    pub share_strategy: ShareStrategy,
    /// Gives each client its own response topics under `$reply/`.
    pub response_information: bool,
    /// Maximum number of topic aliases in each direction.
    #[default(Count::new(16))]
    pub topic_alias_max: Count<0, 65_535>,
    /// The longest topic or filter, in bytes.
    #[default(Count::new(1024))]
    pub max_topic_bytes: Count<1, 65_535>,
    /// Maximum number of levels in a topic or filter.
    #[default(Count::new(32))]
    pub max_levels: Count<1, 128>,
    /// The longest client ID, in bytes.
    #[default(Count::new(128))]
    pub max_client_id_bytes: Count<23, 65_535>,
    /// The handling of a keep-alive interval of 0.
    pub keep_alive_zero: KeepAliveZero,
    /// How long an MQTT 3.1.1 client with a keep-alive interval of 0 may send nothing.
    #[default(Time::new(YEAR))]
    #[serde(skip)]
    pub idle_max: Time<SECOND, YEAR>,
    /// How long a client may read nothing while data waits for it.
    #[default(Time::new(30 * SECOND))]
    pub write_stall: Time<100, HOUR>,
    /// The total size of the QoS 0 messages queued for one client. The oldest are dropped first.
    #[default(Size::new(16 * MIB))]
    pub write_buffer: Size<{ 4 * KIB }, GIB>,
    /// Withholds the retained messages whose publishers were removed or may no longer retain them.
    #[default(true)]
    pub check_retain_source: bool,
}

/// The HTTP requests that may upgrade to MQTT.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct WebSocket {
    /// The URL paths to serve.
    #[default(vec!["/mqtt".into(), "/".into()])]
    pub paths: Vec<Box<str>>,
    /// The origins that browsers may connect from, such as `https://ui.example`, or `*` for all.
    /// The listener's own origin needs no entry if it uses HTTPS, an IP address or `localhost`.
    pub origins: Vec<Box<str>>,
}

/// Declares enums whose values are kebab-case words. The first value of each is its default.
macro_rules! choice {
    ($($(#[$doc:meta])* $name:ident { $($variants:tt)+ })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(rename_all = "kebab-case")]
        pub enum $name {
            #[default]
            $($variants)+
        }
    )+};
}

pub(super) use choice;

choice! {
    /// The scope in which a client ID is unique.
    ClientIdScope {
        /// While an authenticated client has a session, other principals cannot use its client ID.
        Global,
        /// Each principal has its own client IDs.
        Principal,
    }

    /// The action for a rejected PUBLISH of an MQTT 3.1.1 client.
    V3DenyAction {
        /// The connection is closed.
        Close,
        /// The message is acknowledged, dropped and counted.
        Drop,
    }

    /// The overflow policy of a session's queue.
    QueueFull {
        /// The new message is dropped.
        DropNewest,
        /// The oldest unsent message is dropped.
        DropOldest,
        /// Like `drop-oldest`, but QoS 0 messages are dropped first.
        DropOldestQos0First,
        /// The session ends, so its client can detect that it has missed messages.
        EndSession,
        /// The publisher waits up to 10 s for its acknowledgement. See `queue_block_for`.
        Block,
    }

    /// The failures that a session without a connection survives.
    DurableSessions {
        /// A restart and a power failure. The store must sync.
        Store,
        /// A restart. The store need not sync.
        BestEffort,
        /// Neither. It ends with the process.
        Process,
    }

    /// How a shared subscription chooses among the members that can take a message.
    ShareStrategy {
        /// The member with the fewest unacknowledged messages.
        LeastInflight,
        /// Each member in turn.
        RoundRobin,
        /// A random member.
        Random,
        /// The same member, for as long as it can take messages.
        Sticky,
        /// The same member for each topic.
        HashTopic,
        /// The same member for each publisher.
        HashClient,
    }

    /// The handling of a keep-alive interval of 0.
    KeepAliveZero {
        /// An MQTT 5 client gets `keep_alive_max` instead.
        Replace,
        /// The connection has no keep-alive timeout.
        Allow,
    }
}

impl QueueFull {
    /// Returns the value of the metric label `policy`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::DropNewest => "drop-newest",
            Self::DropOldest => "drop-oldest",
            Self::DropOldestQos0First => "drop-oldest-qos0-first",
            Self::EndSession => "end-session",
            Self::Block => "block",
        }
    }
}
