//! `routes`: inspects and controls the routes of a running gateway.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use data_encoding::HEXLOWER;
use serde_json::{Value, json};

use super::admin_client::{AdminArgs, AdminClient, percent_encode, sanitize};
use super::http::Method;
use super::publish::{MAX_PAYLOAD_BYTES, parse_header, read_payload};
use super::{FAILED, GlobalArgs, INVALID, OK, dead_letter, shards, terminal};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the routes with their states and counters.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show a route's definition, state and counters as JSON.
    Show {
        /// Route name.
        name: String,
    },
    /// Stop reading from a route's source. Buffered messages are still delivered. The pause lasts
    /// until `resume`, or outside a cluster until a restart.
    Pause {
        /// Route name.
        name: String,
    },
    /// Resume a paused route.
    Resume {
        /// Route name.
        name: String,
    },
    /// Show how a route would handle a message, step by step, without sending it.
    Test(Test),
    /// Resend recently delivered messages that are still within `store.replay_window`.
    Replay {
        /// Route name.
        name: String,
        /// How far back to replay, for example `5m`.
        #[arg(long, value_name = "TIME")]
        since: String,
    },
    /// Inspect, replay or discard dead letters.
    #[command(subcommand)]
    Dead(dead_letter::Command),
}

#[derive(Debug, Args)]
struct Test {
    /// Route name.
    name: String,
    /// Topic, subject or routing key of the message at the source.
    #[arg(long, short, value_name = "TOPIC")]
    topic: String,
    /// Payload as text. Default: an empty payload.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<String>,
    /// File that contains the payload, or `-` for standard input. Above 500 KiB, only the size of
    /// a file is used.
    #[arg(long, value_name = "FILE", conflicts_with = "message")]
    payload: Option<PathBuf>,
    /// Content type of the message.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Message header. Can be repeated.
    #[arg(long, alias = "meta", value_name = "NAME=VALUE", value_parser = parse_header)]
    header: Vec<[String; 2]>,
    /// Name of the publishing user, for routes that use `{user}` or `principal`.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<u8, u8> {
    // This command does not validate the configuration; it can only fail to find the gateway.
    let client = AdminClient::new(global, &arguments.admin)
        .map_err(|code| if code == INVALID { FAILED } else { code })?;
    match &arguments.command {
        Command::List { json } => list_all(&client, *json),
        Command::Show { name } => client
            .total(Method::Get, &route_path(name, ""))
            .map(|route| terminal::out(format!("{route:#}"))),
        Command::Pause { name } => client
            .total(Method::Post(""), &route_path(name, ":pause"))
            .map(|route| terminal::out(line(&route))),
        Command::Resume { name } => client
            .total(Method::Post(""), &route_path(name, ":resume"))
            .map(|route| terminal::out(line(&route))),
        Command::Test(message) => test(&client, message),
        Command::Replay { name, since } => {
            let path = format!(
                "{}?since={}",
                route_path(name, ":replay"),
                percent_encode(since)
            );
            client
                .total(Method::Post(""), &path)
                .map(|result| terminal::out(dead_letter::summary(&result, "replay")))
        }
        Command::Dead(command) => dead_letter::run(&client, command),
    }
}

/// Returns the API path of a route.
fn route_path(name: &str, action: &str) -> String {
    format!("/api/v1/routes/{}{action}", percent_encode(name))
}

fn list_all(client: &AdminClient, as_json: bool) -> Result<u8, u8> {
    let routes = shards::add_routes(client.list_shards("/api/v1/routes", "")?);
    if as_json {
        return Ok(terminal::out(json!({ "schema": 1, "routes": routes })));
    }
    let lines = routes.iter().map(|route| terminal::out(line(route)));
    Ok(lines.max().unwrap_or(OK))
}

fn line(route: &Value) -> String {
    let count = |key: &str| route[key].as_u64().unwrap_or_default();
    let dropped = route["dropped"].as_object();
    let dropped: u64 = dropped.map_or(0, |causes| causes.values().filter_map(Value::as_u64).sum());
    let reason = super::status::route_reason(route);
    format!(
        "{} {}{reason}, received {}, delivered {}, dead lettered {}, queued {}, dropped \
         {dropped}{}",
        sanitize(&route["name"]),
        sanitize(&route["state"]),
        count("received"),
        count("delivered"),
        count("dead_lettered"),
        count("queued"),
        super::status::stored_dead_letters(route),
    )
}

fn test(client: &AdminClient, test: &Test) -> Result<u8, u8> {
    let file = test.payload.as_deref();
    let size = file
        .and_then(|file| file.metadata().ok())
        .map(|file| file.len());
    let large_size = size.filter(|size| *size > MAX_PAYLOAD_BYTES);
    if large_size.is_some() {
        terminal::note("the file is too large to send; testing with zero bytes of its size");
    }
    let payload = file
        .filter(|_| large_size.is_none())
        .map(read_payload)
        .transpose()?;
    let message = json!({
        "topic": test.topic,
        "payload": test.message,
        "payload_hex": payload.map(|bytes| HEXLOWER.encode(&bytes)),
        "payload_bytes": large_size.unwrap_or(0),
        "content_type": test.content_type,
        "meta": test.header,
        "user": test.user,
    });
    let result = client.json(
        Method::Post(&message.to_string()),
        &route_path(&test.name, ":test"),
    )?;
    terminal::out(format!("{result:#}"));
    Ok(match result["result"].as_str() {
        Some("sent") => OK,
        _ => FAILED,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_change_the_path() {
        assert_eq!(route_path("in", ":pause"), "/api/v1/routes/in:pause");
        assert_eq!(route_path("a/../b?x", ""), "/api/v1/routes/a%2F..%2Fb%3Fx");
    }
}
