//! Reads a JetStream pull consumer over one connection.
//!
//! ```text
//! Idle ──route runs──> Pulling ──suspended or stopping──> Unsubscribing ──> Idle
//! ```
//!
//! Messages are returned to the server (with a NAK) only in `Idle`. In the other phases, the server
//! would redeliver them to one of this client's own pull requests.

mod stored;

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::{debug, info, warn};
use weida_engine::{ConnectionState, SourceKind};
use weida_net::{DeadlineTimer, Disconnect};

use super::floor::AckFloor;
use super::gap::Jump;
use super::position::Backlog;
use super::{StreamSource, max_deliver};
use crate::client::{
    BoundConsumer, ClientHandle, ConnectionContext, IncomingMessage, JetStreamApi,
    LibraryConnection, OutgoingMessage, Resumption, SubscriptionReader, bind_consumer,
    consumer_state, reason, watch_consumer,
};
use crate::codec::Subject;
use crate::routes::source::fetcher::{Fetcher, on_status, room};
use crate::state::{AckKind, AckSubject, ConsumerState, PullTracker, Recovery};

/// Maximum number of messages or confirmations read in one iteration.
const BATCH_SIZE: usize = 256;
/// How long to wait for messages in flight at the sink before the other messages are returned to
/// the server.
const RETURN_DELAY: Duration = Duration::from_millis(500);
/// Minimum time without pulling after messages were returned.
const MIN_IDLE: Duration = Duration::from_secs(1);
/// Maximum time to wait for recalled messages that are still in flight at the sink before pulling
/// again.
const MAX_IDLE: Duration = Duration::from_secs(10);
/// How long to wait for the final acknowledgements at shutdown.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of stream sequences for which immediate redelivery is requested after a
/// reconnect.
const MAX_REDELIVERY_REQUESTS: u64 = 16_384;

enum Phase {
    /// Not subscribed. `since` is `None` at the start of a connection.
    Idle {
        since: Option<Instant>,
    },
    Pulling(Box<Pulling>),
    /// Unsubscribed, but still receiving the messages that were in transit.
    Unsubscribing(SubscriptionReader),
}

struct Pulling {
    reader: SubscriptionReader,
    pull: PullTracker,
    recovery: Option<Recovery>,
    /// The consumer sequence of the last delivery.
    last_consumer_seq: u64,
    /// The deliveries that the consumer sequence has skipped since the last pull.
    skipped: u64,
    /// The last message whose [redelivery was delayed](delay_redelivery) since the last pull.
    late: Option<Subject>,
}

impl Pulling {
    fn on_delivery(&mut self, ack_subject: &AckSubject, is_new: bool) {
        let expected = self.last_consumer_seq.saturating_add(1);
        let skipped = ack_subject.consumer_seq.saturating_sub(expected);
        self.skipped = self.skipped.saturating_add(skipped);
        self.last_consumer_seq = ack_subject.consumer_seq;
        if let Some(recovery) = &mut self.recovery {
            recovery.on_message(ack_subject.stream_seq, is_new);
        }
    }
}

impl Phase {
    /// Returns the next delivery or status. Cancel safe.
    async fn next(&mut self) -> Option<IncomingMessage> {
        match self {
            Self::Idle { .. } => pending().await,
            Self::Pulling(pulling) => pulling.reader.next().await,
            Self::Unsubscribing(reader) => reader.next().await,
        }
    }
}

pub(super) struct ConsumerSession<'a> {
    consumer: &'a mut StreamSource,
    connection: &'a mut LibraryConnection,
    context: &'a ConnectionContext,
    client: ClientHandle,
    api: JetStreamApi,
    bound: BoundConsumer,
    fetcher: Fetcher,
    /// The inbox to which the server confirms acknowledgements.
    ack_inbox: String,
    confirmations: SubscriptionReader,
    advisories: SubscriptionReader,
    /// Whether no other client reads the consumer. If so, its unacknowledged messages were lost in
    /// transit to this gateway, and their redelivery can be requested at once.
    is_sole_reader: bool,
    /// Set at shutdown: the time until which the route may finish its messages.
    drain_until: Option<Instant>,
}

