//! Finds the readers whose filters match a topic, without looking at the others.

use std::collections::HashMap;

use weida_core::Filter;
use weida_core::filter::{ONE_SEGMENT, REST, SEPARATOR};

/// A tree of the segments of filters. Its depth is bounded by the length of a [`Filter`].
#[derive(Default)]
pub(super) struct FilterTree {
    literals: HashMap<Box<str>, Self>,
    wildcard: Option<Box<Self>>,
    /// The readers with a filter that ends here.
    exact: Vec<usize>,
    /// The readers with a filter that matches every topic from here on.
    rest: Vec<usize>,
}

impl FilterTree {
    pub(super) fn insert(&mut self, filter: &Filter, reader: usize) {
        // The empty filter matches every topic.
        let filter = if filter.is_empty() {
            REST
        } else {
            filter.as_str()
        };
        let mut node = self;
        for segment in filter.split(SEPARATOR) {
            node = match segment {
                REST => return node.rest.push(reader),
                ONE_SEGMENT => node.wildcard.get_or_insert_default(),
                literal => node.literals.entry(literal.into()).or_default(),
            };
        }
        node.exact.push(reader);
    }

    /// Replaces `readers` with those that match `topic`, in ascending order.
    pub(super) fn find(&self, topic: &str, readers: &mut Vec<usize>) {
        readers.clear();
        self.collect(topic.split(SEPARATOR), readers);
        readers.sort_unstable();
        readers.dedup();
    }

    /// Returns the readers that match some topic which starts with one of `prefixes`, in ascending
    /// order. A prefix has whole segments.
    pub(super) fn find_below(&self, prefixes: &[String]) -> Vec<usize> {
        let mut readers = Vec::new();
        for prefix in prefixes {
            self.collect_below(prefix.split_terminator(SEPARATOR), &mut readers);
        }
        readers.sort_unstable();
        readers.dedup();
        readers
    }

    fn collect_below<'a>(
        &self,
        mut segments: impl Iterator<Item = &'a str> + Clone,
        readers: &mut Vec<usize>,
    ) {
        readers.extend(&self.rest);
        match segments.next() {
            Some(segment) => {
                if let Some(child) = self.literals.get(segment) {
                    child.collect_below(segments.clone(), readers);
                }
            }
            None => {
                readers.extend(&self.exact);
                for child in self.literals.values() {
                    child.collect_below(segments.clone(), readers);
                }
            }
        }
        if let Some(child) = &self.wildcard {
            child.collect_below(segments, readers);
        }
    }

    fn collect<'a>(
        &self,
        mut segments: impl Iterator<Item = &'a str> + Clone,
        readers: &mut Vec<usize>,
    ) {
        readers.extend(&self.rest);
        let Some(segment) = segments.next() else {
            return readers.extend(&self.exact);
        };
        for child in self
            .literals
            .get(segment)
            .into_iter()
            .chain(self.wildcard.as_deref())
        {
            child.collect(segments.clone(), readers);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns every name of up to three of these segments.
    fn names(segments: &[&str]) -> Vec<String> {
        let mut names = Vec::from_iter(segments.iter().map(ToString::to_string));
        for index in 0..segments.len() * (segments.len() + 1) {
            let longer = segments
                .iter()
                .map(|last| format!("{}.{last}", names[index]));
            names.extend(Vec::from_iter(longer));
        }
        names
    }

    #[test]
    fn tree_finds_the_same_readers_as_the_filters() {
        let filters = names(&["a", "b", "", "*", "#"]).into_iter();
        let filters = Vec::from_iter(filters.filter_map(|text| text.parse::<Filter>().ok()));
        let readers = Vec::from_iter(filters.chunks(2));
        let mut tree = FilterTree::default();
        for (reader, filters) in readers.iter().enumerate() {
            filters
                .iter()
                .for_each(|filter| tree.insert(filter, reader));
        }
        let mut found = Vec::new();
        for topic in names(&["a", "b", "c", "", "*"]) {
            let matches =
                |reader: &usize| readers[*reader].iter().any(|filter| filter.matches(&topic));
            tree.find(&topic, &mut found);
            assert_eq!(
                found,
                Vec::from_iter((0..readers.len()).filter(matches)),
                "{topic:?}"
            );
        }

        // With three further segments, a topic can match any of the filters that allow its prefix.
        let ends = names(&["a", "b", ""]);
        for prefix in names(&["a", "c"]) {
            let longer = ends.iter().map(|end| format!("{prefix}.{end}"));
            let mut expected = BTreeSet::new();
            for topic in longer.chain([prefix.clone()]) {
                tree.find(&topic, &mut found);
                expected.extend(found.iter().copied());
            }
            let below = tree.find_below(&[format!("{prefix}.")]);
            assert_eq!(below, Vec::from_iter(expected), "{prefix:?}");
        }
        assert_eq!(tree.find_below(&[String::new()]).len(), readers.len());
    }
}
