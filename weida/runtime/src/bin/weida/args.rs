//! Command-line arguments of `weida`. The doc comments are the `--help` text.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{RangedU64ValueParser, TypedValueParser};
use clap::{ArgGroup, Parser, Subcommand, ValueEnum};
use weida::{Acknowledgement, CursorLevel};
use weida_core::topic::MAX_TOPIC_BYTES;
use weida_protocol::caps::MAX_CONTENT_TYPE_BYTES;

const AFTER_HELP: &str = "\
Addresses:
  weida://sha256:HEX@HOST[:PORT]/path  QUIC; HEX is the server's fingerprint; default port 7443
  weida://HOST[:PORT]/path             QUIC; requires --ca
  weida+unix://SOCKET/path             Unix socket; write each / in SOCKET as %2F

Exit codes:
  0  success
  1  other error, or the outcome is unknown
  2  usage error
  3  rejected by the peer
  4  no endpoint at the path
  5  no reply
  6  untrusted server key (its fingerprint is printed)
  7  connection failed or lost";

const SERVE_EXAMPLE: &str = "\
Example:
  weida serve --echo weida://127.0.0.1:7443/echo  # prints the address to connect to
  echo hello | weida request ADDRESS";

/// Send, receive and benchmark weida messages over QUIC or a Unix socket.
///
/// Payloads go to stdout. Topics, status and errors go to stderr.
#[derive(Debug, Parser)]
#[command(
    name = "weida",
    version,
    after_help = AFTER_HELP
)]
pub(crate) struct Args {
    /// Log debug messages to stderr; repeat for trace messages.
    #[arg(short, long, action = clap::ArgAction::Count, global = true)]
    pub(crate) verbose: u8,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Send one message to a puller.
    ///
    /// Fails if the receiver refuses the message or has no endpoint at the path. A gateway must
    /// report the message as `accepted`. Other receivers need not report: once their transport has
    /// every byte, they have one second to refuse it. Use `--wait` to require their report.
    #[command(after_help = AFTER_HELP)]
    Send(SendArgs),
    /// Send one request and write the reply to stdout.
    #[command(after_help = AFTER_HELP)]
    Request(RequestArgs),
    /// Subscribe to a publisher and print its messages.
    ///
    /// Payloads go to stdout and topics to stderr.
    #[command(after_help = AFTER_HELP)]
    Sub(SubArgs),
    /// Take messages from a queue, and print them or run a command for each.
    ///
    /// Payloads go to stdout and topics to stderr. A message is acknowledged, which removes it from
    /// the queue, once it is written. A pipe gets one message at a time, which is acknowledged once
    /// the next program has read it. With `--exec`, it is acknowledged only after the command has
    /// succeeded. To put a message into a queue, use `weida request`.
    #[command(after_help = AFTER_HELP)]
    Consume(ConsumeArgs),
    /// Receive the latest message of each topic from a radio (lossy publisher).
    ///
    /// Payloads go to stdout; topics and segment numbers go to stderr.
    #[command(after_help = AFTER_HELP)]
    Dish(DishArgs),
    /// Connect to a PAIR peer, send lines from stdin and print received messages.
    #[command(after_help = AFTER_HELP)]
    Pair(PairArgs),
    /// Send one request to several respondents and print the replies until a deadline.
    #[command(after_help = AFTER_HELP)]
    Survey(SurveyArgs),
    /// Measure the round-trip time to a replier such as `weida serve --echo`.
    #[command(after_help = AFTER_HELP)]
    Ping(PingArgs),
    /// Measure throughput and latency.
    ///
    /// Run `weida serve --echo` on the other side for requests, or `weida serve --sink --discard`
    /// for pushes and streams.
    #[command(after_help = AFTER_HELP)]
    Bench(BenchArgs),
    /// Listen on an address and serve one endpoint.
    ///
    /// Prints the address that clients connect to as the first line of stdout.
    #[command(after_help = SERVE_EXAMPLE)]
    Serve(ServeArgs),
    /// Create a key and print its fingerprint.
    ///
    /// The file holds the private key and its certificate, as `--identity` expects them. Give the
    /// fingerprint to the peers that must recognize the key.
    Keygen {
        /// File to create (mode 0600). An existing file is never overwritten.
        file: PathBuf,
    },
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// Options shared by all client commands.
#[derive(Debug, clap::Args)]
pub(crate) struct DialArgs {
    /// CA certificates for verifying the server. Required if the address has no fingerprint.
    #[arg(long, value_name = "PEM")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate and private key. The file is created (mode 0600) if it does not exist.
    /// The variable may also hold the contents of such a file.
    #[arg(
        long,
        value_name = "PEM",
        env = "WEIDA_IDENTITY",
        hide_env_values = true
    )]
    pub(crate) identity: Option<PathBuf>,
    /// Connection timeout in seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = up_to(3600))]
    pub(crate) connect_timeout: u64,
    /// Print results as JSON lines: to stdout for `sub`, `consume`, `ping` and `bench`, otherwise
    /// to stderr.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options of the commands that send one message.