impl<'a> ConsumerSession<'a> {
    /// Finds or creates the consumer.
    pub(super) async fn open(
        consumer: &'a mut StreamSource,
        connection: &'a mut LibraryConnection,
        context: &'a ConnectionContext,
    ) -> Result<Self, Disconnect> {
        if !connection.server_info.has_inbox {
            return Err(reason::NO_INBOX);
        }
        let client = connection.client.clone();
        let server_info = connection.server_info.clone();
        let api = JetStreamApi::new(client.clone(), &consumer.api_prefix);
        let mut was_missing = false;
        let mut resumption = None;
        let on_missing = |found| {
            was_missing = true;
            resumption = found;
        };
        let point = consumer.resume_point();
        let binding = bind_consumer(&api, &server_info, &consumer.spec, point, on_missing);
        let bound = context.drive(connection, binding).await??;
        let is_recorded = consumer
            .spec
            .state()
            .is_some_and(|state| consumer.recorder.contains(&state));
        let may_have_gap = match resumption {
            Some(Resumption { is_complete, .. }) => !is_complete,
            None => was_missing && (consumer.spec.was_bound || is_recorded),
        };
        if may_have_gap {
            let BoundConsumer { stream, name, .. } = &bound;
            let reason =
                format!("consumer {name} of stream {stream} was gone, and messages may be missing");
            consumer.source.report_gap(None, reason);
        }
        consumer.spec.was_bound = true;
        if let Some(state) = consumer.spec.state() {
            if was_missing && consumer.recorder.is_id_new() {
                let progress = context.drive(connection, consumer_state(&api, &bound));
                // In a stream without any history, an earlier ID has left no position behind.
                let is_unused = progress.await?.is_ok_and(|progress| {
                    progress.last_stream_seq == 0 && progress.undelivered == 0
                });
                consumer.recorder.log_if_id_is_new(&state, !is_unused);
            }
            consumer.recorder.record(state);
        } else {
            consumer.recorder.record_no_object();
        }
        consumer.set_id_salt(&bound.name);
        let ack_inbox = client.new_inbox();
        let confirmations = client.subscribe(&format!("{ack_inbox}.*"), None).await;
        let confirmations = confirmations.map_err(|_closed| reason::LOST)?;
        context.round_trip(connection).await?;
        let advisories = max_deliver::subscribe(&client, &bound).await;
        // Read the state before sending any acknowledgement, which could move the ack floor past
        // exhausted messages.
        let state = context
            .drive(connection, consumer_state(&api, &bound))
            .await??;
        consumer.floor = AckFloor::of(&state);
        consumer
            .exhausted
            .on_connect(&state, &bound, consumer.is_at_most_once);
        consumer
            .pending
            .reconnected(state.last_stream_seq, &mut consumer.received);
        if state.waiting_pulls == 0 {
            consumer.inbox = None;
        }
        consumer.set_connected(&bound);
        Ok(Self {
            is_sole_reader: consumer.spec.exclusive || consumer.is_shared == Some(false),
            fetcher: Fetcher::new(&api, &bound)?,
            advisories: advisories.map_err(|_closed| reason::LOST)?,
            consumer,
            connection,
            context,
            client,
            api,
            bound,
            ack_inbox,
            confirmations,
            drain_until: None,
        })
    }

