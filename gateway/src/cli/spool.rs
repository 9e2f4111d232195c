//! `spool`: manages the stored messages of routes that were removed, disabled or paused.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use serde_json::Value;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient};
use super::http::Method;
use super::{Exit, GlobalArgs, dead_letter, terminal};
use crate::admin::{Done, Page};
use crate::route::OwnedState;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the routes that are not running but have state, in the store or at a broker.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print the spooled messages and dead letters of such a route, or a paused one, as JSON lines.
    Export(Selection),
    /// Move the messages to a running route. The gateway continues in the background.
    Move {
        /// Route ID, as printed by `list`.
        #[arg(value_name = "ID")]
        #[arg(allow_hyphen_values = true)]
        name: String,
        /// Name of the route that takes the messages, or path of the queue.
        #[arg(long, value_name = "ROUTE")]
        to: String,
    },
    /// Permanently delete the messages and positions. Nothing is deleted at a broker.
    ///
    /// For a paused route, or with `--topic`, only spooled messages are deleted.
    Discard(Selection),
}

#[derive(Debug, Args)]
struct Selection {
    /// Route ID, as printed by `list`, or the name of a paused route.
    #[arg(value_name = "ID")]
    #[arg(allow_hyphen_values = true)]
    name: String,
    /// Only the messages whose topic matches this filter, in the syntax of the route's source.
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
}

impl Selection {
    /// Returns the query parameter for the filter after `separator`, if there is one.
    fn query(&self, separator: char) -> String {
        let topic = self.topic.as_deref().map(percent_encode);
        topic.map_or_else(String::new, |topic| format!("{separator}topic={topic}"))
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
    match &arguments.command {
        Command::List { json } => list(&client, *json),
        Command::Export(selection) => export(&client, selection),
        Command::Move { name, to } => {
            let path = format!("{}:move?to={}", spool_path(name), percent_encode(to));
            let Done { messages } = client.call(Method::Post(""), &path)?;
            Ok(terminal::out(format!(
                "moving {messages} messages to {to}; `{}` shows what is left",
                crate::hints::command("spool list")
            )))
        }
        Command::Discard(selection) => {
            let path = spool_path(&selection.name);
            let path = format!("{path}:discard{}", selection.query('?'));
            dead_letter::discard(&client, &path, || {
                let spools: Page<OwnedState> =
                    client.try_get("/api/v1/spools?running=true&limit=1000")?;
                let mut spools = spools.items.into_iter();
                Some(spools.find(|spool| spool.route == selection.name)?.messages)
            })
        }
    }
}

fn spool_path(name: &str) -> String {
    format!("/api/v1/spools/{}", percent_encode(name))
}

fn list(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    if as_json {
        return client.print_json_list("spools", "/api/v1/spools");
    }
    let spools: Vec<OwnedState> = client.all_pages("/api/v1/spools", "")?;
    let rows = spools.iter().map(|spool| {
        [
            escape(&spool.route),
            spool.messages.to_string(),
            escape(&spool.source_state.join(", ")),
        ]
    });
    let header = ["ID", "MESSAGES", "AT THE SOURCE"];
    Ok(terminal::list(
        "state of removed or disabled routes",
        header,
        rows,
    ))
}

/// Prints one page at a time, because a spool can be larger than memory.
fn export(client: &AdminClient, selection: &Selection) -> Result<Exit, Exit> {
    let path = spool_path(&selection.name);
    let path = format!("{path}?limit=1000{}", selection.query('&'));
    let mut cursor = String::new();
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    loop {
        let page: Page<Value> = client.call(Method::Get, &format!("{path}{cursor}"))?;
        let mut messages = page.items.iter();
        let written = messages.try_for_each(|message| writeln!(stdout, "{message}"));
        match (
            written.and_then(|()| stdout.flush()),
            page.cursor.as_deref(),
        ) {
            (Ok(()), Some(next)) => cursor = format!("&cursor={}", percent_encode(next)),
            (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(terminal::fail(&error));
            }
            _ => return Ok(Exit::Success),
        }
    }
}
