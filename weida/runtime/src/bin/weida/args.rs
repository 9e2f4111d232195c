//! Arguments of the `weida` command, as typed; what they mean is decided by the command that takes them.

use std::path::PathBuf;

use clap::{ArgGroup, Parser, Subcommand, ValueEnum};
use weida::{Acknowledgement, CursorLevel};
use weida_core::topic::MAX_TOPIC_BYTES;
use weida_protocol::caps::MAX_CONTENT_TYPE_BYTES;

const EXIT_CODES: &str = "Exit codes: 0 done, 1 anything else (an unknown outcome included), 2 usage, 3 rejected, 4 unknown \
endpoint, 5 no reply, 6 untrusted key (the presented one is printed), 7 connection lost or never established.";

const SEND_EXIT_CODES: &str = "Exit codes: 0 the peer's transport holds it, 1 anything else (an unknown outcome included), 2 usage, \
3 rejected, 4 unknown endpoint, 6 untrusted key (the presented one is printed), 7 connection lost or never established.

A payload that fits the peer's window can get its receipt before the refusal is on the way: 0 then says nothing about the path. \
`weida request` is always answered.";

/// Messaging over QUIC from a shell.
#[derive(Debug, Parser)]
#[command(
    name = "weida",
    version,
    after_help = EXIT_CODES
)]
pub(crate) struct Args {
    /// More diagnostics on stderr; twice for all of them.
    #[arg(short, long, action = clap::ArgAction::Count, global = true)]
    pub(crate) verbose: u8,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send one payload and wait until the peer's transport holds it.
    #[command(after_help = SEND_EXIT_CODES)]
    Send(SendArgs),
    /// Send one request and stream the reply to stdout.
    #[command(after_help = EXIT_CODES)]
    Request(RequestArgs),
    /// Subscribe and print what arrives: payloads on stdout, topics on stderr.
    #[command(after_help = EXIT_CODES)]
    Sub(SubArgs),
    /// Join topics of a radio and print the newest of each: payloads on stdout, topics and numbers on stderr.
    #[command(after_help = EXIT_CODES)]
    Dish(DishArgs),
    /// Talk to the bound end of a pair: lines of stdin are sent, what arrives is printed.
    #[command(after_help = EXIT_CODES)]
    Pair(PairArgs),
    /// Ask several respondents one question and print the answers that come in time.
    #[command(after_help = EXIT_CODES)]
    Survey(SurveyArgs),
    /// Measure round trips: one small request after the other, to any replier (`weida serve --echo`).
    #[command(after_help = EXIT_CODES)]
    Ping(PingArgs),
    /// Measure throughput and latency of a link, against `weida serve --echo` or `weida serve --sink --discard`.
    #[command(after_help = EXIT_CODES)]
    Bench(BenchArgs),
    /// Serve a path: echo requests, print pushed payloads, publish lines of stdin or send them as segments, answer surveys,
    /// or be an end of a pair or a member of a bus.
    Serve(ServeArgs),
    /// Print a completion script.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

/// How a client dials.
#[derive(Debug, clap::Args)]
pub(crate) struct DialArgs {
    /// Trust servers whose chain reaches a certificate of this PEM file and names the dialled host. Without it the
    /// address must carry the server's fingerprint.
    #[arg(long, value_name = "PEM")]
    pub(crate) ca: Option<PathBuf>,
    /// Present the certificate and key of this PEM file; created (mode 0600) when it does not exist.
    #[arg(long, value_name = "PEM")]
    pub(crate) identity: Option<PathBuf>,
    /// Give up dialling after this many seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) connect_timeout: u64,
    /// One JSON object per result: on stdout for `sub`, `ping` and `bench`, on stderr for the others.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SendArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Wait until the other side reports this of the whole payload too. A gateway does so for what its destination took.
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub(crate) wait: Option<Level>,
    /// With `--wait`: give up after this many seconds (exit code 1; it may be taken all the same).
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) wait_timeout: u64,
    /// Topic that travels with the payload.
    #[arg(long, value_parser = topic)]
    pub(crate) topic: Option<String>,
    /// Content type that travels with the payload.
    #[arg(long, value_name = "TYPE", value_parser = content_type)]
    pub(crate) content_type: Option<String>,
    /// Address of the puller: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
    /// File to send; stdin without it or as `-`.
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RequestArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Topic that travels with the request.
    #[arg(long, value_parser = topic)]
    pub(crate) topic: Option<String>,
    /// Content type that travels with the request.
    #[arg(long, value_name = "TYPE", value_parser = content_type)]
    pub(crate) content_type: Option<String>,
    /// Address of the replier: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
    /// File to send; stdin without it or as `-`.
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Filter: `.`-separated segments, `*` for one of them, a last `#` for the rest. Everything without it.
    #[arg(long, default_value = "")]
    pub(crate) filter: String,
    /// Stop after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// What separates payloads on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Largest payload that `--framing length` and `--json` hold in memory; a larger one is skipped and reported.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
    /// Address of the publisher: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

/// What is printed, and how long.
#[derive(Debug, clap::Args)]
pub(crate) struct PrintArgs {
    /// Stop after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// What separates payloads on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Largest payload that `--framing length` holds in memory; a larger one is skipped and reported.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DishArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Filter: `.`-separated segments, `*` for one of them, a last `#` for the rest. Everything without it.
    #[arg(long, default_value = "")]
    pub(crate) filter: String,
    /// Of no use once it is this many milliseconds old.
    #[arg(long, value_name = "MS")]
    pub(crate) max_age: Option<u64>,
    /// The highest layer wanted, 0 to 15. Every layer without it.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=15))]
    pub(crate) max_layer: Option<u8>,
    #[command(flatten)]
    pub(crate) print: PrintArgs,
    /// Address of the radio: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PairArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    #[command(flatten)]
    pub(crate) print: PrintArgs,
    /// Address of the bound end: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SurveyArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Wait this many milliseconds for answers.
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    pub(crate) deadline: u64,
    /// Read the question from this file; stdin without it or as `-`.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// What separates answers on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Largest answer; a larger one is reported and not printed.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
    /// Addresses of the respondents.
    #[arg(required = true, value_name = "URL")]
    pub(crate) urls: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PingArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Stop after this many round trips. Without it, Ctrl-C does.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Seconds from the beginning of one to the beginning of the next; 0 for one right after the other.
    #[arg(long, value_name = "S", default_value_t = 1.0, value_parser = interval)]
    pub(crate) interval: f64,
    /// Bytes of each request.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = size)]
    pub(crate) size: usize,
    /// Give a round trip up after this many seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout: u64,
    /// Address of a replier: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// What is measured: requests and their replies, pushed messages, or the bytes of endless transfers.
    #[arg(long, value_enum, default_value_t = BenchPattern::Request)]
    pub(crate) pattern: BenchPattern,
    /// Bytes of each message, or of each write of a stream. 64, or 262144 for streams.
    #[arg(long, value_name = "N", value_parser = size)]
    pub(crate) size: Option<usize>,
    /// Requests, pushes or streams at once. 16, or 1 for streams.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) in_flight: Option<u16>,
    /// How long to measure.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,
    /// Give one operation up after this many seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout: u64,
    /// Address of a replier or a puller: `weida://sha256:HEX@HOST[:PORT]/path`, port 7443 without one; or
    /// `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

impl BenchArgs {
    /// Bytes of a message or a write.
    pub(crate) fn size(&self) -> usize {
        let usual = match self.pattern {
            BenchPattern::Request | BenchPattern::Push => 64,
            BenchPattern::Stream => 256 * 1024,
        };
        self.size.unwrap_or(usual)
    }

