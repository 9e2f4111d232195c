//! A copy-on-write trie of subscriptions, with one node per topic level.
//!
//! A change copies one path, so readers of a snapshot never see a partial update. Matching is
//! iterative and its depth is bounded by the level limit.

use std::hash::RandomState;
use std::sync::Arc;

use smart_default::SmartDefault;

use super::cow_map::CowMap;

/// A snapshot of all subscriptions. `S` is the value stored per session and filter.
#[derive(Debug, Clone, SmartDefault)]
pub(crate) struct Trie<S> {
    root: Arc<Node<S>>,
    hasher: RandomState,
    filters: usize,
}

/// One topic level. `exact` holds the filters that end here and `multi_level` those that continue
/// with `#`.
#[derive(Debug, Clone, SmartDefault)]
struct Node<S> {
    exact: CowMap<u64, S>,
    multi_level: CowMap<u64, S>,
    plus: Option<Arc<Self>>,
    children: CowMap<Box<[u8]>, Arc<Self>>,
}

impl<S: Clone> Trie<S> {
    /// Returns the number of subscriptions.
    pub(crate) fn len(&self) -> usize {
        self.filters
    }

    /// Returns the subscriptions of one session that match `topic`.
    pub(crate) fn matches_of(&self, topic: &[u8], session: u64) -> Vec<&S> {
        let mut matches = Vec::new();
        self.visit(topic, |table| {
            matches.extend(table.get(&self.hasher, &session))
        });
        matches
    }

    /// Inserts a subscription and returns the one it replaces.
    pub(crate) fn insert(&mut self, filter: &[u8], session: u64, subscription: S) -> Option<S> {
        let hasher = self.hasher.clone();
        let mut node = Arc::make_mut(&mut self.root);
        let mut levels = filter.split(|byte| *byte == b'/');
        let old = loop {
            match levels.next() {
                Some(b"#") => break node.multi_level.insert(&hasher, session, subscription),
                Some(level) => node = node.child_mut(&hasher, level),
                None => break node.exact.insert(&hasher, session, subscription),
            }
        };
        if old.is_none() {
            self.filters += 1;
        }
        old
    }

    /// Removes a subscription and prunes empty nodes.
    pub(crate) fn remove(&mut self, filter: &[u8], session: u64) -> Option<S> {
        let hasher = self.hasher.clone();
        let mut path = Vec::new();
        let mut node = Arc::clone(&self.root);
        let mut is_multi_level = false;
        for level in filter.split(|byte| *byte == b'/') {
            if level == b"#" {
                is_multi_level = true;
                break;
            }
            let next = node.child(&hasher, level)?;
            path.push((node, level));
            node = next;
        }
        let mut changed = (*node).clone();
        let table = if is_multi_level {
            &mut changed.multi_level
        } else {
            &mut changed.exact
        };
        let removed = table.remove(&hasher, &session)?;
        for (parent, level) in path.into_iter().rev() {
            let mut parent = (*parent).clone();
            let child = (!changed.is_empty()).then(|| Arc::new(changed));
            parent.set_child(&hasher, level, child);
            changed = parent;
        }
        self.root = Arc::new(changed);
        self.filters -= 1;
        Some(removed)
    }

    /// Calls `hit` with each set of subscriptions whose filter matches `topic`.
    ///
    /// A leading wildcard does not match `$` topics. [MQTT-4.7.2-1]
    pub(crate) fn visit<'a>(&'a self, topic: &[u8], mut on_match: impl FnMut(&'a CowMap<u64, S>)) {
        let dollar = topic.first() == Some(&b'$');
        // A node, and where its level begins in the topic (`None` if the topic is used up). The
        // stack allocates only where both a literal level and `+` match.
        let mut current: Option<(&Node<S>, Option<usize>)> = Some((&self.root, Some(0)));
        let mut stack = Vec::new();
        while let Some((node, offset)) = current.take().or_else(|| stack.pop()) {
            let wildcards = !(dollar && offset == Some(0));
            if wildcards && !node.multi_level.is_empty() {
                on_match(&node.multi_level);
            }
            let Some(offset) = offset else {
                if !node.exact.is_empty() {
                    on_match(&node.exact);
                }
                continue;
            };
            let tail = &topic[offset..];
            let (level, next) = match memchr::memchr(b'/', tail) {
                Some(slash) => (&tail[..slash], Some(offset + slash + 1)),
                None => (tail, None),
            };
            let plus = if wildcards {
                node.plus.as_deref()
            } else {
                None
            };
            let child = node.children.get(&self.hasher, level).map(Arc::as_ref);
            current = child.or(plus).map(|node| (node, next));
            stack.extend(child.and(plus).map(|node| (node, next)));
        }
    }

    /// Returns whether any filter can match a topic that starts with `prefix`, which is empty or
    /// ends with `/`.
    pub(crate) fn matches_below(&self, prefix: &[u8]) -> bool {
        let mut nodes = vec![&*self.root];
        for level in prefix.split_inclusive(|byte| *byte == b'/') {
            if nodes.iter().any(|node| !node.multi_level.is_empty()) {
                return true;
            }
            let level = &level[..level.len() - 1];
            let steps = nodes
                .iter()
                .flat_map(|node| [node.children.get(&self.hasher, level), node.plus.as_ref()]);
            nodes = steps.flatten().map(Arc::as_ref).collect();
        }
        nodes.iter().any(|node| {
            !node.multi_level.is_empty() || node.plus.is_some() || !node.children.is_empty()
        })
    }
}

