//! A closed-loop load generator that measures all implementations in the same way.
//!
//! Each implementation provides a [`Target`], which performs one operation. Workers,
//! payloads, warm-up, latency recording and reporting are shared.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::Instant;

mod machine;

pub use machine::Machine;

/// One worker's connection to the system under test.
pub trait Target: Send + 'static {
    /// The error of a failed operation.
    type Error: std::fmt::Display + Send;

    /// Performs one operation and waits for it to complete. `sequence` is unique within a run.
    fn op(
        &mut self,
        payload: &Bytes,
        sequence: u64,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The length of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunLength {
    /// A total number of operations across all workers.
    Operations(u64),
    /// A duration.
    Time(Duration),
}

/// The parameters of a run. Each worker starts an operation when its previous one completes.
#[derive(Debug, Clone, PartialEq)]
pub struct Load {
    /// Number of concurrent workers. Each has its own target.
    pub workers: usize,
    /// Payload size of each operation.
    pub payload_bytes: usize,
    /// Number of unmeasured operations that each worker performs first.
    pub warm_up: u64,
    /// The length of the run.
    pub length: RunLength,
    /// Timeout for the run. Operations still in flight then count as errors.
    pub timeout: Duration,
}

impl Load {
    /// Returns the default load: one worker, 64-byte payloads, 100 warm-up and 10 000 measured
    /// operations, and a one-minute timeout.
    #[must_use]
    pub const fn closed() -> Self {
        Self {
            workers: 1,
            payload_bytes: 64,
            warm_up: 100,
            length: RunLength::Operations(10_000),
            timeout: Duration::from_secs(60),
        }
    }

    /// Runs the load with one target per worker.
    ///
    /// The clock starts when all workers have warmed up. A worker stops at its first error, so that
    /// a failing target does not appear fast.
    ///
    /// # Panics
    ///
    /// Propagates the panic of a worker.
    pub async fn run<T: Target>(&self, mut target: impl FnMut(usize) -> T) -> RunResult {
        let payload = Bytes::from(vec![0x77; self.payload_bytes]);
        let workers = self.workers.max(1);
        let barrier = std::sync::Arc::new(tokio::sync::Barrier::new(workers + 1));
        let (start_signal, started) = tokio::sync::watch::channel(None::<Instant>);
        let mut tasks = JoinSet::new();
        for worker in 0..workers {
            let load = self.clone();
            let payload = payload.clone();
            let target = target(worker);
            let barrier = std::sync::Arc::clone(&barrier);
            let started = started.clone();
            tasks.spawn(async move {
                let mut state = Worker {
                    load,
                    payload,
                    target,
                    report: WorkerReport::new(worker),
                };
                state.warm_up().await;
                barrier.wait().await;
                let mut started = started;
                let start_time = match started.wait_for(Option::is_some).await {
                    Ok(instant) => *instant,
                    Err(_) => None,
                };
                if let Some(start_time) = start_time {
                    // Use one timer for the whole run. A timer per operation would distort the
                    // measurement.
                    let deadline = start_time + state.load.timeout;
                    if let Err(elapsed) =
                        tokio::time::timeout_at(deadline, state.measure(start_time)).await
                    {
                        state.report.record_error(&elapsed);
                    }
                }
                state.report
            });
        }
        barrier.wait().await;
        let start_time = Instant::now();
        start_signal.send_replace(Some(start_time));
        let mut run = RunResult::new(self.payload_bytes);
        while let Some(joined) = tasks.join_next().await {
            match joined {
                Ok(report) => run.add(report),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        run.elapsed = run
            .last_completion
            .map_or(Duration::ZERO, |last_completion| {
                last_completion - start_time
            });
        run
    }
}

struct Worker<T> {
    load: Load,
    payload: Bytes,
    target: T,
    report: WorkerReport,
}

struct WorkerReport {
    worker: u64,
    operations: u64,
    errors: u64,
    first_error: Option<String>,
    latency: Histogram<u64>,
    last_completion: Option<Instant>,
}

impl<T: Target> Worker<T> {
    async fn warm_up(&mut self) {
        let base = u64::MAX / 2 + self.report.worker * self.load.warm_up;
        for sequence in 0..self.load.warm_up {
            if let Err(error) = self.target.op(&self.payload, base + sequence).await {
                self.report.record_error(&error);
                return;
            }
        }
    }

    async fn measure(&mut self, start_time: Instant) {
        let workers = self.load.workers.max(1) as u64;
        // Worker k performs operations k, k + workers, k + 2 * workers, and so on.
        let mut sequence = self.report.worker;
        while self.report.errors == 0 {
            let start = Instant::now();
            let is_finished = match self.load.length {
                RunLength::Operations(total) => sequence >= total,
                RunLength::Time(time) => start >= start_time + time,
            };
            if is_finished {
                return;
            }
            match self.target.op(&self.payload, sequence).await {
                Ok(()) => self.report.record_success(start),
                Err(error) => self.report.record_error(&error),
            }
            sequence += workers;
        }
    }
}

impl WorkerReport {
    fn new(worker: usize) -> Self {
        Self {
            worker: worker as u64,
            operations: 0,
            errors: 0,
            first_error: None,
            latency: histogram(),
            last_completion: None,
        }
    }

    fn record_success(&mut self, start: Instant) {
        let now = Instant::now();
        self.operations += 1;
        self.latency
            .saturating_record(u64::try_from((now - start).as_nanos()).unwrap_or(u64::MAX));
        self.last_completion = Some(now);
    }

    fn record_error(&mut self, error: &dyn std::fmt::Display) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }
}

/// The results of a run.
#[derive(Debug, Clone)]
pub struct RunResult {
    /// Number of completed operations.
    pub operations: u64,
    /// Number of failed operations.
    pub errors: u64,
    /// The message of the first error.
    pub first_error: Option<String>,
    /// Time from the end of the warm-up to the last completed operation.
    pub elapsed: Duration,
    /// Operation latencies in nanoseconds, with three significant digits.
    pub latency: Histogram<u64>,
    /// Payload size of each operation.
    pub payload_bytes: usize,
    last_completion: Option<Instant>,
}

impl RunResult {
    fn new(payload_bytes: usize) -> Self {
        Self {
            operations: 0,
            errors: 0,
            first_error: None,
            elapsed: Duration::ZERO,
            latency: histogram(),
            payload_bytes,
            last_completion: None,
        }
    }

    fn add(&mut self, report: WorkerReport) {
        self.operations += report.operations;
        self.errors += report.errors;
        self.first_error = self.first_error.take().or(report.first_error);
        self.last_completion = self.last_completion.max(report.last_completion);
        // Cannot fail, because both histograms have the same bounds.
        let _: Result<(), _> = self.latency.add(&report.latency);
    }

    /// Returns the operations per second, or 0 if none completed.
    #[must_use]
    pub fn per_second(&self) -> f64 {
        let seconds = self.elapsed.as_secs_f64();
        if seconds > 0.0 {
            self.operations as f64 / seconds
        } else {
            0.0
        }
    }

    /// Returns the payload bytes per second.
    #[must_use]
    pub fn bytes_per_second(&self) -> f64 {
        self.per_second() * self.payload_bytes as f64
    }

    /// Returns the latency at a quantile between 0 and 1.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.latency.value_at_quantile(quantile))
    }
}

impl std::fmt::Display for RunResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.0}/s of {} B, p50 {:.1?} p99 {:.1?} p99.9 {:.1?}, {} done, {} failed in {:.2?}",
            self.per_second(),
            self.payload_bytes,
            self.quantile(0.5),
            self.quantile(0.99),
            self.quantile(0.999),
            self.operations,
            self.errors,
            self.elapsed
        )?;
        match &self.first_error {
            Some(error) => write!(f, ": {error}"),
            None => Ok(()),
        }
    }
}

/// Creates a histogram for 1 ns to 10 minutes with three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000_000, 3).expect("constant bounds are valid")
}

#[cfg(test)]
mod tests;
