//! `sessions`: lists and ends the client sessions of a running gateway.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::de::IgnoredAny;
use serde_json::json;
use weida_engine::config::parse_duration;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient, escape_optional, principal};
use super::http::Method;
use super::screen::short_duration;
use super::{Exit, GlobalArgs, terminal};
use crate::admin::{Disconnected, EndedSessions};
use crate::monitor::{SessionInfo, SessionOrder};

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
    /// List only the clients that last connected to this listener.
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// List only the clients that have been absent for at least this time, such as `30d`.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    absent: Option<Duration>,
    /// List first the clients that have sent the most, or have been absent the longest.
    #[arg(long, value_name = "BY")]
    sort: Option<SessionOrder>,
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
            absent: self.absent.or(earlier.absent),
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
    /// Delete the sessions of one login or of absent clients, with their subscriptions and queued
    /// messages.
    Purge {
        /// The principal, as printed by `sessions`, such as `user:ann`. Without `--absent`, this
        /// includes its connected clients.
        #[arg(required_unless_present = "absent")]
        principal: Option<String>,
        /// Delete only the sessions whose client has been absent for at least this time, such as `30d`.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        absent: Option<Duration>,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let is_list = matches!(arguments.command, None | Some(Command::List(_)));
    if arguments.list.listener.is_some() && !is_list {
        return Err(terminal::usage(
            "--listener applies only to the list, and this command would act at every listener: \
             remove it, or end single sessions with `sessions end`",
        ));
    }
    let client = AdminClient::new(global, &arguments.admin)?;
    match arguments.command {
        None => list(&client, &arguments.list),
        Some(Command::List(ref options)) => list(&client, &options.or(&arguments.list)),
        Some(Command::End { number, purge }) => end(&client, number, purge),
        // `--absent` may also stand before the word `purge`, where it must not be ignored.
        Some(Command::Purge {
            ref principal,
            absent,
        }) => purge(
            &client,
            principal.as_deref(),
            absent.or(arguments.list.absent),
        ),
        Some(Command::Disconnect { ref clients }) => {
            let clients = percent_encode(clients);
            let path = format!("/api/v1/sessions:disconnect?clients={clients}");
            let count = client
                .call::<Disconnected>(Method::Post(""), &path)?
                .disconnected;
            Ok(terminal::out(format!("connections closed: {count}")))
        }
    }
}

fn purge(
    client: &AdminClient,
    principal: Option<&str>,
    absence: Option<Duration>,
) -> Result<Exit, Exit> {
    let principal = principal.map(|principal| format!("principal={}", percent_encode(principal)));
    let absent = absence.map(|absence| format!("absent={}ms", absence.as_millis()));
    let query = Vec::from_iter(principal.into_iter().chain(absent)).join("&");
    let path = format!("/api/v1/sessions:purge?{query}");
    let EndedSessions { ended } = client.call(Method::Post(""), &path)?;
    Ok(terminal::out(format!("sessions deleted: {ended}")))
}

fn list(client: &AdminClient, arguments: &ListArgs) -> Result<Exit, Exit> {
    let mut filter = String::new();
    if let Some(listener) = arguments.listener.as_deref().map(percent_encode) {
        // Reports a misspelled name, which would otherwise look like a listener without clients.
        client.call::<IgnoredAny>(Method::Get, &format!("/api/v1/listeners/{listener}"))?;
        filter = format!("&listener={listener}");
    }
    let mut sessions: Vec<SessionInfo> = client.all_pages("/api/v1/sessions", &filter)?;
    if let Some(absence) = arguments.absent {
        sessions.retain(|session| session.is_absent_for(absence));
    }
    // The gateway's own order would change between pages.
    if let Some(order) = arguments.sort {
        sessions.sort_by(|left, right| order.key(left).cmp(&order.key(right)));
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
    let EndedSessions { ended } = client.call(Method::Delete, &format!("{path}{query}"))?;
    Ok(terminal::out(match (ended == 0, purge) {
        (true, _) => format!("session {number} is not connected"),
        (false, true) => format!("session {number} deleted"),
        (false, false) => format!("session {number} disconnected"),
    }))
}

const HEADER: [&str; 11] = [
    "NUMBER",
    "LISTENER",
    "CLIENT ID",
    "PRINCIPAL",
    "ADDRESS",
    "ONLINE",
    "ABSENT",
    "SUBS",
    "QUEUED",
    "SENT",
    "BYTES",
];

fn row(session: &SessionInfo) -> [String; 11] {
    let connected = match (session.connected, session.for_seconds) {
        (false, _) => "no".to_owned(),
        (true, None) => "yes".to_owned(),
        (true, Some(age)) => short_duration(age),
    };
    let absence = session.absent_seconds.map(short_duration);
    [
        session.number.to_string(),
        escape_optional(session.listener.as_ref()),
        escape(&session.unproved_id),
        principal(&session.principal, session.site.as_ref()),
        escape_optional(session.address.as_ref()),
        connected,
        absence.unwrap_or_default(),
        session.filters.to_string(),
        session.queued.to_string(),
        session.sent_messages.to_string(),
        session.sent_bytes.to_string(),
    ]
}
