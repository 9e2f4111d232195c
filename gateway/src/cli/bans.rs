//! `bans`: lists, adds and removes the bans of a running gateway.

use clap::{Args, Subcommand};
use serde_json::json;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient, escape_optional, principal};
use super::http::Method;
use super::screen::clock_time;
use super::{Exit, GlobalArgs, terminal};
use crate::monitor::BanInfo;

const PATH: &str = "/api/v1/bans";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    /// Print the list as JSON.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the bans (the default).
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Disconnect some clients and reject them at every listener, also after a restart.
    Add {
        /// A principal such as `user:ann` or `peer:site-7`, or `address:IP`, `address:IP/BITS` or
        /// `client-id:ID`.
        clients: String,
        /// End the ban after this time, such as `1h`. Default: never.
        #[arg(long = "for", value_name = "DURATION")]
        duration: Option<String>,
        /// A note for other operators.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Remove a ban.
    Remove {
        /// The clients, as printed by `bans`.
        clients: String,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let client = AdminClient::new(global, &arguments.admin)?;
    Ok(terminal::out(match &arguments.command {
        None => return list(&client, arguments.json),
        Some(Command::List { json }) => return list(&client, *json),
        Some(Command::Add {
            clients,
            duration,
            reason,
        }) => {
            let body = json!({ "clients": clients, "duration": duration, "reason": reason });
            describe(&client.call(Method::Post(&body.to_string()), PATH)?)
        }
        Some(Command::Remove { clients }) => {
            let path = format!("{PATH}?clients={}", percent_encode(clients));
            let ban: BanInfo = client.call(Method::Delete, &path)?;
            format!(
                "{} is no longer banned",
                principal(&ban.clients, ban.site.as_ref())
            )
        }
    }))
}

fn list(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    if as_json {
        return client.print_json_list("bans", PATH);
    }
    let bans: Vec<BanInfo> = client.all_pages(PATH, "")?;
    let header = ["CLIENTS", "UNTIL", "REASON"];
    Ok(terminal::list("bans", header, bans.iter().map(row)))
}

fn row(ban: &BanInfo) -> [String; 3] {
    [
        principal(&ban.clients, ban.site.as_ref()),
        ban.until.map(clock_time).unwrap_or_default(),
        escape_optional(ban.reason.as_ref()),
    ]
}

fn describe(ban: &BanInfo) -> String {
    let [clients, until, reason] = row(ban);
    let mut line = format!("{clients} is banned");
    if !until.is_empty() {
        line.extend([" until ", &until]);
    }
    if !reason.is_empty() {
        line.extend([": ", &reason]);
    }
    line
}
