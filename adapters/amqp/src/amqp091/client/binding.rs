//! The binding of a queue to an exchange.

use std::collections::BTreeMap;

use crate::arguments::Argument;

/// A binding of a queue to an exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The exchange.
    pub exchange: Box<str>,
    /// The queue. An empty name refers to the queue that the channel declared last.
    pub queue: Box<str>,
    /// The binding key.
    pub routing_key: Box<str>,
    /// The arguments.
    pub arguments: BTreeMap<String, Argument>,
}

impl Binding {
    /// Returns whether the binding shows that its exchange does not route by the binding key. A
    /// number is a weight of `x-consistent-hash`.
    fn ignores_routing_key(&self) -> bool {
        matches!(&*self.exchange, "amq.fanout" | "amq.headers" | "amq.match")
            || !self.arguments.is_empty()
            || (!self.exchange.starts_with("amq.") && self.routing_key.parse::<u32>().is_ok())
    }

    /// Creates a binding.
    #[must_use]
    pub fn new(exchange: &str, queue: &str, routing_key: &str) -> Self {
        Self {
            exchange: exchange.into(),
            queue: queue.into(),
            routing_key: routing_key.into(),
            arguments: BTreeMap::new(),
        }
    }
}

pub(crate) fn binding_keys(bindings: Vec<Binding>) -> Vec<String> {
    let keys = bindings.into_iter().map(|binding| binding.routing_key);
    keys.map(String::from).collect()
}

/// Returns the keys of which a routing key must match one. If there are none, it may be any.
pub(crate) fn required_keys(bindings: Vec<Binding>) -> Vec<String> {
    if bindings.iter().any(Binding::ignores_routing_key) {
        return Vec::new();
    }
    binding_keys(bindings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_required_only_where_the_exchange_may_route_by_them() {
        let mut with_arguments = Binding::new("regions", "work", "a");
        let all = Argument::Text("all".to_owned());
        with_arguments.arguments.insert("x-match".to_owned(), all);
        for (binding, is_required) in [
            (Binding::new("amq.topic", "work", "a.#"), true),
            (Binding::new("amq.direct", "work", "10"), true),
            (Binding::new("events", "work", "a"), true),
            (Binding::new("amq.fanout", "work", "a"), false),
            (Binding::new("amq.match", "work", "a"), false),
            (Binding::new("shards", "work", "10"), false),
            (with_arguments, false),
        ] {
            let keys = required_keys(vec![binding.clone()]);
            assert_eq!(keys.len(), usize::from(is_required), "{binding:?}");
        }
    }
}
