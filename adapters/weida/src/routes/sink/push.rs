//! Pushes a route's messages to one plain weida peer.
//!
//! Messages are written one after the other, each on its own stream. They are confirmed
//! concurrently, either by a transport receipt (`docs/internals/wire-protocol.md#dispatch`) or by a
//! delivery report from the peer's application (`docs/internals/wire-protocol.md#cursors`). Neither
//! wait has a timeout: a message is resent only after the peer has rejected it or the connection
//! has ended.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::{
    Acknowledgement, Cursors, Error, Pusher, REFUSED_LEVEL, ReportMode, TransferMeta, codes,
};
use weida_engine::metrics::Gauge;
use weida_engine::{AckOn, ConnectionState, Delivery, DropCause, Envelope, Outcome, SinkHandle};
use weida_net::SinkDriver;

use super::BATCH;
use crate::client::LinkState;
use crate::errors::SendFailure;
use crate::routes::headers::MetadataEncoder;
use crate::routes::route::WeidaRoute;

/// How long to wait for the first delivery report before the route is marked as failed.
const REPORT_WARNING_DELAY: Duration = Duration::from_secs(3);
/// Delay before another attempt if a peer ends the delivery report of a
/// resent message without a result. Such a peer may have delivered every attempt, so retrying at
/// once could flood it with duplicates.
const RESEND_DELAY: Duration = Duration::from_secs(10);
/// How long to wait, in addition to two round trips, for a peer to reject the
/// path.
const PATH_CHECK_DELAY: Duration = Duration::from_millis(200);

/// Pushes a route's messages to one address.
pub(crate) struct PushSink<'a> {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) pusher: Arc<Pusher>,
    pub(crate) url: Arc<str>,
    pub(crate) link: LinkState,
    pub(crate) sink: &'a mut SinkHandle,
}

impl PushSink<'_> {
    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let config = self.route.spec();
        let mut encoder = MetadataEncoder::new(config);
        let has_requeued = AtomicBool::new(false);
        let mut state = PushState::new(&self, config.sink_route().ack_on, &has_requeued);
        let mut link_states = self.link.subscribe();
        let mut stopped = pin!(stop.cancelled());
        let mut report_timer = pin!(sleep(REPORT_WARNING_DELAY));
        let mut writing = pin!(Fuse::terminated());
        let mut unconfirmed = FuturesUnordered::new();
        let pusher = &*self.pusher;
        let link = &self.link;
        loop {
            // A write can wait for the peer without limit. The next sink takes what is behind it.
            if state.driver.draining().is_some() {
                state.driver.return_unsent();
            }
            if state.driver.in_flight.is_empty() && state.expects_first_report() {
                report_timer
                    .as_mut()
                    .reset(Instant::now() + REPORT_WARNING_DELAY);
            }
            while writing.is_terminated()
                && let Some(push) = state.next_push(&mut encoder)
            {
                writing.set(push.write(pusher, link).fuse());
                if let Some(written) = writing.as_mut().now_or_never() {
                    state.record_written(&written);
                    unconfirmed.push(written.confirm(&has_requeued));
                }
            }
            if state.driver.drained().is_some() {
                return state.driver.flush();
            }
            let is_closed = state.driver.draining().is_some();
            let awaits_first_report = !state.driver.in_flight.is_empty()
                && state.expects_first_report()
                && (is_closed || !state.is_missing_reports);
            let capacity = if writing.is_terminated() {
                state.capacity()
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
                    state.link_changed(link_state);
                }
                written = &mut writing => {
                    state.record_written(&written);
                    unconfirmed.push(written.confirm(&has_requeued));
                }
                () = &mut report_timer, if awaits_first_report => {
                    if !state.expects_first_report() {
                        // The peer has requeued a message during the wait.
                        continue;
                    }
                    if is_closed {
                        // The sink was closed by a reload. Its replacement resends the messages,
                        // possibly with an `ack_on` that this peer supports.
                        return;
                    }
                    state.fail_for_missing_reports();
                }
                Ok(()) = state.driver.wait(self.sink, capacity, None) => {
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }
}

