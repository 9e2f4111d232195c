//! `routes dead`: inspects, replays and discards the dead letters of a running gateway.

use std::io::{self, IsTerminal as _};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;

use super::admin_client::AdminClient;
use super::http::Method;
use super::screen::{BOLD, Screen, clock_time, merge_names};
use super::{Exit, terminal};
use crate::admin::{DeadLetterView, Done, Replayed, RouteView};

/// How often a long command reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A replay or a list of this many dead letters shows its progress at a terminal.
const MANY: u64 = 10_000;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the dead letters of a route.
    List {
        /// Route name.
        name: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show a dead letter and its payload as JSON.
    Show {
        /// Dead letter ID, as printed by `list`.
        id: String,
    },
    /// Resend all dead letters of a route, or one with `--id`. Without `--id`, a route that stopped
    /// at an undeliverable message also retries it.
    Replay {
        /// Route name.
        name: String,
        /// Apply only to the dead letter with this ID.
        #[arg(long, value_name = "ID")]
        id: Option<String>,
        /// Also resend those that overwrite a newer row, bucket entry or retained message.
        #[arg(long)]
        force: bool,
    },
    /// Permanently delete all dead letters of a route, or one with `--id`.
    Discard {
        /// Route name.
        name: String,
        /// Apply only to the dead letter with this ID.
        #[arg(long, value_name = "ID")]
        id: Option<String>,
    },
}

pub(super) fn run(client: &AdminClient, command: &Command) -> Result<Exit, Exit> {
    match command {
        Command::List { name, json } => list_all(client, name, *json),
        Command::Show { id } => {
            let path = format!("/api/v1/deadletters/{}", percent_encode(id));
            let dead_letter: Value = client.call(Method::Get, &format!("{path}?payload=1"))?;
            Ok(terminal::out(format!("{dead_letter:#}")))
        }
        Command::Replay { name, id, force } => {
            let mut path = action_path(name, id.as_deref(), "replay")?;
            if *force {
                path.push(if id.is_some() { '?' } else { '&' });
                path.push_str("force=true");
            }
            replay(client, name, &path)
        }
        Command::Discard { name, id } => {
            let path = action_path(name, id.as_deref(), "discard")?;
            discard(client, &path, || count(client, name))
        }
    }
}

/// Returns the path of an action on one dead letter of a route, or on all.
fn action_path(name: &str, id: Option<&str>, action: &str) -> Result<String, Exit> {
    Ok(match id {
        Some(id) => {
            let id = percent_encode(&full_id(name, id)?);
            format!("/api/v1/deadletters/{id}:{action}")
        }
        None => {
            let route = percent_encode(name);
            format!("/api/v1/deadletters:{action}?route={route}")
        }
    })
}

/// Returns the number of a route's dead letters.
fn count(client: &AdminClient, name: &str) -> Option<u64> {
    let route = percent_encode(name);
    let route: RouteView = client.try_get(&format!("/api/v1/routes/{route}"))?;
    Some(route.dead_letters as u64)
}

fn replay(client: &AdminClient, name: &str, path: &str) -> Result<Exit, Exit> {
    let Replayed {
        messages,
        superseded,
        unchecked,
    } = client.call(Method::Discard, path)?;
    let plural = if messages == 1 { "" } else { "s" };
    let mut code = terminal::out(format!("{messages} message{plural} queued for replay"));
    if superseded > 0 {
        code = code.max(terminal::out(format!(
            "{superseded} not replayed, because a newer message has the same key at the \
             destination; discard them, or overwrite the newer values with `--force`"
        )));
    }
    if unchecked > 0 {
        terminal::note(format!(
            "warning: {unchecked} of the queued messages may overwrite a newer value, because \
             their key at the destination is unknown"
        ));
    }
    if messages as u64 >= MANY && io::stderr().is_terminal() {
        follow_replay(|| Some(count(client, name)?.saturating_sub(superseded as u64)));
    }
    Ok(code)
}

