//! Feeds the messages of a durable consumer into a route, and acknowledges them afterwards.
//!
//! A message that waits in the route is kept alive with progress acknowledgements, which do not
//! count toward `max_deliver`. Unacknowledged messages are kept across reconnects, because any
//! connection can acknowledge them.
//!
//! A message arrives in response to a pull request. If no pull can bring it, `session::stored` reads
//! it from the stream. Either way, it waits in `received` while an earlier one is missing.

mod floor;
mod gap;
mod max_deliver;
mod position;
mod session;

use std::convert::Infallible;

use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use weida_engine::adapter::source_state::{LastSeenRow, StateRecorder};
use weida_engine::{
    Ack, AckAction, ConnectionState, DeliveryClass, MessageId, Route, SourceHandle, SourceKind,
    SourceMode,
};
use weida_net::{Disconnect, DisconnectKind};

use self::floor::AckFloor;
use self::gap::GapDetector;
use self::max_deliver::ExhaustedMessages;
use self::position::Position;
use self::session::ConsumerSession;
use super::convert::{ConvertedMessage, Converter};
use super::losses::ConnectionLosses;
use crate::client::{
    BoundConsumer, ConnectionContext, ConnectionHandler, ConsumerSpec, IncomingMessage,
    LibraryConnection, ResumePoint, fingerprint_in_stream,
};
use crate::metrics::BrokerMetrics;
use crate::state::{AckKind, AckSubject, PendingAcks};

/// The source of a route that reads a stream. Each message is tagged with its stream sequence.
pub(crate) struct StreamSource {
    spec: ConsumerSpec,
    api_prefix: Box<str>,
    is_at_most_once: bool,
    /// `Log` if the stream is known to keep the messages that are acknowledged.
    kind: SourceKind,
    /// Whether the stream applies `Nats-TTL`. A mirror, or a stream with sources, may only keep it.
    enforces_ttl: bool,
    /// Makes the message IDs of two consumers of one stream differ.
    id_salt: u64,
    converter: Converter,
    source: SourceHandle,
    recorder: StateRecorder,
    acks: Vec<Ack>,
    pending: PendingAcks,
    /// Messages that have not been offered to the route, because earlier ones may be missing.
    received: Vec<(u64, ConvertedMessage)>,
    /// Whether the route has been asked to give its messages back since the source last started
    /// pulling.
    recalled: bool,
    /// Whether another client has taken messages from the consumer; `None` before the first pull.
    is_shared: Option<bool>,
    /// The inbox of the last pull requests.
    inbox: Option<String>,
    /// Whether the pending messages were discarded, so that the next connection has to recover
    /// them.
    was_reset: bool,
    exhausted: ExhaustedMessages,
    losses: ConnectionLosses,
    gaps: GapDetector,
    floor: AckFloor,
    /// Identifies the stream to which `floor` belongs. See [`fingerprint_in_stream`].
    stream_fingerprint: Option<[u8; 16]>,
    /// Keeps `floor` and the position of `gaps` across restarts.
    last_seen: LastSeenRow,
    /// The position of an earlier run, until the stream is identified.
    stored: Option<Position>,
}

impl StreamSource {
    pub(super) fn new(
        route: &Route,
        spec: ConsumerSpec,
        api_prefix: Box<str>,
        converter: Converter,
        source: SourceHandle,
        recorder: StateRecorder,
        last_seen: LastSeenRow,
    ) -> Self {
        Self {
            gaps: GapDetector::new(spec.fingerprint()),
            spec,
            api_prefix,
            is_at_most_once: route.delivery() == DeliveryClass::AtMostOnce,
            kind: SourceKind::AsPlanned,
            enforces_ttl: true,
            id_salt: 0,
            converter,
            source,
            recorder,
            acks: Vec::new(),
            pending: PendingAcks::default(),
            received: Vec::new(),
            recalled: false,
            is_shared: None,
            inbox: None,
            was_reset: false,
            exhausted: ExhaustedMessages::default(),
            losses: ConnectionLosses::default(),
            floor: AckFloor::default(),
            stream_fingerprint: None,
            last_seen,
            stored: None,
        }
    }

    async fn load_position(&mut self) {
        if self.gaps.position().is_some() {
            return;
        }
        self.stored = self.last_seen.load().await;
        if let Some(point) = self.stored.as_ref().and_then(Position::resume_point) {
            self.stream_fingerprint = Some(point.fingerprint);
            self.floor = AckFloor::before(point.next_seq);
        }
    }

    /// Records which stream the source reads, given the response to `STREAM.INFO` or `Null`, and
    /// continues at the stored position.
    fn identify_stream(&mut self, info: &Value) {
        let consumer = self.spec.fingerprint();
        let in_stream = fingerprint_in_stream(consumer, info);
        if let Some(mut stored) = self.stored.take() {
            if Some(stored.fingerprint) == in_stream {
                stored.fingerprint = consumer;
            }
            self.gaps.restore(stored);
            self.stream_fingerprint = None;
        }
        self.stream_fingerprint = in_stream.or(self.stream_fingerprint);
    }

    fn resume_point(&self) -> Option<ResumePoint> {
        Some(ResumePoint {
            fingerprint: self.stream_fingerprint?,
            next_seq: self.floor.next_seq(),
        })
    }

    async fn save_position(&mut self) {
        let Some(mut position) = self.gaps.position().copied() else {
            return;
        };
        if let Some(point) = self.resume_point() {
            position = position.with_resume_point(point);
        }
        self.last_seen.save(&position).await;
    }

