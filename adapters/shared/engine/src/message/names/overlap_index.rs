//! Finds the topic patterns that may overlap a given one, without looking at the others.

use std::collections::HashMap;

use super::TopicSyntax;

/// The levels that the index compares. This bounds its depth.
const MAX_LEVELS: usize = 32;

/// A tree of the first levels of topic patterns. Each pattern has a number of the caller's choice.
///
/// A level is a text, or `None` for any text. Any further levels may follow those of a pattern. So a
/// search returns *candidates*: every pattern that overlaps, and possibly some others.
#[derive(Debug, Default)]
pub struct OverlapIndex {
    literals: HashMap<Box<str>, Self>,
    wildcard: Option<Box<Self>>,
    /// The patterns whose levels end here.
    numbers: Vec<usize>,
}

impl OverlapIndex {
    /// Adds a pattern.
    pub fn insert(&mut self, levels: &[Option<&str>], number: usize) {
        let mut node = self;
        for level in levels.iter().take(MAX_LEVELS) {
            node = match *level {
                Some(text) => node.literals.entry(text.into()).or_default(),
                None => node.wildcard.get_or_insert_default(),
            };
        }
        node.numbers.push(number);
    }

    /// Returns the numbers of the candidates for `levels` in ascending order, each once.
    #[must_use]
    pub fn find(&self, levels: &[Option<&str>]) -> Vec<usize> {
        let mut found = Vec::new();
        self.any(levels, &mut |number| {
            found.push(number);
            false
        });
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Returns whether a candidate for `levels` passes `test`, and stops at the first that does.
    pub fn any(&self, levels: &[Option<&str>], test: &mut impl FnMut(usize) -> bool) -> bool {
        if self.numbers.iter().any(|number| test(*number)) {
            return true;
        }
        let rest = levels.get(1..).unwrap_or_default();
        let mut search = |child: &Self| child.any(rest, test);
        let is_found = match levels.first() {
            Some(Some(text)) => self.literals.get(*text).is_some_and(&mut search),
            Some(None) | None => self.literals.values().any(&mut search),
        };
        is_found || self.wildcard.as_deref().is_some_and(search)
    }
}

impl TopicSyntax {
    /// Returns the levels of `filter` for an [`OverlapIndex`].
    #[must_use]
    pub fn filter_levels<'a>(&self, filter: &'a str) -> Vec<Option<&'a str>> {
        if filter.is_empty() {
            return Vec::new();
        }
        let levels = self.split(filter);
        levels
            .take_while(|level| Some(*level) != self.multi_level)
            .map(|level| (Some(level) != self.single_level).then_some(level))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WEIDA;

    fn index_of(filters: &[String]) -> OverlapIndex {
        let mut index = OverlapIndex::default();
        for (number, filter) in filters.iter().enumerate() {
            index.insert(&WEIDA.filter_levels(filter), number);
        }
        index
    }

    #[test]
    fn every_overlapping_filter_is_a_candidate() {
        let filters = ["", "#", "a", "a.#", "a.b", "a.*", "*.b", "b.#", "*.*.c"].map(str::to_owned);
        let topics = ["a", "b", "a.b", "a.c", "b.b", "a.b.c", "b.a.c"];
        let index = index_of(&filters);
        for one in &filters {
            let found = index.find(&WEIDA.filter_levels(one));
            for (number, other) in filters.iter().enumerate() {
                let is_shared =
                    |topic: &&str| WEIDA.matches(one, topic) && WEIDA.matches(other, topic);
                if topics.iter().any(is_shared) {
                    assert!(found.contains(&number), "{one:?} and {other:?}");
                }
            }
        }
    }

    #[test]
    fn filters_that_differ_in_a_level_are_no_candidates() {
        let filters = Vec::from_iter((0..1000).map(|site| format!("plant.*.{site}.#")));
        let index = index_of(&filters);
        assert_eq!(index.find(&WEIDA.filter_levels("*.hall.7.door")), [7]);
        assert_eq!(index.find(&WEIDA.filter_levels("office.#")), [0; 0]);
    }
}
