//! Reads the messages that weida peers send to a queue, and confirms them once they are synced.
//!
//! | The peer sends | Confirmation | If the queue is full |
//! | --- | --- | --- |
//! | an exchange | a reply with the level | ERROR with the code REJECTED |
//! | a push that requests a report | that report | a report with the code LIMIT_EXCEEDED |
//! | any other push | none | the push waits |

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};
use weida::{
    Acknowledgement, ConnectionId, ErrorCode, IncomingRequest, IncomingTransfer, Reporter,
    SUBSCRIPTION_CONTENT_TYPE, TransferMeta, codes,
};
use weida_bridge::adapter::DeliveryReports;
use weida_bridge::{Ack, AckAction, AckTag, BoxFuture, Envelope, Level, SourceHandle};

use super::endpoint::EndpointConfig;
use super::state::size_of;
use super::{Queue, Uncommitted};
use crate::errors::{NOT_AUTHORIZED, TOO_LARGE, rejection_code};
use crate::fair_queue::{FairQueue, ReadPermit, SenderKey};
use crate::routes::headers;
use crate::routes::source::inbound::{PayloadReader, ReadError, ReceivedTransfer};
use crate::routes::source::report::{DeliveryReport, ReportQueue};
use crate::routes::source::{Sequences, has_capacity};

/// Limits of the messages that have been read and are not synced yet.
const MAX_UNCOMMITTED: usize = 4096;
const MAX_UNCOMMITTED_BYTES: u64 = 16 << 20;
/// Maximum number of replies that wait for their producers' flow control, and how long each may.
const MAX_BLOCKED_REPLIES: usize = 4096;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The means of answering the producer of one message.
struct Responder {
    request: Option<IncomingRequest>,
    reporter: Option<Reporter>,
    /// The sequence that a pushing gateway numbered the message in.
    sequence: Option<(ConnectionId, u64)>,
    bytes: u64,
}

impl Responder {
    const fn can_respond(&self) -> bool {
        self.request.is_some() || self.reporter.is_some()
    }
}

type Unread = FairQueue<SenderKey, (IncomingTransfer, Responder, Instant)>;