    /// Operations at once.
    pub(crate) fn in_flight(&self) -> u16 {
        let usual = match self.pattern {
            BenchPattern::Request | BenchPattern::Push => 16,
            BenchPattern::Stream => 1,
        };
        self.in_flight.unwrap_or(usual)
    }
}

/// What a benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchPattern {
    /// Requests, each waited for.
    Request,
    /// Pushed messages, receipts not waited for but for a sample.
    Push,
    /// One-way transfers that do not end.
    Stream,
}

impl BenchPattern {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Push => "push",
            Self::Stream => "stream",
        }
    }

    /// What is counted.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Request => "round trips",
            Self::Push => "messages",
            Self::Stream => "writes",
        }
    }

    /// What the latencies are of.
    pub(crate) fn latency_of(self) -> &'static str {
        match self {
            Self::Request => "round trip",
            Self::Push => "transport receipt, one in 64",
            Self::Stream => "write",
        }
    }
}

/// What a sender can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Level {
    /// Somebody took responsibility for it.
    Accepted,
    /// It is written down.
    Stored,
    /// Whoever it is for is done with it.
    Processed,
}

impl Level {
    /// As it is typed.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Accepted => "accepted",
            Self::Stored => "stored",
            Self::Processed => "processed",
        }
    }
}

