//! Sends a route's messages or requests on one link stream, and completes their deliveries.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;
use weida::codes;
use weida_engine::engine::SendMode;
use weida_engine::sink::{PendingReplies, PendingReply, RequestId, reply_deadline};
use weida_engine::{AckOn, Completer, Delivery, DeliveryId, Level, Outcome, Refusal, Reply};
use weida_net::DeadlineTimer;

use crate::config::SinkConfig;
use crate::errors::{EXPIRED, SendFailure};
use crate::link::frame::{Frame, RefusalCode, Verdict};
use crate::link::message::{self, Answer};
use crate::link::sender::{LinkSender, SendOptions, SenderEvent};
use crate::link::stream::{LinkStream, StreamEnd};
use crate::routes::route::WeidaRoute;
use crate::routes::topic::destination_topic;

/// The most deliveries that are taken at once.
const BATCH: usize = 256;

/// How long a closed sink waits for the results of messages. The route sends them again after that.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an ending stream looks for cancelled requests, which nothing signals.
pub(super) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

struct Pending {
    id: DeliveryId,
    deadline: Option<Instant>,
    expires_at: Option<Instant>,
    is_at_most_once: bool,
    is_request: bool,
}

impl Pending {
    const fn unavailable(&self) -> (DeliveryId, Outcome) {
        (self.id, Outcome::Unavailable)
    }
}

/// A frame of the peer that the owner of the [`Deliveries`] has to act on.
pub(super) enum Notice {
    /// See [`Frame::Resync`].
    Resync(u64),
    /// See [`Frame::Retire`].
    Retire,
}

/// The deliveries of one route on one stream.
pub(super) struct Deliveries {
    sender: LinkSender<Pending>,
    route: Arc<WeidaRoute>,
    sink: Completer,
    modes: watch::Receiver<SendMode>,
    /// The URL or path, for the reasons of failures.
    destination: String,
    ack_on: AckOn,
    buffer: BytesMut,
    /// The requests that have been sent, by number.
    replies: PendingReplies<Pending>,
    timer: DeadlineTimer,
}

impl Deliveries {
    pub(super) fn new(
        stream: LinkStream,
        route: &Arc<WeidaRoute>,
        config: &SinkConfig,
        sink: &Completer,
    ) -> Self {
        let options = SendOptions {
            compress: config.compresses(),
            max_delay: config.max_delay(),
            max_reply_bytes: route
                .spec()
                .route
                .is_request
                .then(|| route.max_message_bytes()),
        };
        Self {
            sender: LinkSender::new(stream, options),
            route: Arc::clone(route),
            sink: sink.clone(),
            modes: sink.send_modes(),
            destination: config.weida.clone(),
            ack_on: route.spec().sink_route().ack_on,
            buffer: BytesMut::new(),
            replies: PendingReplies::default(),
            timer: DeadlineTimer::default(),
        }
    }

    fn is_request(&self) -> bool {
        self.route.spec().route.is_request
    }

    /// Returns how many deliveries the caller should push now.
    pub(super) const fn capacity(&self) -> usize {
        if self.sender.has_room() { BATCH } else { 0 }
    }

    pub(super) fn is_below(&mut self, pending: usize, unsent_bytes: usize) -> bool {
        if self.sender.pending() + self.replies.len() >= pending {
            self.replies.remove_cancelled();
        }
        self.sender.pending() + self.replies.len() < pending
            && self.sender.unsent_bytes() < unsent_bytes
    }

    /// Returns how long the last deliveries may take.
    pub(super) fn close_timeout(&self) -> Duration {
        self.route
            .settings()
            .requests
            .map_or(CLOSE_TIMEOUT, |requests| requests.timeout)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.sender.is_idle() && self.replies.is_idle()
    }

    /// Returns whether a request that has its first reply may get more.
    pub(super) fn awaits_later_replies(&self) -> bool {
        self.replies.has_answered()
    }

