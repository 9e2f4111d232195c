//! Header names that only a gateway may set. They are removed from incoming messages.
//!
//! Names are matched by prefix, ignoring case and treating `_` as `-`.
//!
//! | Prefix | Content | From other protocols | From a weida peer |
//! | --- | --- | --- | --- |
//! | `weida-`, `x-weida-` | [identity](super::identity), loop marker, errors | removed | removed |
//! | `gateway.` | client details for weida peers | removed | removed |
//! | `mqtt.`, `amqp.`, `nats.`, `zmq.`, `kafka.` | protocol-specific fields | removed | kept |
//! | `weida.resent`, `weida.cloudevent` (whole names) | marks of a message | removed | kept |
//!
//! The loop marker (the list of gateways that a message has passed) is accepted from brokers and
//! authenticated weida peers, whose adapters extract it before they call [`is_reserved`]. It is
//! never accepted from other clients, which could use it to keep a message out of a route.

use super::headers::Headers;

/// The direction in which a message travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderDirection {
    /// From another protocol toward weida.
    Weida,
    /// From a weida peer toward another protocol.
    External,
}

/// The header that marks a dead letter with the path of its queue.
pub const QUEUE_HEADER: &str = "gateway.queue";
/// The header that marks a dead letter with the path of the durable subscription that gave it up.
pub const SUBSCRIPTION_HEADER: &str = "gateway.subscription";

/// The header with the `[[peer]]` name that the sender's key had when the message arrived.
pub const PEER_NAME_HEADER: &str = "gateway.peer-name";

/// The header with the query of a request's URL, which expressions read as `query`. It may contain
/// a secret, so a route removes it before the message reaches a destination.
pub const QUERY_HEADER: &str = "gateway.query";

/// The header that marks a resent value. Like a protocol-specific field, it is kept in the spool
/// and between gateways, and is neither accepted from nor written to other protocols.
pub(crate) const RESENT_HEADER: &str = "weida.resent";

/// The header that marks a [CloudEvent](super::cloud_events). It travels like [`RESENT_HEADER`].
pub(crate) const CLOUD_EVENT_HEADER: &str = "weida.cloudevent";

/// Prefixes that are reserved in both directions.
const GATEWAY_PREFIXES: [&str; 3] = ["weida-", "x-weida-", "gateway."];
/// Prefixes of protocol-specific fields.
const PROTOCOL_PREFIXES: [&str; 5] = ["mqtt.", "amqp.", "nats.", "zmq.", "kafka."];

/// The starts of the names in which brokers and proxies state a sender that they have verified.
const VERIFIED_NAMES: [&str; 15] = [
    // ActiveMQ Classic and Artemis.
    "JMSXUserID",
    "_AMQ_VALIDATED_USER",
    // nats-server, for a request from another account.
    "Nats-Request-Info",
    // Authenticating HTTP proxies.
    "Cf-Access-Authenticated-User",
    "Remote-Groups",
    "Remote-User",
    "Ssl-Client-",
    "X-Amzn-Oidc-",
    "X-Auth-Request-",
    "X-Authenticated-User",
    "X-Goog-Authenticated-User",
    "X-Ms-Client-Principal",
    "X-Remote-User",
    "X-Ssl-Client-",
    "X-WebAuth-",
];

/// Returns whether a header of this name must be removed from a message that travels in the given
/// direction.
///
/// ```
/// use weida_engine::message::reserved::{HeaderDirection, is_reserved};
///
/// assert!(is_reserved("gateway.principal", HeaderDirection::External));
/// assert!(is_reserved("mqtt.retain", HeaderDirection::Weida));
/// assert!(!is_reserved("mqtt.retain", HeaderDirection::External));
/// ```
#[must_use]
pub fn is_reserved(name: &str, direction: HeaderDirection) -> bool {
    starts_with_one_of(name, &GATEWAY_PREFIXES)
        || (direction == HeaderDirection::Weida && is_protocol_field(name))
}

/// Returns whether `name` is a protocol-specific field, which only that protocol's adapter
/// restores.
#[must_use]
pub fn is_protocol_field(name: &str) -> bool {
    starts_with_one_of(name, &PROTOCOL_PREFIXES)
        || matches!(name, RESENT_HEADER | CLOUD_EVENT_HEADER)
}

/// Removes every spelling of the headers that a receiver would take for a verified sender.
pub fn remove_verified_names(headers: &mut Headers) {
    if headers.iter().any(|(name, _)| is_verified_name(name)) {
        headers.retain(|name, _| !is_verified_name(name));
    }
}

/// Returns whether a receiver would take a header of this name for a verified sender.
#[must_use]
pub fn is_verified_name(name: &str) -> bool {
    // The gateway's own headers are the most frequent ones.
    if name.starts_with("gateway.") || PROTOCOL_PREFIXES.iter().any(|own| name.starts_with(own)) {
        return false;
    }
    let mut verified = VERIFIED_NAMES.iter();
    // CGI and PHP do not distinguish `_` and `.` from `-`.
    verified.any(|start| starts_with(name, start, b"_."))
}

fn starts_with_one_of(name: &str, prefixes: &[&str]) -> bool {
    prefixes
        .iter()
        .any(|prefix| starts_with(name, prefix, b"_"))
}

/// Returns whether `name` starts with `prefix`, ignoring case and treating `dashes` as `-`.
pub(super) fn starts_with(name: &str, prefix: &str, dashes: &[u8]) -> bool {
    let fold = |byte: u8| {
        if dashes.contains(&byte) {
            b'-'
        } else {
            byte.to_ascii_lowercase()
        }
    };
    let mut pairs = name.bytes().zip(prefix.bytes());
    name.len() >= prefix.len() && pairs.all(|(one, other)| fold(one) == fold(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_by_direction() {
        for name in [
            "weida-peer",
            "Weida-Peer",
            "X-WEIDA-via",
            "x_weida_peer",
            "WEIDA_PRINCIPAL",
            "weida-",
            "gateway.principal",
            "GATEWAY.x",
        ] {
            assert!(is_reserved(name, HeaderDirection::Weida), "{name}");
            assert!(is_reserved(name, HeaderDirection::External), "{name}");
        }
        for name in ["mqtt.retain", "AMQP.x", "nats.y", "Zmq.routing-id"] {
            assert!(is_reserved(name, HeaderDirection::Weida), "{name}");
            assert!(!is_reserved(name, HeaderDirection::External), "{name}");
        }
        for name in [
            "site",
            "weida",
            "weid\u{e4}-peer",
            "mqtt",
            "gateway",
            "x-other",
            "x-weida",
            "traceparent",
        ] {
            assert!(!is_reserved(name, HeaderDirection::Weida), "{name}");
            assert!(!is_reserved(name, HeaderDirection::External), "{name}");
        }
    }
}