/// The state of a [`PushSink`] apart from its futures.
struct PushState<'a> {
    driver: SinkDriver<()>,
    url: Arc<str>,
    link: LinkState,
    ack_on: AckOn,
    is_connected: bool,
    /// Whether the peer has had time to reject the path. Reset when the peer connects or fails a
    /// message.
    is_path_checked: bool,
    /// Whether the peer has sent a delivery report on this connection.
    has_reported: bool,
    /// Whether the peer has ever ended a report without accepting the message. Such a peer does
    /// send reports, and `ack_on = "receipt"` would lose the messages that it requeues.
    has_requeued: &'a AtomicBool,
    /// Whether the route is marked as failed because the peer sends no reports.
    is_missing_reports: bool,
}

impl<'a> PushState<'a> {
    fn new(sink: &PushSink<'_>, ack_on: AckOn, has_requeued: &'a AtomicBool) -> Self {
        Self {
            driver: SinkDriver::new(sink.sink.completer(), Gauge::default()),
            url: Arc::clone(&sink.url),
            link: sink.link.clone(),
            ack_on,
            is_connected: false,
            is_path_checked: false,
            has_reported: false,
            has_requeued,
            is_missing_reports: false,
        }
    }

    const fn capacity(&self) -> usize {
        if self.is_connected { BATCH } else { 0 }
    }

    fn expects_first_report(&self) -> bool {
        let has_reported = self.has_reported || self.has_requeued.load(Relaxed);
        report_level(self.ack_on).is_some() && self.is_connected && !has_reported
    }

    const fn record_written(&mut self, written: &WrittenTransfer) {
        // An empty payload does not check the path, because only writing payload bytes reveals that
        // the peer has stopped the stream.
        self.is_path_checked |= written.receipt.is_ok() && written.bytes > 0;
    }

    fn link_changed(&mut self, state: ConnectionState) {
        self.is_connected = matches!(state, ConnectionState::Connected);
        self.has_reported = false;
        self.is_missing_reports = false;
        self.is_path_checked = false;
        if self.is_connected {
            self.driver.route().set_preserves_order(false);
        } else {
            self.driver.return_unsent();
        }
        self.driver.route().set_state(state);
    }

    fn fail_for_missing_reports(&mut self) {
        self.is_missing_reports = true;
        let reason = format!(
            "the weida peer {} sends no delivery reports; make it report `{}`, or set \
             ack_on = \"receipt\" (it may also be paused, or have no endpoint at this path)",
            self.url, self.ack_on
        );
        self.driver
            .route()
            .set_state(ConnectionState::Failed(reason.into()));
    }

