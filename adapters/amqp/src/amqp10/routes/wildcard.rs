//! Source addresses with wildcards, such as `plant.#` at Artemis or `topic://plant.>` at ActiveMQ
//! Classic.

use crate::topic::pattern_matches;

/// The segments that match the rest of a name.
const REST: [&str; 2] = ["#", ">"];

/// An address with at least one wildcard segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wildcard<'a> {
    /// The part up to the last `/`, which names a kind of node or an exchange.
    scope: &'a str,
    pattern: &'a str,
}

impl<'a> Wildcard<'a> {
    pub(crate) fn of(address: &'a str) -> Option<Self> {
        if !address.contains(['*', '#', '>']) {
            return None;
        }
        // Artemis writes a queue of an address as `ADDRESS::QUEUE`.
        let node = address.split("::").next()?;
        let (scope, pattern) = node.split_at(node.rfind('/').map_or(0, |slash| slash + 1));
        let mut segments = pattern.split('.');
        let has_wildcard = segments.any(|segment| segment == "*" || REST.contains(&segment));
        has_wildcard.then_some(Self { scope, pattern })
    }

    /// Returns the pattern as a filter, if templates can refer to what its wildcards match.
    pub(crate) fn filter(self) -> Option<&'a str> {
        let start = self.pattern.strip_suffix('#').unwrap_or(self.pattern);
        (!start.contains(['#', '>'])).then_some(self.pattern)
    }

    /// Returns the topic in a property such as `to`. A sender can write anything there, so a name
    /// outside the pattern is ignored.
    pub(crate) fn topic(self, name: &str) -> Option<&str> {
        let topic = name.strip_prefix(self.scope).unwrap_or(name);
        pattern_matches(self.pattern, &REST, topic).then_some(topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_is_the_destination_if_the_address_covers_it() {
        for (address, to, expected) in [
            ("plant.#", "plant.7.temp", Some("plant.7.temp")),
            ("plant.#::audit", "plant.7", Some("plant.7")),
            ("plant.*.temp", "plant.7.temp", Some("plant.7.temp")),
            ("topic://plant.>", "topic://plant.7", Some("plant.7")),
            ("amq.topic/plant.*", "amq.topic/plant.7", Some("plant.7")),
            ("plant.#", "office.7", None),
            ("plant.*", "plant.7.temp", None),
            ("plant.#.temp", "plant.temp", Some("plant.temp")),
            ("#.a.b", "a.a.b.a.b", Some("a.a.b.a.b")),
            ("plant.#.temp", "plant.7.temp.set", None),
            ("plant.#.*", "plant", None),
            ("plant", "plant", None),
            ("plant#1", "plant#1", None),
        ] {
            let topic = Wildcard::of(address).and_then(|wildcard| wildcard.topic(to));
            assert_eq!(topic, expected, "{address} {to}");
        }
    }
}
