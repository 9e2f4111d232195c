//! `weida bench`: measures the throughput and latency of one connection from the client side.
//!
//! The server is `weida serve --echo` for requests, or `weida serve --sink --discard` for pushes
//! and streams.

mod worker;

use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use crate::args::{BenchArgs, BenchPattern};
use crate::client;
use crate::exit::CliError;
use crate::measure::ByteRate;
use crate::output::to_stdout;
use crate::signal::shutdown_signal;
use worker::{BenchProgress, WorkerStats, Workload};

/// Update interval of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the command.
pub(crate) async fn run(args: &BenchArgs) -> Result<(), CliError> {
    let runtime = client::runtime()?;
    let tls = client::tls_config(&args.dial)?;
    let workload = match args.pattern {
        BenchPattern::Request => {
            let requester = runtime.requester(tls);
            client::dial(&args.dial, &args.url, requester.connect(&args.url)).await?;
            Workload::request(requester, args)
        }
        BenchPattern::Push | BenchPattern::Stream => {
            let pusher = runtime.pusher(tls);
            client::dial(&args.dial, &args.url, pusher.connect(&args.url)).await?;
            if args.pattern == BenchPattern::Push {
                let probe = timeout(
                    Duration::from_secs(args.timeout),
                    worker::probe(&pusher, args),
                );
                match probe.await {
                    Ok(result) => result.map_err(|error| CliError::weida(&args.url, &error))?,
                    Err(_) => return Err(CliError::timed_out(&args.url, args.timeout)),
                }
            }
            Workload::push(pusher, args)
        }
    };

    let stop = shutdown_signal();
    tokio::pin!(stop);
    let mut workers = JoinSet::new();
    let start = Instant::now();
    let progress = BenchProgress::new(start + Duration::from_secs(args.seconds));
    for _ in 0..args.in_flight() {
        workers.spawn(workload.clone().run(Arc::clone(&progress)));
    }
    let mut total = WorkerStats::default();
    let mut interrupted = false;
    {
        // Dropped before the result is printed, which clears the progress line.
        let progress_line = show_progress(args, &progress, start);
        tokio::pin!(progress_line);
        // Every worker operation has a timeout, so this loop terminates.
        loop {
            tokio::select! {
                biased;
                () = &mut stop, if !interrupted => {
                    progress.stop();
                    interrupted = true;
                }
                result = workers.join_next() => match result {
                    Some(result) => total.add(result.unwrap_or_default()),
                    None => break,
                },
                () = &mut progress_line => {}
            }
        }
    }
    let elapsed = start.elapsed();
    drop(workload);
    let drained = client::drain(runtime).await;

    let (messages, bytes) = progress.totals();
    let result = BenchReport {
        messages,
        bytes,
        elapsed,
        interrupted,
        unconfirmed: drained.outstanding,
        total,
    };
    to_stdout(result.text(args).as_bytes())?;
    match result.total.errors.into_last() {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// Updates the progress line until the future is dropped.
async fn show_progress(args: &BenchArgs, progress: &BenchProgress, start: Instant) {
    if args.dial.json {
        return std::future::pending().await;
    }
    // The bar is hidden if stderr is not a terminal, and clears its line when it is dropped.
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
        bar.set_style(style);
    }
    let mut ticks = interval(PROGRESS_INTERVAL);
    let mut last = (0, 0);
    let mut last_tick = start;
    loop {
        ticks.tick().await;
        let now = Instant::now();
        let seconds = (now - last_tick).as_secs_f64().max(1e-3);
        let (messages, bytes) = progress.totals();
        bar.set_message(format!(
            "{:.0} s  {:.0} {}/s  {}",
            start.elapsed().as_secs_f64(),
            (messages - last.0) as f64 / seconds,
            args.pattern.unit(),
            ByteRate((bytes - last.1) as f64 / seconds),
        ));
        bar.tick();
        last = (messages, bytes);
        last_tick = now;
    }
}

/// The final result of a benchmark.
struct BenchReport {
    messages: u64,
    bytes: u64,
    elapsed: Duration,
    /// Whether the run was interrupted by a signal.
    interrupted: bool,
    /// Transfers that had no receipt at shutdown.
    unconfirmed: u64,
    total: WorkerStats,
}

impl BenchReport {
    fn text(&self, args: &BenchArgs) -> String {
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        let rate = self.messages as f64 / seconds;
        let byte_rate = self.bytes as f64 / seconds;
        let summary = self.total.latencies.summary();
        let latency_label = args.pattern.latency_label();
        if args.dial.json {
            let line = serde_json::json!({
                "schema": 1,
                "pattern": args.pattern.name(),
                "size": args.size(),
                "in_flight": args.in_flight(),
                "seconds": seconds,
                "stopped_early": self.interrupted,
                "messages": self.messages,
                "messages_per_second": rate,
                "bytes": self.bytes,
                "bytes_per_second": byte_rate,
                "errors": self.total.errors.to_json(),
                "unconfirmed": self.unconfirmed,
                "latency_of": latency_label,
                "latency_us": summary.map(|summary| summary.to_json()),
            });
            return format!("{line}\n");
        }
        let mut text = format!(
            "{} {} in {seconds:.2} s: {rate:.0}/s, {}\n",
            self.messages,
            args.pattern.unit(),
            ByteRate(byte_rate)
        );
        if let Some(summary) = summary {
            text += &format!("{latency_label}: {summary}\n");
        }
        if self.total.errors.total() > 0 {
            text += &format!("errors: {}\n", self.total.errors);
        }
        if self.unconfirmed > 0 {
            text += &format!("{} unconfirmed (no transport receipt)\n", self.unconfirmed);
        }
        text
    }
}