#[derive(Debug, clap::Args)]
pub(crate) struct MessageArgs {
    /// Send this text instead of a file or stdin.
    #[arg(
        short,
        long,
        value_name = "TEXT",
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    pub(crate) message: Option<OsString>,
    /// Topic of the message.
    #[arg(short, long, value_parser = max_len(MAX_TOPIC_BYTES))]
    pub(crate) topic: Option<String>,
    /// Header of the message, as `NAME:VALUE` or `NAME=VALUE`. Repeat for each header.
    #[arg(short = 'H', long = "header", value_name = "NAME:VALUE", value_parser = parse_header)]
    pub(crate) headers: Vec<(String, String)>,
    /// Content type of the message.
    #[arg(long, value_name = "TYPE", value_parser = max_len(MAX_CONTENT_TYPE_BYTES))]
    pub(crate) content_type: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SendArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Fail unless the receiving application acknowledges at this level. For a gateway, the default
    /// is `accepted`.
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub(crate) wait: Option<AckLevel>,
    /// Timeout for that acknowledgement in seconds. Exits with 1; the message may still be delivered.
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = up_to(3600))]
    pub(crate) wait_timeout: u64,
    #[command(flatten)]
    pub(crate) content: MessageArgs,
    /// Address of the puller.
    pub(crate) url: String,
    /// File to send. Reads stdin if omitted or `-`.
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RequestArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    #[command(flatten)]
    pub(crate) content: MessageArgs,
    /// Seconds to wait for the complete reply, once connected. Exits with 5; the request may still
    /// be processed. Waits without a limit by default.
    #[arg(long, value_name = "S", value_parser = parse_interval)]
    pub(crate) timeout: Option<f64>,
    /// Name of this producer. A queue stores a message with the same key, name and `--sequence`
    /// only once, so it is safe to send it again.
    #[arg(long, value_name = "NAME", requires_all = ["identity", "sequence"], value_parser = max_len(128))]
    pub(crate) producer: Option<String>,
    /// Number of the message among those of `--producer`.
    #[arg(long, value_name = "N", requires = "producer")]
    pub(crate) sequence: Option<u64>,
    /// Address of the replier.
    pub(crate) url: String,
    /// File to send. Reads stdin if omitted or `-`.
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Topic filter, such as `plant.*.temp`: `*` matches one segment and a final `#` matches the
    /// rest. Repeat for each filter. Matches all topics by default.
    #[arg(
        short = 't',
        long = "filter",
        value_name = "FILTER",
        default_value = ""
    )]
    pub(crate) filters: Vec<String>,
    /// Exit after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How payloads are delimited on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Print each topic to stdout, followed by a space and the payload.
    #[arg(long, conflicts_with_all = ["json", "framing"])]
    pub(crate) with_topic: bool,
    /// Maximum payload size for `--framing length`, `--with-topic` and `--json`. Larger messages are
    /// skipped with a warning.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
    /// Address of the publisher.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Register or resume the durable subscription with this name. It belongs to the key in
    /// `--identity`.
    #[arg(long, requires = "identity")]
    pub(crate) name: Option<String>,
    /// Delete the durable subscription `--name` with its messages, and exit.
    #[arg(long, requires = "name", conflicts_with = "count")]
    pub(crate) delete: bool,
    /// Name of this worker among those with the same key. When it restarts, even on another
    /// machine, it gets its unacknowledged messages at once.
    #[arg(long, value_name = "NAME", requires = "identity", value_parser = max_len(128))]
    pub(crate) instance: Option<String>,
    /// Topic filter, such as `plant.*.temp`. Repeat for each filter, except with `--name`. Matches
    /// all topics by default.
    #[arg(
        short = 't',
        long = "filter",
        value_name = "FILTER",
        default_value = ""
    )]
    pub(crate) filters: Vec<String>,
    /// Exit after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How payloads are delimited on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Print each topic to stdout, followed by a space and the payload.
    #[arg(long, conflicts_with_all = ["json", "framing"])]
    pub(crate) with_topic: bool,
    /// Run this shell command for each message, one at a time, with the payload on stdin and the
    /// topic in the variable WEIDA_TOPIC. The message is acknowledged if the command exits with 0, and
    /// requeued otherwise. Only acknowledged messages count for `--count`. If `weida` is stopped, it
    /// ends the command's process group and requeues the message.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["json", "framing", "with_topic", "delete"])]
    pub(crate) exec: Option<String>,
    /// Maximum payload size. Larger messages are rejected with a warning.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
    /// Address of the queue. With `--name`, the address that registers subscriptions.
    pub(crate) url: String,
}

