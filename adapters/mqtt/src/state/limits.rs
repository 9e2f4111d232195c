//! The server's limits and the parameters negotiated with a client in CONNECT and CONNACK.

use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use super::ZeroKeepAlive;
use super::keepalive::negotiate;
use crate::codec::{
    Auth, Connack, ConnackProperties, Connect, Publish, QoS, ReasonCode, Subscription, TopicName,
    Utf8Bytes, Version, Violation,
};

/// The limits and features that a listener advertises and enforces on each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerLimits {
    /// Receive Maximum. Default 64.
    pub receive_maximum: NonZeroU16,
    /// Largest packet, fixed header included. Default 1 MiB + 64 KiB.
    pub max_packet_bytes: NonZeroU32,
    /// Largest CONNECT. Default 64 KiB.
    pub max_connect_bytes: u32,
    /// Topic Alias Maximum. Also limits the number of outgoing aliases. Default 16.
    pub topic_alias_maximum: u16,
    /// Maximum QoS. Default 2.
    pub max_qos: QoS,
    /// Retain Available. Default true.
    pub retain_available: bool,
    /// Longest Keep Alive. Default 1200 s.
    pub keep_alive_max_secs: u16,
    /// Handling of a Keep Alive of 0. Default `Replace`.
    pub keep_alive_zero: ZeroKeepAlive,
    /// Idle timeout for a 3.1.1 client without Keep Alive. Default 365 days.
    pub idle_max: Duration,
    /// Topic length in bytes. Default 1024.
    pub max_topic_bytes: usize,
    /// Topic levels. Default 32, at most [`MAX_LEVELS`](crate::codec::MAX_LEVELS).
    pub max_topic_levels: usize,
    /// Bytes of the User Properties of a message. Default 256 KiB.
    pub max_user_property_bytes: usize,
    /// Maximum in-flight messages to a 5.0 client, whose Receive Maximum may lower it. Default 64.
    pub max_inflight_out: u16,
    /// Maximum in-flight messages to a 3.1.1 client. Default 20.
    pub max_inflight_out_v311: u16,
    /// The supported enhanced authentication method. Default none.
    pub auth_method: Option<&'static str>,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            receive_maximum: NonZeroU16::new(64).unwrap_or(NonZeroU16::MIN),
            max_packet_bytes: NonZeroU32::new(1_114_112).unwrap_or(NonZeroU32::MIN),
            max_connect_bytes: 65_536,
            topic_alias_maximum: 16,
            max_qos: QoS::ExactlyOnce,
            retain_available: true,
            keep_alive_max_secs: 1200,
            keep_alive_zero: ZeroKeepAlive::Replace,
            idle_max: Duration::from_hours(365 * 24),
            max_topic_bytes: 1024,
            max_topic_levels: 32,
            max_user_property_bytes: 256 << 10,
            max_inflight_out: 64,
            max_inflight_out_v311: 20,
            auth_method: None,
        }
    }
}

impl ServerLimits {
    /// Checks a CONNECT against the limits.
    pub(super) fn validate_connect(&self, connect: &Connect) -> Result<(), Violation> {
        if connect.version == Version::V311 && connect.client_id.is_empty() && !connect.clean_start
        {
            return Err(Violation::EmptyClientId);
        }
        if let Some(method) = &connect.properties.authentication_method
            && Some(method.as_str()) != self.auth_method
        {
            return Err(Violation::AuthMethodUnsupported);
        }
        match &connect.will {
            Some(will) if will.qos > self.max_qos => Err(Violation::QosNotSupported {
                max_qos: self.max_qos,
            }),
            Some(will) if will.retain && !self.retain_available => {
                Err(Violation::RetainNotSupported)
            }
            Some(will) => self
                .validate_topic(&will.topic)
                .map_err(|_| Violation::WillTopic),
            None => Ok(()),
        }
    }

    /// Checks the QoS and RETAIN flag of a PUBLISH. [MQTT-3.2.2-11] [MQTT-3.2.2-14]
    pub(super) fn validate_publish(&self, publish: &Publish) -> Result<(), Violation> {
        if publish.qos > self.max_qos {
            return Err(Violation::QosNotSupported {
                max_qos: self.max_qos,
            });
        }
        if publish.retain && !self.retain_available {
            return Err(Violation::RetainNotSupported);
        }
        Ok(())
    }

    /// Checks the size of the User Properties.
    pub(super) fn validate_user_properties(&self, publish: &Publish) -> Result<(), Violation> {
        let properties = &publish.properties.message.user_properties;
        if properties.is_empty() {
            return Ok(());
        }
        let got = properties.wire_bytes();
        let max = self.max_user_property_bytes;
        if got > max {
            return Err(Violation::UserPropertyQuota { got, max });
        }
        Ok(())
    }

