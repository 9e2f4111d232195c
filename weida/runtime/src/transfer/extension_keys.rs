//! The extension keys of a DATA header that gateways and queues use, and that
//! [`IncomingMeta`](crate::IncomingMeta) reads. You need them only to write a relay or a queue.

/// The number of gateways that the message has passed.
pub const HOPS: u64 = 64;
/// The IDs of those gateways' routes, by which they detect a loop.
pub const VIA: u64 = 65;
/// The message's headers, as a list of texts: name, value, name, value.
pub const HEADERS: u64 = 66;
/// The protocol and the name of the listener at which the message has entered.
pub const LABEL: u64 = 67;
/// The time after which the message expires, in milliseconds.
pub const LIFETIME: u64 = 68;
/// The types of the headers, as one byte each.
pub const HEADER_TYPES: u64 = 69;
/// 1 if the queue may have delivered the message before.
pub const REDELIVERED: u64 = 74;
/// The number of messages that a durable subscription has missed before this one.
pub const MISSED: u64 = 75;
/// The topic as the message's source named it, if that differs from the transfer's topic.
pub const ORIGINAL_TOPIC: u64 = 76;
/// The keys of the hops before the `producer` field's, oldest first, as a list of 32-byte strings.
pub const EARLIER_HOPS: u64 = 77;
/// The principal that the first hop has stated.
pub const FORWARDED_PRINCIPAL: u64 = 78;
/// A producer's name and the message's sequence number, as a list of a text and an integer.
pub const PRODUCER_SEQUENCE: u64 = 79;
/// The time at which the first gateway received the message, in nanoseconds since 1970.
pub const ARRIVAL: u64 = 82;
/// The tag of the SUBSCRIBE that a delivery is for. [`Consumer::open`](crate::Consumer::open) sets it.
pub const SUBSCRIPTION_TAG: u64 = 83;
/// A text that stays the same when a gateway delivers the message again.
pub const MESSAGE_ID: u64 = 84;
/// The number of this delivery, if it is not the first.
pub const DELIVERY_COUNT: u64 = 85;
