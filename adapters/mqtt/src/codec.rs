//! Encoding and decoding of MQTT 3.1.1 and 5.0 control packets, for servers and clients.
//!
//! The codec performs no I/O, never panics on input and bounds its allocations. There is one file
//! per control packet type. The main entry points are:
//!
//! - [`Decoder`]: decodes packets incrementally from a read buffer.
//! - [`Encoder`]: encodes packets within the peer's Maximum Packet Size.
//! - [`Violation`]: a protocol violation, with its reason code and scope.
//! - [`Utf8Bytes`], [`TopicName`], [`TopicFilter`]: validated strings.
//!
//! Decoded fields are slices of the read buffer, so topics and payloads are not copied. Call
//! `detached()` on a small field before storing it, or it keeps the whole buffer alive.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

mod ack;
mod auth;
mod boxed;
mod connack;
mod connect;
mod decoder;
mod disconnect;
mod encoder;
mod error;
mod fixed_header;
#[doc(hidden)]
pub mod fuzzing;
mod ids;
mod limits;
mod malformed;
mod oversized;
mod packet;
mod packet_type;
mod ping;
mod properties;
mod property_id;
mod protocol;
mod publish;
mod publish_ref;
mod reader;
mod reason;
mod suback;
mod subscribe;
mod text;
mod topic;
mod unsuback;
mod unsubscribe;
mod varint;
mod writer;

pub use self::ack::{Ack, AckProperties};
pub use self::auth::{Auth, AuthProperties};
pub use self::boxed::BoxedProperties;
pub use self::connack::{Connack, ConnackProperties};
pub use self::connect::{Connect, ConnectProperties, Will, WillProperties};
pub use self::decoder::{Decoded, Decoder};
pub use self::disconnect::{Disconnect, DisconnectProperties};
pub use self::encoder::Encoder;
pub use self::error::{Violation, ViolationScope};
pub use self::ids::{ClientId, PacketId, Password, SubscriptionId, UserName};
pub use self::limits::Limits;
pub(crate) use self::malformed::unknown_topic;
pub(crate) use self::oversized::{PayloadSkipper, SizeCheck, pending_packet_bytes, pending_topic};
pub use self::packet::Packet;
pub use self::packet_type::PacketType;
pub use self::properties::{MessageProperties, UserProperties, UserPropertiesIter};
pub use self::property_id::PropertyId;
pub use self::protocol::{MAX_VARINT, QoS, Role, Version};
pub use self::publish::{Publish, PublishProperties, SubscriptionIds};
pub use self::publish_ref::PublishRef;
pub use self::reason::ReasonCode;
pub use self::suback::Suback;
pub use self::subscribe::{
    RetainHandling, Subscribe, SubscribeFilters, SubscribeOptions, SubscribeProperties,
    Subscription,
};
pub use self::text::{TextError, Utf8Bytes};
pub(crate) use self::topic::EMPTY_TOPIC;
pub use self::topic::{FilterError, InvalidFilter, MAX_LEVELS, TopicError, TopicFilter, TopicName};
pub use self::unsuback::Unsuback;
pub use self::unsubscribe::{Unsubscribe, UnsubscribeFilters};
pub use self::writer::EncodeError;