/// Sends a discard request, and reports how many messages are `left` until it has finished.
pub(super) fn discard(
    client: &AdminClient,
    path: &str,
    left: impl Fn() -> Option<u64> + Send,
) -> Result<Exit, Exit> {
    let done: Done = thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(left) = left() {
                    terminal::note(format!("{left} messages left"));
                }
            }
        });
        client.call(Method::Discard, path)
    })?;
    Ok(terminal::out(summary(&done)))
}

/// Reports how many dead letters are `left`, for as long as that number falls.
fn follow_replay(left: impl Fn() -> Option<u64>) {
    let mut before = u64::MAX;
    while let Some(left @ 1..) = left() {
        if left >= before {
            let status = crate::hints::command("status");
            return terminal::note(format!("their number has stopped falling; see `{status}`"));
        }
        terminal::note(format!(
            "{left} dead letters left; Ctrl-C does not stop the replay"
        ));
        before = left;
        #[expect(clippy::disallowed_methods, reason = "the command has no executor")]
        thread::sleep(PROGRESS_INTERVAL);
    }
}

/// Returns the ID in the form `ROUTE.NUMBER`. The argument may omit the route, but must not name
/// another one.
fn full_id(route: &str, id: &str) -> Result<String, Exit> {
    match id.rsplit_once('.') {
        None => Ok(format!("{route}.{id}")),
        Some((owner, _)) if owner == route => Ok(id.to_owned()),
        Some((owner, _)) => Err(terminal::usage(format!(
            "the dead letter {id:?} belongs to the route {owner:?}, not to {route:?}"
        ))),
    }
}

/// Formats the response to a discard request.
pub(super) fn summary(done: &Done) -> String {
    let messages = done.messages;
    let plural = if messages == 1 { "" } else { "s" };
    format!("{messages} message{plural} discarded")
}

/// Prints one page at a time, because there can be more dead letters than fit into memory.
fn list_all(client: &AdminClient, name: &str, as_json: bool) -> Result<Exit, Exit> {
    let filter = format!("&route={}", percent_encode(name));
    let empty = json!({ "schema": 1, "deadletters": [] }).to_string();
    let (mut separator, end) = empty.split_at(empty.find(']').unwrap_or_default());
    let mut code = Exit::Success;
    let shows_progress = io::stderr().is_terminal() && !io::stdout().is_terminal();
    let mut listed = 0;
    client.for_each_page(
        "/api/v1/deadletters",
        &filter,
        |page: Vec<DeadLetterView>| {
            let printed = if as_json {
                let items =
                    Vec::from_iter(page.iter().map(|letter| json!(letter).to_string())).join(",");
                let before = std::mem::replace(&mut separator, ",");
                terminal::out_bytes(format!("{before}{items}").as_bytes())
            } else {
                print_page(&page)
            };
            code = code.max(printed);
            let before = listed;
            listed += page.len() as u64;
            if shows_progress && listed / MANY > before / MANY {
                terminal::note(format!("{listed} dead letters listed"));
            }
        },
    )?;
    if as_json {
        code = code.max(terminal::out(end));
    }
    Ok(code)
}

fn print_page(dead_letters: &[DeadLetterView]) -> Exit {
    let rows = dead_letters.iter().map(|letter| {
        [
            escape(&letter.id),
            escape(&letter.topic),
            letter.payload_bytes.to_string(),
            escape(&letter.cause),
            letter.attempts.to_string(),
            clock_time(letter.dead_at_ms / 1000),
        ]
    });
    let header = ["ID", "TOPIC", "BYTES", "CAUSE", "ATTEMPTS", "DEAD SINCE"];
    let mut code = terminal::list("dead letters", header, rows);
    // Errors are long and mostly the same, so each is printed once.
    let errors = dead_letters
        .iter()
        .map(|letter| (escape(&letter.id), escape(&letter.error)));
    let screen = Screen::stdout();
    for (ids, error) in merge_names(errors) {
        let text = screen.paragraph(BOLD, "error", &format!("of {ids}: {error}"), 2);
        code = code.max(terminal::out(format!("\n{text}")));
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_must_belong_to_the_named_route() {
        assert_eq!(full_id("up", "up.7").unwrap(), "up.7");
        assert_eq!(full_id("up", "7").unwrap(), "up.7");
        assert!(full_id("up", "down.7").is_err());
    }
}