    /// Encodes the next unsent message, and rejects those that cannot be encoded.
    fn next_push(&mut self, encoder: &mut MetadataEncoder<'_>) -> Option<EncodedPush> {
        loop {
            let delivery = self.driver.next_unsent()?;
            let mut meta = match encoder.encode_push(&delivery) {
                Ok(meta) => meta,
                Err(failure) => {
                    self.fail(&delivery, failure);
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
                meta = meta
                    .with_report(levels)
                    .with_report_mode(ReportMode::FinalOnly);
            }

            let is_checked = self.is_path_checked || self.ack_on == AckOn::Sent;
            return Some(EncodedPush {
                envelope: Arc::clone(&delivery.envelope),
                is_resend: delivery.attempt > 0,
                token: self.driver.in_flight.push(delivery, ()),
                meta,
                ack_on: self.ack_on,

                waits_for_path_check: !is_checked,
            });
        }
    }

    fn complete(&mut self, results: impl Iterator<Item = Confirmation>) {
        for Confirmation { token, result } in results {
            let Some(sent) = self.driver.in_flight.remove(token) else {
                continue;
            };
            match result {
                Ok(outcome) => {
                    self.has_reported = true;
                    self.is_path_checked = true;
                    self.driver.complete(&sent.delivery, outcome);
                }
                Err(failure) => self.fail(&sent.delivery, failure),
            }
        }
        let sends_reports = self.has_reported || self.has_requeued.load(Relaxed);
        if sends_reports && std::mem::take(&mut self.is_missing_reports) {
            self.driver.route().set_state(ConnectionState::Connected);
        }
    }

    fn fail(&mut self, delivery: &Delivery, failure: SendFailure) {
        match failure {
            SendFailure::Draining => {
                self.link.set_draining(&self.url);
                self.driver.return_unsent();
            }
            SendFailure::Lost => self.driver.return_unsent(),
            SendFailure::Unavailable(_)
            | SendFailure::Uncertain(_)
            | SendFailure::Final(Outcome::Indeterminate, _) => self.is_path_checked = false,
            SendFailure::Final(..) => {}
        }
        let (outcome, reason) = failure.into_outcome(&self.url);
        self.driver.fail(delivery, outcome, reason);
    }
}

/// Returns the level for which to request a delivery report, or `None` if `ack_on` needs no report.
const fn report_level(ack_on: AckOn) -> Option<Acknowledgement> {
    match ack_on {
        AckOn::Sent | AckOn::Receipt | AckOn::Reply => None,
        AckOn::Accepted => Some(Acknowledgement::Accepted),
        AckOn::Stored => Some(Acknowledgement::Stored),
        AckOn::Processed => Some(Acknowledgement::Processed),
    }
}

/// A message that is ready to be written.
struct EncodedPush {
    envelope: Arc<Envelope>,
    is_resend: bool,
    token: u64,
    meta: TransferMeta,
    ack_on: AckOn,

    /// Whether to pause between the header and the payload, so that the peer can reject the path. A
    /// peer does that by stopping the stream, which the sender cannot detect once the transport has
    /// acknowledged the whole transfer.
    waits_for_path_check: bool,
}

impl EncodedPush {
    async fn write(self, pusher: &Pusher, link: &LinkState) -> WrittenTransfer {
        let envelope = &self.envelope;
        let bytes = envelope.payload.len();
        let mut cursors = None;
        let receipt = async {
            let mut transfer = match link.while_connected(pusher.open(self.meta)).await {
                Ok(transfer) => transfer,

                Err(Error::LimitExceeded(None)) if !envelope.headers.is_empty() => {
                    let reason = "the frame header exceeds the peer's limit";
                    return Err(SendFailure::dropped(DropCause::HeadersTooLarge, reason));
                }
                Err(error) => return Err(SendFailure::from_error(&error, None)),
            };
            cursors = transfer.cursors();
            if self.waits_for_path_check {
                let connections = pusher.connection_stats();
                let transports = connections.iter().filter_map(|stats| stats.transport);
                let rtt = transports.map(|transport| transport.path.rtt).max();
                Box::pin(sleep(PATH_CHECK_DELAY + 2 * rtt.unwrap_or_default())).await;
            }
            let written = transfer.write_chunk(envelope.payload.clone()).await;
            let stop = transfer.stop_reason();
            let finished = written.and_then(|()| transfer.finish());
            let may_be_poison = cursors.is_some() && !envelope.is_best_effort();
            finished.map_err(|error| match error {
                // The peer cannot have received the whole message, but the message may have caused
                // it to close the connection. Report it as lost, so that it counts toward
                // `dead_letter.max_attempts`.
                Error::ConnectionLost(_) if may_be_poison && stop.is_none() => SendFailure::Lost,
                error => SendFailure::from_error(&error, stop),
            })
        };
        WrittenTransfer {
            receipt: receipt.await,
            cursors,
            bytes: bytes as u64,
            token: self.token,
            is_resend: self.is_resend,
            ack_on: self.ack_on,
        }
    }
}

/// A transfer that has been written, or that failed while being written.
struct WrittenTransfer {
    receipt: Result<weida::Delivery, SendFailure>,
    cursors: Option<Cursors>,
    bytes: u64,
    token: u64,
    is_resend: bool,
    ack_on: AckOn,
}

/// The result of a transfer.
struct Confirmation {
    token: u64,
    result: Result<Outcome, SendFailure>,
}

impl WrittenTransfer {
    /// Waits until the peer has confirmed the message, or can no longer do so on this connection.
    async fn confirm(self, has_requeued: &AtomicBool) -> Confirmation {
        let receipt = async {
            let receipt = self.receipt?;
            if self.ack_on == AckOn::Sent {
                let copies = 1;
                let dropped = 0;
                return Ok(Outcome::Published { copies, dropped });
            }
            receipt.settled().await?;
            Ok(Outcome::Receipt)
        };
        let result = match self.cursors.zip(report_level(self.ack_on)) {
            Some((cursors, level)) => {
                let report = PendingReport {
                    cursors,
                    level,
                    bytes: self.bytes,

                    is_resend: self.is_resend,
                    has_requeued,
                };
                report.wait_for_result(receipt).await
            }
            None => receipt.await,
        };
        let token = self.token;
        Confirmation { token, result }
    }
}

/// The delivery report that a transfer requested.
struct PendingReport<'a> {
    cursors: Cursors,
    level: Acknowledgement,
    bytes: u64,

