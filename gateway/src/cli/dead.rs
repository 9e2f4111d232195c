//! `routes dead` and `routes replay`: messages that nobody took, and messages that should come again. `[gateway.md 3]`

use clap::Subcommand;
use serde_json::{Value, json};

use super::asked::{Asked, list, plain};
use super::http::Method;
use super::{OK, terminal};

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

pub(super) fn run(asked: &Asked, command: &Command) -> Result<u8, u8> {
    match command {
        Command::List { name, json } => list_all(asked, name, *json),
        Command::Show { id } => {
            let page = format!("/api/v1/deadletters/{}?payload=1", spelled(id));
            let letter = asked.json(Method::Get, &page)?;
            Ok(terminal::out(format!("{letter:#}")))
        }
        Command::Replay { name, id } => act(asked, name, id.as_deref(), "replay"),
        Command::Discard { name, id } => act(asked, name, id.as_deref(), "discard"),
    }
}

/// Text as a part of a path or query.
pub(super) fn spelled(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => {
                char::from(byte).to_string()
            }
            other => format!("%{other:02X}"),
        })
        .collect()
}

fn act(asked: &Asked, name: &str, id: Option<&str>, action: &str) -> Result<u8, u8> {
    let page = match id {
        Some(id) => format!("/api/v1/deadletters/{}:{action}", spelled(id)),
        None => format!("/api/v1/deadletters:{action}?route={}", spelled(name)),
    };
    let done = asked.json(Method::Post(""), &page)?;
    Ok(terminal::out(told(&done, action)))
}

/// What an answer with a number of messages says.
pub(super) fn told(done: &Value, action: &str) -> String {
    let messages = done["messages"].as_u64().unwrap_or_default();
    let plural = if messages == 1 { "" } else { "s" };
    match action {
        "discard" => format!("{messages} message{plural} discarded"),
        _ => format!("{messages} message{plural} queued for replay"),
    }
}

fn list_all(asked: &Asked, name: &str, as_json: bool) -> Result<u8, u8> {
    let (mut letters, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = format!(
            "/api/v1/deadletters?limit=1000&route={}{cursor}",
            spelled(name)
        );
        let page = asked.json(Method::Get, &page)?;
        letters.extend_from_slice(list(&page["items"]));
        match page["cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={}", spelled(next)),
            None => break,
        }
    }
    if as_json {
        let all = json!({ "schema": 1, "deadletters": letters });
        return Ok(terminal::out(all));
    }
    let lines = letters.iter().map(|letter| {
        let count = |key: &str| letter[key].as_u64().unwrap_or_default();
        terminal::out(format!(
            "{} {} after {} attempts ({}), {:?}, {} bytes",
            plain(&letter["id"]),
            plain(&letter["cause"]),
            count("attempts"),
            plain(&letter["error"]),
            plain(&letter["topic"]),
            count("payload_bytes"),
        ))
    });
    Ok(lines.max().unwrap_or(OK))
}
