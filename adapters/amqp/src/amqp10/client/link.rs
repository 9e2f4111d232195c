//! Builds every link that the gateway attaches at a broker, and checks the broker's response.
//!
//! A broker may attach a link to less than was asked for, and states what it provides in its own
//! terminus. [AMQP10 2.6.3]

use std::fmt;

use crate::amqp10::codec::{
    Attach, DeliveryState, ExpiryPolicy, Role, SenderSettleMode, Source, Target, Value,
};
use crate::amqp10::config::broker::{NodeSink, NodeSource, SUBJECT};
use crate::arguments::Argument;

/// The terminus capability of a queue. Without it, Artemis creates a missing address as a topic,
/// which accepts and discards messages.
const QUEUE: &str = "queue";
/// The terminus capabilities of nodes that keep no messages for a later consumer.
const TOPICS: [&str; 2] = ["topic", "temporary-topic"];
/// The terminus capabilities by their code in the JMS mapping of AMQP.
const JMS_KINDS: [&str; 4] = [QUEUE, "topic", "temporary-queue", "temporary-topic"];
/// Makes RabbitMQ create a reply address without a queue. Other brokers ignore it.
const VOLATILE: &str = "rabbitmq:volatile-queue";
/// Broker-J states this for an exchange that accepts a message that reaches no queue.
const DISCARDS: &str = "DISCARD_UNROUTABLE";
/// The terminus durability `unsettled-state`, which a durable JMS subscriber asks for.
const DURABLE: u32 = 2;

/// The way in which an attached link falls short of what the route needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LinkMismatch {
    /// The route names a queue, and the node is of this other kind.
    NotAQueue(Box<str>),
    /// The broker did not confirm the filter of this name.
    Filter(Box<str>),
    /// The route sets at-least-once delivery, and its subscription ends with the connection.
    NotDurable,
    /// The route sets `on_unroutable`, and the node does not report such messages.
    Discards,
}

impl fmt::Display for LinkMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAQueue(kind) => {
                write!(
                    f,
                    "the route names a queue, but the broker's node is a {kind}"
                )
            }
            Self::Filter(name) => write!(
                f,
                "the broker does not apply the filter {name:?}; remove it, or use the route's \
                 `when`"
            ),
            Self::NotDurable => f.write_str(
                "the broker keeps no durable subscription; read a `queue`, or remove `delivery` \
                 from the route",
            ),
            Self::Discards => f.write_str(
                "the exchange discards messages that reach no queue; set its \
                 `unroutableMessageBehaviour` to `REJECT`, or remove `on_unroutable` from the route",
            ),
        }
    }
}

/// An `attach`, and what the broker's response has to confirm.
#[derive(Debug)]
pub(crate) struct LinkRequest {
    pub(crate) attach: Attach,
    /// Whether the link may resume a durable subscription, which closing it would delete.
    pub(crate) may_resume: bool,
    is_queue: bool,
    needs_subscriber: bool,
    /// The names of the filters that must be applied.
    filters: Vec<Box<str>>,
}

impl LinkRequest {
    /// Creates a link between the broker's `node` and our `own` terminus.
    fn new(name: &str, role: Role, (node, own): (Option<&str>, Option<&str>)) -> Self {
        let (source, target) = match role {
            Role::Receiver => (node, own),
            Role::Sender => (own, node),
        };
        let source = Source {
            address: source.map(Box::from),
            // Broker-J detaches the link instead of using an outcome that is not listed.
            outcomes: DeliveryState::OUTCOMES.map(Box::from).into(),
            ..Source::default()
        };
        Self {
            attach: Attach {
                source: Some(source),
                target: Some(Target::node(target)),
                ..Attach::new(name, 0, role)
            },
            may_resume: false,
            is_queue: false,
            needs_subscriber: false,
            filters: Vec::new(),
        }
    }

    /// Creates the link of a route's source.
    pub(crate) fn reader(name: &str, config: &NodeSource) -> Self {
        let from = &config.from;
        let ends = (Some(&*config.address), Some(config.route.id.as_str()));
        let mut link = Self::new(name, Role::Receiver, ends);
        link.ask_for(from.queue.as_ref().map(|_| QUEUE));
        for (name, value) in &from.filters {
            link.set_filter(name, to_value(value), true);
        }
        for (name, value) in &from.link_properties {
            set_entry(&mut link.attach.properties, name, to_value(value));
        }
        if config.route.is_at_least_once(true) {
            link.attach.snd_settle_mode = SenderSettleMode::Unsettled;
        }
        link
    }

    /// Creates the link of a route's destination, or of its dead letters.
    pub(crate) fn writer(name: &str, config: &NodeSink) -> Self {
        // Without a target address, each message names its own in `to`.
        let node = Some(&*config.address).filter(|address| !address.contains(SUBJECT));
        let mut link = Self::new(name, Role::Sender, (node, Some(config.route.id.as_str())));
        link.ask_for(config.to.queue.as_ref().map(|_| QUEUE));
        link.needs_subscriber = config.needs_subscriber;
        link
    }

