//! An index that finds the filters matching a topic without scanning unrelated ones.
//!
//! - A filter without wildcards needs one lookup.
//! - A filter with wildcards is indexed by its *literal prefix*, the segments before the first
//!   wildcard. A topic with n segments has at most n + 1 prefixes, and only prefix lengths in use
//!   are looked up.
//! - A filter that starts with wildcards is indexed by its first literal segment and that segment's
//!   position.
//!
//! Only the filters found this way are matched in full. Memory use is linear in the size of the
//! filters, whatever their shape.

use std::collections::HashMap;

use weida_core::Filter;
use weida_core::filter::{ONE_SEGMENT, REST, SEPARATOR};

/// One subscriber's entry for a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FilterEntry {
    /// The subscriber's index in the path's member table.
    pub(super) member: u32,
    /// Whether the application declined copies for this filter.
    pub(super) declined: bool,
}

type Entries = Vec<FilterEntry>;
type Patterns = HashMap<Filter, Entries>;

/// Maps topics to the subscribers with matching filters.
#[derive(Default)]
pub(super) struct FilterIndex {
    /// Filters without wildcards.
    exact: HashMap<Filter, Entries>,
    /// Filters that consist only of wildcards, and the empty filter. At most two exist per length.
    unprefixed: Patterns,
    /// Filters that start with wildcards. Index n - 1 holds those with n leading wildcards, keyed
    /// by the first literal segment.
    after_wildcards: Vec<HashMap<Box<str>, Patterns>>,
    /// Filters with wildcards, by literal prefix.
    prefixed: HashMap<Box<str>, Patterns>,
    /// Index n holds the number of keys in `prefixed` that have n + 1 segments.
    prefix_counts: Vec<u32>,
}