    pub(super) async fn run(mut self) -> Result<Infallible, Disconnect> {
        let mut phase = Phase::Idle { since: None };
        let mut progress = interval(self.bound.ack_wait / 3);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = pin!(self.context.stop.cancelled());
        let (on_state, mut states) = watch::channel(ConsumerState::default());
        let (on_backlog, mut backlogs) = watch::channel(None);
        let filter_change = watch_consumer(
            self.api.clone(),
            self.consumer.spec.clone(),
            self.consumer.source.fork(),
            move |state| {
                on_state.send_replace(*state);
            },
            move |state, last_seq| {
                on_backlog.send_replace(Some(Backlog::new(state, last_seq)));
            },
        );
        let mut filter_change = pin!(filter_change);
        let mut timer = DeadlineTimer::default();
        loop {
            if std::mem::take(&mut self.consumer.was_reset) {
                let message = "the stream was recreated or has lost messages";
                return Err(reason::unavailable(message));
            }
            let now = Instant::now();
            self.send_acks(now).await?;
            self.recall_if_needed(now);
            phase = self.advance(phase, now).await?;
            self.report_room();
            if let Some(until) = self.drain_until {
                let is_done =
                    matches!(phase, Phase::Idle { .. }) && self.consumer.pending.is_empty();
                if is_done || now >= until + RETURN_DELAY + FINAL_ACK_TIMEOUT {
                    // The server does not confirm a NAK, and closing at once could discard it.
                    let _confirmed: bool = self.client.round_trip(FINAL_ACK_TIMEOUT).await;
                    return Err(Disconnect::SHUTDOWN);
                }
            }
            let wake_at = self.next_deadline(&phase, now);
            let consumer = &mut *self.consumer;
            tokio::select! {
                () = &mut stopped, if self.drain_until.is_none() => {
                    self.drain_until = Some(Instant::now() + self.context.drain);
                }
                event = self.connection.events.next() => {
                    let event = self.context.handle_event(&self.client, event)?;
                    self.fetcher.check_permissions(event)?;
                }
                // During a drain, the change can come from this route's next configuration.
                disconnect = &mut filter_change, if self.drain_until.is_none() => {
                    return Err(disconnect);
                }
                Ok(()) = states.changed() => {
                    let state = *states.borrow_and_update();
                    consumer.floor.on_state(&state);
                    consumer.save_position().await;
                }
                Ok(()) = backlogs.changed() => {
                    let backlog = *backlogs.borrow_and_update();
                    if let Some(backlog) = backlog {
                        consumer.gaps.on_backlog(backlog);
                        consumer.save_position().await;
                    }
                }
                first = self.confirmations.next() => {
                    self.on_confirmations(first.ok_or(reason::LOST)?);
                }
                () = consumer.source.acks(&mut consumer.acks) => consumer.apply_route_acks(),
                message = phase.next() => self.on_message(&mut phase, message).await?,
                Some(advisory) = self.advisories.next() => {
                    consumer.exhausted.on_advisory(&self.bound, &advisory);
                }
                _ = progress.tick() => self.send_progress().await?,
                () = timer.sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {
                    self.on_timeout(&mut phase)?;
                }
            }
        }
    }

    /// Tells the route whether the server would deliver more without an acknowledgement.
    fn report_room(&mut self) {
        let consumer = &mut *self.consumer;
        let held = consumer.source.outstanding() as u64;
        let is_below_limit = held < consumer.spec.in_flight.into()
            && self.bound.max_ack_pending.is_none_or(|max| held < max);
        // Other readers may hold the rest of the limit.
        let is_shared = consumer.is_shared == Some(true);
        consumer.source.report_room(is_below_limit && !is_shared);
    }

    /// Takes undelivered messages back from the route when it is suspended or the drain has timed
    /// out.
    fn recall_if_needed(&mut self, now: Instant) {
        let consumer = &mut *self.consumer;
        consumer.spool_if_near_max_deliver(&self.bound);
        let is_suspended = consumer.source.is_suspended();
        // Other clients may take the messages now.
        self.is_sole_reader &= !is_suspended;
        match self.drain_until {
            Some(until) if is_suspended || until <= now => consumer.recall(),
            None if is_suspended && consumer.may_return(&self.bound) => consumer.recall(),
            Some(_) | None => {}
        }
        if self
            .drain_until
            .is_some_and(|until| until + RETURN_DELAY <= now)
        {
            let unfinished = consumer.pending.routed();
            if !unfinished.is_empty() {
                info!(
                    returned = unfinished.len(),
                    "drain timed out with messages in flight"
                );
            }
            for seq in unfinished {
                if consumer.is_at_most_once {
                    consumer.floor.on_acknowledged(seq);
                    consumer.pending.acknowledge(seq, AckKind::Ack)
                } else {
                    consumer.pending.mark_returned(seq)
                }
            }
        }
    }

