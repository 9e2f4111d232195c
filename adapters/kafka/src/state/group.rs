//! Chooses the consumer group of a route that has no `group` key.
//!
//! A route's name and destination can both be edited, so the group's name cannot be derived from
//! them. Instead, the groups of a gateway and topic are numbered, each commit records the route that
//! made it, and a route takes the group whose recorded route is most similar to itself.
//!
//! All routes that read a topic compute the same assignment. It does not change when one of them
//! commits, so they need no coordination, and neither do the gateways of a cluster.

use std::cmp::Reverse;

use data_encoding::HEXLOWER;

/// A route that reads a topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reader {
    pub(crate) route: String,
    /// A digest of the route's broker and destination.
    pub(crate) destination: String,
}

/// The text that is committed with an offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommitNote {
    pub(crate) reader: Reader,
    /// A topic that is created again has another ID, in which the offset means nothing.
    pub(crate) topic_id: [u8; 16],
}

impl CommitNote {
    pub(crate) fn encode(&self) -> String {
        let Reader { route, destination } = &self.reader;
        let topic_id = HEXLOWER.encode(&self.topic_id);
        format!("weida {topic_id} {destination} {route}")
    }

    /// Returns `None` for the text of another program.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (topic_id, rest) = text.strip_prefix("weida ")?.split_once(' ')?;
        let (destination, route) = rest.split_once(' ')?;
        Some(Self {
            topic_id: HEXLOWER.decode(topic_id.as_bytes()).ok()?.try_into().ok()?,
            reader: Reader {
                route: route.to_owned(),
                destination: destination.to_owned(),
            },
        })
    }
}

/// What the offsets of a numbered group show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GroupUse {
    Unused,
    /// An operator has replaced all offsets, and with them their notes.
    Unknown,
    ReadBy(Reader),
}

/// Returns the number of the group for `reader`, which is one of `readers`. `groups` are those from
/// number 0 on, and all further ones are unused.
///
/// A route that resembles no earlier one gets an unused group, and reads the topic from its start.
/// So does one that resembles several, because another route's position could skip its backlog.
pub(crate) fn choose(reader: &Reader, readers: &[Reader], groups: &[GroupUse]) -> usize {
    let mut pairs: Vec<(Reverse<[bool; 2]>, &Reader, usize)> = Vec::new();
    for candidate in readers {
        let first = pairs.len();
        for (number, group) in groups.iter().enumerate() {
            if let GroupUse::ReadBy(last) = group
                && (last == candidate || !readers.contains(last))
            {
                let similarity = [
                    last.destination == candidate.destination,
                    last.route == candidate.route,
                ];
                if similarity.contains(&true) {
                    pairs.push((Reverse(similarity), candidate, number));
                }
            }
        }
        if pairs.len() > first + 1 {
            pairs.retain(|(similarity, of, _)| *of != candidate || similarity.0 == [true; 2]);
        }
    }
    pairs.sort_unstable();
    let (mut unmatched, mut taken) = (Vec::from_iter(readers), Vec::new());
    for (_, candidate, number) in pairs {
        if unmatched.contains(&candidate) && !taken.contains(&number) {
            if candidate == reader {
                return number;
            }
            unmatched.retain(|other| *other != candidate);
            taken.push(number);
        }
    }
    let has = |number: usize, wanted: &GroupUse| groups.get(number) == Some(wanted);
    let unknown = Vec::from_iter((0..groups.len()).filter(|at| has(*at, &GroupUse::Unknown)));
    if let ([_], [number]) = (&*unmatched, &*unknown) {
        return *number;
    }
    let earlier = unmatched.iter().filter(|other| **other < reader).count();
    let is_unused = |at: &usize| *at >= groups.len() || has(*at, &GroupUse::Unused);
    let unused = (0..=groups.len() + earlier).filter(is_unused).nth(earlier);
    unused.expect("the range ends with enough unused groups")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `ROUTE>DESTINATION`.
    fn reader(text: &str) -> Reader {
        let (route, destination) = text.split_once('>').unwrap();
        Reader {
            route: route.into(),
            destination: destination.into(),
        }
    }

    fn numbers(readers: &[&str], groups: &[&str]) -> Vec<usize> {
        let readers = Vec::from_iter(readers.iter().copied().map(reader));
        let groups = Vec::from_iter(groups.iter().map(|text| match *text {
            "" => GroupUse::Unused,
            "?" => GroupUse::Unknown,
            text => GroupUse::ReadBy(reader(text)),
        }));
        let choose = |one| choose(one, &readers, &groups);
        readers.iter().map(choose).collect()
    }

    #[test]
    fn new_routes_get_the_same_groups_whichever_commits_first() {
        let routes = ["b>x", "a>x", "c>y"];
        assert_eq!(numbers(&routes, &[]), [1, 0, 2]);
        assert_eq!(numbers(&routes, &["", "b>x"]), [1, 0, 2]);
        assert_eq!(numbers(&routes, &["a>x", "", "c>y"]), [1, 0, 2]);
    }

    #[test]
    fn edited_routes_keep_their_groups() {
        let groups = ["a>x", "b>y"];
        assert_eq!(numbers(&["renamed>y", "a>moved"], &groups), [1, 0]);
        assert_eq!(numbers(&["a>y", "b>y"], &groups), [0, 1]);
    }

    #[test]
    fn route_that_resembles_two_earlier_ones_takes_neither_position() {
        assert_eq!(numbers(&["a>y"], &["a>x", "b>y"]), [2]);
        assert_eq!(numbers(&["a>y"], &["a>x", "b>y", "a>y"]), [2]);
        assert_eq!(numbers(&["a>y", "b>x"], &["a>x", "b>y"]), [2, 3]);
    }

    #[test]
    fn unrelated_route_does_not_inherit_a_position() {
        assert_eq!(numbers(&["new>z"], &["a>x"]), [1]);
        assert_eq!(numbers(&["0>x", "a>x"], &["a>x"]), [1, 0]);
    }

    #[test]
    fn offsets_that_an_operator_has_set_apply_if_their_route_is_certain() {
        assert_eq!(numbers(&["a>x", "b>y"], &["?", "b>y"]), [0, 1]);
        assert_eq!(numbers(&["a>x", "b>y"], &["?", "?"]), [2, 3]);
    }

    #[test]
    fn note_is_read_back_and_other_text_is_not() {
        let note = CommitNote {
            reader: reader("a b>0f"),
            topic_id: [7; 16],
        };
        assert_eq!(CommitNote::parse(&note.encode()), Some(note));
        assert_eq!(CommitNote::parse("weida 07 0f a"), None);
        assert_eq!(CommitNote::parse(""), None);
    }
}
