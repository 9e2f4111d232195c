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

/// Returns whether an entry of `from.topic` is a pattern.
pub(crate) fn is_pattern(entry: &str) -> bool {
    entry.contains('*')
}

/// Returns whether an entry of `from.topic` selects the topic `name`. A `*` stands for any
/// characters, but not for the `_` with which internal topics start.
pub(crate) fn selects(entry: &str, name: &str) -> bool {
    let Some((prefix, rest)) = entry.split_once('*') else {
        return entry == name;
    };
    if prefix.is_empty() && name.starts_with('_') {
        return false;
    }
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(prefix);
    let between = between.and_then(|rest| rest.strip_suffix(suffix));
    let mut parts = middle.split('*');
    let matched =
        between.and_then(|text| parts.try_fold(text, |text, part| Some(text.split_once(part)?.1)));
    matched.is_some()
}

/// The topics that a route may write to only if its template spells them out.
pub(crate) const INTERNAL_TOPICS: ReservedNames = ReservedNames::new(&['.'], &["_*"]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_stands_for_any_characters_but_selects_no_internal_topic() {
        for (entry, name, expected) in [
            ("orders", "orders", true),
            ("orders", "orders.eu", false),
            ("orders.*", "orders.eu.new", true),
            ("orders.*", "orders-eu", false),
            ("*.eu.*", "orders.eu.new", true),
            ("*.eu.*", "orders.us.new", false),
            ("ab*ba", "aba", false),
            ("*", "orders", true),
            ("*", "__consumer_offsets", false),
            ("_*", "_schemas", true),
        ] {
            assert_eq!(selects(entry, name), expected, "{entry} {name}");
        }
    }
}
