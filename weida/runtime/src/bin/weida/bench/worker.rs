//! Benchmark workers. Each runs one operation at a time until the deadline.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida::{Pusher, Requester, Result, TransferMeta};

use crate::args::{BenchArgs, BenchPattern};
use crate::measure::{ErrorCounts, Latencies};

/// One in this many pushes has its receipt timed. A worker times at most one at a time.
const RECEIPT_SAMPLE_INTERVAL: u64 = 64;
/// Time allowed for a rejection to arrive, in addition to three round trips.
const PROBE_DELAY: Duration = Duration::from_millis(100);
/// Number of consecutive failures after which a worker stops.
const MAX_FAILURES: u32 = 16;
/// Maximum size of a reply.
const MAX_REPLY_BYTES: usize = 64 * 1024 * 1024;

/// Counters and stop condition shared by all workers.
#[derive(Debug)]
pub(super) struct BenchProgress {
    messages: AtomicU64,
    bytes: AtomicU64,
    stopped: AtomicBool,
    deadline: Instant,
}

impl BenchProgress {
    pub(super) fn new(deadline: Instant) -> Arc<Self> {
        Arc::new(Self {
            messages: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            deadline,
        })
    }

    /// Stops the workers before the deadline.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    fn is_running(&self) -> bool {
        Instant::now() < self.deadline && !self.stopped.load(Ordering::Relaxed)
    }

    fn add(&self, messages: u64, bytes: usize) {
        self.messages.fetch_add(messages, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn totals(&self) -> (u64, u64) {
        (
            self.messages.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }
}

/// Latencies and errors recorded by one or more workers.
#[derive(Default)]
pub(super) struct WorkerStats {
    pub(super) latencies: Latencies,
    pub(super) errors: ErrorCounts,
}

impl WorkerStats {
    pub(super) fn add(&mut self, other: Self) {
        self.latencies.add(&other.latencies);
        self.errors.add(other.errors);
    }
}

/// Checks that the endpoint accepts pushes, by sending one message with a delayed payload.
///
/// The transport receipt for a push often arrives before the rejection, so an endpoint that rejects
/// everything would otherwise look fast. Rejections are not detected on a Unix socket.
pub(super) async fn probe(pusher: &Pusher, args: &BenchArgs) -> Result<()> {
    let mut transfer = pusher.open(TransferMeta::default()).await?;
    let stats = pusher.connection_stats();
    let rtts = stats
        .iter()
        .filter_map(|stats| Some(stats.transport.as_ref()?.path.rtt));
    let rtt = rtts.max().unwrap_or_default();
    tokio::time::sleep(PROBE_DELAY + 3 * rtt).await;
    transfer.write_all(&vec![b'.'; args.size()]).await?;
    transfer.finish()?.delivered().await
}

/// The operation that each worker repeats.
#[derive(Clone)]
pub(super) struct Workload {
    endpoint: BenchEndpoint,
    url: String,
    body: Bytes,
    timeout: u64,
}

#[derive(Clone)]
enum BenchEndpoint {
    Request(Arc<Requester>),
    Push(Arc<Pusher>),
    Stream(Arc<Pusher>),
}

impl Workload {
    pub(super) fn request(requester: Requester, args: &BenchArgs) -> Self {
        Self::new(BenchEndpoint::Request(Arc::new(requester)), args)
    }

    /// Creates a push or stream workload, depending on `args.pattern`.
    pub(super) fn push(pusher: Pusher, args: &BenchArgs) -> Self {
        let pusher = Arc::new(pusher);
        let endpoint = match args.pattern {
            BenchPattern::Stream => BenchEndpoint::Stream(pusher),
            BenchPattern::Push | BenchPattern::Request => BenchEndpoint::Push(pusher),
        };
        Self::new(endpoint, args)
    }

    fn new(endpoint: BenchEndpoint, args: &BenchArgs) -> Self {
        Self {
            endpoint,
            url: args.url.clone(),
            body: Bytes::from(vec![b'.'; args.size()]),
            timeout: args.timeout,
        }
    }

    /// Runs until the deadline and then completes the last operation.
    pub(super) async fn run(self, progress: Arc<BenchProgress>) -> WorkerStats {
        let mut stats = WorkerStats::default();
        match &self.endpoint {
            BenchEndpoint::Request(requester) => {
                self.run_requests(requester, &progress, &mut stats).await
            }
            BenchEndpoint::Push(pusher) => self.run_pushes(pusher, &progress, &mut stats).await,
            BenchEndpoint::Stream(pusher) => self.run_stream(pusher, &progress, &mut stats).await,
        }
        stats
    }

    async fn run_requests(
        &self,
        requester: &Requester,
        progress: &BenchProgress,
        stats: &mut WorkerStats,
    ) {
        let mut failures = 0;
        while progress.is_running() && failures < MAX_FAILURES {
            let start = Instant::now();
            let exchange = async {
                let reply = requester.request(&self.body).await?;
                reply.collect(MAX_REPLY_BYTES).await
            };
            match self.with_timeout(exchange).await {
                Some(Ok(reply)) => {
                    stats.latencies.record(start.elapsed());
                    progress.add(1, self.body.len() + reply.len());
                    failures = 0;
                }
                failed => {
                    self.record_failure(failed, stats);
                    failures += 1;
                }
            }
        }
    }

    /// Pushes as fast as flow control allows, timing a sample of the receipts.
    async fn run_pushes(&self, pusher: &Pusher, progress: &BenchProgress, stats: &mut WorkerStats) {
        let mut receipts = JoinSet::new();
        let mut sent = 0u64;
        let mut failures = 0;
        while progress.is_running() && failures < MAX_FAILURES {
            if let Some(result) = receipts.try_join_next() {
                failures += u32::from(!self.record_receipt(result.ok(), stats));
            }
            let timed = sent.is_multiple_of(RECEIPT_SAMPLE_INTERVAL) && receipts.is_empty();
            sent += 1;
            let start = Instant::now();
            let sending = async {
                if !timed {
                    return pusher.send(&self.body).await.map(|()| None);
                }
                let mut transfer = pusher.open(TransferMeta::default()).await?;
                transfer.write_chunk(self.body.clone()).await?;
                transfer.finish().map(Some)
            };
            match self.with_timeout(sending).await {
                Some(Ok(receipt)) => {
                    progress.add(1, self.body.len());
                    failures = 0;
                    if let Some(receipt) = receipt {
                        receipts.spawn(async move {
                            let result = receipt.delivered().await;
                            result.map(|()| start.elapsed())
                        });
                    }
                }
                failed => {
                    self.record_failure(failed, stats);
                    failures += 1;
                }
            }
        }
        // Wait for a final receipt, by which time most earlier messages have arrived as well.
        let last = async {
            let mut transfer = pusher.open(TransferMeta::default()).await?;
            transfer.write_chunk(self.body.clone()).await?;
            transfer.finish()?.delivered().await
        };
        match self.with_timeout(last).await {
            Some(Ok(())) => progress.add(1, self.body.len()),
            failed => self.record_failure(failed, stats),
        }
        while let Some(Some(result)) = self.with_timeout(receipts.join_next()).await {
            self.record_receipt(result.ok(), stats);
        }
    }

    /// Writes one transfer in chunks until the deadline, then waits for its receipt.
    async fn run_stream(&self, pusher: &Pusher, progress: &BenchProgress, stats: &mut WorkerStats) {
        let Some(opened) = self
            .with_timeout(pusher.open(TransferMeta::default()))
            .await
        else {
            return stats.errors.record_timeout(&self.url, self.timeout);
        };
        let mut transfer = match opened {
            Ok(transfer) => transfer,
            Err(error) => return stats.errors.record_error(&self.url, &error),
        };
        while progress.is_running() {
            let start = Instant::now();
            match self
                .with_timeout(transfer.write_chunk(self.body.clone()))
                .await
            {
                Some(Ok(())) => {
                    stats.latencies.record(start.elapsed());
                    progress.add(1, self.body.len());
                }
                failed => return self.record_failure(failed, stats),
            }
        }
        let received = async { transfer.finish()?.delivered().await };
        let received = self.with_timeout(received).await;
        self.record_failure(received, stats);
    }

    /// Records the outcome of a timed push. Returns `true` if it succeeded.
    fn record_receipt(&self, result: Option<Result<Duration>>, stats: &mut WorkerStats) -> bool {
        match result {
            Some(Ok(latency)) => {
                stats.latencies.record(latency);
                return true;
            }
            Some(Err(error)) => stats.errors.record_error(&self.url, &error),
            None => {}
        }
        false
    }

    /// Records an error or a timeout.
    fn record_failure<T>(&self, outcome: Option<Result<T>>, stats: &mut WorkerStats) {
        match outcome {
            Some(Ok(_)) => {}
            Some(Err(error)) => stats.errors.record_error(&self.url, &error),
            None => stats.errors.record_timeout(&self.url, self.timeout),
        }
    }

    async fn with_timeout<F: Future>(&self, future: F) -> Option<F::Output> {
        timeout(Duration::from_secs(self.timeout), future)
            .await
            .ok()
    }
}
