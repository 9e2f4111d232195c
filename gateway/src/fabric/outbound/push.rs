//! Pushes a route's messages to one weida peer.
//!
//! Messages are written one after the other, each on its own stream, and confirmed concurrently by
//! the transport's receipt or the peer's report. Neither wait has a timeout: a message is sent
//! again only after the peer has refused it or the connection has ended.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, Fuse, FusedFuture as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::{Acknowledgement, Cursors, Error, Pusher, REFUSED_LEVEL, ReportMode};
use weida_bridge::{
    AckOn, Completer, ConnectionState, Delivery, DeliveryId, DropCause, Outcome, Refusal,
    SinkHandle,
};

use super::super::dial::Link;
use super::super::errors::Failure;
use super::super::extension::{Encoded, Encoder, Sequence, needs_gateway};
use super::super::streamed;
use super::{BATCH, write_payload};
use crate::route::RouteHandle;

/// How long a peer that is not a gateway may send no report before the route's state says so.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a resent message waits before it is rejected, after a peer that is not a current
/// gateway has ended its report without a result. Gateways of version 0.2 do that when they shut
/// down, and then close the connection.
const CLOSE_GRACE: Duration = Duration::from_secs(10);

/// Pushes a route's messages to one address.
pub(in crate::fabric) struct PushSink {
    pub(in crate::fabric) route: Arc<RouteHandle>,
    pub(in crate::fabric) pusher: Arc<Pusher>,
    pub(in crate::fabric) url: Arc<str>,
    pub(in crate::fabric) link: Link,
    pub(in crate::fabric) sink: SinkHandle,
}