/// The part of the index in which a filter is stored.
enum Shape<'a> {
    Exact,
    Unprefixed,
    /// The first literal segment and the number of wildcards before it.
    AfterWildcards(&'a str, usize),
    /// The literal prefix and its number of segments.
    Prefixed(&'a str, usize),
}

impl FilterIndex {
    /// Adds `entry` to `filter`. The subscriber must not have this filter yet.
    pub(super) fn insert(&mut self, filter: &Filter, entry: FilterEntry) {
        let patterns = match shape(filter) {
            Shape::Exact => &mut self.exact,
            Shape::Unprefixed => &mut self.unprefixed,
            Shape::AfterWildcards(literal, wildcards) => {
                if self.after_wildcards.len() < wildcards {
                    self.after_wildcards.resize_with(wildcards, HashMap::new);
                }
                let literals = &mut self.after_wildcards[wildcards - 1];
                literals.entry(literal.into()).or_default()
            }
            Shape::Prefixed(prefix, segments) => {
                if !self.prefixed.contains_key(prefix) {
                    if self.prefix_counts.len() < segments {
                        self.prefix_counts.resize(segments, 0);
                    }
                    self.prefix_counts[segments - 1] += 1;
                }
                self.prefixed.entry(prefix.into()).or_default()
            }
        };
        patterns.entry(filter.clone()).or_default().push(entry);
    }

    /// Removes `member` from `filter`.
    pub(super) fn remove(&mut self, filter: &Filter, member: u32) {
        match shape(filter) {
            Shape::Exact => remove_member(&mut self.exact, filter, member),
            Shape::Unprefixed => remove_member(&mut self.unprefixed, filter, member),
            Shape::AfterWildcards(literal, wildcards) => {
                let Some(literals) = self.after_wildcards.get_mut(wildcards - 1) else {
                    return;
                };
                let Some(patterns) = literals.get_mut(literal) else {
                    return;
                };
                remove_member(patterns, filter, member);
                if patterns.is_empty() {
                    literals.remove(literal);
                }
                while self.after_wildcards.last().is_some_and(HashMap::is_empty) {
                    self.after_wildcards.pop();
                }
            }
            Shape::Prefixed(prefix, segments) => {
                let Some(patterns) = self.prefixed.get_mut(prefix) else {
                    return;
                };
                remove_member(patterns, filter, member);
                if patterns.is_empty() {
                    self.prefixed.remove(prefix);
                    self.prefix_counts[segments - 1] -= 1;
                }
            }
        }
    }

    /// Updates the admission result of `member` for `filter`.
    pub(super) fn set_declined(&mut self, filter: &Filter, member: u32, declined: bool) {
        let patterns = match shape(filter) {
            Shape::Exact => Some(&mut self.exact),
            Shape::Unprefixed => Some(&mut self.unprefixed),
            Shape::AfterWildcards(literal, wildcards) => {
                let literals = self.after_wildcards.get_mut(wildcards - 1);
                literals.and_then(|literals| literals.get_mut(literal))
            }
            Shape::Prefixed(prefix, _) => self.prefixed.get_mut(prefix),
        };
        let entries = patterns.and_then(|patterns| patterns.get_mut(filter));
        for entry in entries.into_iter().flatten() {
            if entry.member == member {
                entry.declined = declined;
            }
        }
    }

    /// Calls `visit` for every entry whose filter matches `topic`, once per matching filter.
    pub(super) fn visit(&self, topic: &str, mut visit: impl FnMut(FilterEntry)) {
        let mut visit_entries = |entries: &Entries| entries.iter().copied().for_each(&mut visit);
        if let Some(entries) = self.exact.get(topic) {
            visit_entries(entries);
        }
        for (filter, entries) in &self.unprefixed {
            if filter.matches(topic) {
                visit_entries(entries);
            }
        }
        // The first segment is matched by a wildcard.
        for (literals, segment) in self
            .after_wildcards
            .iter()
            .zip(topic.split(SEPARATOR).skip(1))
        {
            for (filter, entries) in literals.get(segment).into_iter().flatten() {
                if filter.matches(topic) {
                    visit_entries(entries);
                }
            }
        }
        if self.prefixed.is_empty() {
            return;
        }
        let ends = topic.match_indices(SEPARATOR).map(|(position, _)| position);
        for (count, end) in self.prefix_counts.iter().zip(ends.chain([topic.len()])) {
            if *count == 0 {
                continue;
            }
            for (filter, entries) in self.prefixed.get(&topic[..end]).into_iter().flatten() {
                if filter.matches(topic) {
                    visit_entries(entries);
                }
            }
        }
    }
}

fn remove_member(patterns: &mut Patterns, filter: &Filter, member: u32) {
    let Some(entries) = patterns.get_mut(filter) else {
        return;
    };
    if let Some(position) = entries.iter().position(|entry| entry.member == member) {
        entries.swap_remove(position);
    }
    if entries.is_empty() {
        patterns.remove(filter);
    }
}

fn shape(filter: &Filter) -> Shape<'_> {
    if filter.is_empty() {
        return Shape::Unprefixed; // matches everything, like `#`
    }
    let mut end = 0;
    for (segments, segment) in filter.split(SEPARATOR).enumerate() {
        if segment == ONE_SEGMENT || segment == REST {
            return match segments {
                0 => leading_wildcard_shape(filter),
                // Exclude the separator before the wildcard.
                _ => Shape::Prefixed(&filter[..end - SEPARATOR.len_utf8()], segments),
            };
        }
        end += segment.len() + SEPARATOR.len_utf8();
    }
    Shape::Exact
}

