//! NATS subject syntax, reserved subjects and reserved header names.

use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{ReservedNames, TopicSyntax};

use crate::codec::Subject;
use crate::config::Target;

/// NATS subjects: non-empty, with tokens separated by `.`. The wildcard `*` matches one token, and
/// a final `>` matches one or more.
///
/// An empty token is escaped as `%%`. Spaces and control characters are percent-encoded, so that no
/// name can end a protocol line.
///
/// ```
/// use weida_engine::WEIDA;
/// use weida_nats::NATS;
///
/// assert_eq!(WEIDA.name_to(&NATS, "plant.hall 7..temp")?, "plant.hall%207.%%.temp");
/// assert_eq!(NATS.name_to(&WEIDA, "a.%3E")?, "a.>");
/// # Ok::<(), weida_engine::NameError>(())
/// ```
pub const NATS: TopicSyntax = weida_engine::message::names::syntax::NATS;

/// Returns the subjects that a route may publish to only if its subject template spells them out:
/// the server's APIs, inboxes, and the reply prefixes of service imports and superclusters.
pub(crate) fn reserved_subjects(target: &Target, inbox_prefix: &Subject) -> ReservedNames {
    match target {
        Target::Subject | Target::Request(_) | Target::Stream { .. } => {
            // Writing `$JS` or `$SYS` alone would open all APIs of the server to publishers.
            ReservedNames::new(&['.'], &["$*", "$JS.*", "$SYS.*", "_INBOX*", "_R_", "_GR_"])
                .with_configured(inbox_prefix.as_str())
        }
        // Keys are prefixed with the bucket's subject, so they cannot address a reserved subject.
        Target::Put { .. } | Target::Get { .. } => ReservedNames::NONE,
    }
}

/// The starts of the reply subjects that clients and servers use by default.
const STANDARD_INBOXES: [&str; 4] = ["_INBOX", "_R_.", "_GR_.", "$SYS._INBOX."];
/// The starts of the reply subjects that people commonly choose.
const COMMON_INBOXES: [&str; 5] = ["inbox", "INBOX", "reply", "replies", "response"];

/// Returns whether `subject` is an inbox, given a route's `reply_prefixes`. The common words do not
/// count, because the subject of an event may start with them too.
pub(super) fn is_inbox(subject: &[u8], reply_prefixes: &[String]) -> bool {
    let configured = reply_prefixes.iter().map(String::as_str);
    let configured = configured.filter(|prefix| !COMMON_INBOXES.contains(prefix));
    let mut prefixes = configured.chain(STANDARD_INBOXES);
    prefixes.any(|prefix| subject.starts_with(prefix.as_bytes()))
}

/// Returns the starts of the reply subjects that clients and servers use by default, of those that
/// people commonly choose, and of the gateway's own.
pub(crate) fn inbox_prefixes(own: &Subject) -> Vec<String> {
    let standard = STANDARD_INBOXES.map(String::from);
    let common = COMMON_INBOXES.map(String::from);
    [&standard[..], &common, &[format!("{own}.")]].concat()
}

/// The loop-prevention marker, which is read from every incoming message.
pub(super) const VIA: &str = "Weida-Via";
/// The authenticated weida peer that sent a message.
pub(super) const PEER: &str = "Weida-Peer";

/// Returns whether only a gateway may set this header, because subscribers trust its value.
pub(super) fn is_gateway_only(name: &str) -> bool {
    is_reserved(name, HeaderDirection::Weida)
}

/// The starts of the header names that a server acts on or vouches for, after `Nats-`.
const SERVER_COMMANDS: [&str; 16] = [
    "Batch-",
    "Counter-",
    "Expected-",
    "Incr",
    "Marker-",
    "Msg-Id",
    "No-Expire",
    "Pin-",
    "Request-Info",
    "Required-",
    "Rollup",
    "Schedule",
    "Server-",
    "Stream-Source",
    "Trace-",
    "TTL",
];

