//! Finds the messages that a bridge has stored when it ran with other arguments.
//!
//! The arguments select the state directory, so a changed address starts with an empty one. Only
//! the user knows whether the earlier messages belong to the new destination.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use weida_engine::adapter::setup::shell_word;
use weida_engine::store::Table;

use super::{absolute, user_state_dir};
use crate::cli::draft::{ConfigDraft, toml_entry};
use crate::cli::{config_input, serving, terminal};
use crate::config::{DEFAULT_FILE, admin_location};
use crate::hints::Invocation;
use crate::storage::log::tools::Snapshot;

/// The start of the name of each state directory that a bridge has chosen itself.
const PREFIX: &str = "bridge-";

/// Prints a warning for each stopped bridge, other than that of `own`, that has spooled messages.
pub(super) fn report(own: &Path, draft: &ConfigDraft) {
    for dir in state_dirs().into_iter().filter(|dir| dir != own) {
        let file = dir.join(DEFAULT_FILE);
        let Ok(text) = weida_engine::config::files::read_text(&file) else {
            continue;
        };
        let socket = admin_location(&config_input(file.clone())).socket;
        if socket.is_some_and(|socket| UnixStream::connect(socket).is_ok()) {
            continue;
        }
        let Some(messages @ 1..) = spooled_messages(&dir) else {
            continue;
        };
        let noun = if messages == 1 { "message" } else { "messages" };
        let mut earlier = Invocation::PLAIN;
        earlier.set_config(Some(&file));
        let mut warning = format!(
            "warning: a bridge with other arguments has left {messages} undelivered {noun} in \
             {}\n  to send them to its destination: {}",
            dir.display(),
            earlier.command("run")
        );
        // A spool belongs to its route, whose name depends only on the two protocols.
        let has_route = |name: &str| text.lines().any(|line| line == toml_entry("name", name));
        if draft.routes.iter().all(|route| has_route(&route.name)) {
            warning += &format!(
                "\n  to send them to the new destination: run this command with --data-dir {}",
                shell_word(&dir.to_string_lossy())
            );
        }
        terminal::note(warning);
    }
}

fn state_dirs() -> BTreeSet<PathBuf> {
    let preferred = absolute(&serving::state_folder(
        PREFIX,
        user_state_dir().join(PREFIX),
    ));
    let fallback = user_state_dir();
    let parents = preferred.parent().into_iter().chain([&*fallback]);
    let entries = parents.flat_map(std::fs::read_dir).flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX))
        .map(|entry| entry.path())
        .collect()
}

fn spooled_messages(dir: &Path) -> Option<u64> {
    let store = Snapshot::open(&dir.join("store")).ok()?;
    let range = Table::Spool.all();
    let summary = store.reader.summarize(&range.start, range.end.as_deref())?;
    Some(summary.rows)
}