    is_resend: bool,
    has_requeued: &'a AtomicBool,
}

impl PendingReport<'_> {
    async fn wait_for_result(
        mut self,
        receipt: impl Future<Output = Result<Outcome, SendFailure>>,
    ) -> Result<Outcome, SendFailure> {
        let mut receipt = pin!(receipt.fuse());
        while !self.has_reached(self.level) {
            tokio::select! {
                biased;
                changed = self.cursors.changed() => if changed.is_none() {
                    return self.result_at_end(receipt).await;
                },
                received = &mut receipt => match received {
                    Err(SendFailure::Lost) | Ok(_) => {}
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

    /// Interprets a delivery report that ended without reaching the requested level.
    async fn result_at_end(
        &self,
        receipt: impl Future<Output = Result<Outcome, SendFailure>>,
    ) -> Result<Outcome, SendFailure> {
        let is_accepted = self.has_reached(Acknowledgement::Accepted);

        let is_connected = self.cursors.connection_lost().now_or_never().is_none();
        let refusal = self.cursors.offset(REFUSED_LEVEL);
        if is_connected && !is_accepted && matches!(refusal, None | Some(codes::CANCELED)) {
            self.has_requeued.store(true, Relaxed);
        }
        if let Some(code) = refusal {
            return Err(SendFailure::from_code(code));
        }
        let delay = match (is_accepted, self.is_resend) {
            // The peer has accepted the message, so never resend it on this connection.
            (true, _) => Duration::MAX,
            (false, true) => RESEND_DELAY,
            (false, false) => Duration::ZERO,
        };
        let waiting = async {
            tokio::select! {
                biased;
                Err(failure) = receipt => failure,
                () = self.cursors.connection_lost() => SendFailure::Lost,
            }
        };
        // Boxed because it is rare, and many reports are awaited at once.
        if let Ok(failure) = Box::pin(timeout(delay, waiting)).await {
            return Err(failure);
        }
        let reason = format!(
            "the peer requeued the message: its delivery report ended without `{:?}`; see the \
             peer's log",
            self.level
        );
        Err(if self.is_resend {
            SendFailure::Uncertain(reason)
        } else {
            SendFailure::Final(Outcome::Indeterminate, reason)
        })
    }

    fn has_reached(&self, level: Acknowledgement) -> bool {
        self.cursors.offset(level.into()) == Some(self.bytes)
    }
}
