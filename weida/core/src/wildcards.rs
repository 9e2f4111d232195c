//! Matching and comparison of filters, for any syntax with whole-segment wildcards.
//!
//! Each function makes a single pass without backtracking or allocation, so an untrusted filter
//! cannot make it expensive.

/// The wildcard rules of a filter syntax, such as that of weida, MQTT or NATS.
///
/// Filters are not validated. A wildcard that shares its segment with other bytes is literal text.
/// If the multi-level wildcard is not the last segment, [`matches`](Self::matches) also treats it
/// as literal text, and the other methods ignore what follows it.
///
/// ```
/// use weida_core::filter::WILDCARDS;
///
/// assert!(WILDCARDS.matches("px.*", "px.eur"));
/// assert!(WILDCARDS.contains("px.#", "px.*"));
/// assert!(WILDCARDS.overlap("px.*", "*.eur"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wildcards {
    /// The byte between segments.
    pub separator: u8,
    /// The wildcard that matches exactly one segment, also an empty one.
    pub single_level: Option<&'static str>,
    /// The final wildcard that matches all remaining segments.
    pub multi_level: Option<&'static str>,
    /// Whether the multi-level wildcard also matches no segment, so that `a.#` matches `a`.
    pub multi_level_matches_parent: bool,
    /// Whether a leading wildcard skips the names that start with `$` (`[MQTT-4.7.2-1]`).
    pub skips_dollar: bool,
}

/// One segment of a filter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Segment<'a> {
    Literal(&'a [u8]),
    SingleLevel,
    MultiLevel,
}

impl Wildcards {
    /// Returns whether `filter` matches `name`. Wildcard characters in the name are literal text.
    // This runs for each message. Inlining lets the compiler specialize it for constant rules.
    #[inline(always)]
    pub fn matches(&self, filter: impl AsRef<[u8]>, name: impl AsRef<[u8]>) -> bool {
        let mut filter = filter.as_ref();
        let mut name = name.as_ref();
        if self.skips(filter, name) {
            return false;
        }
        // Each turn takes one segment from both, and then their separators.
        loop {
            if self.is_multi_level(filter) {
                return true;
            }
            if let Some(rest) = self.strip_single_level(filter) {
                let end = name.iter().position(|byte| *byte == self.separator);
                filter = rest;
                name = &name[end.unwrap_or(name.len())..];
            }
            // Comparing byte by byte is twice as fast as splitting into segments first.
            loop {
                match (filter, name) {
                    ([expected, filter_rest @ ..], [byte, name_rest @ ..]) if expected == byte => {
                        filter = filter_rest;
                        name = name_rest;
                        if *byte == self.separator {
                            break;
                        }
                    }
                    ([], []) => return true,
                    ([next, rest @ ..], []) if *next == self.separator => {
                        return self.multi_level_matches_parent && self.is_multi_level(rest);
                    }
                    _ => return false,
                }
            }
        }
    }

    /// Returns whether `outer` matches every name that `inner` matches, segment by segment.
    pub fn contains(&self, outer: impl AsRef<[u8]>, inner: impl AsRef<[u8]>) -> bool {
        if self.skips(outer.as_ref(), inner.as_ref()) {
            return false;
        }
        let mut outer = self.segments(outer.as_ref());
        let mut inner = self.segments(inner.as_ref());
        loop {
            match (outer.next(), inner.next()) {
                (Some(Segment::MultiLevel), None) => return self.multi_level_matches_parent,
                (Some(Segment::MultiLevel), Some(_)) | (None, None) => return true,
                (Some(Segment::SingleLevel), Some(Segment::Literal(_))) => {}
                (wide, narrow) if wide == narrow => {}
                _ => return false,
            }
        }
    }

    /// Returns whether some name matches both filters.
    pub fn overlap(&self, one: impl AsRef<[u8]>, other: impl AsRef<[u8]>) -> bool {
        if self.skips(one.as_ref(), other.as_ref()) || self.skips(other.as_ref(), one.as_ref()) {
            return false;
        }
        let mut one = self.segments(one.as_ref());
        let mut other = self.segments(other.as_ref());
        loop {
            match (one.next(), other.next()) {
                (Some(Segment::MultiLevel), next) | (next, Some(Segment::MultiLevel)) => {
                    return next.is_some() || self.multi_level_matches_parent;
                }
                (None, None) => return true,
                (Some(Segment::SingleLevel), Some(_)) | (Some(_), Some(Segment::SingleLevel)) => {}
                (left, right) if left == right => {}
                _ => return false,
            }
        }
    }

