//! Property tests that compare the filter matcher with a naive recursive implementation.

use proptest::prelude::*;
use weida_core::filter;

/// Reference implementation of filter matching.
fn naive(topic: &[&str], filter: &[&str]) -> bool {
    match (filter.split_first(), topic.split_first()) {
        (Some((&"#", [])), _) => true,
        (None, None) => true,
        (Some((&"*", filter)), Some((_, topic))) => naive(topic, filter),
        (Some((pattern, filter)), Some((segment, topic))) => {
            pattern == segment && naive(topic, filter)
        }
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// Compiles `pattern` once. A plain string as a strategy compiles it for every value.
fn regex(pattern: &str) -> impl Strategy<Value = String> + use<> {
    proptest::string::string_regex(pattern).expect("the pattern is valid")
}

fn segments() -> impl Strategy<Value = String> {
    proptest::collection::vec(regex("(a|b|ab||Ä)"), 1..6).prop_map(|segments| segments.join("."))
}

fn filters() -> impl Strategy<Value = String> {
    (
        proptest::collection::vec(regex("(a|b|ab||\\*)"), 0..6),
        any::<bool>(),
    )
        .prop_map(|(mut segments, rest)| {
            if rest {
                segments.push("#".into());
            }
            segments.join(".")
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn matcher_agrees_with_the_naive_one(topic in segments(), filter in filters()) {
        prop_assert_eq!(filter::validate(&filter), Ok(()));
        let topic_segments: Vec<_> = topic.split('.').collect();
        let filter_segments: Vec<_> = filter.split('.').collect();
        let expected = filter.is_empty() || naive(&topic_segments, &filter_segments);
        prop_assert_eq!(filter::matches(&topic, &filter), expected);
    }

    #[test]
    fn filter_without_wildcards_is_equality(topic in segments(), filter in segments()) {
        prop_assume!(!filter.is_empty());
        prop_assert_eq!(filter::matches(&topic, &filter), topic == filter);
    }

    #[test]
    fn arbitrary_input_never_panics(topic in regex(".{0,40}"), filter in regex("[*#.a-c]{0,40}")) {
        let is_valid = filter.split('.').enumerate().all(|(index, segment)| {
            segment == "*"
                || (segment == "#" && index + 1 == filter.split('.').count())
                || !segment.contains(['*', '#'])
        });
        prop_assert_eq!(filter::validate(&filter).is_ok(), is_valid);
        let _: bool = filter::matches(&topic, &filter);
    }
}
