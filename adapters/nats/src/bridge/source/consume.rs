//! Feeds the messages of a durable consumer into a route, and acknowledges them afterwards.
//!
//! A message that waits in the route is kept alive with progress acknowledgements, which do not
//! count toward `max_deliver`. Unacknowledged messages outlive a connection, because they can be
//! acknowledged on any.

mod max_deliver;
mod poison;
mod session;

use std::convert::Infallible;

use sha2::{Digest, Sha256};
use tokio::time::Instant;
use weida_bridge::{
    Ack, AckAction, ConnectionState, DeliveryClass, MessageId, Route, SourceHandle,
};
use weida_net::{Disconnect, DisconnectKind};

pub(super) use self::max_deliver::is_advisory;

use self::max_deliver::ExhaustedMessages;
use self::poison::PoisonDetector;
use self::session::ConsumerSession;
use super::convert::{ConvertedMessage, Converter};
use crate::client::{
    BoundConsumer, ConnectionContext, ConnectionHandler, ConsumerSpec, IncomingMessage,
    LibraryConnection,
};
use crate::metrics::BrokerMetrics;
use crate::state::{AckKind, AckSubject, PendingAcks};

/// The source of a route that reads a stream. Its tags are stream sequences.
pub(crate) struct StreamSource {
    origin: ConsumerSpec,
    domain: Option<Box<str>>,
    is_at_most_once: bool,
    /// Makes the message IDs of two consumers of one stream differ.
    id_salt: u64,
    converter: Converter,
    source: SourceHandle,
    acks: Vec<Ack>,
    pending: PendingAcks,
    /// Messages that have not been offered to the route, because earlier ones may be missing.
    received: Vec<(u64, ConvertedMessage)>,
    /// Whether the route's messages have been recalled for the current suspension.
    recalled: bool,
    /// Whether another client has taken messages from the consumer; `None` before the first pull.
    is_shared: Option<bool>,
    /// The inbox of the last pull requests.
    inbox: Option<String>,
    /// Whether the pending messages were discarded, so that the next connection has to recover
    /// them.
    was_reset: bool,
    exhausted: ExhaustedMessages,
    poison: PoisonDetector,
}

impl StreamSource {
    pub(super) fn new(
        route: &Route,
        origin: ConsumerSpec,
        domain: Option<Box<str>>,
        converter: Converter,
        source: SourceHandle,
    ) -> Self {
        Self {
            origin,
            domain,
            is_at_most_once: route.delivery == DeliveryClass::AtMostOnce,
            id_salt: 0,
            converter,
            source,
            acks: Vec::new(),
            pending: PendingAcks::default(),
            received: Vec::new(),
            recalled: false,
            is_shared: None,
            inbox: None,
            was_reset: false,
            exhausted: ExhaustedMessages::default(),
            poison: PoisonDetector::default(),
        }
    }

    fn set_name(&mut self, name: &str) {
        let digest = Sha256::digest(name.as_bytes());
        self.id_salt = u64::from_be_bytes(digest.first_chunk().copied().unwrap_or_default());
    }

    /// Records a delivery. Returns its address, and whether the message is new to this source.
    fn receive(
        &mut self,
        message: IncomingMessage,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> Option<(AckSubject, bool)> {
        let Ok(address) = AckSubject::parse(message.reply.as_deref().unwrap_or_default()) else {
            metrics.no_ack_subject.inc();
            return None;
        };
        if address.delivered > 1 {
            metrics.redelivered.inc();
        }
        if self.pending.conflicts_with(&address) {
            // The route still delivers its old messages, which must not acknowledge the new ones.
            self.received.clear();
            self.was_reset = true;
            self.source = self.source.fork();
            self.pending = PendingAcks::default();
        }
        let is_new = self.pending.insert(address.clone());
        if is_new {
            let mut converted = self.converter.delivery(message, &address, now, metrics);
            converted.envelope.redeliverable = true;
            if address.timestamp != 0 {
                // The same for each delivery, so that a destination can discard a second copy.
                converted.envelope.id =
                    MessageId::from_parts(address.timestamp ^ self.id_salt, address.stream_seq);
            }
            self.received.push((address.stream_seq, converted));
        }
        Some((address, is_new))
    }

    /// Offers the received messages to the route, in stream order.
    fn offer_received(&mut self) {
        self.received.sort_by_key(|(seq, _)| *seq);
        for (seq, converted) in self.received.drain(..) {
            converted.offer(&mut self.source, Some(seq));
        }
    }

    fn take_acks(&mut self) {
        for ack in self.acks.drain(..) {
            match ack.action {
                AckAction::Acknowledge => self.pending.acknowledge(ack.tag, AckKind::Ack),
                AckAction::Reject => self.pending.acknowledge(ack.tag, AckKind::Term),
                AckAction::Requeue => self.pending.mark_returned(ack.tag),
            }
        }
    }

    /// Returns whether the held messages can go back to the consumer.
    ///
    /// Each return uses up a delivery. Under a `max_deliver`, only a first delivery is returned, so
    /// that repeated outages or pauses cannot exhaust the limit.
    fn may_return(&self, bound: &BoundConsumer) -> bool {
        bound.max_deliver.is_none_or(|max| {
            self.pending
                .held()
                .all(|message| message.delivered == 1 && max > 2)
        })
    }

    /// Moves waiting messages to the spool once one of them has used more than half of its
    /// `max_deliver`, because each restart of the gateway costs another delivery.
    fn park_if_nearly_exhausted(&mut self, bound: &BoundConsumer) {
        let is_at_risk = |max: u64| {
            self.pending
                .held()
                .any(|message| message.delivered > max / 2)
        };
        let parks = bound.max_deliver.is_some_and(is_at_risk);
        self.source.set_parking(parks);
    }

    fn recall(&mut self) {
        if !std::mem::replace(&mut self.recalled, true) {
            self.source.recall();
        }
    }
}

impl ConnectionHandler for StreamSource {
    type Connection = LibraryConnection;

    async fn serve(
        &mut self,
        mut connection: LibraryConnection,
        context: &ConnectionContext,
    ) -> Disconnect {
        let disconnect = match ConsumerSession::open(self, &mut connection, context).await {
            Ok(session) => crate::bridge::into_disconnect(session.run().await),
            Err(disconnect) => disconnect,
        };
        if disconnect.kind == DisconnectKind::Lost {
            self.poison.on_connection_lost(Instant::now());
        }
        connection.client.flush().await;
        disconnect
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            self.source.acks(&mut self.acks).await;
            self.take_acks();
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }
}

impl Drop for StreamSource {
    /// Withdraws the route's messages, which the server is going to redeliver.
    fn drop(&mut self) {
        self.source.reset();
    }
}