fn strip_prefix_ignore_case<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (head, rest) = name.split_at_checked(prefix.len())?;
    head.eq_ignore_ascii_case(prefix).then_some(rest)
}

/// Returns whether a header name is in the namespace that NATS reserves.
pub(super) fn has_nats_prefix(name: &str) -> bool {
    strip_prefix_ignore_case(name, "Nats-").is_some()
}

/// Returns whether a header is a known command to the server.
pub(super) fn is_server_command(name: &str) -> bool {
    strip_prefix_ignore_case(name, "Nats-").is_some_and(|rest| {
        let mut commands = SERVER_COMMANDS.iter();
        commands.any(|command| strip_prefix_ignore_case(rest, command).is_some())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weida_engine::WEIDA;

    use super::*;
    use crate::codec::is_literal;

    #[test]
    fn subject_mapping_round_trips() {
        for (nats, weida) in [
            ("a.b.c", "a.b.c"),
            ("a.b*c", "a.b*c"),
            ("a.%2E", "a.%2E"),
            ("a.%2A", "a.%2A"),
            ("a.%2Ax", "a.%2Ax"),
            ("a.%20b", "a. b"),
            ("a.%%.b", "a..b"),
            ("%%", ""),
            ("a.%25%.b", "a.%%.b"),
            ("a.%2525%", "a.%25%"),
            ("a.#", "a.%23"),
            ("a./x", "a./x"),
            ("a.%2e", "a.%2e"),
            ("a.%252E", "a.%252E"),
            ("a.%3E", "a.>"),
            ("a.%253E", "a.%3E"),
        ] {
            assert_eq!(NATS.name_to(&WEIDA, nats).as_deref(), Ok(weida), "{nats}");
            assert_eq!(WEIDA.name_to(&NATS, weida).as_deref(), Ok(nats), "{weida}");
        }
    }

    #[test]
    fn system_and_reply_subjects_are_reserved_except_as_bucket_keys() {
        let inbox = Subject::parse("gw.in").unwrap();
        let subjects = reserved_subjects(&Target::Subject, &inbox);
        let keys = reserved_subjects(&Target::Put { bucket: "b".into() }, &inbox);
        for namespace in [
            "$JS.API", "$SYS.REQ", "$O", "_INBOX", "_INBOX_a", "_R_", "_GR_", "gw.in",
        ] {
            let name = format!("{namespace}.x");
            assert_eq!(subjects.namespace_of(&name), Some(namespace));
            assert_eq!(keys.namespace_of(&name), None);
        }
    }

    proptest! {
        /// Every weida topic maps to a literal subject, and back.
        #[test]
        fn no_topic_can_inject_an_operation(
            topic in proptest::collection::vec(
                proptest::sample::select(vec![
                    "a", ".", " ", "\r\n", "PUB x 0", "*", ">", "#",
                    "%", "25", "\u{7f}", "\t", "\u{e4}",
                ]),
                0..12,
            ),
        ) {
            let topic = topic.concat();
            let Ok(subject) = WEIDA.name_to(&NATS, &topic) else { return Ok(()) };
            prop_assert!(Subject::parse(&subject).is_ok(), "{subject:?}");
            prop_assert!(is_literal(&subject), "{subject:?}");
            if WEIDA.is_canonical(&topic) {
                prop_assert_eq!(NATS.name_to(&WEIDA, &subject), Ok(topic));
            }
        }
    }

    #[test]
    fn reserved_header_names_are_recognized() {
        for name in [
            "Weida-Peer",
            "weida-via",
            "nats.subject",
            "Gateway.x",
            "mqtt.retain",
        ] {
            assert!(is_gateway_only(name), "{name}");
        }
        for name in ["site", "Weida", "traceparent", "Nats-Msg-Id"] {
            assert!(!is_gateway_only(name), "{name}");
        }
    }
}