impl From<Level> for CursorLevel {
    fn from(level: Level) -> Self {
        Self::Known(match level {
            Level::Accepted => Acknowledgement::Accepted,
            Level::Stored => Acknowledgement::Stored,
            Level::Processed => Acknowledgement::Processed,
        })
    }
}

/// What separates payloads on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Framing {
    /// A line feed after each.
    Line,
    /// Nothing.
    Raw,
    /// A NUL byte after each.
    Nul,
    /// The length before each, four bytes, big endian.
    Length,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("role").required(true).args(["echo", "sink", "publish", "radio", "survey", "pair", "bus"]))]
pub(crate) struct ServeArgs {
    /// Answer each request with its own body.
    #[arg(long)]
    pub(crate) echo: bool,
    /// Print pushed payloads, a line feed after each.
    #[arg(long)]
    pub(crate) sink: bool,
    /// With `--sink`: count payloads instead of printing them, for `weida bench`.
    #[arg(long)]
    pub(crate) discard: bool,
    /// Publish lines of stdin: `topic body`, or a body alone on the empty topic.
    #[arg(long = "pub")]
    pub(crate) publish: bool,
    /// Send lines of stdin as segments, each the newest of its topic: `topic body`, or a body alone on the empty topic.
    #[arg(long)]
    pub(crate) radio: bool,
    /// Answer each survey question with what stdin holds, and print the questions.
    #[arg(long)]
    pub(crate) survey: bool,
    /// Be the bound end of a pair: print what its one peer sends, and send it lines of stdin.
    #[arg(long)]
    pub(crate) pair: bool,
    /// Be a member of a bus: print what other members send, and send lines of stdin to those joined.
    #[arg(long)]
    pub(crate) bus: bool,
    /// With `--bus`: join the member at this address, and wait for it if it is not there yet. Once for each other member.
    #[arg(long, value_name = "URL")]
    pub(crate) join: Vec<String>,
    /// With `--pub` or `--radio`: read stdin only once this many subscribers or dishes are there.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) wait_subscribers: usize,
    /// Load the key from this PEM file, or create it (mode 0600), so that the address is the same next time.
    #[arg(long, value_name = "PEM")]
    pub(crate) identity: Option<PathBuf>,
    /// Write the certificate to this file.
    #[arg(long, value_name = "PEM")]
    pub(crate) cert_out: Option<PathBuf>,
    /// Print the address as a JSON object.
    #[arg(long)]
    pub(crate) json: bool,
    /// `weida://IP:PORT/path`, port 0 lets the system choose; or `weida+unix://SOCKET/path`, with %2F for each / of SOCKET.
    pub(crate) url: String,
}

/// Largest body of a measurement.
const MAX_MEASURED_BYTES: usize = 64 * 1024 * 1024;

/// Bytes of a body that is held in memory.
fn size(text: &str) -> Result<usize, String> {
    let bytes: usize = text.parse().map_err(|_| "not a number".to_owned())?;
    if bytes > MAX_MEASURED_BYTES {
        return Err(format!("at most {MAX_MEASURED_BYTES} bytes"));
    }
    Ok(bytes)
}

/// Seconds, with a fraction.
fn interval(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err("seconds from 0 to 86400".to_owned()),
    }
}

/// A topic that fits the header.
fn topic(text: &str) -> Result<String, String> {
    within(text, MAX_TOPIC_BYTES)
}

/// A content type that fits the header.
fn content_type(text: &str) -> Result<String, String> {
    within(text, MAX_CONTENT_TYPE_BYTES)
}

fn within(text: &str, max: usize) -> Result<String, String> {
    if text.len() > max {
        return Err(format!("{} bytes; at most {max} travel", text.len()));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_of_the_book_are_understood() {
        let calls = weida_testkit::book::calls("weida").unwrap();
        assert!(calls.len() >= 9, "{calls:?}");
        for (place, words) in calls {
            if let Err(error) = Args::try_parse_from(&words) {
                // Help and version are errors that go to stdout.
                assert!(!error.use_stderr(), "{place}: {words:?}: {error}");
            }
        }
    }
}
