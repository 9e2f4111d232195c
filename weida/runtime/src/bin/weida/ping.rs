//! `weida ping`: sends requests one at a time and measures their round-trip time.

use std::io::IsTerminal;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use weida::Requester;

use crate::args::PingArgs;
use crate::client;
use crate::exit::CliError;
use crate::measure::{ErrorCounts, Latencies, ShortDuration};
use crate::output::to_stdout;
use crate::signal::shutdown_signal;
use crate::text::{Escaped, status};

/// Maximum size of a reply. A longer reply counts as an error.
const MAX_REPLY_BYTES: usize = 16 * 1024 * 1024;
/// Minimum interval at which a line is printed for each round trip.
const MIN_PRINT_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the command.
pub(crate) async fn run(args: &PingArgs) -> Result<(), CliError> {
    let runtime = client::runtime()?;
    let requester = runtime.requester(client::tls_config(&args.dial)?);
    client::dial(&args.dial, &args.url, requester.connect(&args.url)).await?;

    let mut stats = PingStats::default();
    tokio::select! {
        biased;
        () = shutdown_signal() => {}
        () = stats.ping_repeatedly(args, &requester) => {}
    }
    drop(requester);
    let printed = stats.print(args);
    client::finish(runtime).await;
    printed?;
    match stats.errors.into_last() {
        Some(failure) if stats.latencies.count() == 0 => Err(failure),
        _ => Ok(()),
    }
}

/// Results of the requests sent so far.
#[derive(Default)]
struct PingStats {
    sent: u64,
    latencies: Latencies,
    errors: ErrorCounts,
}

impl PingStats {
    async fn ping_repeatedly(&mut self, args: &PingArgs, requester: &Requester) {
        let body = vec![b'.'; args.size];
        let interval = Duration::from_secs_f64(args.interval);
        let print_each = std::io::stderr().is_terminal() && interval >= MIN_PRINT_INTERVAL;
        loop {
            let start = Instant::now();
            self.sent += 1;
            self.ping_once(args, requester, &body, print_each).await;
            if args.count.is_some_and(|count| self.sent >= count) {
                return;
            }
            // The interval runs from start to start, so a slow request is followed immediately.
            sleep_until(start + interval).await;
        }
    }

    async fn ping_once(
        &mut self,
        args: &PingArgs,
        requester: &Requester,
        body: &[u8],
        print_each: bool,
    ) {
        let number = self.sent;
        let start = Instant::now();
        let exchange = async {
            requester
                .request(body)
                .await?
                .collect(MAX_REPLY_BYTES)
                .await
        };
        match timeout(Duration::from_secs(args.timeout), exchange).await {
            Ok(Ok(reply)) => {
                let rtt = start.elapsed();
                self.latencies.record(rtt);
                if print_each {
                    status!("{number}: {} bytes in {}", reply.len(), ShortDuration(rtt));
                }
            }
            Ok(Err(error)) => {
                self.errors.record_error(&args.url, &error);
                status!("{number}: {}", Escaped(&error.to_string()));
            }
            Err(_) => {
                self.errors.record_timeout(&args.url, args.timeout);
                status!("{number}: no response within {} s", args.timeout);
            }
        }
    }

    fn print(&self, args: &PingArgs) -> Result<(), CliError> {
        let replies = self.latencies.count();
        let summary = self.latencies.summary();
        let text = if args.dial.json {
            let line = serde_json::json!({
                "schema": 1,
                "sent": self.sent,
                "answered": replies,
                "errors": self.errors.to_json(),
                "round_trip_us": summary.map(|summary| summary.to_json()),
            });
            format!("{line}\n")
        } else {
            let mut text = format!("{} sent, {replies} answered", self.sent);
            if self.errors.total() > 0 {
                text += &format!("; {}", self.errors);
            }
            if let Some(summary) = summary {
                text += &format!("\n{summary}");
            }
            text + "\n"
        };
        to_stdout(text.as_bytes())
    }
}