impl PushSink {
    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    pub(in crate::fabric) async fn run(mut self, stop: CancellationToken) {
        let config = self.route.config();
        let mut encoder = Encoder::new(config);
        let mut state = PushState::new(&self, config.sink_route().ack_on);
        let mut link_states = self.link.subscribe();
        let mut stopped = pin!(stop.cancelled());
        let mut silence = pin!(sleep(SILENCE));
        let mut writing = pin!(Fuse::terminated());
        let mut unconfirmed = FuturesUnordered::new();
        let mut batch = Vec::new();
        let (pusher, link) = (&*self.pusher, &self.link);
        let confirm = |written: Written| Either::Left(written.confirm());
        loop {
            if writing.is_terminated() && unconfirmed.is_empty() {
                state.restart_sequence();
                if state.is_closed {
                    return;
                }
                if state.expects_first_report() && !state.unsent.is_empty() {
                    silence.as_mut().reset(Instant::now() + SILENCE);
                }
            }
            while writing.is_terminated()
                && let Some(push) = state.next_push(&mut encoder)
            {
                if push.delivery.envelope.body.is_some() {
                    // A body arrives at its source's pace, and must not delay other messages.
                    let sent = async move { push.write(pusher, link).await.confirm().await };
                    unconfirmed.push(Either::Right(Box::pin(sent)));
                    continue;
                }
                writing.set(push.write(pusher, link).fuse());
                if let Some(written) = writing.as_mut().now_or_never() {
                    unconfirmed.push(confirm(written));
                }
            }
            let is_busy = !writing.is_terminated() || !unconfirmed.is_empty();
            let may_be_silent =
                is_busy && state.expects_first_report() && (state.is_closed || !state.is_silent);
            let room = if writing.is_terminated() {
                state.room()
            } else {
                0
            };
            tokio::select! {
                biased;
                () = &mut stopped => return,
                Some(first) = unconfirmed.next() => {
                    let more = std::iter::from_fn(|| unconfirmed.next().now_or_never().flatten());
                    state.complete(std::iter::once(first).chain(more));
                }
                Ok(()) = link_states.changed() => {
                    let link_state = link_states.borrow_and_update().clone();
                    state.link_changed(link_state, pusher.peers_have_capability());
                }
                written = &mut writing => unconfirmed.push(confirm(written)),
                () = &mut silence, if may_be_silent => match state.is_closed {
                    // The next sink, whose `ack_on` may suit this peer, resends the messages.
                    true => return,
                    false => state.report_silence(),
                },
                taken = self.sink.recv_many(&mut batch, room), if !state.is_closed => {
                    state.unsent.extend(batch.drain(..));
                    if taken.is_none() {
                        state.is_closed = true;
                        state.return_unsent();
                    }
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }
}

/// The state of a [`PushSink`] apart from its futures.
struct PushState {
    sink: Completer,
    url: Arc<str>,
    link: Link,
    ack_on: AckOn,
    unsent: VecDeque<Delivery>,
    delivered: Vec<(DeliveryId, Outcome)>,
    sequence: Sequence,
    is_connected: bool,
    is_gateway: bool,
    /// A gateway has not taken a message, so it refuses all later ones of this sequence.
    is_sequence_broken: bool,
    /// The peer has reported a message on this connection.
    has_reported: bool,
    /// The route's state says that the peer sends no reports.
    is_silent: bool,
    is_closed: bool,
}

impl PushState {
    fn new(sink: &PushSink, ack_on: AckOn) -> Self {
        Self {
            sink: sink.sink.completer(),
            url: Arc::clone(&sink.url),
            link: sink.link.clone(),
            ack_on,
            unsent: VecDeque::new(),
            delivered: Vec::new(),
            sequence: Sequence {
                sender: rand::random(),
                number: 0,
            },
            is_connected: false,
            is_gateway: false,
            is_sequence_broken: false,
            has_reported: false,
            is_silent: false,
            is_closed: false,
        }
    }

    const fn room(&self) -> usize {
        match self.is_connected && !self.is_sequence_broken {
            true => BATCH,
            false => 0,
        }
    }

    const fn expects_first_report(&self) -> bool {
        report_level(self.ack_on).is_some()
            && self.is_connected
            && !self.is_gateway
            && !self.has_reported
    }

    /// Starts a new sequence. No transfer may be unconfirmed.
    const fn restart_sequence(&mut self) {
        self.sequence.number = 0;
        self.is_sequence_broken = false;
    }

    fn link_changed(&mut self, state: ConnectionState, is_gateway: bool) {
        self.is_connected = matches!(state, ConnectionState::Connected);
        (self.has_reported, self.is_silent) = (false, false);
        if self.is_connected {
            self.is_gateway = is_gateway;
            self.sink.set_preserves_order(is_gateway);
        } else {
            self.return_unsent();
        }
        self.sink.set_state(state);
    }

    fn report_silence(&mut self) {
        self.is_silent = true;
        let reason = format!(
            "the weida peer {} sends no delivery reports; make it report `{}`, or set \
             ack_on = \"receipt\" (it may also be paused, or have no endpoint at this path)",
            self.url, self.ack_on
        );
        self.sink.set_state(ConnectionState::Failed(reason.into()));
    }

    /// Encodes the next unsent message, and rejects those that cannot be encoded.
    fn next_push(&mut self, encoder: &mut Encoder<'_>) -> Option<Push> {
        loop {
            let delivery = self.unsent.pop_front()?;
            let mut encoded = match encoder.encode(&delivery.envelope) {
                Ok(encoded) => encoded,
                Err(failure) => {
                    failure.complete(&self.sink, delivery.id, &self.url);
                    continue;
                }
            };
            let level = report_level(self.ack_on);
            if let Some(level) = level {
                let levels = [
                    Acknowledgement::Accepted.into(),
                    level.into(),
                    REFUSED_LEVEL,
                ];
                let meta = encoded.meta.with_report(levels);
                encoded.meta = meta.with_report_mode(ReportMode::FinalOnly);
            }
            if self.is_gateway && delivery.envelope.body.is_none() {
                encoded.order(delivery.key, level.map(|_| self.sequence));
                self.sequence.number += 1;
            }
            return Some(Push {
                delivery,
                encoded,
                ack_on: self.ack_on,
                to_gateway: self.is_gateway,
            });
        }
    }

    fn complete(&mut self, results: impl Iterator<Item = (DeliveryId, Result<Outcome, Failure>)>) {
        let mut must_resend = false;
        for (id, result) in results {
            match result {
                Ok(outcome) => self.delivered.push((id, outcome)),
                Err(failure) => {
                    if failure == Failure::Draining {
                        self.link.set_draining(&self.url);
                    }
                    must_resend |= !matches!(failure, Failure::Final(..));
                    failure.complete(&self.sink, id, &self.url);
                }
            }
        }
        if !self.delivered.is_empty() {
            self.has_reported = true;
            if std::mem::take(&mut self.is_silent) {
                self.sink.set_state(ConnectionState::Connected);
            }
            self.sink.complete(self.delivered.drain(..));
        }
        if must_resend {
            self.is_sequence_broken = self.is_gateway && report_level(self.ack_on).is_some();
            self.return_unsent();
        }
    }

    fn return_unsent(&mut self) {
        let unsent = self.unsent.drain(..).map(|delivery| delivery.id);
        self.sink
            .complete(unsent.map(|id| (id, Outcome::Unavailable)));
    }
}

/// Returns the level to order a report for, or `None` if the transport confirms the message.
const fn report_level(ack_on: AckOn) -> Option<Acknowledgement> {
    match ack_on {
        AckOn::Sent | AckOn::Receipt | AckOn::Reply => None,
        AckOn::Accepted => Some(Acknowledgement::Accepted),
        AckOn::Stored => Some(Acknowledgement::Stored),
        AckOn::Processed => Some(Acknowledgement::Processed),
    }
}

/// A message that is ready to be written.
struct Push {
    delivery: Delivery,
    encoded: Encoded,
    ack_on: AckOn,
    to_gateway: bool,
}

impl Push {
    async fn write(self, pusher: &Pusher, link: &Link) -> Written {
        let Encoded { meta, prefix } = self.encoded;
        let envelope = &self.delivery.envelope;
        let mut bytes = prefix.as_ref().map_or(0, |prefix| prefix.len()) + envelope.payload.len();
        let mut cursors = None;
        let receipt = async {
            let needs_capability = meta.needs_capability;
            let mut transfer = match link.while_connected(pusher.open(meta)).await {
                Ok(transfer) => transfer,
                Err(Error::Unsupported) if needs_capability => return Err(needs_gateway(envelope)),
                // Gateways accept every header that the encoder produces.
                Err(Error::LimitExceeded(None))
                    if !self.to_gateway && !envelope.meta.is_empty() =>
                {
                    let reason = "the frame header exceeds the peer's limit";
                    return Err(Failure::dropped(DropCause::MetaTooLarge, reason));
                }
                Err(error) => return Err(Failure::of_error(&error, None)),
            };
            cursors = transfer.cursors();
            let mut written = write_payload(&mut transfer, prefix, envelope.payload.clone()).await;
            if let (Ok(()), Some(body)) = (&written, &envelope.body) {
                let streamed = Box::pin(streamed::write(body, &mut transfer)).await;
                let broke_off = |cause| match cause {
                    DropCause::Expired => Failure::Unavailable("the streamed body stalled".into()),
                    cause => Failure::dropped(cause, "the streamed body broke off"),
                };
                written = streamed.map_err(broke_off)?;
                bytes += body.passed_bytes();
            }
            let stop = transfer.stop_reason();
            let finished = written.and_then(|()| transfer.finish());
            finished.map_err(|error| Failure::of_error(&error, stop))
        };
        Written {
            receipt: receipt.await,
            cursors,
            bytes: bytes as u64,
            id: self.delivery.id,
            is_resend: self.delivery.attempt > 0,
            ack_on: self.ack_on,
            to_gateway: self.to_gateway,
        }
    }
}

/// A transfer whose writing has ended.
struct Written {
    receipt: Result<weida::Delivery, Failure>,
    cursors: Option<Cursors>,
    bytes: u64,
    id: DeliveryId,
    is_resend: bool,
    ack_on: AckOn,
    to_gateway: bool,
}

impl Written {
    /// Waits until the peer has taken the message, or never will on this connection.
    async fn confirm(self) -> (DeliveryId, Result<Outcome, Failure>) {
        let receipt = async {
            let receipt = self.receipt?;
            if self.ack_on == AckOn::Sent {
                let (copies, dropped) = (1, 0);
                return Ok(Outcome::Fanned { copies, dropped });
            }
            receipt.settled().await?;
            Ok(Outcome::Receipt)
        };
        let result = match self.cursors.zip(report_level(self.ack_on)) {
            Some((cursors, level)) => {
                let report = Report {
                    cursors,
                    level,
                    bytes: self.bytes,
                    from_gateway: self.to_gateway,
                    is_resend: self.is_resend,
                };
                report.result(receipt).await
            }
            None => receipt.await,
        };
        let result = result.map_err(|failure| match failure {
            // A gateway holds messages while its own destination is down, and never closes a
            // connection because of one. An unstable link must not make them poison messages.
            Failure::Lost if self.to_gateway && self.is_resend => {
                Failure::Unavailable("the connection was lost".into())
            }
            other => other,
        });
        (self.id, result)
    }
}

/// The report that a transfer ordered.
struct Report {
    cursors: Cursors,
    level: Acknowledgement,
    bytes: u64,
    from_gateway: bool,
    is_resend: bool,
}

impl Report {
    async fn result(
        mut self,
        receipt: impl Future<Output = Result<Outcome, Failure>>,
    ) -> Result<Outcome, Failure> {
        let mut receipt = pin!(receipt.fuse());
        while !self.has_reached(self.level) {
            tokio::select! {
                biased;
                changed = self.cursors.changed() => if changed.is_none() {
                    return self.result_at_end(receipt).await;
                },
                received = &mut receipt => match received {
                    // A gateway stops a stream with this code for any reason, and reports which.
                    Err(Failure::Final(Outcome::Refused(_), _)) if self.from_gateway => {}
                    Err(Failure::Lost) | Ok(_) => {}
                    Err(failure) => return Err(failure),
                },
            }
        }
        Ok(match self.level {
            Acknowledgement::Processed => Outcome::Processed,
            Acknowledgement::Stored => Outcome::Stored,
            _ => Outcome::Accepted,
        })
    }

    /// Interprets a report that has ended below the ordered level.
    async fn result_at_end(
        &self,
        receipt: impl Future<Output = Result<Outcome, Failure>>,
    ) -> Result<Outcome, Failure> {
        if self.from_gateway && self.has_reached(Acknowledgement::Accepted) {
            // Its route has released the message at the highest level that its destination has.
            return Ok(Outcome::Accepted);
        }
        if let Some(code) = self.cursors.offset(REFUSED_LEVEL) {
            return Err(Failure::of_code(code));
        }
        let grace = match self.is_resend {
            true => CLOSE_GRACE,
            false => Duration::ZERO,
        };
        // Boxed because it is rare, and many reports are awaited at once.
        let lost = Box::pin(timeout(grace, self.cursors.connection_lost())).await;
        if let Some(Err(failure)) = receipt.now_or_never() {
            return Err(failure);
        }
        if lost.is_ok() {
            return Err(Failure::Lost);
        }
        let reason = format!(
            "the peer ended its report without `{:?}`; if it never reports that level, lower ack_on",
            self.level
        );
        // The peer may have delivered the message, so it is resent only once.
        Err(match self.is_resend {
            true => Failure::refused(Refusal::Rejected, reason),
            false => Failure::Final(Outcome::Indeterminate, reason),
        })
    }

    fn has_reached(&self, level: Acknowledgement) -> bool {
        self.cursors.offset(level.into()) == Some(self.bytes)
    }
}