/// Classifies a filter that starts with a wildcard.
fn leading_wildcard_shape(filter: &Filter) -> Shape<'_> {
    let mut segments = filter.split(SEPARATOR).enumerate();
    match segments.find(|(_, segment)| *segment != ONE_SEGMENT && *segment != REST) {
        Some((wildcards, literal)) => Shape::AfterWildcards(literal, wildcards),
        None => Shape::Unprefixed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filter(text: &str) -> Filter {
        text.parse().unwrap()
    }

    fn entry(member: u32) -> FilterEntry {
        FilterEntry {
            member,
            declined: false,
        }
    }

    fn matching(index: &FilterIndex, topic: &str) -> Vec<u32> {
        let mut members = Vec::new();
        index.visit(topic, |entry| members.push(entry.member));
        members.sort_unstable();
        members
    }

    #[test]
    fn filters_of_every_shape_are_found() {
        let filters = [
            "", "#", "*", "*.#", "px.*", "px.#", "px.", "a.b", "a.*.c", ".*", "*.eur", "*.",
            "*.*.x", "*.b.#",
        ];
        let mut index = FilterIndex::default();
        for (member, text) in (0..).zip(filters) {
            index.insert(&filter(text), entry(member));
        }
        for topic in [
            "", "px", "px.", "px.eur", "px.eur.x", "a.b", "a.b.c", "a..c", ".", ".x", "q", "..",
        ] {
            let expected: Vec<u32> = (0..)
                .zip(filters)
                .filter(|(_, text)| filter(text).matches(topic))
                .map(|(member, _)| member)
                .collect();
            assert_eq!(matching(&index, topic), expected, "{topic:?}");
        }
    }

    #[test]
    fn removing_all_filters_empties_the_index() {
        let mut index = FilterIndex::default();
        for text in ["", "a.b", "a.*", "a.b.#", "*", "*.b", "*.*.c"] {
            index.insert(&filter(text), entry(1));
            index.insert(&filter(text), entry(2));
            index.set_declined(&filter(text), 2, true);
            index.remove(&filter(text), 1);
            index.remove(&filter(text), 1);
            let mut remaining = Vec::new();
            index.visit("a.b", |entry| remaining.push(entry));
            let declined = FilterEntry {
                member: 2,
                declined: true,
            };
            assert!(remaining.iter().all(|entry| *entry == declined), "{text:?}");
            index.remove(&filter(text), 2);
        }
        assert!(index.exact.is_empty() && index.unprefixed.is_empty());
        assert!(index.prefixed.is_empty() && index.after_wildcards.is_empty());
        assert!(index.prefix_counts.iter().all(|count| *count == 0));
    }

    #[test]
    fn unrelated_filters_are_not_scanned() {
        let mut index = FilterIndex::default();
        for member in 0..10_000 {
            index.insert(&filter(&format!("device.{member}")), entry(member));
            index.insert(&filter(&format!("room.{member}.#")), entry(member));
            index.insert(&filter(&format!("*.*.{member}")), entry(member));
        }
        assert_eq!(matching(&index, "device.77"), [77]);
        assert_eq!(matching(&index, "room.77.temp"), [77]);
        // Each lookup yields a single candidate filter.
        assert_eq!(index.prefix_counts, [0, 10_000]);
        assert_eq!(index.prefixed["room.77"].len(), 1);
        assert_eq!(matching(&index, "any.room.77"), [77]);
        assert_eq!(
            (index.unprefixed.len(), index.after_wildcards.len()),
            (0, 2)
        );
        assert_eq!(index.after_wildcards[1]["77"].len(), 1);
    }

    fn any_filter() -> impl Strategy<Value = String> {
        let segment = prop::sample::select(vec!["a", "b", "", "*"]);
        (prop::collection::vec(segment, 0..4), any::<bool>()).prop_map(|(mut segments, rest)| {
            if rest {
                segments.push("#");
            }
            segments.join(".")
        })
    }

    proptest! {
        #[test]
        fn index_agrees_with_direct_matching(
            filters in prop::collection::hash_set(any_filter(), 0..12),
            removals in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
            topic in "[ab.]{0,7}",
        ) {
            let mut filters: Vec<Filter> = filters.iter().map(|text| filter(text)).collect();
            let mut index = FilterIndex::default();
            for (member, filter) in (0..).zip(&filters) {
                index.insert(filter, entry(member));
            }
            let mut expected: Vec<(u32, Filter)> = (0..).zip(filters.drain(..)).collect();
            for position in removals {
                if !expected.is_empty() {
                    let (member, filter) = expected.remove(position.index(expected.len()));
                    index.remove(&filter, member);
                }
            }
            let expected: Vec<u32> = expected
                .iter()
                .filter(|(_, filter)| filter.matches(&topic))
                .map(|(member, _)| *member)
                .collect();
            prop_assert_eq!(matching(&index, &topic), expected);
        }
    }
}
