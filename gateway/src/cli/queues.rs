//! `queues`: lists and purges the queues and durable subscriptions of a running gateway.

use clap::{Args, Subcommand};
use weida_engine::adapter::QueueInfo;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient, escape_optional};
use super::http::Method;
use super::screen::short_duration;
use super::{Exit, GlobalArgs, dead_letter, terminal};
use crate::admin::Done;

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
    Purge(Target),
    /// Delete a durable subscription with its messages.
    Delete(Target),
}

#[derive(Debug, Args)]
struct Target {
    /// Path of the queue or of the durable subscription, as printed by `list`.
    path: String,
    /// Name of a durable subscription at that path.
    #[arg(long)]
    name: Option<String>,
    /// Key of the subscription's owner, if several have that name.
    #[arg(long, value_name = "KEY", requires = "name")]
    peer: Option<String>,
}

impl Target {
    /// Returns the path by which the admin API knows the target.
    fn resolve(&self, client: &AdminClient) -> Result<String, Exit> {
        let Some(name) = &self.name else {
            return Ok(self.path.clone());
        };
        let mut found: Vec<QueueInfo> = client.all_pages("/api/v1/queues", "")?;
        found.retain(|queue| {
            queue.parent.as_ref() == Some(&self.path)
                && queue.name.as_ref() == Some(name)
                && (self.peer.is_none() || queue.peer == self.peer)
        });
        let problem = match &found[..] {
            [only] => return Ok(only.path.clone()),
            [] => "no such durable subscription; `queues list` shows their names and owners",
            _ => "several durable subscriptions of that name; select one with `--peer`",
        };
        Err(terminal::fail_with(format!("{} has {problem}", self.path)))
    }
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin).map_err(|code| {
        if code == Exit::InvalidConfig {
            Exit::Failed
        } else {
            code
        }
    })?;
    let (action, target) = match &arguments.command {
        Command::List { json } => return list(&client, *json),
        Command::Purge(target) => ("purge", target),
        Command::Delete(target) => ("delete", target),
    };
    let path = target.resolve(&client)?;
    let target = format!("/api/v1/queues:{action}?path={}", percent_encode(&path));
    let done: Done = client.call(Method::Post(""), &target)?;
    Ok(terminal::out(dead_letter::summary(&done)))
}

fn list(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    if as_json {
        return client.print_json_list("queues", "/api/v1/queues");
    }
    let queues: Vec<QueueInfo> = client.all_pages("/api/v1/queues", "")?;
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

fn row(queue: &QueueInfo) -> [String; 7] {
    let oldest = queue
        .oldest_age_seconds
        .map(|seconds| short_duration(seconds as u64));
    let subscription = queue.name.as_ref().map(|name| {
        let peer = escape_optional(queue.peer.as_ref());
        format!("{} of {peer}", escape(name))
    });
    let path = match (&queue.name, &queue.parent) {
        (Some(_), Some(parent)) => parent,
        _ => &queue.path,
    };
    [
        escape(path),
        queue.messages.to_string(),
        queue.unacknowledged.to_string(),
        queue.bytes.to_string(),
        oldest.unwrap_or_default(),
        queue.consumers.to_string(),
        subscription.unwrap_or_default(),
    ]
}
