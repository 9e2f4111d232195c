//! Reads the messages that weida peers push to one path, and sends delivery reports to those that
//! request them. See `docs/internals/wire-protocol.md#cursors` for reports, and
//! `docs/internals/wire-protocol.md#dispatch` for transport receipts.

use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{IncomingTransfer, Puller, Reporter, codes};
use weida_broker::ReadError;
use weida_broker::transfer::{
    DeliveryReport, FairQueue, ReadOrder, ReportLoss, ReportQueue, SenderKey,
};
use weida_engine::metrics::{RefusedCause, ReportLossCause};
use weida_engine::{Ack, AckTag, Envelope, SourceHandle, SourceMode};

use super::{BATCH, has_capacity};
use crate::errors::NOT_AUTHORIZED;
use crate::listener::acl::ListenerAcl;
use crate::routes::route::WeidaRoute;
use crate::routes::source::inbound::{self, PayloadReader, ReadErrorExt as _, ReceivedTransfer};

/// Maximum number of unread transfers that the source takes from the runtime while its route is
/// full. Further transfers stay queued in their connections, which then count against the
/// listener's limits even after they have closed.
const MAX_UNREAD_WHILE_FULL: usize = 1024;

/// A puller, and the transfers that have been taken from it but not yet pushed into a route. It is
/// kept across reloads.
pub(crate) struct PullEndpoint {
    puller: Puller,
    /// Locked by the source that reads the endpoint.
    queue: tokio::sync::Mutex<PullQueue>,
    /// Cancelled when a newer source is waiting for `queue`.
    superseded: Mutex<CancellationToken>,
}

struct PullQueue {
    unread: FairQueue<SenderKey, (IncomingTransfer, Instant)>,
    reader: PayloadReader<()>,
}

impl PullEndpoint {
    pub(crate) fn new(puller: Puller) -> Self {
        let queue = PullQueue {
            unread: FairQueue::new(usize::MAX),
            reader: PayloadReader::default(),
        };
        Self {
            puller,
            queue: queue.into(),
            superseded: Mutex::default(),
        }
    }

    /// Signals the current source to release `queue`. Returns the token with which the next source
    /// will signal the caller.
    fn supersede(&self) -> CancellationToken {
        let mut current = self.superseded.lock();
        std::mem::take(&mut *current).cancel();
        current.clone()
    }
}

impl fmt::Debug for PullEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.puller.fmt(f)
    }
}

/// Feeds a route from one path of one listener.
pub(crate) struct PullSource {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) puller: Arc<PullEndpoint>,
    /// Maximum payload size, in bytes.
    pub(crate) max_bytes: usize,
    pub(crate) acl: ListenerAcl,
    pub(crate) source: SourceHandle,
}

impl PullSource {
    /// Accepts transfers until `stop` is cancelled.
    ///
    /// Transfers that have arrived by then are still read and reported in a background task, or
    /// left to the next source.
    /// [`DeliveryReports::finished`](weida_engine::adapter::DeliveryReports::finished) waits for
    /// that task.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let route = Arc::clone(&self.route);
        let mut work = Box::pin(self.read_and_report(stop.clone()));
        if stop.run_until_cancelled(&mut work).await.is_none() {
            route.reports().spawn(work);
        }
    }

    async fn read_and_report(self, stop: CancellationToken) {
        let superseded = self.puller.supersede();
        while let Some(predecessor) = self.route.predecessor() {
            let replaced = async {
                stop.cancelled().await;
                superseded.cancelled().await;
            };
            if predecessor.run_until_cancelled(replaced).await.is_some() {
                return;
            }
        }
        let stats = Arc::clone(self.route.stats());
        let count_loss = move |loss| {
            stats.reports().count_lost(match loss {
                ReportLoss::NotRead => ReportLossCause::NotRead,
                ReportLoss::Full => ReportLossCause::Full,
            });
        };
        let mut source = PullReader {
            route: &self.route,
            acl: &self.acl,
            puller: &self.puller.puller,
            max_bytes: self.max_bytes,
            handle: self.source,
            reports: ReportQueue::new(count_loss),
            reporters: HashMap::new(),
            next_tag: 0,
        };
        let mut queue = self.puller.queue.lock().await;

        source.read(&mut queue, &stop, &superseded).await;
        drop(queue);

        let PullReader {
            mut handle,
            mut reports,
            mut reporters,
            ..
        } = source;
        // Release the path now, so that a removed route does not keep it bound while it sends its
        // last reports.
        drop(self.puller);
        let mut acks = Vec::new();
        while !reporters.is_empty() || !reports.is_empty() {
            tokio::select! {
                () = handle.acks(&mut acks) => send_reports(&mut acks, &mut reporters, &mut reports),
                Some(()) = reports.next() => {}
            }
        }
    }
}

/// The reporter and the transfer size of each message that the route has not acknowledged yet.
type Reporters = HashMap<AckTag, (Reporter, u64)>;

fn send_reports(acks: &mut Vec<Ack>, reporters: &mut Reporters, reports: &mut ReportQueue) {
    for ack in acks.drain(..) {
        let Some((reporter, bytes)) = reporters.remove(&ack.tag) else {
            continue;
        };
        let report = match inbound::result(&ack) {
            Ok(level) => DeliveryReport::Acknowledged(level, bytes),
            Err(code) => DeliveryReport::Refused(code),
        };
        reports.send(reporter, report);
    }
}

struct PullReader<'a, 'p> {
    route: &'a WeidaRoute,
    acl: &'a ListenerAcl,
    puller: &'p Puller,
    max_bytes: usize,
    handle: SourceHandle,
    reports: ReportQueue,
    reporters: Reporters,
    next_tag: AckTag,
}

