//! The names of Kafka topics.

use weida_engine::{ReservedNames, TopicSyntax};

/// Kafka topics have no levels. By convention, `.` separates the parts of a name.
pub(crate) const KAFKA: TopicSyntax = TopicSyntax::new('.').refuse_empty().max_bytes(249);

/// What [`is_topic_name`] requires, for error messages.
pub(crate) const TOPIC_RULE: &str =
    "a Kafka topic has 1 to 249 of the characters a-z, A-Z, 0-9, `.`, `_` and `-`";

/// Returns whether Kafka allows a topic of this name.
pub(crate) fn is_topic_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !matches!(name, "" | "." | "..")
        && name.len() <= KAFKA.max_len()
        && name.bytes().all(is_allowed)
}

/// The topics that a route may write to only if its template spells them out.
pub(crate) const INTERNAL_TOPICS: ReservedNames = ReservedNames::new(&['.'], &["_*"]);