    /// Checks the length and depth of a topic.
    pub(super) fn validate_topic(&self, topic: &TopicName) -> Result<(), Violation> {
        let got = topic.len();
        let max = self.max_topic_bytes;
        if got > max {
            return Err(Violation::TopicTooBig {
                got,
                max,
                unit: "bytes",
            });
        }
        let got = topic.levels();
        let max = self.max_topic_levels;
        if got > max {
            return Err(Violation::TopicTooBig {
                got,
                max,
                unit: "levels",
            });
        }
        Ok(())
    }

    /// Returns the SUBACK error code if the filter is invalid or exceeds a limit. ACL rules are
    /// checked elsewhere.
    #[must_use]
    pub fn subscription_error(&self, subscription: &Subscription) -> Option<ReasonCode> {
        let is_valid = subscription.filter.as_ref().is_ok_and(|filter| {
            filter.pattern().len() <= self.max_topic_bytes
                && filter.levels() <= self.max_topic_levels
        });
        (!is_valid).then_some(ReasonCode::TopicFilterInvalid)
    }

    /// Returns the CONNACK properties that advertise the limits, omitting default values.
    pub(super) fn connack_properties(&self, peer: &ClientParams) -> ConnackProperties {
        ConnackProperties {
            receive_maximum: Some(self.receive_maximum),
            maximum_qos: (self.max_qos != QoS::ExactlyOnce).then_some(self.max_qos),
            retain_available: (!self.retain_available).then_some(false),
            maximum_packet_bytes: Some(self.max_packet_bytes),
            topic_alias_maximum: (self.topic_alias_maximum > 0).then_some(self.topic_alias_maximum),
            server_keep_alive_secs: peer.server_keep_alive_secs,
            ..ConnackProperties::default()
        }
    }
}

/// The parameters negotiated from a client's CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientParams {
    /// Version of the connection.
    pub version: Version,
    /// Whether the client uses MQTT 3.1.
    pub legacy: bool,
    /// Whether the client is a bridge from another broker.
    pub bridge: bool,
    /// Maximum in-flight messages to the client, capped by the server's limit.
    pub send_window: u16,
    /// The client's Maximum Packet Size; `u32::MAX` for none.
    pub max_packet_bytes: u32,
    /// Maximum number of outgoing aliases, capped by the server's limit.
    pub topic_alias_maximum: u16,
    /// Request Problem Information.
    pub problem_information: bool,
    /// Requested Session Expiry Interval.
    pub session_expiry_secs: u32,
    /// Effective Keep Alive.
    pub keep_alive_secs: u16,
    /// Server Keep Alive to send in CONNACK, if any.
    pub server_keep_alive_secs: Option<u16>,
    /// The enhanced authentication method in use.
    pub auth_method: Option<&'static str>,
}

impl ClientParams {
    pub(super) fn new(connect: &Connect, limits: &ServerLimits) -> Self {
        let properties = &connect.properties;
        let (keep_alive_secs, server_keep_alive_secs) = negotiate(
            connect.keep_alive_secs,
            limits.keep_alive_max_secs,
            limits.keep_alive_zero,
            connect.version,
        );
        let send_window = match connect.version {
            Version::V311 => limits.max_inflight_out_v311,
            Version::V5 => properties
                .receive_maximum
                .map_or(u16::MAX, NonZeroU16::get)
                .min(limits.max_inflight_out),
        };
        let auth_method = if properties.authentication_method.is_some() {
            limits.auth_method
        } else {
            None
        };
        Self {
            version: connect.version,
            legacy: connect.legacy,
            bridge: connect.bridge,
            send_window,
            max_packet_bytes: properties
                .maximum_packet_bytes
                .map_or(u32::MAX, NonZeroU32::get),
            topic_alias_maximum: properties
                .topic_alias_maximum
                .unwrap_or_default()
                .min(limits.topic_alias_maximum),
            problem_information: properties.request_problem_information.unwrap_or(true),
            session_expiry_secs: properties.session_expiry_secs.unwrap_or_default(),
            keep_alive_secs,
            server_keep_alive_secs,
            auth_method,
        }
    }

    /// Accepts an AUTH only if it names the connection's method. [MQTT-4.12.0-5] [MQTT-4.12.1-1]
    pub(super) fn check_auth_method(&self, auth: Auth) -> Result<Auth, Violation> {
        let named = auth.properties.method.as_ref().map(Utf8Bytes::as_str);
        if self.auth_method.is_some() && named == self.auth_method {
            Ok(auth)
        } else {
            Err(Violation::UnexpectedAuth)
        }
    }

    /// Returns the CONNACK for a refusal, or `None` if the version has no code for `reason`.
    pub(super) fn refusal(version: Version, reason: ReasonCode) -> Option<Connack> {
        match version {
            Version::V311 => reason
                .connect_return_code()
                .map(|_| Connack::refusal(reason)),
            Version::V5 => Some(Connack::refusal(reason)),
        }
    }
}
