//! Checks and declares queues, exchanges and bindings. Nothing is ever changed or deleted.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::config::{Argument, Exchange, Queue, QueueKind, TopologyMode};
use super::io::{Channel, Connection, Fault};
use super::value::{Table, Value};

/// How long declarations may take. A broker that has lost its quorum responds late or never.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// What a route does before it uses a channel. See [`TopologyMode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Topology {
    /// Nothing.
    Off,
    /// Checks that its queue or exchange exists.
    Passive,
    /// Declares everything.
    Declare(Declared),
    /// Declares the queues and exchanges that do not exist, and all bindings.
    IfMissing(Declared),
}

/// The objects that a route declares, in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declared {
    /// The exchanges.
    pub exchanges: Vec<Exchange>,
    /// The queues.
    pub queues: Vec<Queue>,
    /// The bindings.
    pub bindings: Vec<Binding>,
}

/// A binding of a queue to an exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The exchange.
    pub exchange: Box<str>,
    /// The queue. The empty name stands for the queue that the channel declared last.
    pub queue: Box<str>,
    /// The binding key.
    pub routing_key: Box<str>,
}

impl Binding {
    /// Creates a binding.
    #[must_use]
    pub fn new(exchange: &str, queue: &str, routing_key: &str) -> Self {
        Self {
            exchange: exchange.into(),
            queue: queue.into(),
            routing_key: routing_key.into(),
        }
    }
}

impl Exchange {
    /// Creates a durable topic exchange.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    pub(super) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or("topic")
    }

    fn arguments(&self) -> Table {
        let alternate = ("alternate-exchange", self.alternate_exchange.as_deref());
        table(&self.arguments, &[alternate])
    }
}

impl Queue {
    /// Creates a durable classic queue.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Creates a queue that the broker names, and deletes with the connection.
    #[must_use]
    pub fn of_connection() -> Self {
        Self {
            durable: false,
            exclusive: true,
            auto_delete: true,
            ..Self::default()
        }
    }

    /// Returns whether a confirmed persistent message in this queue survives a power loss.
    pub(super) const fn stores(&self) -> bool {
        self.durable && !self.exclusive && !matches!(self.kind, QueueKind::Stream)
    }

    fn arguments(&self) -> Table {
        let kind = match self.kind {
            // Old brokers do not know the argument.
            QueueKind::Classic => None,
            QueueKind::Quorum => Some("quorum"),
            QueueKind::Stream => Some("stream"),
        };
        let (exchange, key) = (&self.dead_letter_exchange, &self.dead_letter_routing_key);
        let named = [
            ("x-queue-type", kind),
            ("x-dead-letter-exchange", exchange.as_deref()),
            ("x-dead-letter-routing-key", key.as_deref()),
        ];
        table(&self.arguments, &named)
    }
}

fn table(arguments: &BTreeMap<String, Argument>, named: &[(&str, Option<&str>)]) -> Table {
    let arguments = arguments.iter().map(|(name, argument)| {
        let value = match argument {
            Argument::Text(text) => text.as_str().into(),
            Argument::Integer(number) => Value::I64(*number),
            Argument::Bool(flag) => Value::Bool(*flag),
        };
        (name.as_str().into(), value)
    });
    let named = named
        .iter()
        .filter_map(|&(name, text)| Some((name.into(), text?.into())));
    arguments.chain(named).collect()
}

/// A queue or an exchange at the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Object<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

impl Object<'_> {
    /// Declares the object passively. This takes a channel of its own, because an error closes it.
    pub(super) async fn check(self, connection: &Connection) -> Result<(), Fault> {
        within(async {
            let channel = connection.channel().await?;
            let checked = match self {
                Self::Queue(name) => channel.check_queue(name).await,
                Self::Exchange(name) => channel.check_exchange(name).await,
            };
            channel.close().await;
            checked
        })
        .await
    }

    async fn is_missing(self, connection: &Connection) -> Result<bool, Fault> {
        match self.check(connection).await {
            Err(Fault::Refused { code: 404, .. }) => Ok(true),
            // A user may publish to a queue that it cannot inspect, or that is exclusive.
            Ok(())
            | Err(Fault::Refused {
                code: 403 | 405, ..
            }) => Ok(false),
            Err(fault) => Err(fault),
        }
    }
}

impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(name) => write!(f, "queue `{name}`"),
            Self::Exchange(name) => write!(f, "exchange `{name}`"),
        }
    }
}

impl Topology {
    pub(super) fn new(mode: TopologyMode, declared: Declared) -> Self {
        match mode {
            TopologyMode::Off => Self::Off,
            TopologyMode::Passive => Self::Passive,
            TopologyMode::Declare => Self::Declare(declared),
            TopologyMode::IfMissing => Self::IfMissing(declared),
        }
    }

