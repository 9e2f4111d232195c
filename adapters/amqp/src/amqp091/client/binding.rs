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
    /// Returns whether the exchange is known to route by something other than the binding key.
    /// AMQP cannot tell an exchange's type. A number is a weight of `x-consistent-hash`.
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
    if bindings.iter().any(Binding::ignores_routing_key) {
        return Vec::new();
    }
    let keys = bindings.into_iter().map(|binding| binding.routing_key);
    keys.map(String::from).collect()
}
