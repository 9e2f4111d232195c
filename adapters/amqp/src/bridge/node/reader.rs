//! A node into its route: one link on each connection there is. [amqp 5.3] [amqp 13]

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::{
    Captures, DeliveryClass, Direction, DropCause, Envelope, Fabric, FabricError, Ledger,
    NameError, Pattern, Reach, RouteId, RouteService, SessionRef,
};
use weida_core::Topic;

use super::reading::Reading;
use super::reserved::is_management;
use super::{Served, reach_of};
use crate::amqp10::client::{Fault, NodeSource, Wire};
use crate::amqp10::codec::{
    Attach, Condition, Message, ReceiverSettleMode, Role, Section, SenderSettleMode, Source,
    Target, Value,
};
use crate::amqp10::state::Delivery;
use crate::amqp091::{Attempted, Attempts, BrokerMetrics};
use crate::bridge::message::{Crossing, LeftOut};
use crate::bridge::names::AMQP;
use crate::bridge::settle::Wanted;
use crate::bridge::window::Held;

/// What we can say of a message.
const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];

/// A message that came, and what its broker has to hear of it.
#[derive(Debug)]
pub(super) struct Brought {
    pub(super) delivery: Delivery,
    pub(super) message: Message,
    /// Its sections are none that we know: all of it is its payload.
    pub(super) is_odd: bool,
}

impl Attempted for Brought {
    fn is_redelivered(&self) -> bool {
        let header = &self.message.header;
        // Not every broker says who had it first, so a message may look as if somebody had.
        header.delivery_count > 0 || !header.first_acquirer
    }

    fn failures(&self, _excused: u32) -> Option<u32> {
        // What was released was no attempt, and is not counted there.
        Some(self.message.header.delivery_count)
    }

    fn marks(&self) -> (Option<Cow<'_, [u8]>>, &str, &[u8]) {
        let id = &self.message.properties.message_id;
        let id = (*id != Value::Null).then(|| Cow::Owned(id.to_bytes()));
        let body = match self.message.body.first() {
            Some(Section::Data(bytes) | Section::Value(_, bytes) | Section::Sequence(bytes)) => {
                &bytes[..]
            }
            None => &[],
        };
        (id, subject(&self.message), body)
    }
}

/// One route that reads a node.
pub(crate) struct NodeReader {
    pub(super) config: NodeSource,
    pub(super) fabric: Arc<dyn Fabric>,
    pub(super) service: RouteService,
    pub(super) ledger: Arc<Ledger>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) attempts: Attempts,
    shown: Arc<SessionRef>,
    /// The name of our link says whose it is, and which end: some nodes can't tell a sender from a receiver of one name.
    pub(super) link_name: Box<str>,
}

impl NodeReader {
    /// Takes the route's service from the fabric.
    pub(crate) fn new(
        config: NodeSource,
        owner: &str,
        fabric: &Arc<dyn Fabric>,
        metrics: &Arc<BrokerMetrics>,
        shown: &Arc<SessionRef>,
    ) -> Result<Self, FabricError> {
        let id = &config.route.id;
        Ok(Self {
            service: fabric.ingress(id)?,
            ledger: fabric.ledger(id)?,
            fabric: Arc::clone(fabric),
            metrics: Arc::clone(metrics),
            attempts: Attempts::default(),
            shown: Arc::clone(shown),
            link_name: format!("{owner}.{id}.receiver").into(),
            config,
        })
    }

    pub(super) const fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// Tells those who look at the route.
    pub(crate) fn reach(&self, reach: Reach) {
        self.fabric.reach(self.id(), Direction::Ingress, reach);
    }

    /// Reads the node on this connection until it ends, or until `stop`; then what is on its way has `drain` to finish.
    pub(crate) async fn serve(
        &mut self,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let served = self.read(wire, stop, drain).await;
        let Err(fault @ (Fault::Detached(_) | Fault::Silent)) = &served else {
            return served;
        };
        self.metrics.consumer_cancelled.add(1);
        let said = fault.to_string();
        // A broker that lets go of idle links means no harm.
        let harmless = fault.is(Condition::DetachForced);
        if !harmless && self.metrics.set_problem(self.id(), Some(&said)) {
            warn!(route = %self.id(), error = said, "cannot receive from address");
        }
        self.reach(reach_of(fault));
        match fault.is(Condition::Stolen) {
            // Taking it back would only begin a quarrel. [amqp 20 B-25]
            true => Ok(Served::Halted),
            false => served,
        }
    }

    async fn read(
        &mut self,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let attached = wire.attach(
            self.attach(),
            self.config.credit.into(),
            !self.at_most_once(),
        );
        let Some(attached) = stop.run_until_cancelled(attached).await else {
            return Ok(Served::Stopped);
        };
        let (link, _) = attached?;
        wire.hold_up_to(link, self.config.route.max_message_bytes);
        self.metrics.set_problem(self.id(), None);
        self.reach(Reach::Here);
        info!(route = %self.id(), address = %self.config.address, "source ready");
        let mut reading = Reading::new(self, link);
        let served = reading.run(wire, stop, drain).await;
        reading.end();
        served
    }

