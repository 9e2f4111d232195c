//! The topic syntaxes that stored messages refer to by name.
//!
//! They are part of the store format: a gateway must read a spooled message even if it was built
//! without the adapter that received it. A topic of any other syntax is stored as a weida topic.

use super::{TopicSyntax, WEIDA};

/// MQTT topic names and filters.
pub const MQTT: TopicSyntax = TopicSyntax::new('/')
    .single_level("+")
    .multi_level("#")
    .reserve("+#\0")
    .wildcards_skip_dollar()
    .refuse_empty()
    .max_bytes(65_535);

/// NATS subjects.
pub const NATS: TopicSyntax = TopicSyntax::new('.')
    .single_level("*")
    .multi_level(">")
    .multi_level_needs_segment()
    .reserve(
        "\0\x01\x02\x03\x04\x05\x06\x07\x08\t\n\x0b\x0c\r\x0e\x0f\x10\x11\x12\x13\x14\x15\x16\x17\
         \x18\x19\x1a\x1b\x1c\x1d\x1e\x1f \x7f",
    )
    .reserve_whole(&["*", ">"])
    .refuse_empty()
    .escape_empty()
    .max_bytes((4 << 10) - 64);

/// AMQP routing keys and binding keys.
pub const AMQP: TopicSyntax = TopicSyntax::new('.')
    .single_level("*")
    .multi_level("#")
    .max_bytes(255);

/// ZeroMQ topic frames.
pub const ZEROMQ: TopicSyntax = TopicSyntax::new('.');

/// Each syntax with its name in the store.
pub const STORED: [(&str, &TopicSyntax); 5] = [
    ("weida", &WEIDA),
    ("mqtt", &MQTT),
    ("nats", &NATS),
    ("amqp", &AMQP),
    ("zmq", &ZEROMQ),
];

/// The values of [`SessionRef::adapter`](crate::SessionRef::adapter) that are restored from the
/// store.
pub const STORED_ADAPTERS: [&str; 7] = ["mqtt", "zmq", "nats", "amqp", "amqp091", "amqp10", "http"];