    /// Returns whether `name` starts with `$`, and a leading wildcard of `filter` skips it.
    #[inline]
    fn skips(&self, filter: &[u8], name: &[u8]) -> bool {
        self.skips_dollar
            && name.starts_with(b"$")
            && (self.is_multi_level(filter) || self.strip_single_level(filter).is_some())
    }

    #[inline]
    fn is_multi_level(&self, text: &[u8]) -> bool {
        self.multi_level.map(str::as_bytes) == Some(text)
    }

    /// Returns what follows the first segment of `filter`, if that is the single-level wildcard.
    #[inline]
    fn strip_single_level<'a>(&self, filter: &'a [u8]) -> Option<&'a [u8]> {
        let rest = filter.strip_prefix(self.single_level?.as_bytes())?;
        let is_whole = rest.first().is_none_or(|next| *next == self.separator);
        is_whole.then_some(rest)
    }

    fn segments<'a>(&self, filter: &'a [u8]) -> impl Iterator<Item = Segment<'a>> {
        filter.split(|byte| *byte == self.separator).map(|text| {
            if self.is_multi_level(text) {
                Segment::MultiLevel
            } else if self.strip_single_level(text).is_some() {
                Segment::SingleLevel
            } else {
                Segment::Literal(text)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::WILDCARDS;

    const LIKE_NATS: Wildcards = Wildcards {
        multi_level_matches_parent: false,
        ..WILDCARDS
    };
    const LIKE_MQTT: Wildcards = Wildcards {
        skips_dollar: true,
        ..WILDCARDS
    };

    /// Returns every text of one to `max_segments` of these segments.
    fn texts(segments: &[&str], max_segments: usize) -> Vec<String> {
        let mut all = Vec::from_iter(segments.iter().map(ToString::to_string));
        if max_segments > 1 {
            for rest in texts(segments, max_segments - 1) {
                all.extend(segments.iter().map(|first| format!("{first}.{rest}")));
            }
        }
        all
    }

    #[test]
    fn rules_decide_on_parents_and_dollar_names() {
        for (filter, name, expected) in [
            ("a.#", "a", [true, false, true]),
            ("*.#", "a", [true, false, true]),
            ("a.#", "a.", [true; 3]),
            ("#", "$SYS.a", [true, true, false]),
            ("*.a", "$SYS.a", [true, true, false]),
            ("$SYS.#", "$SYS.a", [true; 3]),
            ("a.*", "a.$b", [true; 3]),
        ] {
            let all_rules = [WILDCARDS, LIKE_NATS, LIKE_MQTT];
            let results = all_rules.map(|rules| rules.matches(filter, name));
            assert_eq!(results, expected, "{filter} {name}");
        }
    }

    #[test]
    fn misplaced_wildcards_are_literal_text() {
        for filter in ["a*", "*a", "a#", "#a", "#.a", "a.**"] {
            assert!(WILDCARDS.matches(filter, filter), "{filter}");
            for name in ["a", "ab", "ba", "b.a", "a.b"] {
                assert!(!WILDCARDS.matches(filter, name), "{filter} {name}");
            }
        }
    }

    #[test]
    fn comparisons_agree_with_the_names_that_match() {
        let names = texts(&["a", "ab", "", "$"], 4);
        let mut filters = texts(&["a", "", "$", "*", "#"], 3);
        filters.retain(|filter| !filter.contains("#."));
        for rules in [WILDCARDS, LIKE_NATS, LIKE_MQTT] {
            let matched_by = |filter| {
                let results = names.iter().map(|name| rules.matches(filter, name));
                (filter, Vec::from_iter(results))
            };
            let results = Vec::from_iter(filters.iter().map(matched_by));
            for (one, by_one) in &results {
                for (other, by_other) in &results {
                    let pairs = || by_one.iter().zip(by_other);
                    let overlap = pairs().any(|pair| pair == (&true, &true));
                    assert_eq!(rules.overlap(one, other), overlap, "{one} {other}");
                    // Every name has a first segment, which a comparison by segments does not see.
                    if (one.as_str(), other.as_str()) != ("*.#", "#") {
                        let contains = pairs().all(|pair| pair != (&false, &true));
                        assert_eq!(rules.contains(one, other), contains, "{one} {other}");
                    }
                }
            }
        }
    }
}