    /// Does the work of the current phase, and returns the next one.
    async fn advance(&mut self, phase: Phase, now: Instant) -> Result<Phase, Disconnect> {
        let consumer = &mut *self.consumer;
        let is_releasing =
            self.drain_until.is_some() || consumer.recalled || consumer.pending.has_returned();
        if is_releasing {
            for (seq, _) in consumer.received.drain(..) {
                consumer.pending.mark_returned(seq);
            }
        }
        let mut pulling = match phase {
            Phase::Pulling(mut pulling) if is_releasing => {
                pulling.reader.unsubscribe(&self.client);
                consumer.inbox = None;
                return Ok(Phase::Unsubscribing(pulling.reader));
            }
            Phase::Pulling(pulling) => pulling,
            Phase::Unsubscribing(_) => return Ok(phase),
            Phase::Idle { since } => {
                let has_waited = |delay| since.is_none_or(|since| since + delay <= now);
                let is_settled = consumer.source.outstanding() == 0;
                let has_timed_out = match self.drain_until {
                    Some(until) => until + RETURN_DELAY <= now,
                    None => has_waited(RETURN_DELAY),
                };
                // A recalled message that is still at the sink may yet fail. Wait for it, so that
                // newer messages do not overtake it.
                let may_resume = self.drain_until.is_none()
                    && !consumer.source.is_suspended()
                    && consumer.losses.retry_at().is_none_or(|at| at <= now)
                    && has_waited(if is_settled { MIN_IDLE } else { MAX_IDLE });
                if is_settled || has_timed_out {
                    self.return_messages().await?;
                }
                if !may_resume {
                    return Ok(phase);
                }
                self.consumer.recalled = false;
                self.start_pulling().await?
            }
        };
        self.pull(&mut pulling).await?;
        Ok(Phase::Pulling(pulling))
    }

    fn next_deadline(&self, phase: &Phase, now: Instant) -> Option<Instant> {
        let mut steps = [None; 3];
        let mut due = [self.consumer.pending.next_deadline(), None, None];
        match phase {
            Phase::Idle { since } => {
                steps = [RETURN_DELAY, MIN_IDLE, MAX_IDLE].map(|delay| Some((*since)? + delay));
                due[1] = self.consumer.losses.retry_at().filter(|at| *at > now);
            }
            Phase::Pulling(pulling) => {
                due[1] = pulling.pull.heartbeat_deadline();
                due[2] = pulling.recovery.as_ref().map(|recovery| recovery.check_at);
            }
            Phase::Unsubscribing(_) => {}
        }
        if let Some(until) = self.drain_until {
            let delays = [
                Duration::ZERO,
                RETURN_DELAY,
                RETURN_DELAY + FINAL_ACK_TIMEOUT,
            ];
            steps = delays.map(|delay| Some(until + delay));
        }
        let steps = steps.into_iter().flatten().filter(|step| *step > now);
        due.into_iter().flatten().chain(steps).min()
    }

    fn on_timeout(&mut self, phase: &mut Phase) -> Result<(), Disconnect> {
        let now = Instant::now();
        if let Phase::Pulling(pulling) = phase {
            self.check_progress(pulling);
        }
        for seq in self.consumer.pending.expire(now) {
            warn!(
                seq,
                "acknowledgement not confirmed, message may be redelivered"
            );
        }
        let Phase::Pulling(pulling) = phase else {
            return Ok(());
        };
        if pulling.pull.is_silent(now) {
            return Err(reason::silent("the consumer stopped responding"));
        }
        Ok(())
    }

