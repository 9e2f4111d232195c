//! `weida bench`: how much one link carries and how long it takes, measured from the dialling end. The other end is
//! `weida serve --echo` for requests and `weida serve --sink --discard` for pushes and streams.

mod work;

use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use crate::args::{BenchArgs, BenchPattern};
use crate::client;
use crate::exit::Failure;
use crate::measure::{ByteRate, Errors, Latencies};
use crate::sub::stopped;
use crate::text::to_stdout;
use work::{Board, Done, Job};

/// How often the live line changes.
const LOOK: Duration = Duration::from_millis(250);

/// Runs the command.
pub(crate) async fn run(args: &BenchArgs) -> Result<(), Failure> {
    let runtime = client::runtime()?;
    let terms = client::terms(&args.dial)?;
    let job = match args.pattern {
        BenchPattern::Request => {
            let requester = runtime.requester(terms);
            client::dial(&args.dial, &args.url, requester.connect(&args.url)).await?;
            Job::request(requester, args)
        }
        BenchPattern::Push | BenchPattern::Stream => {
            let pusher = runtime.pusher(terms);
            client::dial(&args.dial, &args.url, pusher.connect(&args.url)).await?;
            if args.pattern == BenchPattern::Push {
                let probe = timeout(
                    Duration::from_secs(args.timeout),
                    work::probe(&pusher, args),
                );
                match probe.await {
                    Ok(taken) => taken.map_err(|error| Failure::weida(&args.url, &error))?,
                    Err(_) => return Err(Failure::silent(&args.url, args.timeout)),
                }
            }
            Job::push(pusher, args)
        }
    };

    let mut workers = JoinSet::new();
    let begun = Instant::now();
    let board = Board::new(begun + Duration::from_secs(args.seconds));
    for _ in 0..args.in_flight() {
        workers.spawn(job.clone().work(Arc::clone(&board)));
    }
    let mut total = Total::default();
    let mut cut = false;
    let stop = stopped();
    tokio::pin!(stop);
    {
        // Gone before the result is printed, or the two would share a line.
        let shown = live(args, &board, begun);
        tokio::pin!(shown);
        // Every operation of a worker is bounded, so this ends.
        loop {
            tokio::select! {
                biased;
                () = &mut stop, if !cut => {
                    board.stop();
                    cut = true;
                }
                done = workers.join_next() => match done {
                    Some(done) => total.add(done.unwrap_or_default()),
                    None => break,
                },
                () = &mut shown => {}
            }
        }
    }
    let elapsed = begun.elapsed();
    drop(job);
    let drained = client::drain(runtime).await;

    let (messages, bytes) = board.get();
    let result = Told {
        messages,
        bytes,
        elapsed,
        cut,
        unconfirmed: drained.outstanding,
        total,
    };
    to_stdout(result.text(args).as_bytes())?;
    match result.total.errors.into_last() {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// Changes the line on a terminal until it is dropped.
async fn live(args: &BenchArgs, board: &Board, begun: Instant) {
    if args.dial.json {
        return std::future::pending().await;
    }
    // Hidden where stderr is no terminal.
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
        bar.set_style(style);
    }
    let _cleared = Cleared(&bar);
    let mut ticks = interval(LOOK);
    let (mut last, mut before) = ((0, 0), begun);
    loop {
        ticks.tick().await;
        let now = Instant::now();
        let seconds = (now - before).as_secs_f64().max(1e-3);
        let (messages, bytes) = board.get();
        bar.set_message(format!(
            "{:.0} s  {:.0} {}/s  {}",
            begun.elapsed().as_secs_f64(),
            (messages - last.0) as f64 / seconds,
            args.pattern.noun(),
            ByteRate((bytes - last.1) as f64 / seconds),
        ));
        bar.tick();
        (last, before) = ((messages, bytes), now);
    }
}

struct Cleared<'a>(&'a ProgressBar);

impl Drop for Cleared<'_> {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// What all workers saw.
struct Total {
    times: Latencies,
    errors: Errors,
}

impl Default for Total {
    fn default() -> Self {
        Self {
            times: Latencies::new(),
            errors: Errors::default(),
        }
    }
}

impl Total {
    fn add(&mut self, done: Done) {
        self.times.add(&done.times);
        self.errors.add(done.errors);
    }
}

/// What is told at the end.
struct Told {
    messages: u64,
    bytes: u64,
    elapsed: Duration,
    /// Stopped before its time.
    cut: bool,
    /// Transfers without a receipt when the process ended.
    unconfirmed: u64,
    total: Total,
}

impl Told {
    fn text(&self, args: &BenchArgs) -> String {
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        let rate = self.messages as f64 / seconds;
        let byte_rate = self.bytes as f64 / seconds;
        let summary = self.total.times.summary();
        let what = args.pattern.latency_of();
        if args.dial.json {
            let line = serde_json::json!({
                "schema": 1,
                "pattern": args.pattern.name(),
                "size": args.size(),
                "in_flight": args.in_flight(),
                "seconds": seconds,
                "stopped_early": self.cut,
                "messages": self.messages,
                "messages_per_second": rate,
                "bytes": self.bytes,
                "bytes_per_second": byte_rate,
                "errors": self.total.errors.to_json(),
                "unconfirmed": self.unconfirmed,
                "latency_of": what,
                "latency_us": summary.map(|summary| summary.to_json()),
            });
            return format!("{line}\n");
        }
        let mut text = format!(
            "{} {} in {seconds:.2} s: {rate:.0}/s, {}\n",
            self.messages,
            args.pattern.noun(),
            ByteRate(byte_rate)
        );
        if let Some(summary) = summary {
            text += &format!("{what}: {summary}\n");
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
