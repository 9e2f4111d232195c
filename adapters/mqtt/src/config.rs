//! The MQTT keys of the configuration file, and the settings that the server runs with.
//!
//! | Table | Type |
//! | --- | --- |
//! | `[[listener]]` | [`ListenerOptions`], with [`ListenerMqtt`] for `mqtt = { .. }` |
//! | `[[broker]]` | [`BrokerOptions`], with [`BrokerMqtt`] for `mqtt = { .. }` |
//! | `route.from` | [`ListenerSourceConfig`], [`BrokerSourceConfig`] |
//! | `route.to` | [`SinkConfig`] |

mod acl;
mod broker;
pub(crate) mod client;
pub(crate) mod filter;
mod listener;
mod route;
mod values;

use std::sync::Arc;
use std::time::Duration;

use smart_default::SmartDefault;
use weida_engine::access::auth::DEFAULT_MAX_SESSIONS;
use weida_engine::config::ListenerConfig;
pub use weida_engine::config::{AuthMethod, Bind, Limits};

pub use self::acl::{AclFilter, ClientIdGlob, ParsedAclRule};
pub use self::broker::*;
pub use self::listener::*;
pub use self::route::*;
pub use self::values::SessionExpiry;
pub use crate::codec::TopicFilter;

/// The largest payload that leaves space for a topic and properties in an MQTT packet.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 255 << 20;
/// The default of a listener's `max_message_bytes`. Device lists and camera images exceed 1 MiB.
pub(crate) const DEFAULT_MAX_MESSAGE_BYTES: usize = 16 << 20;
/// The length by which a queue paces its senders if `mqtt.queue_messages` is not set.
const PACING_MESSAGES: usize = 1000;
/// The default of `mqtt.queue_bytes` for a queue in memory. A stored queue paces its senders by it.
const DEFAULT_QUEUE_BYTES: usize = 8 << 20;

/// The settings of an [`MqttServer`](crate::MqttServer): all MQTT listeners and their routes.
#[derive(Debug, Clone, SmartDefault)]
pub struct Config {
    /// The listeners, in file order.
    pub listeners: Vec<Listener>,
    /// The routes that start at a listener.
    pub ingress: Vec<IngressRoute>,
    /// The routes that end at a listener.
    pub egress: Vec<EgressRoute>,
    /// The ACL rules, in file order. Without a matching rule, a client may do nothing.
    pub acl: Vec<ParsedAclRule>,
    /// The limits that all listeners share.
    pub limits: Limits,
    /// The limits that cannot be configured.
    pub fixed: FixedLimits,
    /// Whether the wills of sessions that end with their connection are stored too, so that another
    /// gateway of the cluster can publish them.
    pub stores_all_wills: bool,
    /// How long a shutdown waits for messages in flight.
    #[default(Duration::from_secs(8))]
    pub drain_timeout: Duration,
}

impl Config {
    pub(crate) fn listener(&self, name: &str) -> Option<&Listener> {
        let mut listeners = self.listeners.iter();
        listeners.find(|listener| *listener.name == *name)
    }
}

/// Limits that the configuration file cannot change. Tests lower them.
#[derive(Debug, Clone, Copy, SmartDefault)]
pub struct FixedLimits {
    /// Maximum total size of disconnected clients' messages that wait for full routes.
    #[default(64 << 20)]
    pub max_finishing_bytes: usize,
    /// Number of messages at each end of a long session queue that stay in memory. The messages
    /// between them are only in the store.
    #[default(64)]
    pub queue_cache: usize,
}

/// One `[[listener]]` table with its parsed address.
#[derive(Debug, Clone)]
pub struct Listener {
    /// The name in logs, metrics, ACL rules and routes.
    pub name: Arc<str>,
    /// The address.
    pub bind: Bind,
    /// Settings common to listeners of all protocols.
    pub common: ListenerConfig,
    /// MQTT-specific settings.
    pub options: ListenerOptions,
}

impl Listener {
    /// Creates a listener with default settings that accepts one authentication method.
    pub fn new(name: &str, bind: Bind, auth: AuthMethod) -> Self {
        Self {
            name: name.into(),
            bind,
            common: ListenerConfig {
                auth: vec![auth],
                ..ListenerConfig::default()
            },
            options: ListenerOptions::default(),
        }
    }

    /// Returns the size of the largest packet: the payload, and 64 KiB for topic and properties.
    pub fn max_packet_bytes(&self) -> usize {
        self.max_message_bytes() + (64 << 10)
    }

    pub(crate) fn max_message_bytes(&self) -> usize {
        let configured = self.common.max_message_bytes;
        configured.map_or(DEFAULT_MAX_MESSAGE_BYTES, |size| {
            size.get().min(MAX_PAYLOAD_BYTES)
        })
    }

    pub(crate) fn max_sessions(&self) -> usize {
        let configured = self.common.max_sessions;
        configured.map_or(DEFAULT_MAX_SESSIONS, |count| count.get())
    }

    pub(crate) fn handshake_timeout(&self) -> Duration {
        let configured = self.common.handshake_timeout;
        // A microcontroller or a cellular modem can need many seconds for TLS.
        configured.map_or(Duration::from_secs(15), |time| time.get())
    }
}

/// The limits of one session's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueLimits {
    /// A number of QoS 1 and 2 messages that are queued or in flight. Senders slow down at half of it.
    pub(crate) messages: usize,
    /// Whether the queue is full at `messages`.
    pub(crate) is_count_limited: bool,
    /// The same as a size.
    pub(crate) bytes: usize,
    /// Whether a stored queue is full at `bytes`. One in memory always is.
    pub(crate) is_size_limited: bool,
    pub(crate) full: QueueFull,
    pub(crate) qos0_offline: bool,
    /// Whether the session of an offline client satisfies a message that waits for a subscriber.
    pub(crate) counts_while_offline: bool,
    pub(crate) cache: usize,
    pub(crate) write_buffer_bytes: usize,
}

impl QueueLimits {
    pub(crate) fn new(mqtt: &ListenerMqtt, fixed: &FixedLimits) -> Self {
        Self {
            messages: mqtt
                .queue_messages
                .map_or(PACING_MESSAGES, |count| count.get()),
            is_count_limited: mqtt.queue_messages.is_some(),
            bytes: mqtt
                .queue_bytes
                .map_or(DEFAULT_QUEUE_BYTES, |size| size.get()),
            is_size_limited: mqtt.queue_bytes.is_some(),
            full: mqtt.queue_full,
            qos0_offline: mqtt.queue_qos0,
            counts_while_offline: true,
            cache: fixed.queue_cache,
            write_buffer_bytes: mqtt.write_buffer.get(),
        }
    }

    /// Returns the maximum number of queued QoS 0 messages. A tiny message uses more memory than
    /// its size suggests.
    pub(crate) fn qos0_messages(&self) -> usize {
        (self.write_buffer_bytes / 256).max(4096)
    }
}

#[cfg(test)]
impl Default for QueueLimits {
    fn default() -> Self {
        Self::new(&ListenerMqtt::default(), &FixedLimits::default())
    }
}
