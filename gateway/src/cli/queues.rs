//! `queues`: lists and purges the queues and durable subscriptions of a running gateway.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient, sanitize};
use super::http::Method;
use super::screen::short_duration;
use super::{Exit, GlobalArgs, dead_letter, terminal};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the queues and durable subscriptions with their depth, age and consumers.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Permanently delete the messages that no consumer holds.
    Purge {
        /// Path of a queue or subscription, as printed by `list`.
        path: String,
    },
    /// Delete a durable subscription with its messages.
    Delete {
        /// Path of the subscription, as printed by `list`.
        path: String,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin).map_err(|code| {
        if code == Exit::InvalidConfig {
            Exit::Failed
        } else {
            code
        }
    })?;
    let (action, path) = match &arguments.command {
        Command::List { json } => return list(&client, *json),
        Command::Purge { path } => ("purge", path),
        Command::Delete { path } => ("delete", path),
    };
    let target = format!("/api/v1/queues:{action}?path={}", percent_encode(path));
    let result = client.json(Method::Post(""), &target)?;
    Ok(terminal::out(dead_letter::summary(&result, "discard")))
}

fn list(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    let queues = client.all_pages("/api/v1/queues", "")?;
    if as_json {
        return Ok(terminal::out(json!({ "schema": 1, "queues": queues })));
    }
    let header = [
        "PATH",
        "MESSAGES",
        "UNACKED",
        "BYTES",
        "OLDEST",
        "CONSUMERS",
        "SUBSCRIPTION",
    ];
    Ok(terminal::list("queues", header, queues.iter().map(row)))
}

fn row(queue: &Value) -> [String; 7] {
    let oldest = queue["oldest_age_seconds"]
        .as_f64()
        .map(|seconds| short_duration(seconds as u64));
    let subscription = queue["name"].is_string().then(|| {
        let [name, peer, parent] = ["name", "peer", "parent"].map(|key| sanitize(&queue[key]));
        format!("{name} of {peer} at {parent}")
    });
    [
        sanitize(&queue["path"]),
        queue["messages"].to_string(),
        queue["unacknowledged"].to_string(),
        queue["bytes"].to_string(),
        oldest.unwrap_or_default(),
        queue["consumers"].to_string(),
        subscription.unwrap_or_default(),
    ]
}