    /// Extends the deadlines of everything that waits behind a large message.
    fn check_progress(&mut self, pulling: &mut Pulling) {
        let StreamSource {
            source, pending, ..
        } = &mut *self.consumer;
        if (self.fetcher).check_progress(&self.client, &mut pulling.pull, source) {
            pending.extend_deadlines(Instant::now() + self.client.response_timeout());
        }
    }

    async fn state(&mut self) -> Result<ConsumerState, Disconnect> {
        let api = self.api.clone();
        let bound = self.bound.clone();
        Ok(self.request(consumer_state(&api, &bound)).await??)
    }

    /// Awaits a request while handling the server's notices.
    async fn request<T>(&mut self, request: impl Future<Output = T>) -> Result<T, Disconnect> {
        let mut request = pin!(request);
        loop {
            tokio::select! {
                biased;
                event = self.connection.events.next() => {
                    let event = self.context.handle_event(&self.client, event)?;
                    self.fetcher.check_permissions(event)?;
                }
                result = &mut request => return Ok(result),
            }
        }
    }

    async fn start_pulling(&mut self) -> Result<Box<Pulling>, Disconnect> {
        let losses = &mut self.consumer.losses;
        if losses.take_read(self.bound.ack_wait, Instant::now()) {
            self.read_missing().await?;
        }
        // The server may not have noticed that the last connection is gone, and still serve its
        // pull requests. Subscribing to the same inbox receives those messages too.
        let inbox = self
            .consumer
            .inbox
            .get_or_insert_with(|| self.client.new_inbox());
        let reader = self.fetcher.subscribe(&self.client, inbox.clone()).await?;
        let state = self.find_position().await?;
        let recovery = self.start_recovery(&state);
        let is_sole_reader = std::mem::take(&mut self.is_sole_reader);
        if recovery.is_some() && is_sole_reader && state.waiting_pulls == 0 {
            self.request_redelivery(&state).await?;
        }
        self.consumer.is_shared.get_or_insert(false);
        Ok(Box::new(Pulling {
            reader,
            pull: PullTracker::new(
                self.bound
                    .pull_options(self.consumer.spec.config.batch.as_u32()),
                Instant::now(),
            ),
            recovery,
            last_consumer_seq: state.last_consumer_seq,
            skipped: 0,
            late: None,
        }))
    }

    fn start_recovery(&self, state: &ConsumerState) -> Option<Recovery> {
        let ack_wait = match state.redelivered {
            0 => self.bound.ack_wait,
            _ => self.bound.longest_wait,
        };
        Recovery::start(state, &self.consumer.pending, ack_wait, Instant::now())
    }

    /// Recovers the deliveries that never arrived, as happens when the consumer's leader changes.
    async fn recover_skipped(&mut self, pulling: &mut Pulling) -> Result<(), Disconnect> {
        let skipped = std::mem::take(&mut pulling.skipped);
        if skipped == 0 {
            return Ok(());
        }
        // Another client may have received them.
        if self.consumer.spec.config.consumer.is_some() {
            self.consumer.is_shared = Some(true);
            return Ok(());
        }
        debug!(skipped, "deliveries were lost, requesting them again");
        pulling.pull.on_lost(skipped);
        // An election also loses acknowledgements, whose messages would count as missing.
        self.consumer.pending.resend_unconfirmed();
        self.send_acks(Instant::now()).await?;
        let state = self.state().await?;
        self.request_redelivery(&state).await?;
        // The open pull requests have brought new messages meanwhile. With the earlier state, the
        // recovery would conclude from them that the server has nothing to redeliver.
        let state = self.state().await?;
        pulling.recovery = self.start_recovery(&state);
        self.consumer.set_connected(&self.bound);
        Ok(())
    }

