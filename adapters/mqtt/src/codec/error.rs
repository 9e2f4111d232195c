//! Protocol violations, with their reason codes and scopes.

use super::{FilterError, PacketId, PacketType, PropertyId, QoS, ReasonCode, TextError};

/// The scope that a [`Violation`] affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ViolationScope {
    /// One message. Its PUBACK or PUBREC carries the reason code; for 3.1.1, `v3_deny_action`
    /// applies.
    Message,
    /// One topic filter. SUBACK or UNSUBACK carries the reason code.
    Subscription,
    /// The connection, which is closed. In 5.0, CONNACK or DISCONNECT carries the reason code.
    Connection,
}

/// A violation of the MQTT protocol or of a configured limit.
///
/// [`reason_code`](Self::reason_code) returns the code to send to a 5.0 peer, and
/// [`scope`](Self::scope) the affected scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// A Variable Byte Integer of more than four bytes.
    #[error("variable byte integer longer than four bytes")]
    VarintTooLong,
    /// A Variable Byte Integer that is not minimally encoded.
    #[error("variable byte integer is not minimal")]
    VarintNotMinimal,
    /// The declared packet size exceeds the maximum. The body was not read.
    #[error("packet of {got_bytes} bytes exceeds the maximum of {max_bytes}")]
    PacketTooLarge {
        /// Declared size, fixed header included.
        got_bytes: u32,
        /// The advertised maximum, or the limit that applies before CONNECT.
        max_bytes: u32,
    },
    /// Fixed-header flags other than the ones the type prescribes.
    #[error("invalid flags {flags:#06b} on {packet}")]
    ReservedFlags {
        /// The packet.
        packet: PacketType,
        /// Its flags.
        flags: u8,
    },
    /// Packet type 0, or AUTH in 3.1.1.
    #[error("reserved packet type {type_bits}")]
    ReservedPacketType {
        /// The upper four bits.
        type_bits: u8,
    },
    /// A field extends past the end of the packet.
    #[error("truncated packet: a field needs {needed_bytes} bytes, but {left_bytes} remain")]
    Truncated {
        /// Bytes that the field needs.
        needed_bytes: usize,
        /// Bytes left in the packet.
        left_bytes: usize,
    },
    /// Bytes follow the last field.
    #[error("{extra_bytes} trailing bytes after the last field")]
    TrailingBytes {
        /// Number of trailing bytes.
        extra_bytes: usize,
    },
    /// The reserved bit of the CONNECT flags is set.
    #[error("reserved connect flag is set")]
    ConnectReservedFlag,
    /// Will QoS 3, or will QoS or retain without a will.
    #[error("invalid will flags in connect flags {flags:#010b}")]
    WillFlags {
        /// The whole flag byte.
        flags: u8,
    },
    /// 3.1.1: a password without a user name.
    #[error("password without user name")]
    PasswordWithoutUserName,
    /// A Will Topic that is empty or contains a wildcard.
    #[error("will topic is empty or contains a wildcard")]
    WillTopic,
    /// A second CONNECT.
    #[error("second CONNECT")]
    SecondConnect,
    /// A packet before CONNECT or, for a client, before CONNACK.
    #[error("{packet} before the connection is established")]
    BeforeConnect {
        /// The received packet type.
        packet: PacketType,
    },
    /// An unknown protocol name. The connection is closed without a CONNACK.
    #[error("unknown protocol name")]
    UnknownProtocol,
    /// An unsupported protocol version.
    #[error("unsupported protocol level {level}")]
    UnsupportedVersion {
        /// The level byte.
        level: u8,
    },
    /// A string that is not UTF-8, contains U+0000 or, in strict mode, a discouraged character.
    #[error("invalid string")]
    Text(#[source] TextError),
    /// An unknown property identifier.
    #[error("unknown property {id}")]
    UnknownProperty {
        /// The property identifier.
        id: u32,
    },
    /// A property that is not allowed in this packet type.
    #[error("property {property:?} is not allowed in this packet")]
    PropertyMisplaced {
        /// The property.
        property: PropertyId,
    },
    /// A property or the property block is truncated.
    #[error("truncated property: it needs {needed_bytes} bytes, but {left_bytes} remain")]
    PropertyLength {
        /// Bytes that the property needs.
        needed_bytes: usize,
        /// Bytes left.
        left_bytes: usize,
    },
    /// A duplicate of a property that may appear only once.
    #[error("property {property:?} is repeated")]
    PropertyRepeated {
        /// The property.
        property: PropertyId,
    },
    /// A value outside the property's range: a boolean of 2, a Receive Maximum of 0.
    #[error("property {property:?} has an illegal value")]
    PropertyValue {
        /// The property.
        property: PropertyId,
    },
    /// Authentication Data without Authentication Method, or AUTH without a method.
    #[error("authentication method is missing")]
    AuthMethodMissing,
    /// PUBLISH with QoS 3.
    #[error("PUBLISH with QoS 3")]
    PublishQos3,
    /// PUBLISH with DUP and QoS 0.
    #[error("PUBLISH with DUP set at QoS 0")]
    DupWithQos0,
    /// Packet Identifier 0 where one is needed.
    #[error("packet identifier 0 on {packet}")]
    PacketIdZero {
        /// The packet.
        packet: PacketType,
    },
    /// PUBLISH to a topic with a wildcard.
    #[error("topic contains a wildcard")]
    TopicWildcard,
    /// Response Topic with a wildcard, or empty.
    #[error("response topic is empty or contains a wildcard")]
    ResponseTopic,
    /// PUBLISH without topic and without alias.
    #[error("PUBLISH has neither a topic nor a topic alias")]
    EmptyTopic,
    /// A Topic Alias of 0 or above the advertised maximum.
    #[error("topic alias {alias} is out of range (maximum {max_alias})")]
    TopicAliasRange {
        /// The alias.
        alias: u16,
        /// The advertised Topic Alias Maximum.
        max_alias: u16,
    },
    /// Topic Alias that no earlier packet of this connection set.
    #[error("topic alias {alias} was never set")]
    TopicAliasUnknown {
        /// The alias.
        alias: u16,
    },
    /// A client put a Subscription Identifier on a PUBLISH.
    #[error("PUBLISH from a client contains a subscription identifier")]
    SubscriptionIdFromClient,
    /// QoS above the announced Maximum QoS.
    #[error("QoS exceeds the maximum {max_qos:?}")]
    QosNotSupported {
        /// The advertised Maximum QoS.
        max_qos: QoS,
    },
    /// RETAIN where retained messages are unavailable.
    #[error("retained messages are not supported")]
    RetainNotSupported,
    /// SUBSCRIBE or UNSUBSCRIBE without a filter.
    #[error("{packet} without a filter")]
    NoFilters {
        /// The packet.
        packet: PacketType,
    },
    /// Reserved option bits or QoS 3 in SUBSCRIBE.
    #[error("invalid subscription options {options:#010b}")]
    SubscribeOptions {
        /// The option byte.
        options: u8,
    },
    /// Retain Handling 3.
    #[error("invalid retain handling value 3")]
    RetainHandling,
    /// An invalid topic filter, reported in SUBACK or UNSUBACK.
    #[error("invalid topic filter")]
    Filter(#[source] FilterError),
    /// A shared subscription with No Local.
    #[error("No Local is not allowed on a shared subscription")]
    SharedNoLocal,
    /// A reason code that this packet may not carry.
    #[error("invalid reason code {code:#04x} on {packet}")]
    AckCode {
        /// The packet.
        packet: PacketType,
        /// The code.
        code: u8,
    },
    /// CONNACK with reserved flags set, or with Session Present and an error code.
    #[error("invalid CONNACK flags {flags:#010b}")]
    ConnackFlags {
        /// The Connect Acknowledge Flags byte.
        flags: u8,
    },
    /// A packet type that the peer's role may not send.
    #[error("{packet} is not allowed in this direction")]
    WrongDirection {
        /// The packet.
        packet: PacketType,
    },
    /// AUTH although no method is in use.
    #[error("unexpected AUTH")]
    UnexpectedAuth,
    /// DISCONNECT raises a Session Expiry Interval of 0.
    #[error("DISCONNECT sets a session expiry, but the expiry in CONNECT was 0")]
    SessionExpiryRaised,
    /// A topic with too many levels or bytes.
    #[error("topic of {got} {unit} exceeds the maximum of {max}")]
    TopicTooBig {
        /// Size of the topic.
        got: usize,
        /// The limit.
        max: usize,
        /// `levels` or `bytes`.
        unit: &'static str,
    },
    /// A message whose User Properties exceed the size limit.
    #[error("{got} bytes of user properties exceed the maximum of {max}")]
    UserPropertyQuota {
        /// Size of the User Properties in bytes.
        got: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A Packet Identifier that is still in use.
    #[error("packet identifier {packet_id} is in use")]
    PacketIdInUse {
        /// The identifier.
        packet_id: PacketId,
    },
    /// Nothing arrived for one and a half times the Keep Alive.
    #[error("keep alive expired")]
    KeepAliveTimeout,
    /// No CONNECT before the handshake deadline. The connection is closed without a CONNACK.
    #[error("timed out waiting for CONNECT")]
    ConnectTimeout,
    /// CONNECT names an unsupported Authentication Method.
    #[error("unsupported authentication method")]
    AuthMethodUnsupported,
    /// 3.1.1: empty ClientID without Clean Session.
    #[error("empty client identifier needs a clean session")]
    EmptyClientId,
}

impl Violation {
    /// Returns the reason code to send to a 5.0 peer.
    #[must_use]
    pub const fn reason_code(&self) -> ReasonCode {
        match self {
            Self::VarintTooLong
            | Self::VarintNotMinimal
            | Self::ReservedFlags { .. }
            | Self::ReservedPacketType { .. }
            | Self::Truncated { .. }
            | Self::TrailingBytes { .. }
            | Self::ConnectReservedFlag
            | Self::WillFlags { .. }
            | Self::PasswordWithoutUserName
            | Self::Text(_)
            | Self::UnknownProperty { .. }
            | Self::PropertyMisplaced { .. }
            | Self::PropertyLength { .. }
            | Self::PublishQos3
            | Self::DupWithQos0
            | Self::PacketIdZero { .. }
            | Self::SubscribeOptions { .. }
            | Self::ConnackFlags { .. } => ReasonCode::MalformedPacket,
            Self::SecondConnect
            | Self::BeforeConnect { .. }
            | Self::UnknownProtocol
            | Self::PropertyRepeated { .. }
            | Self::PropertyValue { .. }
            | Self::AuthMethodMissing
            | Self::ResponseTopic
            | Self::EmptyTopic
            | Self::TopicAliasUnknown { .. }
            | Self::SubscriptionIdFromClient
            | Self::NoFilters { .. }
            | Self::RetainHandling
            | Self::SharedNoLocal
            | Self::AckCode { .. }
            | Self::WrongDirection { .. }
            | Self::UnexpectedAuth
            | Self::SessionExpiryRaised => ReasonCode::ProtocolError,
            Self::PacketTooLarge { .. } => ReasonCode::PacketTooLarge,
            Self::UnsupportedVersion { .. } => ReasonCode::UnsupportedProtocolVersion,
            Self::TopicWildcard | Self::WillTopic | Self::TopicTooBig { .. } => {
                ReasonCode::TopicNameInvalid
            }
            Self::TopicAliasRange { .. } => ReasonCode::TopicAliasInvalid,
            Self::QosNotSupported { .. } => ReasonCode::QosNotSupported,
            Self::RetainNotSupported => ReasonCode::RetainNotSupported,
            Self::Filter(_) => ReasonCode::TopicFilterInvalid,
            Self::UserPropertyQuota { .. } => ReasonCode::QuotaExceeded,
            Self::PacketIdInUse { .. } => ReasonCode::PacketIdentifierInUse,
            Self::KeepAliveTimeout | Self::ConnectTimeout => ReasonCode::KeepAliveTimeout,
            Self::AuthMethodUnsupported => ReasonCode::BadAuthenticationMethod,
            Self::EmptyClientId => ReasonCode::ClientIdentifierNotValid,
        }
    }

    /// Returns the scope that the violation affects.
    #[must_use]
    pub const fn scope(&self) -> ViolationScope {
        match self {
            Self::Filter(_) => ViolationScope::Subscription,
            Self::TopicTooBig { .. }
            | Self::UserPropertyQuota { .. }
            | Self::PacketIdInUse { .. } => ViolationScope::Message,
            _ => ViolationScope::Connection,
        }
    }

    /// Returns a stable code for the kind of violation. It is the value of the `rule` log field and
    /// metric label.
    #[must_use]
    pub const fn rule(&self) -> &'static str {
        match self {
            Self::VarintTooLong | Self::VarintNotMinimal => "varint",
            Self::PacketTooLarge { .. } => "packet_too_large",
            Self::ReservedFlags { .. } => "reserved_flags",
            Self::ReservedPacketType { .. } => "packet_type",
            Self::Truncated { .. } | Self::TrailingBytes { .. } => "packet_length",
            Self::ConnectReservedFlag | Self::WillFlags { .. } | Self::PasswordWithoutUserName => {
                "connect_flags"
            }
            Self::SecondConnect | Self::BeforeConnect { .. } => "connect_order",
            Self::Text(TextError::Disallowed { .. }) => "disallowed_character",
            Self::Text(_) => "string_encoding",
            Self::UnknownProperty { .. }
            | Self::PropertyMisplaced { .. }
            | Self::PropertyLength { .. } => "unknown_property",
            Self::PropertyRepeated { .. }
            | Self::PropertyValue { .. }
            | Self::AuthMethodMissing => "property_value",
            Self::PublishQos3 => "qos_3",
            Self::DupWithQos0 => "dup_with_qos_0",
            Self::PacketIdZero {
                packet: PacketType::Publish,
            } => "packet_id_zero",
            Self::PacketIdZero {
                packet: PacketType::Subscribe | PacketType::Unsubscribe,
            } => "subscribe",
            Self::PacketIdZero { .. } => "acknowledgement",
            Self::TopicWildcard | Self::ResponseTopic | Self::WillTopic => "topic_wildcard",
            Self::EmptyTopic => "empty_topic",
            Self::TopicAliasRange { .. } | Self::TopicAliasUnknown { .. } => "topic_alias",
            Self::SubscriptionIdFromClient => "subscription_id",
            Self::QosNotSupported { .. } | Self::RetainNotSupported => "unsupported_feature",
            Self::NoFilters { .. } | Self::SubscribeOptions { .. } | Self::RetainHandling => {
                "subscribe"
            }
            Self::Filter(FilterError::TooDeep { .. }) | Self::TopicTooBig { .. } => {
                "topic_too_large"
            }
            Self::Filter(_) => "topic_filter",
            Self::SharedNoLocal => "shared_no_local",
            Self::AckCode { .. } | Self::ConnackFlags { .. } => "acknowledgement",
            Self::WrongDirection { .. } => "wrong_direction",
            Self::SessionExpiryRaised => "session_expiry",
            Self::UnknownProtocol | Self::UnsupportedVersion { .. } => "protocol_version",
            Self::UnexpectedAuth => "unexpected_auth",
            Self::UserPropertyQuota { .. } => "user_property_quota",
            Self::PacketIdInUse { .. } => "packet_id_in_use",
            Self::KeepAliveTimeout => "keep_alive",
            Self::ConnectTimeout => "connect_timeout",
            Self::AuthMethodUnsupported => "auth_method",
            Self::EmptyClientId => "client_id",
        }
    }
}

impl From<TextError> for Violation {
    fn from(error: TextError) -> Self {
        Self::Text(error)
    }
}
