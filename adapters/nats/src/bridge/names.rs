//! How NATS spells names, and which header names nobody may bring along. [nats 3] [gateway 8.3]

use std::sync::{Mutex, PoisonError};

use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{Captures, DropCause, Meta, ReservedNames, Route, Space, WEIDA};
use weida_core::Topic;

use crate::client::Target;
use crate::codec::Subject;

/// NATS subjects: tokens at `.`, wildcards `*` and final `>`, which wants one token at least; never empty.
///
/// An empty token is spelled `%%`; a space or control character is spelled by its code, so no name can end a line.
///
/// ```
/// use weida_bridge::WEIDA;
/// use weida_nats::NATS;
///
/// assert_eq!(WEIDA.name_to(&NATS, "plant.hall 7..temp")?, "plant.hall%207.%%.temp");
/// assert_eq!(NATS.name_to(&WEIDA, "a.%3E")?, "a.>");
/// # Ok::<(), weida_bridge::NameError>(())
/// ```
pub const NATS: Space = Space::new('.')
    .one("*")
    .rest(">")
    .rest_needs_one()
    .reserve(
        "\0\x01\x02\x03\x04\x05\x06\x07\x08\t\n\x0b\x0c\r\x0e\x0f\x10\x11\x12\x13\x14\x15\x16\x17\
         \x18\x19\x1a\x1b\x1c\x1d\x1e\x1f \x7f",
    )
    .reserve_whole(&["*", ">"])
    .refuse_empty()
    .spell_empty()
    .max_bytes((4 << 10) - 64);

/// Returns the subjects that a route to `target` publishes to only if it names them: the server's
/// APIs, inboxes, and the reply prefixes of service imports and superclusters.
#[must_use]
pub fn reserved_subjects(target: &Target, inbox_prefix: &Subject) -> ReservedNames {
    match target {
        Target::Subject | Target::Ask(_) | Target::Stream(_) => {
            ReservedNames::new(&['.'], &["$*", "_INBOX*", "_R_", "_GR_"])
                .with_configured(inbox_prefix.as_str())
        }
        // The name is a key, which cannot leave its bucket.
        Target::Put { .. } | Target::Get { .. } => ReservedNames::NONE,
    }
}

/// Most tokens of a subject that crosses.
const MAX_TOKENS: usize = 64;

/// The mark that is read on every input and may therefore stay.
pub(super) const VIA: &str = "Weida-Via";
/// The proved peer, as subscribers see it.
pub(super) const PEER: &str = "Weida-Peer";

/// Whether nobody at a broker may send this name: subscribers trust whoever writes it.
pub(super) fn is_forged(name: &str) -> bool {
    is_reserved(name, Toward::Weida)
}

/// The last name that one route mapped: sources publish to few subjects.
#[derive(Debug, Default)]
pub(super) struct LastName(Option<(Box<str>, Topic)>);

impl LastName {
    /// The weida topic of `subject`, by the route's template; `filter` is what its wildcards refer to.
    pub(super) fn map(
        &mut self,
        route: &Route,
        filter: &str,
        subject: &str,
        meta: &Meta,
    ) -> Result<Topic, DropCause> {
        if let Some((_, topic)) = self.0.as_ref().filter(|(known, _)| **known == *subject) {
            return Ok(topic.clone());
        }
        if subject.split('.').count() > MAX_TOKENS {
            return Err(DropCause::NameTooLong);
        }
        let captures = Captures::new(&NATS, filter, subject).meta(meta);
        let mapped = route.topic.render(&captures).map_err(|it| it.cause())?;
        let topic = Topic::new(mapped).map_err(|_| DropCause::NameTooLong)?;
        // What the name is made of besides the subject differs from message to message.
        let lasts = !route.topic.as_str().contains("{meta.");
        self.0 = lasts.then(|| (subject.into(), topic.clone()));
        Ok(topic)
    }
}

/// The last subject that one route wrote to: weida peers publish under few topics, too.
#[derive(Debug)]
pub(super) struct LastSubject {
    reserved: ReservedNames,
    last: Mutex<Option<(Topic, Subject)>>,
}

impl LastSubject {
    pub(super) fn new(target: &Target, inbox_prefix: &Subject) -> Self {
        Self {
            reserved: reserved_subjects(target, inbox_prefix),
            last: Mutex::default(),
        }
    }

    /// The subject of a message from weida, by the route's template; `filter` is what its wildcards refer to.
    pub(super) fn of(
        &self,
        route: &Route,
        filter: &str,
        topic: &Topic,
        meta: &Meta,
    ) -> Result<Subject, DropCause> {
        let last = || self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, subject)) = &*last()
            && known == topic
        {
            return Ok(subject.clone());
        }
        let captures = Captures::new(&WEIDA, filter, topic.as_str()).meta(meta);
        let name = route.destination_name(&captures, &self.reserved)?;
        // The space has spelled everything that could end the word; the codec looks again.
        let subject = Subject::parse(&name).map_err(|_| DropCause::BadName)?;
        if !route.topic.as_str().contains("{meta.") {
            *last() = Some((topic.clone(), subject.clone()));
        }
        Ok(subject)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::is_literal;

    /// The rows of the reconciled tables that have a NATS column, both ways. [reconciled 2]
    #[test]
    fn reconciled_2_golden_subjects() {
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
        for space in ["$JS", "$O", "_INBOX", "_INBOX_a", "_R_", "_GR_", "gw.in"] {
            let name = format!("{space}.x");
            assert_eq!(subjects.space_of(&name), Some(space));
            assert_eq!(keys.space_of(&name), None);
        }
    }

    proptest! {
        /// [nats 3] [nats 14]: whatever a weida peer calls its topic, nothing raw reaches the wire, and it comes back.
        #[test]
        fn nats_14_no_topic_can_inject_an_operation(
            topic in proptest::collection::vec(
                proptest::sample::select(vec!["a", ".", " ", "\r\n", "PUB x 0", "*", ">", "#", "%", "25", "\u{7f}", "\t", "\u{e4}"]),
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
    fn gateway_8_3_reserved_names_stay_out() {
        for name in [
            "Weida-Peer",
            "weida-via",
            "nats.subject",
            "Gateway.x",
            "mqtt.retain",
        ] {
            assert!(is_forged(name), "{name}");
        }
        for name in ["site", "Weida", "traceparent", "Nats-Msg-Id"] {
            assert!(!is_forged(name), "{name}");
        }
    }
}
