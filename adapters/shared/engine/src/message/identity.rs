//! The headers that name a message's sender.
//!
//! Receivers trust these headers, so they hold only what this gateway knows itself. Every sink
//! other than weida writes [`identity_headers`], and leaves out all [reserved](super::reserved)
//! headers of the message. Every message and reply passes
//! [`remove_verified_names`](super::reserved::remove_verified_names).
//!
//! | Header | Content |
//! | --- | --- |
//! | `weida-peer`, `weida-peer-name` | the key that a weida peer proved, and its `[[peer]]` name |
//! | `weida-principal`, `weida-client-id` | the login of a listener's client, and the ID that it chose |
//! | `weida-user-id` | the `user-id` of a message from an AMQP broker |
//! | `weida-queue`, `weida-subscription` | the weida queue that gave up a dead letter |

use std::borrow::Cow;

use crate::message::envelope::Envelope;
use crate::message::reserved::{PEER_NAME_HEADER, QUEUE_HEADER, SUBSCRIPTION_HEADER, starts_with};

/// The principal of a client of this gateway, on a route with `add_client_headers`.
pub const PRINCIPAL_HEADER: &str = "gateway.principal";
/// The headers that hold a client's own name for itself.
pub const CLIENT_ID_HEADERS: [&str; 3] = ["mqtt.client-id", "amqp.container-id", "zmq.routing-id"];
/// The `user-id` of a message from an AMQP broker, on a route with `add_client_headers`.
pub const USER_ID_HEADER: &str = "amqp.user-id";

/// How a protocol spells the gateway's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spelling {
    /// `weida-peer`.
    Lower,
    /// `Weida-Peer`.
    Title,
    /// `x-weida-peer`.
    Extension,
}

impl Spelling {
    /// Chooses between the forms `x-weida-name` and `Weida-Name`, or shortens the first.
    fn of(self, extension: &'static str, title: &'static str) -> &'static str {
        match self {
            Self::Lower => &extension["x-".len()..],
            Self::Title => title,
            Self::Extension => extension,
        }
    }
}

/// Returns the names and values of the identity headers that a sink adds to a message.
///
/// What a weida peer states about earlier senders is not among them.
pub fn identity_headers(
    envelope: &Envelope,
    spelling: Spelling,
) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
    let headers = &envelope.headers;
    let known = headers.iter().filter_map(move |(name, value)| {
        let name = match name {
            PEER_NAME_HEADER => spelling.of("x-weida-peer-name", "Weida-Peer-Name"),
            PRINCIPAL_HEADER => spelling.of("x-weida-principal", "Weida-Principal"),
            USER_ID_HEADER => spelling.of("x-weida-user-id", "Weida-User-Id"),
            QUEUE_HEADER => spelling.of("x-weida-queue", "Weida-Queue"),
            SUBSCRIPTION_HEADER => spelling.of("x-weida-subscription", "Weida-Subscription"),
            // A weida peer can send a client ID, but not a principal.
            _ if CLIENT_ID_HEADERS.contains(&name) && headers.get(PRINCIPAL_HEADER).is_some() => {
                spelling.of("x-weida-client-id", "Weida-Client-Id")
            }
            _ => return None,
        };
        Some((name, Cow::Borrowed(value)))
    });
    let peer = envelope.peer_text();
    let peer = peer.map(|peer| (spelling.of("x-weida-peer", "Weida-Peer"), peer));
    peer.into_iter().chain(known)
}

/// Returns whether `name` is a protocol-specific field in which a broker of this gateway has stated
/// the sender. A sink may restore such a field, so it is not accepted from a weida peer.
#[must_use]
pub fn is_verified_field(name: &str) -> bool {
    name == USER_ID_HEADER || starts_with(name, "nats.command.Nats-Request-Info", b"")
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::Topic;
    use crate::message::reserved::remove_verified_names;

    fn message(names: &[&str]) -> Envelope {
        let mut envelope = Envelope::new(Topic::default(), "".into(), Instant::now());
        for name in names {
            envelope.headers.push(name, "x").unwrap();
        }
        envelope
    }

    fn written(envelope: &Envelope, spelling: Spelling) -> Vec<&'static str> {
        let headers = identity_headers(envelope, spelling);
        headers.map(|(name, _)| name).collect()
    }

    #[test]
    fn client_is_named_in_each_spelling() {
        let envelope = message(&[PRINCIPAL_HEADER, "mqtt.client-id", "site"]);
        for (spelling, expected) in [
            (Spelling::Lower, ["weida-principal", "weida-client-id"]),
            (Spelling::Title, ["Weida-Principal", "Weida-Client-Id"]),
            (
                Spelling::Extension,
                ["x-weida-principal", "x-weida-client-id"],
            ),
        ] {
            assert_eq!(written(&envelope, spelling), expected);
        }
    }

    #[test]
    fn claims_of_a_peer_are_not_written() {
        let mut envelope = message(&[
            "gateway.forwarded-principal",
            "gateway.forwarded-by",
            "gateway.original-topic",
            "gateway.producer-sequence",
            "mqtt.client-id",
        ]);
        envelope.stored_peer_id = Some("sha256:ab".into());
        assert_eq!(written(&envelope, Spelling::Lower), ["weida-peer"]);
    }

    #[test]
    fn verified_names_are_removed_in_every_spelling() {
        let forged = [
            "JMSXUserID",
            "jmsxuserid",
            "_AMQ_VALIDATED_USER",
            "nats-request-info",
            "REMOTE_USER",
            "x.webauth.user",
        ];
        let mut envelope = message(&[&forged[..], &["JMSXGroupID", "user"]].concat());
        remove_verified_names(&mut envelope.headers);
        assert_eq!(envelope.headers, message(&["JMSXGroupID", "user"]).headers);
    }
}