    /// Fetches the consumer's state, and reports what the stream has discarded since the consumer's
    /// last delivery.
    async fn find_position(&mut self) -> Result<ConsumerState, Disconnect> {
        let info = self.stream_info().await?;
        // A work queue and an interest stream delete a message when it is acknowledged.
        self.consumer.kind = if info["config"]["retention"] == "limits" {
            SourceKind::Log
        } else {
            SourceKind::AsPlanned
        };
        self.consumer.enforces_ttl = info["config"]["allow_msg_ttl"] == true;
        let state = self.state().await?;
        self.consumer.identify_stream(&info);
        self.consumer.floor = AckFloor::of(&state);
        if let Some(jump) = self.consumer.gaps.on_start(&state, &info) {
            self.report_gap(&jump, &info);
        }
        self.consumer.save_position().await;
        Ok(state)
    }

    /// Makes the server redeliver the missing messages now. It ignores sequences that are not
    /// pending.
    async fn request_redelivery(&mut self, state: &ConsumerState) -> Result<(), Disconnect> {
        let last = state.last_stream_seq;
        let oldest = last.saturating_sub(MAX_REDELIVERY_REQUESTS);
        let first = state.ack_floor.max(oldest) + 1;
        let missing = (first..=last).filter(|seq| !self.consumer.pending.contains(*seq));
        let subjects = missing.map(|seq| self.bound.ack_subject(1, seq, state.last_consumer_seq));
        let mut subjects: Vec<Subject> = subjects.filter_map(|text| text.parse().ok()).collect();
        let Some(last) = subjects.pop() else {
            return Ok(());
        };
        for subject in &subjects {
            send(&self.client, subject, AckKind::Nak, None).await?;
        }
        self.send_confirmed(last, AckKind::Nak).await
    }

    /// Sends an acknowledgement, and waits until the server has processed it and all earlier ones.
    /// A pull request could otherwise overtake them.
    async fn send_confirmed(&mut self, subject: Subject, kind: AckKind) -> Result<(), Disconnect> {
        let client = self.client.clone();
        let ack = OutgoingMessage::new(subject, kind.to_payload());
        let request = client.request(&ack, client.response_timeout());
        if let Err(error) = self.request(request).await? {
            debug!(%error, ?kind, "acknowledgement not confirmed");
        }
        Ok(())
    }

    /// Passes received messages to the route, and pulls as many as it has capacity for.
    async fn pull(&mut self, pulling: &mut Pulling) -> Result<(), Disconnect> {
        self.recover_skipped(pulling).await?;
        let mut limit = self.consumer.spec.in_flight;
        if self.consumer.source.is_suspended() {
            limit = 0;
        }
        if let Some(recovery) = &mut pulling.recovery
            && recovery.check_at <= Instant::now()
        {
            let state = self.state().await?;
            if recovery.check(&state, &self.consumer.pending, Instant::now()) {
                pulling.recovery = None;
                self.consumer.set_connected(&self.bound);
            } else if recovery.is_slow()
                && !self.consumer.received.is_empty()
                && self.consumer.losses.retry_at().is_none()
            {
                let BoundConsumer { stream, name, .. } = &self.bound;
                let missing = recovery.missing;
                let reason = format!(
                    "waiting up to ack_wait for {missing} earlier messages of stream {stream} that \
                     consumer {name} has not had acknowledged"
                );
                self.consumer
                    .source
                    .set_state(ConnectionState::Reconnecting(reason.into()));
            }
        }
        if pulling.recovery.is_none() {
            // Exhausted messages must be delivered before the messages received during recovery.
            self.read_exhausted(limit.saturating_mul(2)).await?;
            if !self.consumer.exhausted.has_work(&self.bound) && self.consumer.losses.end_wait() {
                self.consumer.set_connected(&self.bound);
            }
        }
        let now = Instant::now();
        let capacity = match &mut pulling.recovery {
            Some(recovery) if limit > 0 => recovery.pull_count(&self.consumer.pending, limit, now),
            Some(_) => 0,
            None => {
                self.consumer.offer_received();
                self.consumer.pending.capacity(limit)
            }
        };
        self.check_progress(pulling);
        self.update_room(pulling);
        if pulling.late.is_some() && pulling.pull.requested() > 0 {
            return Ok(());
        }
        if let Some(late) = pulling.late.take() {
            self.send_confirmed(late, AckKind::Progress).await?;
        }
        self.fetcher
            .request(&self.client, &mut pulling.pull, capacity)
            .await
    }

