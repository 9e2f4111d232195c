//! Subject wildcards: `*` matches one token, and a final `>` matches one or more.

use weida_engine::message::names::syntax::NATS;

/// Returns whether `subject` can be published to: it has no empty token and no wildcard.
///
/// ```
/// use weida_nats::codec::is_literal;
///
/// assert!(is_literal("a.b*c.%2A"));
/// assert!(!is_literal("a..b") && !is_literal("a.*") && !is_literal("a.>"));
/// ```
#[must_use]
pub fn is_literal(subject: &str) -> bool {
    subject
        .split('.')
        .all(|token| !matches!(token, "" | "*" | ">"))
}

/// Returns whether `subject` can be subscribed to: it has no empty token, and `>` only at the end.
#[must_use]
pub fn is_filter(subject: &str) -> bool {
    let mut tokens = subject.split('.').peekable();
    while let Some(token) = tokens.next() {
        if token.is_empty() || (token == ">" && tokens.peek().is_some()) {
            return false;
        }
    }
    true
}

/// Returns whether `filter` matches `subject`.
///
/// ```
/// use weida_nats::codec::matches;
///
/// assert!(matches("a.>", "a.b.c") && !matches("a.>", "a"));
/// assert!(matches("a.*", "a.b") && !matches("a.*", "a.b.c"));
/// ```
#[must_use]
pub fn matches(filter: &str, subject: &str) -> bool {
    const { NATS.rules() }.matches(filter, subject)
}

/// Returns whether `outer` matches every subject that `inner` matches.
#[must_use]
pub fn covers(outer: &str, inner: &str) -> bool {
    NATS.rules().contains(outer, inner)
}

/// Returns whether some subject matches both filters.
#[must_use]
pub fn overlap(one: &str, other: &str) -> bool {
    NATS.rules().overlap(one, other)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn literals_and_filters_are_validated() {
        for (subject, literal, filter) in [
            ("a.b", true, true),
            ("a.b*c.x>", true, true),
            ("a.*.c", false, true),
            ("a.>", false, true),
            (">", false, true),
            ("a.>.b", false, false),
            ("a..b", false, false),
            (".a", false, false),
            ("a.", false, false),
            ("", false, false),
        ] {
            assert_eq!(
                (is_literal(subject), is_filter(subject)),
                (literal, filter),
                "{subject:?}"
            );
        }
    }

    #[test]
    fn filters_overlap_if_a_subject_matches_both() {
        for (one, other, both) in [
            ("a.>", "a.b", true),
            ("a.>", "a", false),
            (">", "$JS.API.>", true),
            ("*.b", "$JS.API.>", false),
            ("*.>", "$JS.API.>", true),
            ("a.*.c", "a.b.*", true),
            ("a.b", "a.c", false),
        ] {
            assert_eq!(overlap(one, other), both, "{one} {other}");
            assert_eq!(overlap(other, one), both, "{other} {one}");
        }
    }

    fn tokens(choice: &'static [&'static str]) -> impl Strategy<Value = String> {
        proptest::collection::vec(proptest::sample::select(choice), 1..5)
            .prop_map(|tokens| tokens.join("."))
    }

    proptest! {
        #[test]
        fn overlap_and_covers_agree_with_matches(
            one in tokens(&["a", "b", "*", ">"]),
            other in tokens(&["a", "b", "*", ">"]),
            subject in tokens(&["a", "b", "c"]),
        ) {
            prop_assume!(is_filter(&one) && is_filter(&other));
            if matches(&one, &subject) && matches(&other, &subject) {
                prop_assert!(overlap(&one, &other));
            }
            if covers(&one, &other) && matches(&other, &subject) {
                prop_assert!(matches(&one, &subject));
            }
        }
    }
}