impl PullReader<'_, '_> {
    /// Reads until the source is stopped and the route has accepted everything that was read.
    /// Leaves unread transfers behind only if a newer source takes over (`superseded`).
    async fn read(
        &mut self,
        queue: &mut PullQueue,
        stop: &CancellationToken,
        superseded: &CancellationToken,
    ) {
        let mut stopped = pin!(stop.cancelled());
        let mut superseded = pin!(superseded.cancelled());
        let mut is_stopped = false;
        let mut is_superseded = false;

        let mut acks = Vec::new();
        loop {
            if !is_superseded {
                self.start_reads(queue);
            }
            let is_drained = queue.unread.is_empty() && queue.reader.is_empty();
            if is_stopped && (is_superseded || is_drained) && self.handle.backlog() == 0 {
                return;
            }
            let may_accept = !is_stopped && self.may_accept(queue);
            let may_read = has_capacity(&self.handle);
            tokio::select! {
                biased;
                () = &mut stopped, if !is_stopped => {
                    is_stopped = true;
                    // Take the transfers that are already queued, because their senders may have
                    // transport receipts for them.
                    self.accept_queued(queue, usize::MAX, Instant::now());
                }
                () = &mut superseded, if is_stopped && !is_superseded => is_superseded = true,
                () = self.handle.acks(&mut acks) => {
                    send_reports(&mut acks, &mut self.reporters, &mut self.reports);
                }
                Some(()) = self.reports.next() => {}
                Some(received) = queue.reader.next(may_read), if !is_superseded => {
                    self.push(queue, received);
                }
                transfer = self.puller.recv(), if may_accept => match transfer {
                    Ok(transfer) => {
                        let now = Instant::now();
                        self.accept(queue, transfer, now);
                        self.accept_queued(queue, BATCH - 1, now);
                        tokio::task::coop::consume_budget().await;
                    }
                    Err(_closed) => is_stopped = true,
                },
            }
        }
    }

    fn may_accept(&self, queue: &PullQueue) -> bool {
        has_capacity(&self.handle) || queue.unread.len() < MAX_UNREAD_WHILE_FULL
    }

    fn accept_queued(&mut self, queue: &mut PullQueue, max: usize, now: Instant) {
        for _ in 0..max {
            if queue.unread.is_full() {
                break;
            }
            let Some(Ok(transfer)) = self.puller.recv().now_or_never() else {
                break;
            };
            self.accept(queue, transfer, now);
        }
    }

    /// Queues a transfer for reading, unless the ACL denies its sender.
    fn accept(&mut self, queue: &mut PullQueue, transfer: IncomingTransfer, now: Instant) {
        if !self.acl.may_publish(&transfer, self.puller.path()) {
            self.route
                .stats()
                .record_rejection(RefusedCause::NotAuthorized);
            return self.refuse(&transfer, NOT_AUTHORIZED);
        }

        let sender = SenderKey::new(transfer.meta().peer, transfer.connection());
        let unread = &mut queue.unread;
        unread.push(sender, (transfer, now), |unread| {
            unread.0.is_connection_lost()
        });
    }

    fn start_reads(&mut self, queue: &mut PullQueue) {
        while has_capacity(&self.handle)
            && let Some((permit, (transfer, received_at))) =
                queue.unread.pop_for(queue.reader.is_full())
        {
            let reader = &mut queue.reader;
            let order = ReadOrder::Topic;
            let read = reader.start(
                transfer,
                order,
                Some(permit),
                self.max_bytes,
                received_at,
                (),
            );
            if let Some(received) = read {
                self.push(queue, received);
            }
        }
    }

    fn push(&mut self, queue: &mut PullQueue, received: ReceivedTransfer<()>) {
        let ReceivedTransfer {
            transfer,
            message: mut envelope,
            error,
            bytes,
            ..
        } = received;

        let reporter = transfer.reporter();
        let Some(error) = error else {
            self.route.admit(&mut envelope);
            return self.push_to_route(envelope, reporter, bytes);
        };
        error.record(self.route, self.acl, &transfer);
        let code = error.code();
        // The dead letter lacks the payload, so the sender must keep the message.
        if let Some(reporter) = reporter {
            self.reports.send(reporter, DeliveryReport::Refused(code));
        }
        if code != codes::CANCELED {
            let handle = &mut self.handle;
            handle.reject(None, envelope, error.cause(), error.reason());
        }
        if error == ReadError::Stalled {
            self.evict(queue, &transfer);
        }
    }

    /// Rejects the unread transfers that would overtake the resend of a stalled one.
    fn evict(&mut self, queue: &mut PullQueue, stalled: &IncomingTransfer) {
        let connection = stalled.connection();
        queue.unread.retain(|_, (transfer, _)| {
            let is_evicted =
                transfer.connection() == connection && !transfer.meta().report.is_empty();
            if is_evicted {
                self.route.stats().record_rejection(RefusedCause::Limit);
                self.refuse(transfer, codes::LIMIT_EXCEEDED);
            }
            !is_evicted
        });
    }

    fn push_to_route(&mut self, mut envelope: Envelope, reporter: Option<Reporter>, bytes: u64) {
        envelope.source_mode = SourceMode::redelivers_if(reporter.is_some());
        let tag = reporter.map(|reporter| {
            self.next_tag += 1;
            self.reporters.insert(self.next_tag, (reporter, bytes));
            self.next_tag
        });
        self.handle.push(tag, envelope);
    }

    fn refuse(&mut self, transfer: &IncomingTransfer, code: u64) {
        if let Some(reporter) = transfer.reporter() {
            self.reports.send(reporter, DeliveryReport::Refused(code));
        }
    }
}