/// Output options of the commands that print messages.
#[derive(Debug, clap::Args)]
pub(crate) struct PrintArgs {
    /// Exit after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How payloads are delimited on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Maximum size of a buffered payload (always for `dish`, otherwise with `--framing length`).
    /// Larger messages are skipped with a warning.
    #[arg(long, value_name = "N", default_value_t = 64 * 1024 * 1024)]
    pub(crate) max_bytes: usize,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DishArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Topic filter, such as `plant.*.temp`: `*` matches one segment and a final `#` matches the
    /// rest. Repeat for each filter. Matches all topics by default.
    #[arg(
        short = 't',
        long = "filter",
        value_name = "FILTER",
        default_value = ""
    )]
    pub(crate) filters: Vec<String>,
    /// Ask the radio to drop messages older than this many milliseconds.
    #[arg(long, value_name = "MS")]
    pub(crate) max_age: Option<u64>,
    /// Highest layer to receive, 0 to 15. Receives all layers by default.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=15))]
    pub(crate) max_layer: Option<u8>,
    #[command(flatten)]
    pub(crate) print: PrintArgs,
    /// Address of the radio.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PairArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    #[command(flatten)]
    pub(crate) print: PrintArgs,
    /// Address of the listening peer.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SurveyArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// How long to wait for replies, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = up_to(3_600_000))]
    pub(crate) deadline: u64,
    /// Send this text instead of a file or stdin.
    #[arg(
        short,
        long,
        value_name = "TEXT",
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    pub(crate) message: Option<OsString>,
    /// File to send as the request. Reads stdin if omitted or `-`.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// How replies are delimited on stdout.
    #[arg(long, value_enum, default_value_t = Framing::Line)]
    pub(crate) framing: Framing,
    /// Maximum reply size. Larger replies are skipped with a warning.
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
    /// Exit after this many requests. Runs until Ctrl-C by default.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Seconds between the starts of two requests; 0 sends them back to back.
    #[arg(long, value_name = "S", default_value_t = 1.0, value_parser = parse_interval)]
    pub(crate) interval: f64,
    /// Request size in bytes.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = parse_size)]
    pub(crate) size: usize,
    /// Timeout per request in seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = up_to(3600))]
    pub(crate) timeout: u64,
    /// Address of the replier.
    pub(crate) url: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    /// Messaging pattern to measure.
    #[arg(long, value_enum, default_value_t = BenchPattern::Request)]
    pub(crate) pattern: BenchPattern,
    /// Size of each message or stream write in bytes (default: 64, or 262144 for streams).
    #[arg(long, value_name = "N", value_parser = parse_size)]
    pub(crate) size: Option<usize>,
    /// Number of concurrent requests, pushes or streams (default: 16, or 1 for streams).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) in_flight: Option<u16>,
    /// Duration of the benchmark in seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = up_to(86_400))]
    pub(crate) seconds: u64,
    /// Timeout per operation in seconds.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = up_to(3600))]
    pub(crate) timeout: u64,
    /// Address of the replier or puller.
    pub(crate) url: String,
}

