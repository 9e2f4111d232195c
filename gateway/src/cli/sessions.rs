//! `sessions`: lists and ends the client sessions of a running gateway.

use std::cmp::Reverse;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient, principal, sanitize};
use super::http::Method;
use super::screen::short_duration;
use super::{Exit, GlobalArgs, terminal};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    list: ListArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Args)]
struct ListArgs {
    /// List only the sessions on this listener.
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// List the clients that have sent the most first.
    #[arg(long, value_name = "BY")]
    sort: Option<Order>,
    /// Output format.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    format: Format,
    /// Same as `--format json`.
    #[arg(long, conflicts_with = "format")]
    json: bool,
}

impl ListArgs {
    /// Adds the flags that stand before the word `list`.
    fn or(&self, earlier: &Self) -> Self {
        Self {
            listener: self.listener.clone().or_else(|| earlier.listener.clone()),
            sort: self.sort.or(earlier.sort),
            format: self.format,
            json: self.json || earlier.is_json(),
        }
    }

    fn is_json(&self) -> bool {
        self.json || self.format == Format::Json
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Order {
    Messages,
    Bytes,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the sessions (the default).
    List(ListArgs),
    /// Disconnect a client. The client may connect again.
    End {
        /// Session number, as printed by `sessions`.
        number: u64,
        /// Also delete the session, with its subscriptions and queued messages.
        #[arg(long)]
        purge: bool,
    },
    /// Close all connections of some clients, at every listener. They may connect again.
    Disconnect {
        /// A principal such as `user:ann` or `peer:site-7`, or `address:IP`, `address:IP/BITS` or
        /// `client-id:ID`.
        clients: String,
    },
    /// Delete all sessions of one login, with their subscriptions and queued messages.
    Purge {
        /// The principal, as printed by `sessions`, such as `user:ann`.
        principal: String,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    match arguments.command {
        None => list(&client, &arguments.list),
        Some(Command::List(ref options)) => list(&client, &options.or(&arguments.list)),
        Some(Command::End { number, purge }) => end(&client, number, purge),
        Some(Command::Purge { ref principal }) => {
            let path = format!(
                "/api/v1/sessions:purge?principal={}",
                percent_encode(principal)
            );
            let count = &client.json(Method::Post(""), &path)?["ended"];
            Ok(terminal::out(format!("sessions deleted: {count}")))
        }
        Some(Command::Disconnect { ref clients }) => {
            let clients = percent_encode(clients);
            let path = format!("/api/v1/sessions:disconnect?clients={clients}");
            let count = &client.json(Method::Post(""), &path)?["disconnected"];
            Ok(terminal::out(format!("connections closed: {count}")))
        }
    }
}

fn list(client: &AdminClient, arguments: &ListArgs) -> Result<Exit, Exit> {
    let mut filter = String::new();
    if let Some(listener) = arguments.listener.as_deref().map(percent_encode) {
        // Reports a misspelled name, which would otherwise look like a listener without clients.
        client.json(Method::Get, &format!("/api/v1/listeners/{listener}"))?;
        filter = format!("&listener={listener}");
    }
    let mut sessions = client.all_pages("/api/v1/sessions", &filter)?;
    // The gateway's own order would change between pages.
    if let Some(order) = arguments.sort {
        let field = match order {
            Order::Messages => "sent_messages",
            Order::Bytes => "sent_bytes",
        };
        sessions.sort_by_cached_key(|session| Reverse(session[field].as_u64()));
    }
    Ok(if arguments.is_json() {
        terminal::out(json!({ "schema": 1, "sessions": sessions }))
    } else {
        terminal::list("sessions", HEADER, sessions.iter().map(row))
    })
}

fn end(client: &AdminClient, number: u64, purge: bool) -> Result<Exit, Exit> {
    let query = if purge { "?purge" } else { "" };
    let path = format!("/api/v1/sessions/{number}");
    let result = client.json(Method::Delete, &format!("{path}{query}"))?;
    Ok(terminal::out(match (result["ended"] == 0, purge) {
        (true, _) => format!("session {number} is not connected"),
        (false, true) => format!("session {number} deleted"),
        (false, false) => format!("session {number} disconnected"),
    }))
}

const HEADER: [&str; 10] = [
    "NUMBER",
    "LISTENER",
    "CLIENT ID",
    "PRINCIPAL",
    "ADDRESS",
    "ONLINE",
    "SUBS",
    "QUEUED",
    "SENT",
    "BYTES",
];

fn row(session: &Value) -> [String; 10] {
    let connected = match (
        session["connected"] == true,
        session["for_seconds"].as_u64(),
    ) {
        (false, _) => "no".to_owned(),
        (true, None) => "yes".to_owned(),
        (true, Some(age)) => short_duration(age),
    };
    [
        session["number"].to_string(),
        sanitize(&session["listener"]),
        sanitize(&session["unproved_id"]),
        principal(session, "principal"),
        sanitize(&session["address"]),
        connected,
        session["filters"].to_string(),
        session["queued"].to_string(),
        session["sent_messages"].to_string(),
        session["sent_bytes"].to_string(),
    ]
}