    /// Tells the pull tracker how much memory the source has left.
    fn update_room(&mut self, pulling: &mut Pulling) {
        if let Some(recovery) = &pulling.recovery {
            self.consumer.limit_recovered(recovery.max_missing_seq);
        }
        let mut room = room(
            &self.consumer.source,
            &self.bound,
            &self.connection.server_info,
        );
        // A redelivery that exceeds `max_bytes` loses its place in the order.
        if pulling.recovery.is_some() {
            room.max_request_bytes = 0;
        }
        pulling.pull.set_room(room);
    }

    async fn on_message(
        &mut self,
        phase: &mut Phase,
        message: Option<IncomingMessage>,
    ) -> Result<(), Disconnect> {
        let now = Instant::now();
        let metrics = &*self.context.metrics;
        let Phase::Pulling(pulling) = phase else {
            match message {
                Some(message) if message.status.is_some() => {}
                Some(message) => {
                    // It was sent before the server saw the unsubscribe.
                    if let Some((ack_subject, is_new)) =
                        self.consumer.receive(message, now, metrics)
                    {
                        if is_new {
                            self.consumer.received.pop();
                            self.consumer.pending.mark_returned(ack_subject.stream_seq);
                        }
                        let jump = self.consumer.gaps.on_delivery(&ack_subject);
                        self.report_gaps(jump.as_slice()).await?;
                    }
                }
                None => {
                    // NATS 2.9 discards open pull requests only when it handles a consumer info
                    // request.
                    if !matches!(timeout(FINAL_ACK_TIMEOUT, self.state()).await, Ok(Ok(_))) {
                        debug!("consumer did not respond after unsubscribing");
                    }
                    *phase = Phase::Idle {
                        since: Some(Instant::now()),
                    };
                }
            }
            return Ok(());
        };
        let mut jumps = Vec::new();
        let mut next = Some(message.ok_or(reason::LOST)?);
        for more in (0..=BATCH_SIZE).rev() {
            let Some(message) = next else { break };
            if let Some((code, text)) = &message.status {
                on_status(&mut pulling.pull, &message, *code, text)?;
            } else {
                let is_late = pulling.pull.is_late(self.bound.ack_wait / 2, now);
                pulling.pull.on_bytes(message.size);
                self.fetcher.on_message(&mut pulling.pull, now);
                if let Some((ack_subject, is_new)) = self.consumer.receive(message, now, metrics) {
                    pulling.on_delivery(&ack_subject, is_new);
                    jumps.extend(self.consumer.gaps.on_delivery(&ack_subject));
                    if is_late {
                        // Its `ack_wait` may have ended in transit.
                        delay_redelivery(&self.client, &ack_subject.subject, self.bound.ack_wait)
                            .await?;
                        pulling.late = Some(ack_subject.subject);
                    }
                }
            }
            next = (more > 0).then(|| pulling.reader.try_next()).flatten();
        }
        self.report_gaps(&jumps).await
    }

    async fn report_gaps(&mut self, jumps: &[Jump]) -> Result<(), Disconnect> {
        if jumps.is_empty() {
            return Ok(());
        }
        let info = self.stream_info().await?;
        for jump in jumps {
            self.report_gap(jump, &info);
        }
        // From an older position, the next start would find these jumps again.
        self.consumer.save_position().await;
        Ok(())
    }