impl BenchArgs {
    /// Returns the size of each message or stream write, in bytes.
    pub(crate) fn size(&self) -> usize {
        let default = match self.pattern {
            BenchPattern::Request | BenchPattern::Push => 64,
            BenchPattern::Stream => 256 * 1024,
        };
        self.size.unwrap_or(default)
    }

    /// Returns the number of concurrent operations.
    pub(crate) fn in_flight(&self) -> u16 {
        let default = match self.pattern {
            BenchPattern::Request | BenchPattern::Push => 16,
            BenchPattern::Stream => 1,
        };
        self.in_flight.unwrap_or(default)
    }
}

/// Messaging pattern of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchPattern {
    /// Requests and their replies.
    Request,
    /// One-way messages; latency is sampled from transport receipts.
    Push,
    /// Continuous one-way byte streams.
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

    /// Returns the unit in which operations are counted.
    pub(crate) fn unit(self) -> &'static str {
        match self {
            Self::Request => "round trips",
            Self::Push => "messages",
            Self::Stream => "writes",
        }
    }

    /// Describes the operation whose latency is measured.
    pub(crate) fn latency_label(self) -> &'static str {
        match self {
            Self::Request => "round trip",
            Self::Push => "transport receipt, one in 64",
            Self::Stream => "write",
        }
    }
}

/// Acknowledgement levels for `send --wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum AckLevel {
    /// The receiver has taken responsibility for the message.
    Accepted,
    /// The receiver has persisted the message.
    Stored,
    /// The consumer has finished processing the message.
    Processed,
}

impl AckLevel {
    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Accepted => "accepted",
            Self::Stored => "stored",
            Self::Processed => "processed",
        }
    }
}

impl From<AckLevel> for CursorLevel {
    fn from(level: AckLevel) -> Self {
        Self::Known(match level {
            AckLevel::Accepted => Acknowledgement::Accepted,
            AckLevel::Stored => Acknowledgement::Stored,
            AckLevel::Processed => Acknowledgement::Processed,
        })
    }
}

/// How payloads are delimited on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Framing {
    /// A newline after each payload.
    Line,
    /// No delimiter.
    Raw,
    /// A NUL byte after each payload.
    Nul,
    /// An 8-byte big-endian length before each payload.
    Length,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("role")
    .required(true)
    .args(["echo", "sink", "publish", "radio", "survey", "pair", "bus"]))]
