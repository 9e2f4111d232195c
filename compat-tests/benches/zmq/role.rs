//! The roles (sender, receiver and so on) that a process can run in the ZeroMQ benchmark, and their
//! measurement helpers.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Barrier, mpsc};
use tokio::time::Instant;

use crate::harness::BenchResult;

/// Number of subscribers in the fan-out case.
pub(crate) const SUBSCRIBERS: usize = 8;
const WARM_UP: Duration = Duration::from_millis(300);

/// The role of a benchmark process.
///
/// Roles that bind print their endpoint. `Pull`, `Sub`, `Req` and `Inproc` print a result and exit;
/// the others run until they are killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Pull { curve: bool },
    Push { curve: bool },
    Inproc,
    Pub,
    Sub,
    Rep,
    Req,
    Idle,
}

impl Role {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Pull { curve: false } => "pull",
            Self::Pull { curve: true } => "curve-pull",
            Self::Push { curve: false } => "push",
            Self::Push { curve: true } => "curve-push",
            Self::Inproc => "inproc",
            Self::Pub => "pub",
            Self::Sub => "sub",
            Self::Rep => "rep",
            Self::Req => "req",
            Self::Idle => "idle",
        }
    }

    /// Returns whether the role prints a result.
    pub(crate) const fn prints_result(self) -> bool {
        matches!(
            self,
            Self::Pull { .. } | Self::Sub | Self::Req | Self::Inproc
        )
    }

    pub(crate) fn parse(name: &str) -> BenchResult<Self> {
        let all = [
            Self::Pull { curve: false },
            Self::Pull { curve: true },
            Self::Push { curve: false },
            Self::Push { curve: true },
            Self::Inproc,
            Self::Pub,
            Self::Sub,
            Self::Rep,
            Self::Req,
            Self::Idle,
        ];
        let found = all.into_iter().find(|role| role.as_str() == name);
        found.ok_or_else(|| format!("no role {name}").into())
    }
}

/// Prints the bound endpoint for the parent process.
pub(crate) fn print_endpoint(endpoint: impl Display) {
    println!("{endpoint}");
}

/// Measures the message rate over a window, after a warm-up. It reads the clock only once per
/// `stride` messages.
#[derive(Debug)]
pub(crate) struct RateMeter {
    window: Duration,
    stride: u32,
    arrived: u32,
    first: Option<Instant>,
    start: Option<Instant>,
    counted: u64,
}

impl RateMeter {
    pub(crate) const fn new(bytes: usize, window: Duration) -> Self {
        Self {
            window,
            stride: if bytes > 16 * 1024 { 16 } else { 256 },
            arrived: 0,
            first: None,
            start: None,
            counted: 0,
        }
    }

    /// Counts a message. Returns the messages per second once the window has passed.
    pub(crate) fn count(&mut self) -> Option<f64> {
        self.arrived += 1;
        if self.arrived < self.stride {
            return None;
        }
        self.arrived = 0;
        let now = Instant::now();
        let first = *self.first.get_or_insert(now);
        let Some(start) = self.start else {
            self.start = (now >= first + WARM_UP).then_some(now);
            return None;
        };
        self.counted += u64::from(self.stride);
        let elapsed = now - start;
        (elapsed >= self.window).then(|| self.counted as f64 / elapsed.as_secs_f64())
    }
}

/// Measures the duration of consecutive round trips.
#[derive(Debug)]
pub(crate) struct RoundTripTimer {
    begin: Instant,
    last: Instant,
    window: Duration,
    samples: Vec<Duration>,
}

impl RoundTripTimer {
    pub(crate) fn new(window: Duration) -> Self {
        let now = Instant::now();
        Self {
            begin: now,
            last: now,
            window,
            samples: Vec::new(),
        }
    }

    /// Ends a round trip and starts the next. Returns the median in microseconds once the window
    /// has passed.
    pub(crate) fn lap(&mut self) -> Option<f64> {
        let now = Instant::now();
        let start = std::mem::replace(&mut self.last, now);
        if start >= self.begin + WARM_UP {
            self.samples.push(now - start);
        }
        if now < self.begin + WARM_UP + self.window {
            return None;
        }
        self.samples.sort_unstable();
        let middle = self.samples.get(self.samples.len() / 2)?;
        Some(middle.as_secs_f64() * 1e6)
    }
}

/// Coordinates the subscribers of one publisher. They start measuring together, and keep receiving
/// until all have finished, because a full queue would block the publisher.
#[derive(Debug, Clone)]
pub(crate) struct SubscriberGroup {
    start: Arc<Barrier>,
    rates: mpsc::Sender<f64>,
}

impl SubscriberGroup {
    pub(crate) fn new() -> (Self, mpsc::Receiver<f64>) {
        let (rates, receiver) = mpsc::channel(SUBSCRIBERS);
        let start = Arc::new(Barrier::new(SUBSCRIBERS));
        (Self { start, rates }, receiver)
    }

    pub(crate) async fn wait_for_all(&self) {
        self.start.wait().await;
    }

    pub(crate) async fn report(&self, rate: f64) {
        // The receiver is dropped once all results are in.
        let _: Result<(), _> = self.rates.send(rate).await;
    }
}

/// Returns the sum of all subscribers' rates.
pub(crate) async fn sum(mut rates: mpsc::Receiver<f64>) -> f64 {
    let mut sum = 0.0;
    for _ in 0..SUBSCRIBERS {
        sum += rates.recv().await.unwrap_or(f64::NAN);
    }
    sum
}
