//! Checks and declares queues, exchanges and bindings. Nothing is ever changed or deleted.

mod watch;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use weida_net::Progress;

use super::binding::Binding;
use super::value::{Table, Value};
use super::{Channel, ClientError, Connection};
use crate::amqp091::config::{Exchange, Queue, QueueKind, TopologyMode};
use crate::arguments::Argument;

/// How long declarations may take. A broker that has lost its quorum responds late or never.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The queue argument with which RabbitMQ delivers only to the oldest consumer.
pub(crate) const SINGLE_ACTIVE_CONSUMER: &str = "x-single-active-consumer";

/// The setup that a route performs before it uses a channel. See [`TopologyMode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Topology {
    /// No setup.
    Off,
    /// Checks that the route's queue or exchange exists.
    Passive,
    /// Declares everything, except an existing queue with [`Queue::uses_existing`].
    Declare(Declarations),
    /// Declares the queues and exchanges that do not exist, and all bindings.
    IfMissing(Declarations),
}

/// The objects that a route declares, in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declarations {
    /// The exchanges.
    pub exchanges: Vec<Exchange>,
    /// The queues.
    pub queues: Vec<Queue>,
    /// The bindings.
    pub bindings: Vec<Binding>,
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

    pub(crate) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or("topic")
    }

    fn arguments(&self) -> Table {
        argument_table(&self.arguments, &[])
    }
}

impl Queue {
    /// Creates a durable queue of the virtual host's default type.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Creates a queue that the broker names, and deletes with the connection.
    #[must_use]
    pub fn temporary() -> Self {
        Self {
            durable: false,
            exclusive: true,
            auto_delete: true,
            ..Self::default()
        }
    }

    /// Returns whether a confirmed persistent message in this queue survives a power loss.
    pub(crate) const fn is_durable(&self) -> bool {
        self.durable && !self.exclusive && !matches!(self.kind, Some(QueueKind::Stream))
    }

    /// Returns whether the queue is a stream, by its `type` or its `arguments`.
    pub(crate) fn is_stream(&self) -> bool {
        let named = self.arguments.get("x-queue-type");
        self.kind == Some(QueueKind::Stream)
            || matches!(named, Some(Argument::Text(kind)) if kind == "stream")
    }

    fn arguments(&self) -> Table {
        let kind = self.kind.map(|kind| match kind {
            QueueKind::Classic => "classic",
            QueueKind::Quorum => "quorum",
            QueueKind::Stream => "stream",
        });
        let exchange = &self.dead_letter_exchange;
        let key = &self.dead_letter_routing_key;
        let named = [
            ("x-queue-type", kind),
            ("x-dead-letter-exchange", exchange.as_deref()),
            ("x-dead-letter-routing-key", key.as_deref()),
        ];
        argument_table(&self.arguments, &named)
    }
}

