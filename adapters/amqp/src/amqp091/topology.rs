//! What has to be at a broker before a route can run: checked, declared, never deleted and never changed. [amqp 12]

use std::time::Duration;

use super::io::{Channel, Fault};
use super::value::{Table, Value};

/// What a route does about queues, exchanges and bindings.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Topology {
    /// Nothing.
    Off,
    /// Checks that its own end is there; needs no right to configure anything.
    #[default]
    Passive,
    /// Declares all of this on every connection, and stops where the broker has it otherwise.
    Declare(Declared),
}

/// Everything that is declared, in this order.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Declared {
    /// Exchanges.
    pub exchanges: Vec<Exchange>,
    /// Queues.
    pub queues: Vec<Queue>,
    /// Bindings of queues, or of exchanges, to exchanges.
    pub bindings: Vec<Binding>,
}

/// An exchange.
#[derive(Debug, Clone, PartialEq)]
pub struct Exchange {
    /// Its name.
    pub name: Box<str>,
    /// `direct`, `topic`, `fanout`, `headers`, or a kind that a plugin brings.
    pub kind: Box<str>,
    /// It outlives the broker's restart. Default true.
    pub durable: bool,
    /// It goes with its last binding. Default false.
    pub auto_delete: bool,
    /// Clients cannot publish to it. Default false.
    pub internal: bool,
    /// Where messages go that nothing is bound for.
    pub alternate: Option<Box<str>>,
    /// Further arguments.
    pub arguments: Table,
}

impl Exchange {
    /// A durable exchange.
    #[must_use]
    pub fn new(name: &str, kind: &str) -> Self {
        Self {
            name: name.into(),
            kind: kind.into(),
            durable: true,
            auto_delete: false,
            internal: false,
            alternate: None,
            arguments: Table::new(),
        }
    }

    fn arguments(&self) -> Table {
        let mut arguments = self.arguments.clone();
        if let Some(name) = &self.alternate {
            arguments.push(("alternate-exchange".into(), Value::Text(name.clone())));
        }
        arguments
    }
}

/// A queue.
#[derive(Debug, Clone, PartialEq)]
pub struct Queue {
    /// Its name. Empty: the broker names it, anew on every connection.
    pub name: Box<str>,
    /// What it is made of.
    pub kind: QueueKind,
    /// It outlives the broker's restart. Default true.
    pub durable: bool,
    /// It belongs to one connection. Default false.
    pub exclusive: bool,
    /// It goes with its last consumer. Default false.
    pub auto_delete: bool,
    /// Where its dead letters go.
    pub dead_letter_exchange: Option<Box<str>>,
    /// Under which routing key they go there; their own without one.
    pub dead_letter_routing_key: Option<Box<str>>,
    /// Further arguments.
    pub arguments: Table,
}

impl Queue {
    /// A durable classic queue.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            kind: QueueKind::Classic,
            durable: true,
            exclusive: false,
            auto_delete: false,
            dead_letter_exchange: None,
            dead_letter_routing_key: None,
            arguments: Table::new(),
        }
    }

    /// A queue that the broker names, gone with the connection.
    #[must_use]
    pub fn of_connection() -> Self {
        Self {
            durable: false,
            exclusive: true,
            auto_delete: true,
            ..Self::new("")
        }
    }

    /// Whether a confirmed persistent message in it survives a power loss. [amqp 5.2]
    pub(crate) const fn stores(&self) -> bool {
        self.durable && !self.exclusive && !matches!(self.kind, QueueKind::Stream)
    }

    fn arguments(&self) -> Table {
        let mut arguments = self.arguments.clone();
        let mut text = |name: &str, value: Option<&str>| {
            arguments.extend(value.map(|value| (name.into(), value.into())));
        };
        text(
            "x-queue-type",
            match self.kind {
                // The broker's default, and unknown to old brokers.
                QueueKind::Classic => None,
                QueueKind::Quorum => Some("quorum"),
                QueueKind::Stream => Some("stream"),
            },
        );
        text(
            "x-dead-letter-exchange",
            self.dead_letter_exchange.as_deref(),
        );
        text(
            "x-dead-letter-routing-key",
            self.dead_letter_routing_key.as_deref(),
        );
        arguments
    }
}

/// What a queue is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueKind {
    /// One node.
    Classic,
    /// Replicated by vote.
    Quorum,
    /// A log that is read without being emptied.
    Stream,
}

/// A binding.
#[derive(Debug, Clone, PartialEq)]
pub struct Binding {
    /// Where messages come from.
    pub exchange: Box<str>,
    /// Where they go.
    pub to: Bound,
    /// Which ones.
    pub routing_key: Box<str>,
    /// For headers exchanges.
    pub arguments: Table,
}

/// What is bound to an exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bound {
    /// A queue; the empty name is the one that the broker named last.
    Queue(Box<str>),
    /// Another exchange.
    Exchange(Box<str>),
}

/// How long one declaration may take: a broker that lost its majority answers late or never.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