/// The producers of one queue on one listener.
pub(super) struct Producers<'a> {
    queue: &'a Queue,
    config: EndpointConfig,
    /// The handle of the route whose source is the queue's own path, if there is one.
    inlet: Option<SourceHandle>,
    unread: Unread,
    /// Pushes whose senders cannot be told of a refusal. They stay unread while the queue is full.
    unread_unconfirmed: Unread,
    reader: PayloadReader<(ReadPermit, Responder)>,
    sequences: Sequences<(ConnectionId, u64)>,
    uncommitted: Uncommitted<(Responder, Arc<Envelope>)>,
    uncommitted_bytes: u64,
    /// The messages that are in the inlet's route.
    routed: HashMap<AckTag, Responder>,
    next_tag: AckTag,
    acks: Vec<Ack>,
    reports: ReportQueue<'a>,
    blocked_replies: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<'a> Producers<'a> {
    pub(super) fn new(
        queue: &'a Queue,
        config: EndpointConfig,
        reports: &'a DeliveryReports,
    ) -> Self {
        Self {
            queue,
            inlet: config.inlet.as_ref().map(|route| route.source()),
            config,
            unread: FairQueue::new(usize::MAX),
            unread_unconfirmed: FairQueue::new(usize::MAX),
            reader: PayloadReader::default(),
            sequences: Sequences::default(),
            uncommitted: Uncommitted::new(),
            uncommitted_bytes: 0,
            routed: HashMap::new(),
            next_tag: 0,
            acks: Vec::new(),
            reports: ReportQueue::new(reports),
            blocked_replies: FuturesUnordered::new(),
        }
    }

    pub(super) fn configure(&mut self, config: EndpointConfig) {
        let route = |config: &EndpointConfig| {
            let inlet = config.inlet.as_ref();
            inlet.map(|route| Arc::as_ptr(route.stats()))
        };
        if route(&config) != route(&self.config) {
            self.inlet = config.inlet.as_ref().map(|route| route.source());
            for (_, mut responder) in std::mem::take(&mut self.routed) {
                // The previous route may still deliver the message, so this is no refusal.
                drop(responder.request.take());
                self.refuse(responder, codes::CANCELED);
            }
        }
        self.config = config;
    }

    /// Queues a transfer for reading, or refuses it. `request` is set for an exchange.
    pub(super) fn accept(&mut self, transfer: IncomingTransfer, request: Option<IncomingRequest>) {
        let (meta, connection) = (transfer.meta(), transfer.connection());
        let sequence = headers::sequence(meta);
        let responder = Responder {
            request,
            reporter: transfer.reporter(),
            sequence: sequence.map(|sequence| (connection, sequence.id)),
            bytes: 0,
        };
        let (id, number) = (responder.sequence, sequence.map(|sequence| sequence.number));
        let acl = self.config.listener.acl();
        let unread = match responder.can_respond() {
            true => &mut self.unread,
            false => &mut self.unread_unconfirmed,
        };
        let code = if meta.content_type.as_deref() == Some(SUBSCRIPTION_CONTENT_TYPE) {
            codes::UNSUPPORTED
        } else if !acl.may_publish(&transfer, &self.queue.path) {
            NOT_AUTHORIZED
        } else if headers::resync_query(meta).is_some() {
            // A queue holds no state that a source would have to send again.
            codes::REJECTED
        } else if self.config.stop_sources.is_cancelled() {
            codes::SHUTDOWN
        } else if id
            .zip(number)
            .is_some_and(|(id, number)| !self.sequences.advance(id, number))
        {
            codes::CANCELED
        } else if unread.is_full() {
            codes::LIMIT_EXCEEDED
        } else {
            let sender = SenderKey::new(meta.peer, connection);
            let pushed = unread.try_push(sender, (transfer, responder, Instant::now()));
            if let Err((_, responder, _)) = pushed {
                self.refuse(responder, codes::LIMIT_EXCEEDED);
            }
            return;
        };
        self.refuse(responder, code);
    }

    /// Reads the transfers for which there is room.
    pub(super) fn start_reads(&mut self) {
        let max_bytes = self.config.max_message_bytes;
        while self.uncommitted.0.len() < MAX_UNCOMMITTED
            && self.uncommitted_bytes < MAX_UNCOMMITTED_BYTES
            && self.inlet.as_ref().is_none_or(has_capacity)
            && !self.reader.is_full()
            && let Some((permit, (transfer, responder, received_at))) = self.next_unread()
        {
            // The messages of a peer that is not a gateway keep the order of their connection.
            let key = Some(headers::ordering_key(transfer.meta()).unwrap_or_default());
            let (reader, context) = (&mut self.reader, (permit, responder));
            if let Some(received) = reader.start(transfer, key, max_bytes, received_at, context) {
                self.push(received);
            }
        }
    }

    fn next_unread(&mut self) -> Option<(ReadPermit, (IncomingTransfer, Responder, Instant))> {
        self.unread.next().or_else(|| {
            let must_wait = self.unread_unconfirmed.is_empty() || self.is_full();
            (!must_wait).then(|| self.unread_unconfirmed.next())?
        })
    }

    fn is_full(&self) -> bool {
        self.queue.state.lock().is_full()
    }

    /// Waits for a transfer, a commit or a blocked answer, and handles it.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn advance(&mut self) {
        let (inlet, acks) = (&mut self.inlet, &mut self.acks);
        let routed = async {
            match inlet {
                Some(source) => source.acks(acks).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.uncommitted.ready() => self.confirm_committed(),
            () = routed => self.confirm_routed(),
            Some(()) = self.reports.next() => {}
            Some(()) = self.blocked_replies.next() => {}
            Some(received) = self.reader.next() => self.push(received),
        }
    }

    /// Refuses the messages that wait in the inlet's route for room in the queue.
    pub(super) fn refuse_waiting(&mut self) {
        if !self.routed.is_empty()
            && self.is_full()
            && let Some(source) = &mut self.inlet
        {
            source.recall();
        }
    }

    fn push(&mut self, received: ReceivedTransfer<(ReadPermit, Responder)>) {
        let ReceivedTransfer {
            transfer,
            mut envelope,
            error,
            bytes,
            context: (_permit, mut responder),
        } = received;
        responder.bytes = bytes;
        if let Some(error) = error {
            error.record(&self.config.route, self.config.listener.acl(), &transfer);
            let code = match error {
                ReadError::TooLarge => TOO_LARGE,
                ReadError::Malformed => codes::REJECTED,
                ReadError::Incomplete | ReadError::Stalled => codes::CANCELED,
            };
            if !responder.can_respond() && code != codes::CANCELED {
                let mut source = self.config.route.replay_source();
                source.reject(None, envelope, error.cause(), error.reason());
            }
            return self.refuse(responder, code);
        }
        if let Some(id) = responder.sequence
            && (transfer.is_connection_lost() || self.sequences.is_interrupted(id))
        {
            // The sender resends it, and it must not overtake the resend of an earlier message.
            return self.refuse(responder, codes::CANCELED);
        }
        envelope.redeliverable = responder.can_respond();
        if self.inlet.is_some() && responder.can_respond() && self.is_full() {
            return self.refuse(responder, codes::LIMIT_EXCEEDED);
        }
        let Some(source) = &mut self.inlet else {
            return self.offer(responder, Arc::new(envelope));
        };
        let tag = responder.can_respond().then(|| {
            self.next_tag += 1;
            self.routed.insert(self.next_tag, responder);
            self.next_tag
        });
        source.push(tag, envelope);
    }

    fn offer(&mut self, responder: Responder, envelope: Arc<Envelope>) {
        let may_exceed = !responder.can_respond();
        match self.queue.offer(Arc::clone(&envelope), may_exceed) {
            Ok(commit) => {
                self.uncommitted_bytes += u64::from(size_of(&envelope));
                self.uncommitted
                    .0
                    .push_back((commit, (responder, envelope)));
            }
            Err(_) => self.refuse(responder, codes::LIMIT_EXCEEDED),
        }
    }

    fn confirm_committed(&mut self) {
        let level = self.queue.level();
        while let Some(((responder, envelope), is_stored)) = self.uncommitted.pop() {
            self.uncommitted_bytes -= u64::from(size_of(&envelope));
            match (is_stored, responder.can_respond()) {
                (true, _) => self.confirm(responder, Some(level)),
                (false, true) => self.refuse(responder, codes::LIMIT_EXCEEDED),
                (false, false) => self.offer(responder, envelope),
            }
        }
    }

    fn confirm_routed(&mut self) {
        let mut acks = std::mem::take(&mut self.acks);
        for ack in acks.drain(..) {
            let Some(responder) = self.routed.remove(&ack.tag) else {
                continue;
            };
            match ack.action {
                AckAction::Acknowledge => self.confirm(responder, ack.outcome.reached()),
                AckAction::Reject => self.refuse(responder, rejection_code(&ack.outcome)),
                AckAction::Requeue => self.refuse(responder, codes::CANCELED),
            }
        }
        self.acks = acks;
    }

    /// Confirms a message. `level` is `None` if a route filtered or dead-lettered it.
    fn confirm(&mut self, responder: Responder, level: Option<Level>) {
        if let Some(reporter) = responder.reporter {
            let report = DeliveryReport::Acknowledged(level, responder.bytes);
            self.reports.send(reporter, report);
        }
        let Some(request) = responder.request else {
            return;
        };
        let meta = TransferMeta::default().with_achieved(match level {
            Some(Level::Stored) => Acknowledgement::Stored,
            _ => Acknowledgement::Accepted,
        });
        let reply = request
            .reply(meta)
            .map(|reply| drop(reply.and_then(|reply| reply.finish())));
        let mut reply = Box::pin(reply);
        let is_blocked = reply.as_mut().now_or_never().is_none();
        if is_blocked && self.blocked_replies.len() < MAX_BLOCKED_REPLIES {
            let reply = timeout(REPLY_TIMEOUT, reply).map(drop);
            self.blocked_replies.push(Box::pin(reply));
        }
    }

    fn refuse(&mut self, responder: Responder, code: u64) {
        if matches!(code, codes::LIMIT_EXCEEDED) {
            self.queue.metrics.refused.inc();
        }
        // The sender resends these, so its later messages must wait for that.
        if let Some(id) = responder.sequence
            && !matches!(code, codes::REJECTED | TOO_LARGE)
        {
            self.sequences.interrupt(id);
        }
        if let Some(reporter) = responder.reporter {
            self.reports.send(reporter, DeliveryReport::Refused(code));
        }
        if let Some(request) = responder.request {
            let code = match code {
                codes::UNSUPPORTED => ErrorCode::Unsupported,
                _ => ErrorCode::Rejected,
            };
            // Refusing never waits.
            let _: Option<()> = request.refuse(code).now_or_never();
        }
    }
}
