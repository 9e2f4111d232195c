//! Answers of those who were asked through a node, and who waits for them. [amqp 7]

use tokio::time::Instant;
use weida_bridge::Outcome;
use weida_bridge::fabric::Settle;

use crate::amqp10::client::{Fault, Wire};
use crate::amqp10::codec::{
    Attach, DeliveryState, Expiry, Message, Role, SenderSettleMode, Source, Target, Value,
};
use crate::amqp10::state::{Delivery, LinkId};
use crate::amqp091::{BrokerMetrics, Pending};
use crate::bridge::message::to_outcome;
use crate::bridge::text::unguessable;

/// Answers that may wait here.
const CREDIT: u32 = 256;
/// By this RabbitMQ makes an address without a queue behind it. Others pass it over.
const VOLATILE: &str = "rabbitmq:volatile-queue";

/// Where answers come in on one connection, and who waits for them.
#[derive(Debug)]
pub(super) struct Answers {
    link: LinkId,
    /// What responders answer to.
    address: Box<str>,
    pub(super) pending: Pending,
}

impl Answers {
    /// Lets the broker make an address that lives as long as its link.
    pub(super) async fn open(wire: &mut Wire, name: &str, max_bytes: usize) -> Result<Self, Fault> {
        let source = Source {
            dynamic: true,
            expiry: Expiry::LinkDetach,
            capabilities: vec![VOLATILE.into()],
            ..Source::default()
        };
        let attach = Attach {
            // An answer that we lose has no second reader.
            snd_settle_mode: SenderSettleMode::Settled,
            source: Some(source),
            target: Some(Target::node(None)),
            ..Attach::new(&format!("{name}.answers"), 0, Role::Receiver)
        };
        let (link, attach) = wire.attach(attach, CREDIT, false).await?;
        wire.hold_up_to(link, max_bytes);
        let address = attach.source.and_then(|it| it.address);
        Ok(Self {
            link,
            // Some brokers answer and make nothing.
            address: address.ok_or(Fault::Detached(None))?,
            pending: Pending::default(),
        })
    }

    /// Whether answers come in there.
    pub(super) fn are_at(&self, link: LinkId) -> bool {
        self.link == link
    }

    /// Addresses a request and remembers who asks.
    pub(super) fn ask(&mut self, message: &mut Message, settle: Settle, until: Instant) {
        let correlation = unguessable();
        message.properties.reply_to = Some(self.address.clone());
        message.properties.correlation_id = Value::String(correlation.clone());
        self.pending.open(correlation, settle, until);
    }

    /// Gives an answer to whoever asked. The first one wins.
    pub(super) fn take(
        &mut self,
        delivery: &Delivery,
        max_bytes: usize,
        wire: &mut Wire,
        metrics: &BrokerMetrics,
    ) {
        let state = DeliveryState::Accepted;
        wire.machine().settle(self.link, delivery, state);
        let answer = Message::decode(&delivery.message).ok();
        let asked = answer.and_then(|answer| {
            let correlation = answer.properties.correlation_id.as_text();
            let settle = correlation.and_then(|it| self.pending.answered(it))?;
            Some((settle, answer))
        });
        match asked {
            Some((settle, answer)) => settle.settle(to_outcome(answer, max_bytes)),
            None => metrics.reply_orphan.add(1),
        }
    }

    /// Nobody takes the request, or the broker refuses it: nobody will answer.
    pub(super) fn failed(&mut self, request: &Message, outcome: Outcome) {
        let correlation = request.properties.correlation_id.as_text();
        if let Some(settle) = correlation.and_then(|it| self.pending.answered(it)) {
            settle.settle(outcome);
        }
    }
}