    pub(super) fn send(&mut self, frame: &Frame) {
        self.sender.stream.send(frame);
    }

    /// Sends each message at once from now on.
    pub(super) fn stop_delaying(&mut self) {
        self.sender.options.max_delay = Duration::ZERO;
        self.sender.end_delay();
    }

    pub(super) fn push(&mut self, delivery: &Delivery) {
        let envelope = &delivery.envelope;
        let topic = match destination_topic(self.route.spec(), envelope) {
            Ok(topic) => topic,
            Err(failure) => return self.fail(delivery.id, failure),
        };
        let mut message = message::encode(envelope, &topic, delivery.key, &mut self.buffer);
        let is_request = self.route.spec().route.expects_reply(envelope);
        if is_request {
            message.deadline = delivery.deadline;
            if envelope.ordering_key.is_none() {
                message.key = None;
            }
        }
        let pending = Pending {
            id: delivery.id,
            deadline: delivery.deadline,
            expires_at: envelope.expires_at,
            is_at_most_once: !envelope.terms.guarantee.resends(),
            is_request,
        };
        self.sender.push(message, Some(pending));
    }

    /// Handles the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn advance(&mut self) -> Result<Option<Notice>, StreamEnd> {
        let mode = *self.modes.borrow_and_update();
        match mode {
            SendMode::Normal => {}
            SendMode::Flush => self.stop_delaying(),
            SendMode::Paused => {
                let unsent = self.sender.take_unsent();
                if !unsent.is_empty() {
                    self.sink.complete(unsent.iter().map(Pending::unavailable));
                    return Ok(None);
                }
            }
        }
        let deadline = self.replies.next_deadline();
        let expiry = async {
            self.timer.sleep_until(deadline?).await;
            deadline
        };
        tokio::select! {
            biased;
            Ok(()) = self.modes.changed() => {}
            Some(now) = expiry => self.replies.expire(now),
            () = self.replies.remove_abandoned() => {}
            event = self.sender.next() => match event? {
                SenderEvent::Sent(numbers) if self.is_request() => self.open_requests(numbers),
                SenderEvent::Settled(numbers, mut messages, verdict) => {
                    messages.extend(self.take_requests(numbers));
                    self.settle(messages, verdict);
                }
                SenderEvent::Answered(answer) => self.answer(answer),
                SenderEvent::Resync(token) => return Ok(Some(Notice::Resync(token))),
                SenderEvent::Retire => return Ok(Some(Notice::Retire)),
                SenderEvent::Progress => self.sink.report_progress(),
                SenderEvent::Sent(_) | SenderEvent::Filters(_) => {}
            },
        }
        Ok(None)
    }

    /// Moves the requests among the messages that have just been sent to the table of replies.
    fn open_requests(&mut self, numbers: Range<u64>) {
        let route = &self.route.spec().route;
        let now = Instant::now();
        for (number, sent) in self.sender.take_sent(numbers, |sent| sent.is_request) {
            let deadline = reply_deadline(&self.sink, route, sent.deadline, now);
            let request = PendingReply::new(self.sink.clone(), sent.id, deadline, sent);
            self.replies.insert(number.into(), request);
        }
    }

    /// Takes out the requests among `numbers` that have no reply.
    fn take_requests(&mut self, numbers: Range<u64>) -> Vec<Pending> {
        let ids = RequestId::from(numbers.start)..RequestId::from(numbers.end);
        let open = self.replies.iter().map(|(id, _)| id);
        let taken = Vec::from_iter(open.filter(|id| ids.contains(id)));
        let requests = taken.into_iter().filter_map(|id| self.replies.remove(id));
        requests.map(|request| request.data).collect()
    }

    fn settle(&mut self, messages: Vec<Pending>, verdict: Verdict) {
        let code = match verdict {
            Ok(level) => {
                let outcome = self.outcome(level);
                return self
                    .sink
                    .complete(messages.iter().map(|message| (message.id, outcome.clone())));
            }
            Err(code) => code,
        };
        let now = Instant::now();
        let mut is_clock_wrong = false;
        for message in messages {
            // The peer only estimates how long a message was on its way. This clock decides.
            let limit = message.expires_at.into_iter().chain(message.deadline).min();
            let failure = if code == EXPIRED && limit.is_some_and(|limit| limit > now) {
                is_clock_wrong = true;
                SendFailure::Unavailable("the message was too long on its way".into())
            } else if message.is_request {
                SendFailure::from_request_code(code)
            } else {
                SendFailure::from_code(code)
            };
            self.fail(message.id, failure);
        }
        if is_clock_wrong {
            self.sender.send_clock();
        }
    }

    fn outcome(&self, level: Level) -> Outcome {
        if self.is_request() {
            let peer = self.sender.stream.connection().peer();
            return Outcome::Reply(Box::new(Reply {
                achieved: Some(level.max(Level::Receipt)),
                peer,
                ..Reply::default()
            }));
        }
        match (self.ack_on, level) {
            (AckOn::Sent, _) => Outcome::Published {
                copies: 1,
                dropped: 0,
            },
            (AckOn::Receipt, _) => Outcome::Receipt,
            (AckOn::Stored, Level::Stored) => Outcome::Stored,
            (AckOn::Processed, Level::Processed) => Outcome::Processed,
            // The peer has delivered it with the highest level that its own destination has.
            _ => Outcome::Accepted,
        }
    }

    fn answer(&mut self, answer: Answer) {
        let number = RequestId::from(answer.number);
        let Some(request) = self.replies.get_mut(number) else {
            // A one-way message whose headers had no room for that mark arrives as a request.
            let numbers = answer.number..answer.number.saturating_add(1);
            let one_way = self.sender.take_sent(numbers, |_| true);
            let one_way = Vec::from_iter(one_way.map(|(_, message)| message));
            return self.settle(one_way, Ok(Level::Receipt));
        };
        let id = request.data.id;
        let is_first = !request.is_answered();
        let is_last = answer.is_last || (is_first && answer.reply.is_none());
        match answer.reply {
            Some(reply) if is_first && is_last => self.sink.complete([(id, Outcome::Reply(reply))]),
            Some(reply) => {
                let is_forwarded = self.replies.forward(number, *reply);
                if !is_forwarded {
                    debug!(
                        url = self.destination.as_str(),
                        "additional reply dropped: the requester is too slow"
                    );
                }
            }
            None if is_first => {
                let failure = SendFailure::refused(Refusal::TooLarge, "the reply is too large");
                self.fail(id, failure);
            }
            None => {}
        }
        if is_last {
            self.replies.remove(number);
        }
    }

    fn fail(&self, id: DeliveryId, failure: SendFailure) {
        failure.complete(&self.sink, id, &self.destination);
    }

    /// Passes on the later replies until their requests end or time out, and closes the stream.
    pub(super) async fn finish_after_replies(mut self) {
        let mut end = None;
        while end.is_none() && self.awaits_later_replies() {
            end = self.advance().await.err();
        }
        self.finish(end, codes::NO_ERROR).await;
    }

    /// Returns the unfinished deliveries to the route, and closes the stream. `end` is `None` if
    /// this side ends it. Returns whether a message may be lost for good.
    pub(super) async fn finish(mut self, end: Option<StreamEnd>, code: RefusalCode) -> bool {
        let requests = self.take_requests(0..u64::MAX);
        let (stream, mut sent, mut undelivered) = self.sender.into_parts();
        sent.extend(requests);
        if let Some(StreamEnd::Closed(_)) = end {
            undelivered.append(&mut sent);
        }
        // No message makes a gateway close a connection, so none counts as a poison message.
        self.sink.interrupt(sent.iter().map(|message| message.id));
        self.sink
            .complete(undelivered.iter().map(Pending::unavailable));
        if end.is_none() {
            stream.close(code).await;
        }
        sent.iter().any(|message| message.is_at_most_once)
    }
}