    /// Offers redelivered messages to the route before their recovery has ended, if they exceed
    /// what this route can have lost in a restart. Another client has then left them.
    fn limit_recovered(&mut self, max_missing_seq: u64) {
        let settings = self.source.settings();
        let max_bytes = settings.buffer_bytes + settings.window_bytes + 2 * settings.max_read_bytes;
        let recovered = self
            .received
            .iter()
            .filter(|(seq, _)| *seq <= max_missing_seq);
        let bytes = recovered.map(|(_, message)| message.envelope.payload.len());
        if bytes.sum::<usize>() > max_bytes {
            let is_new = |(seq, _): &mut (u64, ConvertedMessage)| *seq > max_missing_seq;
            let new: Vec<_> = self.received.extract_if(.., is_new).collect();
            self.offer_received();
            self.received.extend(new);
        }
    }

    /// Reports that the source is connected, or that it waits for a message that is cut off.
    fn set_connected(&self, bound: &BoundConsumer) {
        self.source.set_state(self.losses.state(&bound.stream));
    }

    fn set_id_salt(&mut self, name: &str) {
        let digest = Sha256::digest(name.as_bytes());
        self.id_salt = u64::from_be_bytes(digest.first_chunk().copied().unwrap_or_default());
    }

    /// Records a delivery. Returns its acknowledgement subject, and whether the message is new to
    /// this source.
    fn receive(
        &mut self,
        message: IncomingMessage,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> Option<(AckSubject, bool)> {
        let Ok(ack_subject) = AckSubject::parse(message.reply.as_deref().unwrap_or_default())
        else {
            metrics.no_ack_subject.inc();
            return None;
        };
        if ack_subject.delivered > 1 {
            metrics.redelivered.inc();
        }
        if self.pending.conflicts_with(&ack_subject) {
            // The stream was recreated or has lost messages, so sequences are reused. A new handle
            // keeps late acknowledgements of old messages from applying to the new ones.
            self.received.clear();
            self.was_reset = true;
            self.source = self.source.fork();
            self.pending = PendingAcks::default();
        }
        self.floor
            .on_delivery(ack_subject.stream_seq, ack_subject.consumer_seq);
        let is_new = self.pending.insert(ack_subject.clone());
        if is_new {
            let mut converted =
                self.converter
                    .convert_delivery(message, &ack_subject, now, metrics);
            converted.envelope.source_mode = SourceMode::Redelivers;
            converted.envelope.source_kind = self.kind;
            if !self.enforces_ttl {
                converted.envelope.expires_at = None;
            }
            if ack_subject.timestamp != 0 {
                // The ID is the same on every redelivery, so that the destination can deduplicate.
                converted.envelope.id = MessageId::from_parts(
                    ack_subject.timestamp ^ self.id_salt,
                    ack_subject.stream_seq,
                );
                converted.envelope.set_storage_time(ack_subject.timestamp);
            }
            self.received.push((ack_subject.stream_seq, converted));
        }
        Some((ack_subject, is_new))
    }

    /// Offers the received messages to the route in stream order.
    fn offer_received(&mut self) {
        self.received.sort_by_key(|(seq, _)| *seq);
        for (seq, converted) in self.received.drain(..) {
            converted.offer(&mut self.source, Some(seq));
        }
    }

    fn apply_route_acks(&mut self) {
        for ack in self.acks.drain(..) {
            if ack.action != AckAction::Requeue {
                self.floor.on_acknowledged(ack.tag);
            }
            match ack.action {
                AckAction::Acknowledge => self.pending.acknowledge(ack.tag, AckKind::Ack),
                AckAction::Reject => self.pending.acknowledge(ack.tag, AckKind::Term),
                AckAction::Requeue => self.pending.mark_returned(ack.tag),
            }
        }
    }

    /// Returns whether the pending messages may be returned to the server with a NAK.
    ///
    /// Each redelivery counts toward `max_deliver`. If that limit is set, messages are returned
    /// only on their first delivery, so that repeated outages or pauses cannot exhaust it.
    fn may_return(&self, bound: &BoundConsumer) -> bool {
        bound.max_deliver.is_none_or(|max| {
            self.pending
                .unacked()
                .all(|message| message.delivered == 1 && max > 2)
        })
    }

    /// Moves waiting messages to the spool once one of them has used more than half of its
    /// `max_deliver`, because each restart of the gateway costs another delivery.
    fn spool_if_near_max_deliver(&mut self, bound: &BoundConsumer) {
        let is_at_risk = |max: u64| {
            self.pending
                .unacked()
                .any(|message| message.delivered > max / 2)
        };
        let should_spool = bound.max_deliver.is_some_and(is_at_risk);
        self.source.set_spool_when_slow(should_spool);
    }

    /// Asks the route to give back its undelivered messages, unless that was already requested.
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
        self.load_position().await;
        let disconnect = match ConsumerSession::open(self, &mut connection, context).await {
            Ok(session) => crate::routes::into_disconnect(session.run().await),
            Err(disconnect) => disconnect,
        };
        let is_cut_off = connection.client.is_in_long_download();
        if is_cut_off && disconnect.kind == DisconnectKind::Lost {
            // Its open requests would bring the message to the next connection too.
            self.inbox = None;
        }
        let disconnect = self.losses.record(disconnect, is_cut_off, Instant::now());
        connection.client.flush().await;
        self.save_position().await;
        disconnect
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            self.source.acks(&mut self.acks).await;
            self.apply_route_acks();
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
