//! Reads the messages that weida peers send to a queue, and confirms them once they are synced.
//!
//! | The peer sends | Confirmation | If the queue is full |
//! | --- | --- | --- |
//! | an exchange | a reply with the level | ERROR with the code REJECTED |
//! | a push that requests a report | that report | a report with the code LIMIT_EXCEEDED |
//! | any other push | none | the push waits |

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};
use weida::{
    Acknowledgement, DELETE_SUBSCRIPTION_CONTENT_TYPE, ErrorCode, IncomingRequest,
    IncomingTransfer, Reporter, SUBSCRIPTION_CONTENT_TYPE, TransferMeta, codes,
};

use super::host::{Host, Inlet, InletResult};
use crate::codec::Codec;
use crate::queue::{PendingCommits, Queue};
use crate::transfer::{
    DeliveryReport, FairQueue, PayloadReader, ReadOrder, ReadPermit, ReceivedTransfer, ReportQueue,
    SenderKey,
};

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

    bytes: u64,
}

impl Responder {
    const fn can_respond(&self) -> bool {
        self.request.is_some() || self.reporter.is_some()
    }
}

type Unread = FairQueue<SenderKey, (IncomingTransfer, Responder, Instant)>;

/// The producers of one queue on one listener.
pub(super) struct Producers<'a, C: Codec, H> {
    queue: &'a Queue<C>,
    host: H,
    inlet: Option<Box<dyn Inlet<C::Message>>>,
    unread: Unread,
    /// Pushes whose senders cannot be told of a refusal. They stay unread while the queue is full.
    unread_unconfirmed: Unread,
    reader: PayloadReader<C, Responder>,
    /// Whether the endpoint is about to end, so that no transfer can wait for room any longer.
    is_ending: bool,

    uncommitted: PendingCommits<(Responder, Arc<C::Message>)>,
    uncommitted_bytes: u64,
    /// The messages that are in the inlet.
    routed: HashMap<u64, Responder>,
    next_tag: u64,
    results: Vec<InletResult>,
    reports: ReportQueue,
    blocked_replies: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<'a, C: Codec, H: Host<C::Message>> Producers<'a, C, H> {
    pub(super) fn new(queue: &'a Queue<C>, host: H) -> Self {
        Self {
            queue,
            inlet: host.inlet(),
            host,
            unread: FairQueue::new(usize::MAX),
            unread_unconfirmed: FairQueue::new(usize::MAX),
            reader: PayloadReader::default(),
            is_ending: false,

            uncommitted: PendingCommits::default(),
            uncommitted_bytes: 0,
            routed: HashMap::new(),
            next_tag: 0,
            results: Vec::new(),
            reports: ReportQueue::new(|_| {}),
            blocked_replies: FuturesUnordered::new(),
        }
    }

    pub(super) fn configure(&mut self, host: H) {
        let previous = std::mem::replace(&mut self.host, host);
        if !self.host.keeps_inlet(&previous) {
            self.replace_inlet();
        }
    }

    fn replace_inlet(&mut self) {
        self.inlet = self.host.inlet();
        for (_, mut responder) in std::mem::take(&mut self.routed) {
            // The previous inlet may still deliver the message, so this is no refusal.
            drop(responder.request.take());
            self.refuse(responder, codes::CANCELED);
        }
    }

    /// Queues a transfer for reading, or refuses it. `request` is set for an exchange.
    pub(super) fn accept(&mut self, transfer: IncomingTransfer, request: Option<IncomingRequest>) {
        let meta = transfer.meta();
        let connection = transfer.connection();

        let responder = Responder {
            request,
            reporter: transfer.reporter(),

            bytes: 0,
        };

        let unread = if responder.can_respond() {
            &mut self.unread
        } else {
            &mut self.unread_unconfirmed
        };
        let kind = meta.content_type.as_deref().unwrap_or_default();
        let code = if let SUBSCRIPTION_CONTENT_TYPE | DELETE_SUBSCRIPTION_CONTENT_TYPE = kind {
            codes::UNSUPPORTED
        } else if meta.peer.is_none_or(|peer| peer.key().is_none())
            && meta.producer_sequence().is_some()
        {
            // Without a key, resends cannot be recognized, and the producer relies on that.
            codes::REJECTED
        } else if let Err(code) = self.host.authorize_producer(&transfer, &self.queue.path) {
            code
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
        let max_bytes = self.host.max_message_bytes();
        while self.has_capacity()
            && let Some((permit, (transfer, responder, received_at))) = self.next_unread()
        {
            let reader = &mut self.reader;
            let order = ReadOrder::Topic;
            let read = reader.start(
                transfer,
                order,
                Some(permit),
                max_bytes,
                received_at,
                responder,
            );
            if let Some(received) = read {
                self.push(received);
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.uncommitted.len() < MAX_UNCOMMITTED
            && self.uncommitted_bytes < MAX_UNCOMMITTED_BYTES
            && (self.is_ending || self.inlet.as_ref().is_none_or(|inlet| inlet.has_capacity()))
    }

    fn next_unread(&mut self) -> Option<(ReadPermit, (IncomingTransfer, Responder, Instant))> {
        self.unread.pop_for(self.reader.is_full()).or_else(|| {
            let must_wait =
                self.unread_unconfirmed.is_empty() || (!self.is_ending && self.is_full());
            (!must_wait).then(|| self.unread_unconfirmed.pop_for(self.reader.is_full()))?
        })
    }

    /// Returns whether messages pass through the host. Only then do subscriptions take any.
    pub(super) const fn has_inlet(&self) -> bool {
        self.inlet.is_some()
    }

    /// Returns whether every message that was accepted has been passed on and answered.
    pub(super) fn is_idle(&self) -> bool {
        self.unread.is_empty()
            && self.unread_unconfirmed.is_empty()
            && self.reader.is_empty()
            && self.uncommitted.is_empty()
            && self.routed.is_empty()
            && self.reports.is_empty()
            && self.inlet.as_ref().is_none_or(|inlet| inlet.is_empty())
    }

    /// Reads the transfers that have arrived, even if the queue is full, and waits for their results.
    /// Dropping an unread push would lose it without a trace, because its sender gets no answer.
    pub(super) async fn read_rest(&mut self) {
        self.is_ending = true;
        self.start_reads();
        while !self.is_idle() {
            self.advance().await;
            self.start_reads();
        }
    }

    fn is_full(&self) -> bool {
        self.queue.state.lock().is_full()
    }

    /// Waits for a transfer, a commit or a blocked answer, and handles it.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn advance(&mut self) {
        let has_capacity = self.has_capacity();
        let queue = self.queue;
        let is_ending = self.is_ending;
        let may_read = move |responder: &Responder| {
            has_capacity && (is_ending || responder.can_respond() || !queue.state.lock().is_full())
        };
        let inlet = &mut self.inlet;
        let results = &mut self.results;
        let routed = poll_fn(|cx| match inlet {
            Some(inlet) => inlet.poll_results(cx, results),
            None => Poll::Pending,
        });
        tokio::select! {
            biased;
            () = self.uncommitted.ready() => self.confirm_committed(),
            () = routed => self.confirm_routed(),
            Some(()) = self.reports.next() => {}
            Some(()) = self.blocked_replies.next() => {}
            Some(received) = self.reader.next_if(may_read) => self.push(received),
        }
    }

    /// Refuses the messages that wait in the inlet for room in the queue.
    pub(super) fn refuse_waiting(&mut self) {
        if !self.routed.is_empty()
            && self.is_full()
            && let Some(inlet) = &mut self.inlet
        {
            inlet.recall();
        }
    }

    fn push(&mut self, received: ReceivedTransfer<C::Message, Responder>) {
        let ReceivedTransfer {
            transfer,
            message,
            error,
            bytes,
            context: mut responder,
        } = received;
        responder.bytes = bytes;
        if let Some(error) = error {
            let code = error.code();
            let is_lost = !responder.can_respond() && code != codes::CANCELED;
            self.host
                .on_read_error(&transfer, error, is_lost.then_some(message));
            return self.refuse(responder, code);
        }

        if self.inlet.is_some() && responder.can_respond() && self.is_full() {
            return self.refuse(responder, codes::LIMIT_EXCEEDED);
        }
        // A dropped inlet counts the messages that it could not pass on, and frees their memory.
        if self.is_ending
            && self
                .inlet
                .as_ref()
                .is_some_and(|inlet| !inlet.has_capacity())
        {
            self.replace_inlet();
        }
        let Some(inlet) = &mut self.inlet else {
            return self.offer(responder, Arc::new(message));
        };
        let tag = responder.can_respond().then(|| {
            self.next_tag += 1;
            self.routed.insert(self.next_tag, responder);
            self.next_tag
        });
        inlet.push(tag, message);
    }

    fn offer(&mut self, responder: Responder, message: Arc<C::Message>) {
        let may_exceed = !responder.can_respond() && !self.queue.has_subscriptions;
        match self.queue.add(Arc::clone(&message), may_exceed) {
            Ok(commit) => {
                self.uncommitted_bytes += u64::from(C::size(&message));
                self.uncommitted.push(commit, (responder, message));
            }
            Err(_) => self.refuse(responder, codes::LIMIT_EXCEEDED),
        }
    }

    fn confirm_committed(&mut self) {
        let level = self.queue.level();
        while let Some(((responder, message), is_stored)) = self.uncommitted.pop() {
            self.uncommitted_bytes -= u64::from(C::size(&message));
            match (is_stored, responder.can_respond()) {
                (true, _) => self.confirm(responder, level),
                (false, true) => self.refuse(responder, codes::LIMIT_EXCEEDED),
                (false, false) => self.offer(responder, message),
            }
        }
    }

    fn confirm_routed(&mut self) {
        let mut results = std::mem::take(&mut self.results);
        for (tag, result) in results.drain(..) {
            let Some(responder) = self.routed.remove(&tag) else {
                continue;
            };
            match result {
                Ok(level) => self.confirm(responder, level),
                Err(code) => self.refuse(responder, code),
            }
        }
        self.results = results;
    }

    fn confirm(&mut self, responder: Responder, level: Acknowledgement) {
        if let Some(reporter) = responder.reporter {
            let report = DeliveryReport::Acknowledged(level, responder.bytes);
            self.reports.send(reporter, report);
        }
        let Some(request) = responder.request else {
            return;
        };
        let meta = TransferMeta::default().with_achieved(match level {
            Acknowledgement::Stored => Acknowledgement::Stored,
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
            self.queue.counters.refused.fetch_add(1, Relaxed);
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