pub(crate) fn argument_table(
    arguments: &BTreeMap<String, Argument>,
    named: &[(&str, Option<&str>)],
) -> Table {
    let arguments = arguments.iter().map(|(name, argument)| {
        let value = match argument {
            Argument::Text(text) => text.as_str().into(),
            Argument::Integer(number) => Value::I64(*number),
            Argument::Bool(flag) => Value::Bool(*flag),
            Argument::List(texts) => {
                Value::Array(texts.iter().map(|text| text.as_str().into()).collect())
            }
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
pub(crate) enum BrokerObject<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

impl BrokerObject<'_> {
    /// Checks that the object exists.
    pub(crate) async fn check(self, connection: &Connection) -> Result<(), ClientError> {
        with_response_timeout(&connection.progress, self.declare_passively(connection)).await
    }

    /// Uses a separate channel, because an error closes it.
    async fn declare_passively(self, connection: &Connection) -> Result<(), ClientError> {
        let channel = connection.channel().await?;
        let checked = match self {
            Self::Queue(name) => channel.check_queue(name).await,
            Self::Exchange(name) => channel.check_exchange(name).await,
        };
        channel.close().await;
        checked
    }

    async fn is_missing(self, connection: &Connection) -> Result<bool, ClientError> {
        match self.declare_passively(connection).await {
            Err(ClientError::Exception { code: 404, .. }) => Ok(true),
            // A user may publish to a queue that is exclusive, or that it cannot inspect. Since
            // RabbitMQ 4.2.6, a passive declaration needs a permission on the object.
            Ok(())
            | Err(ClientError::Exception {
                code: 403 | 405, ..
            }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl fmt::Display for BrokerObject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(name) => write!(f, "queue `{name}`"),
            Self::Exchange(name) => write!(f, "exchange `{name}`"),
        }
    }
}

impl Topology {
    pub(crate) fn new(mode: TopologyMode, declared: Declarations) -> Self {
        match mode {
            TopologyMode::Off => Self::Off,
            TopologyMode::Passive => Self::Passive,
            TopologyMode::Declare => Self::Declare(declared),
            TopologyMode::IfMissing => Self::IfMissing(declared),
        }
    }

    pub(crate) const fn declared(&self) -> Option<&Declarations> {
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

    /// Removes an argument from the declared queues.
    pub(crate) fn remove_queue_argument(&mut self, name: &str) {
        if let Self::Declare(declared) | Self::IfMissing(declared) = self {
            for queue in &mut declared.queues {
                queue.arguments.remove(name);
            }
        }
    }

    /// Stops naming the type of classic queues if that has caused `error`, and returns whether it
    /// has.
    ///
    /// RabbitMQ 3.10 refuses the argument for a classic queue that was declared without it.
    pub(crate) fn omit_refused_type(&mut self, error: &ClientError) -> bool {
        let (Self::Declare(declared), ClientError::Exception { code: 406, text }) = (self, error)
        else {
            return false;
        };
        if !text.contains("'x-queue-type'") || !text.ends_with("current is none") {
            return false;
        }
        let is_classic = |kind: &mut QueueKind| *kind == QueueKind::Classic;
        let mut queues = declared.queues.iter_mut();
        queues.any(|queue| queue.kind.take_if(is_classic).is_some())
    }

    /// Checks that the route's declaration of an existing `object` matches it, by making that
    /// declaration. This changes nothing at the broker.
    pub(crate) async fn check_properties(
        &self,
        connection: &Connection,
        object: BrokerObject<'_>,
    ) -> Result<(), ClientError> {
        let Self::Declare(_) = self else {
            return Ok(());
        };
        let mut declared = Declarations::default();
        match object {
            BrokerObject::Queue(name) => declared.queues.extend(self.queue(name).cloned()),
            BrokerObject::Exchange(name) => declared.exchanges.extend(self.exchange(name).cloned()),
        }
        let declare = declared.declare_on_new_channel(connection);
        with_response_timeout(&connection.progress, declare).await
    }

    fn exchange(&self, name: &str) -> Option<&Exchange> {
        let mut exchanges = self.declared()?.exchanges.iter();
        exchanges.find(|exchange| *exchange.name == *name)
    }

    pub(crate) fn declares(&self, object: BrokerObject<'_>) -> bool {
        match object {
            BrokerObject::Queue(name) => self.queue(name).is_some(),
            BrokerObject::Exchange(name) => self.exchange(name).is_some(),
        }
    }

    /// Returns whether the declarations make `exchange` route `routing_key` to a queue, or `None`
    /// if only the broker can tell.
    pub(crate) fn binds(&self, exchange: &str, routing_key: &str) -> Option<bool> {
        if exchange.is_empty() {
            return Some(!routing_key.is_empty() && self.queue(routing_key).is_some());
        }
        let kind = match self {
            // An existing exchange may have another type.
            Self::IfMissing(_) => None,
            Self::Off | Self::Passive | Self::Declare(_) => {
                self.exchange(exchange).map(Exchange::kind)
            }
        };
        let selects = |binding: &Binding| {
            let key = &*binding.routing_key;
            let has_inner_wildcard = key.trim_end_matches('#').contains('#');
            match kind {
                Some("fanout") => Some(true),
                Some("direct") => Some(key == routing_key),
                Some("topic") if !has_inner_wildcard => Some(matches_topic(key, routing_key)),
                None if key == routing_key && binding.arguments.is_empty() => Some(true),
                Some(_) | None => None,
            }
        };
        let bindings = self.declared().into_iter().flat_map(|all| &all.bindings);
        let results = bindings
            .filter(|binding| *binding.exchange == *exchange)
            .map(selects);
        let mut any = Some(false);
        for result in results {
            match result {
                Some(true) => return result,
                Some(false) => {}
                None => any = None,
            }
        }
        any
    }

    /// Declares the missing objects that are otherwise used as they are, on short-lived channels.
    /// Returns whether it created a queue.
    pub(crate) async fn declare_missing(
        &self,
        connection: &Connection,
    ) -> Result<bool, ClientError> {
        let declared = self.if_missing();
        with_response_timeout(&connection.progress, declared.declare_missing(connection)).await
    }

    /// Returns the declarations for [`declare_missing`](Self::declare_missing).
    fn if_missing(&self) -> Declarations {
        match self {
            Self::Off | Self::Passive => Declarations::default(),
            Self::IfMissing(declared) => declared.clone(),
            Self::Declare(declared) => {
                let queues = declared.queues.iter().filter(|queue| queue.uses_existing);
                Declarations {
                    queues: queues.cloned().collect(),
                    ..Declarations::default()
                }
            }
        }
    }

    pub(crate) fn has_bindings(&self) -> bool {
        self.declared().is_some_and(|all| !all.bindings.is_empty())
    }

    /// Returns whether [`prepare_queue`](Self::prepare_queue) would create the queue `name`.
    pub(crate) async fn would_create(
        &self,
        connection: &Connection,
        name: &str,
    ) -> Result<bool, ClientError> {
        if !matches!(self, Self::Declare(_)) || self.queue(name).is_none() {
            return Ok(false);
        }
        let queue = BrokerObject::Queue(name);
        with_response_timeout(&connection.progress, queue.is_missing(connection)).await
    }

    /// Asks the broker whether the exchange of the first binding ignores binding keys. Returns
    /// `false` if the broker does not tell, as to a user who may not configure the exchange.
    pub(crate) async fn ignores_binding_keys(
        &self,
        connection: &Connection,
    ) -> Result<bool, ClientError> {
        let Some(binding) = self.declared().and_then(|all| all.bindings.first()) else {
            return Ok(false);
        };
        // AMQP cannot query a type, but RabbitMQ names it when it refuses to declare another one.
        let as_topic = Declarations {
            exchanges: vec![Exchange::new(&binding.exchange)],
            ..Declarations::default()
        };
        let declare = async {
            // The declaration would create a missing exchange.
            let exchange = BrokerObject::Exchange(&binding.exchange);
            exchange.declare_passively(connection).await?;
            as_topic.declare_on_new_channel(connection).await
        };
        match with_response_timeout(&connection.progress, declare).await {
            Err(ClientError::Exception { code: 406, text }) => {
                let mut kinds = ["fanout", "headers"].into_iter();
                Ok(kinds.any(|kind| text.ends_with(&format!("but current is '{kind}'"))))
            }
            // The broker is shutting down, which is no answer.
            Err(error @ ClientError::Exception { code: 320, .. }) => Err(error),
            Ok(()) | Err(ClientError::Exception { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Prepares `channel` to consume a queue. Returns its name, which the broker may have chosen.
    pub(crate) async fn prepare_queue(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<Box<str>, ClientError> {
        match self {
            Self::Off => {}
            Self::Passive | Self::IfMissing(_) => {
                with_response_timeout(&channel.progress, channel.check_queue(name)).await?
            }
            Self::Declare(declared) => {
                let chosen =
                    with_response_timeout(&channel.progress, declared.declare(channel)).await?;
                if name.is_empty()
                    && let Some(chosen) = chosen
                {
                    return Ok(chosen);
                }
            }
        }
        Ok(name.into())
    }

    /// Prepares `channel` to publish to an exchange.
    pub(crate) async fn prepare_exchange(
        &self,
        channel: &Channel,
        name: &str,
    ) -> Result<(), ClientError> {
        match self {
            // The default exchange always exists, and cannot be declared.
            Self::Passive if !name.is_empty() => {
                with_response_timeout(&channel.progress, channel.check_exchange(name)).await
            }
            Self::Declare(declared) => {
                with_response_timeout(&channel.progress, declared.declare(channel))
                    .await
                    .map(drop)
            }
            Self::Off | Self::Passive | Self::IfMissing(_) => Ok(()),
        }
    }
}

/// Matches the key of a topic binding. A `#` that is not the last word is literal text here.
fn matches_topic(pattern: &str, routing_key: &str) -> bool {
    if routing_key.is_empty() {
        // An empty key has no words, but a topic has at least one.
        return pattern == "#";
    }
    crate::topic::AMQP.matches(pattern, routing_key)
}

async fn with_response_timeout<T>(
    progress: &Progress,
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let result = progress.timeout(RESPONSE_TIMEOUT, Box::pin(request)).await;
    result.unwrap_or(Err(ClientError::Timeout))
}

impl Declarations {
    /// Declares the bindings and the objects that do not exist. Returns whether it created a queue.
    async fn declare_missing(&self, connection: &Connection) -> Result<bool, ClientError> {
        let mut missing = Self {
            bindings: self.bindings.clone(),
            ..Self::default()
        };
        for exchange in &self.exchanges {
            if BrokerObject::Exchange(&exchange.name)
                .is_missing(connection)
                .await?
            {
                missing.exchanges.push(exchange.clone());
            }
        }
        for queue in &self.queues {
            if BrokerObject::Queue(&queue.name)
                .is_missing(connection)
                .await?
            {
                missing.queues.push(Queue {
                    uses_existing: false,
                    ..queue.clone()
                });
            }
        }
        if missing != Self::default() {
            missing.declare_on_new_channel(connection).await?;
        }
        Ok(!missing.queues.is_empty())
    }

    async fn declare_on_new_channel(&self, connection: &Connection) -> Result<(), ClientError> {
        let channel = connection.channel().await?;
        let result = self.declare(&channel).await;
        channel.close().await;
        result.map(drop)
    }

    /// Declares everything but the queues that are used as they are, and returns the name of the
    /// first queue.
    async fn declare(&self, channel: &Channel) -> Result<Option<Box<str>>, ClientError> {
        for exchange in &self.exchanges {
            channel
                .declare_exchange(exchange, exchange.arguments())
                .await?;
        }
        let mut first = None;
        for queue in self.queues.iter().filter(|queue| !queue.uses_existing) {
            first.get_or_insert(channel.declare_queue(queue, queue.arguments()).await?);
        }
        for binding in &self.bindings {
            channel
                .bind(binding, argument_table(&binding.arguments, &[]))
                .await?;
        }
        Ok(first)
    }
}

#[cfg(test)]
mod tests;
