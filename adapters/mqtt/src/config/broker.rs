//! The keys of a `[[broker]]` with an MQTT URL.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{Count, HOUR, KIB, MIB, SECOND, Size, Time, YEAR};

use super::listener::choice;

/// The keys of an MQTT broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct BrokerOptions {
    /// Further MQTT settings.
    pub mqtt: BrokerMqtt,
    /// How long the broker may leave messages unacknowledged before the routes report it as
    /// stalled.
    #[default(Time::new(20 * SECOND))]
    pub stall_timeout: Time<100, HOUR>,
    /// Whether an earlier `[[broker]]` table has the same server and would get the same default
    /// client ID.
    #[serde(skip)]
    pub shares_server: bool,
}

/// The `mqtt` table of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct BrokerMqtt {
    /// The client ID, which identifies the session at the broker. The default is the ID of the
    /// stored session with this broker, or else `weida-` and the gateway's ID. If it is set, a
    /// route that spills or is `shared` does not get a session of its own.
    pub client_id: Option<String>,
    /// The protocol version.
    pub version: VersionChoice,
    /// How long the broker keeps messages while the gateway is disconnected. By default there is no
    /// limit, but it is 1 hour if only `shared` routes read the session, and 5 minutes if only
    /// request routes that are not `idempotent` need it. The broker may allow less. MQTT 5 only.
    pub session_expiry: Option<Time<SECOND, YEAR>>,
    /// Discards the session at every connect, which makes routes from the broker at-most-once.
    pub clean_start: bool,
    /// The interval of pings. `"0s"` turns them off.
    #[default(Time::new(30 * SECOND))]
    pub keep_alive: Time<0, { 65_535 * SECOND }>,
    /// A topic for a retained `online` or `offline` message.
    pub availability: Option<String>,
    /// Connects as a Mosquitto bridge does with MQTT 3.1.1 and 3.1, which keeps RETAIN flags and
    /// prevents echoes. By default it is on, unless a route may have to read what another route
    /// publishes at this broker.
    pub bridge: Option<bool>,
    /// Publishes a retained `1` on connecting, and leaves `0` as the will, as a Mosquitto bridge
    /// does. By default it is on while `bridge` is in effect, or if `notification_topic` is set.
    pub notifications: Option<bool>,
    /// The topic of `notifications`. The default is `$SYS/broker/connection/CLIENT_ID/state`.
    pub notification_topic: Option<String>,
    /// The largest packet that the broker accepts, if it does not announce that itself. Larger
    /// messages are dead-lettered.
    pub max_packet_bytes: Option<Size<KIB, { 256 * MIB }>>,
    /// Maximum number of unacknowledged messages from the broker. MQTT 5 only. With more than 1,000,
    /// Mosquitto can reorder messages and leave pings unanswered.
    #[default(Count::new(900))]
    pub receive_maximum: Count<1, 65_535>,
    /// The action for a route whose QoS the broker does not support.
    pub qos_cap: QosCap,
    /// After an outage, forwards the deletion of retained messages that the broker no longer sends.
    /// Set it only if the broker sends all retained messages of a subscription.
    pub retain_sync: bool,
    /// Asks the broker not to send the gateway's own messages back. Routes from this broker then
    /// miss what other routes publish to it. MQTT 5 only.
    pub no_local: bool,
    /// Connects to the server that the broker names in a redirect. MQTT 5 only.
    pub follow_redirect: bool,
}

impl VersionChoice {
    /// Returns the version's name if it is older than MQTT 5.
    pub(crate) const fn name_before_5(self) -> Option<&'static str> {
        match self {
            Self::Auto | Self::V5 => None,
            Self::V311 => Some("3.1.1"),
            Self::V31 => Some("3.1"),
        }
    }
}

choice! {
    /// The MQTT version of a broker connection.
    VersionChoice {
        /// The newest version that the broker supports.
        Auto,
        /// MQTT 5 only.
        #[serde(rename = "5")]
        V5,
        /// MQTT 3.1.1 only.
        #[serde(rename = "3.1.1")]
        V311,
        /// MQTT 3.1 only.
        #[serde(rename = "3.1")]
        V31,
    }

    /// The action for a route whose QoS is above the broker's maximum.
    QosCap {
        /// The route does not run, and reports why.
        Refuse,
        /// The route runs at the broker's QoS.
        Lower,
    }
}
