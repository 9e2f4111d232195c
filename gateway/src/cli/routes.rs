//! `routes`: inspects and controls the routes of a running gateway.

use clap::{Args, Subcommand};
use serde_json::Value;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::{AdminArgs, AdminClient};
use super::http::Method;
use super::screen::Screen;
use super::{Exit, GlobalArgs, dead_letter, route_test, status, terminal};
use crate::admin::{RouteView, Status};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the routes with their states, counters, sources and destinations.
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
    /// Stop a route, so that it sends nothing. Queued messages return to their queue or stream, or
    /// else wait. The pause lasts until `resume`, also across restarts.
    Pause {
        /// Route name.
        name: String,
    },
    /// Resume a paused route.
    Resume {
        /// Route name.
        name: String,
    },
    /// Show how a route of the configuration file would handle a message, or run a file of tests.
    /// Nothing is sent, and no gateway has to run.
    Test(route_test::Arguments),
    /// Inspect, replay or discard dead letters.
    #[command(subcommand)]
    Dead(dead_letter::Command),
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    if let Command::Test(test) = &arguments.command
        && !test.running
        && arguments.admin.url.is_none()
    {
        return route_test::run_offline(global, test);
    }
    // This command does not validate the configuration; it can only fail to find the gateway.
    let client = AdminClient::new(global, &arguments.admin).map_err(|code| {
        if code == Exit::InvalidConfig {
            Exit::Failed
        } else {
            code
        }
    })?;
    match &arguments.command {
        Command::List { json } => list_all(&client, *json),
        Command::Show { name } => client
            .call::<Value>(Method::Get, &route_path(name, ""))
            .map(|route| terminal::out(format!("{route:#}"))),
        Command::Pause { name } => client
            .call(Method::Post(""), &route_path(name, ":pause"))
            .map(|route| terminal::out(line(&route))),
        Command::Resume { name } => client
            .call(Method::Post(""), &route_path(name, ":resume"))
            .map(|route| terminal::out(line(&route))),
        Command::Test(test) => route_test::run_online(&client, test),
        Command::Dead(command) => dead_letter::run(&client, command),
    }
}

/// Returns the API path of a route.
fn route_path(name: &str, action: &str) -> String {
    format!("/api/v1/routes/{}{action}", percent_encode(name))
}

fn list_all(client: &AdminClient, as_json: bool) -> Result<Exit, Exit> {
    if as_json {
        return client.print_json_list("routes", "/api/v1/routes");
    }
    let status = Status {
        routes: client.all_pages("/api/v1/routes", "")?,
        ..Status::default()
    };
    let screen = Screen::stdout();
    let Some(tables) = status::route_tables(screen, &status.routes) else {
        terminal::note("no routes");
        return Ok(Exit::Success);
    };
    let mut sections = vec![
        tables,
        status::problems(screen, &status),
        status::hints(screen, &status),
    ];
    sections.retain(|section| !section.is_empty());
    Ok(terminal::out(sections.join("\n\n")))
}

/// Describes a route after an action.
fn line(route: &RouteView) -> String {
    let mut line = format!("{} {}", route.name, route.state);
    if let Some(reason) = &route.reason {
        line.extend([": ", reason]);
    }
    escape(&line)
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