pub(crate) struct ServeArgs {
    /// Reply to each request with its payload.
    #[arg(long)]
    pub(crate) echo: bool,
    /// Print each pushed message, followed by a newline.
    #[arg(long)]
    pub(crate) sink: bool,
    /// With `--sink`: count messages instead of printing them, for `weida bench`.
    #[arg(long)]
    pub(crate) discard: bool,
    /// Publish each line of stdin as `TOPIC PAYLOAD`. A line without a space has an empty topic.
    #[arg(long = "pub")]
    pub(crate) publish: bool,
    /// Like `--pub`, but for `weida dish`: each message replaces the previous one on its topic.
    #[arg(long)]
    pub(crate) radio: bool,
    /// Print each survey request and reply with the contents of stdin.
    #[arg(long)]
    pub(crate) survey: bool,
    /// Accept one PAIR peer, print its messages and send it lines from stdin.
    #[arg(long)]
    pub(crate) pair: bool,
    /// Run a bus member: print received messages and send lines from stdin to the `--join` members.
    #[arg(long)]
    pub(crate) bus: bool,
    /// With `--bus`: connect to this member, retrying until it is up. Repeat for each member.
    #[arg(long, value_name = "URL")]
    pub(crate) join: Vec<String>,
    /// With `--pub` or `--radio`: wait for this many subscribers before reading stdin.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) wait_subscribers: usize,
    /// Server certificate and private key. The file is created (mode 0600) if it does not exist.
    /// Without this option, the fingerprint changes on every start.
    #[arg(long, value_name = "PEM")]
    pub(crate) identity: Option<PathBuf>,
    /// Write the server certificate to this file, for use with a client's `--ca`.
    #[arg(long, value_name = "PEM")]
    pub(crate) cert_out: Option<PathBuf>,
    /// Print the address as a JSON object.
    #[arg(long)]
    pub(crate) json: bool,
    /// Address to listen on: `weida://IP:PORT/path` (port 0 picks a free port) or
    /// `weida+unix://SOCKET/path` (write each / in SOCKET as %2F).
    pub(crate) url: String,
}

/// Maximum payload size for `ping` and `bench`.
const MAX_PAYLOAD_BYTES: usize = 64 * 1024 * 1024;

/// Error for an invalid option value.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("expected a number of bytes")]
    NotASize,
    #[error("the maximum is {MAX_PAYLOAD_BYTES} bytes")]
    SizeTooLarge,
    #[error("expected a number of seconds from 0 to 86400")]
    NotAnInterval,
    #[error("expected NAME:VALUE")]
    NotAHeader,
    #[error("{len} bytes; at most {max} are allowed")]
    TooLong { len: usize, max: usize },
}

/// Parses a payload size in bytes.
fn parse_size(text: &str) -> Result<usize, ValueError> {
    match text.parse() {
        Ok(bytes @ ..=MAX_PAYLOAD_BYTES) => Ok(bytes),
        Ok(_) => Err(ValueError::SizeTooLarge),
        Err(_) => Err(ValueError::NotASize),
    }
}

/// Parses a header. Spaces before the value are ignored, as in HTTP.
fn parse_header(text: &str) -> Result<(String, String), ValueError> {
    match text.split_once([':', '=']) {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.trim_start().into())),
        Some(_) | None => Err(ValueError::NotAHeader),
    }
}

/// Parses a fractional number of seconds.
fn parse_interval(text: &str) -> Result<f64, ValueError> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err(ValueError::NotAnInterval),
    }
}

/// Returns a parser for an integer from 1 to `max`.
fn up_to(max: u64) -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(1..=max)
}

/// Returns a parser for a string of at most `max` bytes.
fn max_len(max: usize) -> impl TypedValueParser<Value = String> {
    move |text: &str| match text.len() {
        len if len > max => Err(ValueError::TooLong { len, max }),
        _ => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_in_the_documentation_parse() {
        let calls = weida_testkit::book::calls("weida").unwrap();
        assert!(!calls.is_empty());
        for (location, words) in calls {
            if let Err(error) = Args::try_parse_from(&words) {
                // clap returns `--help` and `--version` as errors that are printed to stdout.
                assert!(!error.use_stderr(), "{location}: {words:?}: {error}");
            }
        }
    }
}