impl Topology {
    /// The declared queue of this name; the empty one is the first.
    pub(crate) fn queue(&self, name: &str) -> Option<&Queue> {
        let Self::Declare(declared) = self else {
            return None;
        };
        let mut queues = declared.queues.iter();
        match name {
            "" => queues.next(),
            _ => queues.find(|queue| *queue.name == *name),
        }
    }

    /// Returns whether the declarations certainly give `routing_key` a queue at `exchange`.
    pub(crate) fn binds(&self, exchange: &str, routing_key: &str) -> bool {
        let Self::Declare(declared) = self else {
            return false;
        };
        if exchange.is_empty() {
            return !routing_key.is_empty() && self.queue(routing_key).is_some();
        }
        let found = declared
            .exchanges
            .iter()
            .find(|declared| *declared.name == *exchange);
        let kind = found.map(|exchange| &*exchange.kind);
        let selects = |pattern: &str| match kind {
            Some("fanout") => true,
            Some("direct") => pattern == routing_key,
            Some("topic") => matches_topic(pattern, routing_key),
            Some(_) | None => false,
        };
        declared.bindings.iter().any(|binding| {
            *binding.exchange == *exchange
                && matches!(binding.to, Bound::Queue(_))
                && selects(&binding.routing_key)
        })
    }

    /// Makes sure that the queue can be read, and says under which name.
    pub(crate) async fn prepare_queue(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<Box<str>, Fault> {
        let prepared = async {
            match self {
                Self::Off => Ok(name.into()),
                Self::Passive => {
                    channel.check_queue(name).await?;
                    Ok(name.into())
                }
                Self::Declare(declared) => {
                    let names = declared.declare(channel).await?;
                    match (name, names.into_iter().next()) {
                        ("", Some(given)) => Ok(given),
                        _ => Ok(name.into()),
                    }
                }
            }
        };
        within(prepared).await
    }

    /// Makes sure that the exchange is there.
    pub(crate) async fn prepare_exchange(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<(), Fault> {
        let prepared = async {
            match self {
                Self::Off => Ok(()),
                // The default exchange is always there, and refuses to be asked for.
                Self::Passive if name.is_empty() => Ok(()),
                Self::Passive => channel.check_exchange(name).await,
                Self::Declare(declared) => declared.declare(channel).await.map(|_names| ()),
            }
        };
        within(prepared).await
    }
}

/// Matches the key of a topic binding. A `#` that is not the last word matches nothing here.
fn matches_topic(pattern: &str, routing_key: &str) -> bool {
    let mut words = routing_key.split('.').filter(|_| !routing_key.is_empty());
    let mut patterns = pattern.split('.').peekable();
    while let Some(pattern) = patterns.next() {
        if pattern == "#" {
            return patterns.peek().is_none();
        }
        if words
            .next()
            .is_none_or(|word| pattern != "*" && pattern != word)
        {
            return false;
        }
    }
    words.next().is_none()
}

async fn within<T>(prepared: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
    let done = tokio::time::timeout(ANSWER_WITHIN, prepared).await;
    done.unwrap_or(Err(Fault::Silent))
}

impl Declared {
    /// Declares everything and gives the names of the queues.
    async fn declare(&self, channel: &Channel) -> Result<Vec<Box<str>>, Fault> {
        for exchange in &self.exchanges {
            channel
                .declare_exchange(exchange, exchange.arguments())
                .await?;
        }
        let mut names = Vec::with_capacity(self.queues.len());
        for queue in &self.queues {
            names.push(channel.declare_queue(queue, queue.arguments()).await?);
        }
        for binding in &self.bindings {
            channel.bind(binding).await?;
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amqp_12_kinds_and_dead_letters_are_arguments_of_a_queue() {
        let queue = Queue {
            kind: QueueKind::Quorum,
            dead_letter_exchange: Some("dlx".into()),
            ..Queue::new("orders")
        };
        let expected: Table = vec![
            ("x-queue-type".into(), "quorum".into()),
            ("x-dead-letter-exchange".into(), "dlx".into()),
        ];
        assert_eq!(queue.arguments(), expected);
        assert_eq!(Queue::new("orders").arguments(), Table::new());
    }

    #[test]
    fn topic_binding_matches_by_words() {
        for (pattern, key, expected) in [
            ("#", "", true),
            ("a.#", "a", true),
            ("a.*.#", "a.b.c.d", true),
            ("a.*", "a", false),
            ("a.*", "a.b.c", false),
            ("a.b", "a.c", false),
            ("#.b", "a.c", false),
        ] {
            assert_eq!(matches_topic(pattern, key), expected, "{pattern} {key}");
        }
    }

    /// What a broker's confirmation certifies depends on the queue. [amqp 5.2]
    #[test]
    fn amqp_5_2_streams_and_queues_of_a_connection_store_nothing() {
        let stream = Queue {
            kind: QueueKind::Stream,
            ..Queue::new("log")
        };
        let transient = Queue {
            durable: false,
            ..Queue::new("fast")
        };
        assert!(Queue::new("orders").stores());
        assert!(!stream.stores() && !transient.stores() && !Queue::of_connection().stores());
    }
}