    pub(crate) const fn declared(&self) -> Option<&Declared> {
        match self {
            Self::Declare(declared) | Self::IfMissing(declared) => Some(declared),
            Self::Off | Self::Passive => None,
        }
    }

    /// Returns the declared queue of this name. The empty name selects the first one.
    pub(crate) fn queue(&self, name: &str) -> Option<&Queue> {
        let mut queues = self.declared()?.queues.iter();
        queues.find(|queue| name.is_empty() || *queue.name == *name)
    }

    fn exchange(&self, name: &str) -> Option<&Exchange> {
        let mut exchanges = self.declared()?.exchanges.iter();
        exchanges.find(|exchange| *exchange.name == *name)
    }

    pub(super) fn declares(&self, object: Object<'_>) -> bool {
        match object {
            Object::Queue(name) => self.queue(name).is_some(),
            Object::Exchange(name) => self.exchange(name).is_some(),
        }
    }

    /// Returns whether the declarations certainly give `routing_key` a queue at `exchange`.
    pub(crate) fn binds(&self, exchange: &str, routing_key: &str) -> bool {
        if exchange.is_empty() {
            return !routing_key.is_empty() && self.queue(routing_key).is_some();
        }
        let kind = match self {
            // An existing exchange may have another type, and only an equal key binds for all.
            Self::IfMissing(_) => Some("direct"),
            Self::Off | Self::Passive | Self::Declare(_) => {
                self.exchange(exchange).map(Exchange::kind)
            }
        };
        let selects = |pattern: &str| match kind {
            Some("fanout") => true,
            Some("direct") => pattern == routing_key,
            Some("topic") => matches_topic(pattern, routing_key),
            Some(_) | None => false,
        };
        let mut bindings = self.declared().into_iter().flat_map(|all| &all.bindings);
        bindings.any(|binding| *binding.exchange == *exchange && selects(&binding.routing_key))
    }

    /// Declares what [`IfMissing`](Self::IfMissing) finds missing, on short-lived channels. Does
    /// nothing in the other modes.
    pub(crate) async fn declare_missing(&self, connection: &Connection) -> Result<(), Fault> {
        let Self::IfMissing(declared) = self else {
            return Ok(());
        };
        let mut missing = Declared {
            bindings: declared.bindings.clone(),
            ..Declared::default()
        };
        for exchange in &declared.exchanges {
            if Object::Exchange(&exchange.name)
                .is_missing(connection)
                .await?
            {
                missing.exchanges.push(exchange.clone());
            }
        }
        for queue in &declared.queues {
            if Object::Queue(&queue.name).is_missing(connection).await? {
                missing.queues.push(queue.clone());
            }
        }
        if missing == Declared::default() {
            return Ok(());
        }
        within(async {
            let channel = connection.channel().await?;
            let result = missing.declare(&channel).await;
            channel.close().await;
            result.map(drop)
        })
        .await
    }

    /// Prepares `channel` to consume a queue. Returns its name, which the broker may have chosen.
    pub(crate) async fn prepare_queue(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<Box<str>, Fault> {
        let mut chosen = None;
        match self {
            Self::Off => {}
            Self::Passive | Self::IfMissing(_) => within(channel.check_queue(name)).await?,
            Self::Declare(declared) => chosen = within(declared.declare(channel)).await?,
        }
        Ok(chosen
            .filter(|_| name.is_empty())
            .unwrap_or_else(|| name.into()))
    }

    /// Prepares `channel` to publish to an exchange.
    pub(crate) async fn prepare_exchange(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<(), Fault> {
        match self {
            // The default exchange always exists, and cannot be declared.
            Self::Passive if !name.is_empty() => within(channel.check_exchange(name)).await,
            Self::Declare(declared) => within(declared.declare(channel)).await.map(drop),
            Self::Off | Self::Passive | Self::IfMissing(_) => Ok(()),
        }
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

async fn within<T>(request: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, Box::pin(request)).await;
    result.unwrap_or(Err(Fault::Silent))
}

impl Declared {
    /// Declares everything, and returns the name of the first queue.
    async fn declare(&self, channel: &Channel) -> Result<Option<Box<str>>, Fault> {
        for exchange in &self.exchanges {
            channel
                .declare_exchange(exchange, exchange.arguments())
                .await?;
        }
        let mut first = None;
        for queue in &self.queues {
            first.get_or_insert(channel.declare_queue(queue, queue.arguments()).await?);
        }
        for binding in &self.bindings {
            channel.bind(binding).await?;
        }
        Ok(first)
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