    fn report_gap(&mut self, jump: &Jump, info: &Value) {
        let StreamSource { gaps, spec, .. } = &mut *self.consumer;
        if let Some(gap) = gaps.confirm(jump, info, &spec.filters) {
            let stream = &self.bound.stream;
            let reason = format!(
                "stream {stream} discarded messages before the route had read them; raise its \
                 limits, or find out why the route fell behind"
            );
            self.consumer.source.report_gap(gap.messages, reason);
        }
    }

    /// Returns the response to `STREAM.INFO`, or `Null` if the request fails.
    async fn stream_info(&mut self) -> Result<Value, Disconnect> {
        let api = self.api.clone();
        let endpoint = format!("STREAM.INFO.{}", self.bound.stream);
        let info = self.request(api.request(&endpoint, &json!({}))).await?;
        Ok(info.unwrap_or_default())
    }

    async fn send_acks(&mut self, now: Instant) -> Result<(), Disconnect> {
        let deadline = now + self.client.response_timeout();
        while let Some((seq, subject, kind)) = self.consumer.pending.next_ack(deadline) {
            let reply = Some(format!("{}.{seq}", self.ack_inbox));
            send(&self.client, &subject, kind, reply).await?;
        }
        Ok(())
    }

    fn on_confirmations(&mut self, first: IncomingMessage) {
        let mut next = Some(first);
        for more in (0..BATCH_SIZE).rev() {
            let Some(confirmation) = next else { break };
            // A status means that no consumer received the acknowledgement, so it is sent again.
            if confirmation.status.is_none()
                && let Some(Ok(seq)) = confirmation.subject.rsplit('.').next().map(str::parse)
            {
                self.confirm(seq);
            }
            next = (more > 0).then(|| self.confirmations.try_next()).flatten();
        }
    }

    fn confirm(&mut self, seq: u64) {
        let counter = match self.consumer.pending.confirm(seq) {
            Some(AckKind::Ack) => &self.context.metrics.acked,
            Some(AckKind::Term) => &self.context.metrics.terminated,
            Some(AckKind::Nak | AckKind::Progress) | None => return,
        };
        counter.inc();
    }

    /// Restarts the `ack_wait` timer of all unacknowledged messages.
    async fn send_progress(&mut self) -> Result<(), Disconnect> {
        self.consumer.exhausted.resume();
        let held = self.consumer.pending.unacked();
        let subjects: Vec<_> = held.map(|message| message.subject.clone()).collect();
        for subject in &subjects {
            send(&self.client, subject, AckKind::Progress, None).await?;
        }
        Ok(())
    }

    async fn return_messages(&mut self) -> Result<(), Disconnect> {
        for message in self.consumer.pending.take_returned() {
            // The server would not redeliver it, and a NAK would only end its `ack_wait` early.
            if self
                .bound
                .max_deliver
                .is_some_and(|max| message.delivered >= max)
            {
                self.consumer.exhausted.insert(message.stream_seq);
                continue;
            }
            send(&self.client, &message.subject, AckKind::Nak, None).await?;
            self.context.metrics.nacked.inc();
            self.consumer.gaps.on_returned(message.stream_seq);
        }
        self.consumer.save_position().await;
        Ok(())
    }
}

async fn send(
    client: &ClientHandle,
    subject: &Subject,
    kind: AckKind,
    reply: Option<String>,
) -> Result<(), Disconnect> {
    let sent = client
        .publish_plain(subject, kind.to_payload(), reply)
        .await;
    sent.map_err(|_closed| reason::LOST)
}

/// Sets the time until a message is redelivered. Unlike a progress acknowledgement, a delayed NAK
/// also takes the message off the server's queue of redeliveries.
async fn delay_redelivery(
    client: &ClientHandle,
    ack_subject: &Subject,
    delay: Duration,
) -> Result<(), Disconnect> {
    let nak = format!(r#"-NAK {{"delay":{}}}"#, delay.as_nanos());
    let sent = client.publish_plain(ack_subject, nak.into(), None);
    sent.await.map_err(|_closed| reason::LOST)
}
