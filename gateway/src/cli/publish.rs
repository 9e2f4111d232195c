//! `publish`: sends a test message through a route of a running gateway.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use data_encoding::HEXLOWER;
use serde_json::json;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient};
use super::http::Method;
use super::tap_record::{describe, to_json};
use super::{Exit, GlobalArgs, terminal};
use crate::route::tap::{TapOutcome, TapRecord};

/// The largest payload. In hexadecimal, it still fits into a request to the admin API.
pub(super) const MAX_PAYLOAD_BYTES: u64 = 500 << 10;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Route name.
    route: String,
    /// Topic, subject or routing key of the message at the source.
    #[arg(long, short, value_name = "TOPIC")]
    topic: String,
    #[command(flatten)]
    content: MessageArgs,
    /// How long to wait for the outcome, at most 15s.
    #[arg(long, value_name = "TIME", default_value = "5s",
        value_parser = weida_engine::config::parse_duration)]
    wait: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

// The parts of a test message besides its topic, for `publish` and `routes test`.
#[derive(Debug, Args)]
pub(super) struct MessageArgs {
    /// Payload as text. Default: an empty payload.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    pub(super) message: Option<String>,
    /// File that contains the payload, or `-` for standard input. At most 500 KiB; of a larger
    /// file, `routes test` uses only the size.
    #[arg(long, value_name = "FILE", conflicts_with = "message")]
    pub(super) payload: Option<PathBuf>,
    /// Content type of the message.
    #[arg(long, value_name = "TYPE")]
    pub(super) content_type: Option<String>,
    /// Message header. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(super) header: Vec<[String; 2]>,
    /// Name of the publishing user, for routes that use `{user}` or `principal`.
    #[arg(long, value_name = "NAME")]
    pub(super) user: Option<String>,
}

fn parse_header(pair: &str) -> Result<[String; 2], &'static str> {
    let (name, value) = pair.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok([name.to_owned(), value.to_owned()])
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    let content = &arguments.content;
    let file = content.payload.as_deref().map(read_payload).transpose()?;
    let request = json!({
        "topic": arguments.topic,
        "payload": content.message,
        "payload_hex": file.map(|bytes| HEXLOWER.encode(&bytes)),
        "content_type": content.content_type,
        "headers": content.header,
        "user": content.user,
        "wait_seconds": arguments.wait.as_secs_f64(),
    });
    let route = percent_encode(&arguments.route);
    let path = format!("/api/v1/routes/{route}/publish");
    let record: TapRecord = client.call(Method::Post(&request.to_string()), &path)?;
    let printed = terminal::out(if arguments.json {
        to_json(&record)
    } else {
        describe(&record)
    });
    if record.outcome == TapOutcome::Waiting {
        terminal::note("the message stays in the route, which keeps trying to deliver it");
    }
    let is_accepted = matches!(record.outcome, TapOutcome::Delivered | TapOutcome::Spooled);
    Ok(printed.max(if is_accepted {
        Exit::Success
    } else {
        Exit::Failed
    }))
}

pub(super) fn read_payload(file: &Path) -> Result<Vec<u8>, Exit> {
    let read = || {
        let reader: Box<dyn Read> = if file == Path::new("-") {
            Box::new(std::io::stdin())
        } else {
            Box::new(std::fs::File::open(file)?)
        };
        let mut payload = Vec::new();
        let size = reader
            .take(MAX_PAYLOAD_BYTES + 1)
            .read_to_end(&mut payload)?;
        if size as u64 > MAX_PAYLOAD_BYTES {
            let limit = MAX_PAYLOAD_BYTES >> 10;
            let error = format!("a test message can have at most {limit} KiB");
            return Err(std::io::Error::other(error));
        }
        Ok(payload)
    };
    read().map_err(|error| terminal::fail_with(format!("--payload {}: {error}", file.display())))
}