    fn attach(&self) -> Attach {
        let source = Source {
            address: Some(self.config.address.clone()),
            outcomes: OUTCOMES.map(Box::from).into(),
            ..Source::default()
        };
        Attach {
            snd_settle_mode: match self.at_most_once() {
                true => SenderSettleMode::Mixed,
                false => SenderSettleMode::Unsettled,
            },
            rcv_settle_mode: match self.config.settles_second {
                true => ReceiverSettleMode::Second,
                false => ReceiverSettleMode::First,
            },
            source: Some(source),
            target: Some(Target::node(Some(self.id().as_str()))),
            ..Attach::new(&self.link_name, 0, Role::Receiver)
        }
    }

    pub(super) fn wanted(&self) -> Wanted {
        Wanted {
            ack_on: self.config.route.ack_on,
            lets_go: self.at_most_once(),
        }
    }

    pub(super) fn at_most_once(&self) -> bool {
        self.config.route.delivery == DeliveryClass::AtMostOnce
    }

    /// What goes through the route; an error is the cause that ends the message.
    pub(super) fn envelope(&self, held: &Held<Brought>) -> Result<Envelope, DropCause> {
        let (route, message) = (&self.config.route, &held.message.message);
        if held.message.delivery.passed_over_bytes.is_some() {
            return Err(DropCause::TooLarge);
        }
        if held.message.is_odd {
            return Err(DropCause::BadPayload);
        }
        if route.pattern == Pattern::Request
            && let Some(reply_to) = message.properties.reply_to.as_deref()
            && is_management(reply_to)
        {
            warn!(route = %route.id, reply_to, "request rejected: its reply address is a management node");
            return Err(DropCause::BadName);
        }
        let mut envelope = self.blank(Topic::default());
        let left_out = self.fill(message, &mut envelope)?;
        self.metrics.reserved_meta_removed.add(left_out.reserved);
        self.metrics.meta_left_out.add(left_out.others);
        if envelope.payload.len() > route.max_message_bytes {
            return Err(DropCause::TooLarge);
        }
        let captures = Captures::new(&AMQP, "#", subject(message)).meta(&envelope.meta);
        let topic = route.topic.render(&captures);
        let topic = topic.map_err(|error: NameError| error.cause())?;
        envelope.topic = Topic::new(topic).map_err(|_too_long| DropCause::NameTooLong)?;
        envelope.attempt = self.attempts.before(&held.message);
        if !envelope.at_most_once {
            envelope.abandoned = Some(held.abandoned.clone());
        }
        Ok(envelope)
    }

    /// What can be kept of a message that does not fit into its route.
    pub(super) fn remains(&self, brought: &Brought) -> Envelope {
        let topic = Topic::new(subject(&brought.message)).unwrap_or_default();
        let mut envelope = self.blank(topic);
        // As much of it as there is room for.
        let _: Result<LeftOut, DropCause> = self.fill(&brought.message, &mut envelope);
        envelope.expires_at = None;
        envelope.attempt = self.attempts.before(brought);
        envelope
    }

    fn blank(&self, topic: Topic) -> Envelope {
        let id = self.id().clone();
        let mut envelope = Envelope::new(id, topic, Bytes::new(), Instant::now());
        envelope.at_most_once = self.at_most_once();
        envelope.session = Some(Arc::clone(&self.shown));
        envelope
    }

    fn fill(&self, message: &Message, envelope: &mut Envelope) -> Result<LeftOut, DropCause> {
        let user = message.properties.user_id.as_deref();
        let user = user.and_then(|it| std::str::from_utf8(it).ok());
        let claim = user.map(|user| [("amqp.user-id", user)]);
        let claims = claim.as_ref().filter(|_| self.config.route.labels);
        let crossing = Crossing {
            text_body: self.config.text_body,
            labels: claims.map_or(&[][..], |it| &it[..]),
            drop_meta: &self.config.drop_meta,
        };
        crossing.fill(message, envelope)
    }
}

/// What a message is about. [gateway 2.4]
fn subject(message: &Message) -> &str {
    if let Some(subject) = &message.properties.subject {
        return subject;
    }
    let Value::Map(pairs) = &message.message_annotations else {
        return "";
    };
    let annotation = |name| {
        let mut pairs = pairs.iter();
        let known = pairs.find(|(it, _)| it.as_text() == Some(name));
        known.and_then(|(_, value)| value.as_text())
    };
    // Where RabbitMQ keeps the routing key of a 0-9-1 publisher. Behind its default exchange that is only the name of the queue.
    match annotation("x-exchange") {
        None | Some("") => "",
        Some(_) => annotation("x-routing-key").unwrap_or_default(),
    }
}