impl<S: Clone> Node<S> {
    fn is_empty(&self) -> bool {
        self.exact.is_empty()
            && self.multi_level.is_empty()
            && self.plus.is_none()
            && self.children.is_empty()
    }

    fn child(&self, hasher: &RandomState, level: &[u8]) -> Option<Arc<Self>> {
        match level {
            b"+" => self.plus.clone(),
            level => self.children.get(hasher, level).cloned(),
        }
    }

    fn child_mut(&mut self, hasher: &RandomState, level: &[u8]) -> &mut Self {
        if level == b"+" {
            return Arc::make_mut(self.plus.get_or_insert_default());
        }
        if self.children.get(hasher, level).is_none() {
            self.children.insert(hasher, level.into(), Arc::default());
        }
        let child = self.children.get_mut(hasher, level);
        Arc::make_mut(child.expect("the child was just inserted"))
    }

    fn set_child(&mut self, hasher: &RandomState, level: &[u8], child: Option<Arc<Self>>) {
        match (level, child) {
            (b"+", child) => self.plus = child,
            (level, Some(child)) => {
                self.children.insert(hasher, level.into(), child);
            }
            (level, None) => {
                self.children.remove(hasher, level);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{TopicFilter, TopicName};
    use proptest::prelude::*;

    fn hits(trie: &Trie<&'static str>, topic: &str) -> Vec<(u64, &'static str)> {
        let mut found = Vec::new();
        trie.visit(topic.as_bytes(), |table| {
            found.extend(table.iter().map(|(id, s)| (*id, *s)))
        });
        found.sort_unstable();
        found
    }

    #[test]
    fn a_leading_wildcard_excludes_dollar_topics() {
        let mut trie = Trie::default();
        trie.insert(b"#", 1, "all");
        trie.insert(b"+/x", 2, "plus");
        trie.insert(b"$SYS/#", 3, "sys");
        assert_eq!(hits(&trie, "$SYS/x"), [(3, "sys")]);
        assert_eq!(hits(&trie, "a/x"), [(1, "all"), (2, "plus")]);
    }

    #[test]
    fn matches_below_finds_filters_that_overlap_a_prefix() {
        for (filter, expected) in [
            ("#", true),
            ("cmd/#", true),
            ("+/site/7", true),
            ("cmd/site/+/x", true),
            ("cmd/site", false),
            ("cmd/other/#", false),
        ] {
            let mut trie = Trie::default();
            assert!(!trie.matches_below(b""));
            trie.insert(filter.as_bytes(), 1, "");
            assert!(trie.matches_below(b""));
            assert_eq!(trie.matches_below(b"cmd/site/"), expected, "{filter}");
        }
    }

    #[test]
    fn removing_the_last_subscription_removes_the_branch() {
        let mut trie = Trie::default();
        for filter in ["a/b/c", "a/+/c", "a/#", "#"] {
            assert_eq!(trie.insert(filter.as_bytes(), 1, "x"), None);
            assert_eq!(trie.insert(filter.as_bytes(), 1, "y"), Some("x"));
        }
        assert_eq!(trie.len(), 4);
        for filter in ["a/b/c", "a/+/c", "a/#", "#"] {
            assert_eq!(trie.remove(filter.as_bytes(), 1), Some("y"));
            assert_eq!(trie.remove(filter.as_bytes(), 1), None);
        }
        assert!(trie.root.is_empty());
        assert_eq!(trie.len(), 0);
    }

    fn level() -> impl Strategy<Value = String> {
        prop_oneof![
            Just(String::new()),
            Just("$a".into()),
            "[ab]",
            Just("ä".into())
        ]
    }

    fn filter_level() -> impl Strategy<Value = String> {
        prop_oneof![3 => level(), 1 => Just("+".to_owned())]
    }

    fn filter() -> impl Strategy<Value = String> {
        (
            proptest::collection::vec(filter_level(), 1..5),
            any::<bool>(),
        )
            .prop_map(|(mut levels, multi_level)| {
                if multi_level {
                    levels.push("#".into());
                }
                levels.join("/")
            })
    }

    proptest! {
        /// Checks the trie against `TopicFilter::matches`, also after removals.
        #[test]
        fn trie_and_matcher_agree(
            filters in proptest::collection::vec(filter(), 0..20),
            removed in proptest::collection::vec(any::<bool>(), 20),
            topics in proptest::collection::vec(proptest::collection::vec(level(), 1..5), 1..10),
        ) {
            let filters: Vec<TopicFilter> =
                filters.iter().filter_map(|f| TopicFilter::parse(f).ok()).collect();
            let mut trie = Trie::default();
            for (id, filter) in filters.iter().enumerate() {
                trie.insert(filter.as_bytes(), id as u64, "");
            }
            for (id, filter) in filters.iter().enumerate() {
                if removed[id] {
                    prop_assert!(trie.remove(filter.as_bytes(), id as u64).is_some());
                }
            }
            for topic in topics {
                let topic = topic.join("/");
                prop_assume!(!topic.is_empty());
                let expected: Vec<u64> = filters.iter().enumerate()
                    .filter(|(id, _)| !removed[*id])
                    .filter(|(_, filter)| filter.matches(&TopicName::parse(&topic).unwrap()))
                    .map(|(id, _)| id as u64)
                    .collect();
                let found: Vec<u64> = hits(&trie, &topic).into_iter().map(|(id, _)| id).collect();
                prop_assert_eq!(found, expected, "topic {:?}", topic);
            }
        }
    }
}