    /// Creates a link from a reply address that the broker creates for the lifetime of the link.
    pub(crate) fn reply_reader(name: &str) -> Self {
        let mut link = Self::new(name, Role::Receiver, (None, None));
        link.attach.snd_settle_mode = SenderSettleMode::Settled;
        link.ask_for(Some(VOLATILE));
        let source = link.source();
        source.dynamic = true;
        source.expiry = ExpiryPolicy::LinkDetach;
        link
    }

    /// Creates a link to a requester's reply address. `jms_kind` is the JMS code for its kind.
    pub(crate) fn reply_writer(name: &str, address: &str, jms_kind: Option<u8>) -> Self {
        let mut link = Self::new(name, Role::Sender, (Some(address), None));
        link.ask_for(jms_kind.and_then(|code| JMS_KINDS.get(usize::from(code)).copied()));
        link
    }

    /// Asks the broker to collect messages while the link is detached, if the node is a topic.
    pub(crate) fn set_durable(&mut self) {
        let source = self.source();
        source.durable = DURABLE;
        source.expiry = ExpiryPolicy::Never;
    }

    /// Adds a filter, in place of any of the same name.
    pub(crate) fn set_filter(&mut self, name: &str, value: Value, needs_confirmation: bool) {
        let filter = Value::Described(Box::new((Value::Symbol(name.into()), value)));
        set_entry(&mut self.source().filter, name, filter);
        self.filters.extend(needs_confirmation.then(|| name.into()));
    }

    fn source(&mut self) -> &mut Source {
        self.attach.source.get_or_insert_default()
    }

    fn ask_for(&mut self, capability: Option<&str>) {
        self.is_queue |= capability == Some(QUEUE);
        let capabilities = match (self.attach.role, &mut self.attach.target) {
            (Role::Sender, Some(Target::Node { capabilities, .. })) => capabilities,
            _ => &mut self.attach.source.get_or_insert_default().capabilities,
        };
        capabilities.extend(capability.map(Box::from));
    }

    /// Compares the broker's `attach` with the request. A node of no stated kind is accepted.
    pub(super) fn check(&self, response: &Attach) -> Result<(), LinkMismatch> {
        let stated = match (self.attach.role, &response.source, &response.target) {
            (Role::Receiver, Some(Source { capabilities, .. }), _)
            | (Role::Sender, _, Some(Target::Node { capabilities, .. })) => &**capabilities,
            _ => &[],
        };
        if self.is_queue
            && !stated.contains(&QUEUE.into())
            && let Some(kind) = stated.iter().find(|kind| TOPICS.contains(&&***kind))
        {
            return Err(LinkMismatch::NotAQueue(kind.clone()));
        }
        match stated.contains(&DISCARDS.into()) {
            true if self.is_queue => return Err(LinkMismatch::NotAQueue("topic".into())),
            true if self.needs_subscriber => return Err(LinkMismatch::Discards),
            true | false => {}
        }
        // The broker lists the filters that are in place. [AMQP10 3.5.3]
        let is_missing = |name: &str| {
            let source = response.source.as_ref();
            let applied = source.and_then(|source| source.filter.get(name));
            applied.is_none_or(|filter| *filter == Value::Null)
        };
        let missing = self.filters.iter().find(|name| is_missing(name));
        missing.map_or(Ok(()), |name| Err(LinkMismatch::Filter(name.clone())))
    }
}

/// Returns whether the broker's `source` keeps messages while no link is attached: it is a queue,
/// or a durable subscription.
pub(crate) fn keeps_messages(source: &Source) -> bool {
    source.durable > 0 && source.expiry == ExpiryPolicy::Never
        || source.distribution_mode.as_deref() == Some("move")
        || source.capabilities.contains(&QUEUE.into())
}

/// Sets an entry of a map with symbol keys, which is null while it is empty.
fn set_entry(map: &mut Value, name: &str, value: Value) {
    let entry = (Value::Symbol(name.into()), value);
    match map {
        Value::Map(pairs) => {
            pairs.retain(|(key, _)| *key != entry.0);
            pairs.push(entry);
        }
        empty => *empty = Value::Map(vec![entry]),
    }
}

fn to_value(argument: &Argument) -> Value {
    let string = |text: &String| Value::String(text.as_str().into());
    match argument {
        Argument::Text(text) => string(text),
        Argument::Integer(number) => {
            i32::try_from(*number).map_or(Value::Long(*number), Value::Int)
        }
        Argument::Bool(flag) => Value::Boolean(*flag),
        Argument::List(texts) => Value::List(texts.iter().map(string).collect()),
    }
}
