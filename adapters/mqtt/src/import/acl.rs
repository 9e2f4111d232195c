//! Converts an ACL file.
//!
//! Mosquitto adds the `pattern` lines to each user's `topic` lines. So each user gets a rule, and
//! one more rule gives the patterns to all users.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use weida_engine::access::acl::fill_variables;
use weida_engine::adapter::import::{ImportError, Note, Origin, Table, read_text};
use weida_engine::config::files::text_file;

use super::filters::intersection;
use crate::codec::TopicFilter;

/// The only topics under `$SYS` that Mosquitto lets a client publish to.
const BRIDGE_STATE: &str = "$SYS/broker/connection/+/state";

/// How the clients of a rule log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Login {
    Certificate,
    Password,
    Anonymous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    ReadWrite,
    Deny,
}

/// A `topic` or `pattern` line, with the gateway's variables.
#[derive(Debug, Clone)]
struct Entry {
    access: Access,
    filter: String,
}

/// The permissions of all clients.
#[derive(Debug, Default)]
pub(super) struct AclFile {
    anonymous: Vec<Entry>,
    users: BTreeMap<String, Vec<Entry>>,
    patterns: Vec<Entry>,
}

impl AclFile {
    /// Returns the permissions without an ACL file. `#` does not match topics that start with `$`,
    /// so those that the bridges use are added as `reserved`.
    pub(super) fn allow_all<'a>(reserved: impl Iterator<Item = &'a str>) -> Self {
        let entry = |filter: &str| Entry {
            access: Access::ReadWrite,
            filter: filter.to_owned(),
        };
        Self {
            patterns: ["#", "$SYS/#"]
                .into_iter()
                .chain(reserved)
                .map(entry)
                .collect(),
            ..Self::default()
        }
    }

    /// Reads an ACL file. Like Mosquitto, it rejects the whole file if one line is invalid.
    pub(super) fn read(path: &Path, notes: &mut Vec<Note>) -> Result<Self, ImportError> {
        let mut acl = Self::default();
        let mut user = None;
        let file = Arc::<Path>::from(path);
        let mut denied_patterns = Vec::new();
        let content = read_text(path, text_file::decode_commented)?;
        for (text, line) in content.lines().map(str::trim).zip(1..) {
            let file = Arc::clone(&file);
            let origin = Origin { file, line };
            match split_word(text) {
                _ if text.is_empty() || text.starts_with('#') => {}
                ("user", name) if !name.is_empty() => {
                    if let Some(prefix) = name.strip_suffix('*') {
                        notes.push(origin.note(format!(
                            "a principal cannot end in a literal `*`, so this user gets only what `pattern` \
                             lines allow, and its `deny` lines apply to all users whose names \
                             start with {prefix:?}; rename the user"
                        )));
                    }
                    user = Some(name.to_owned());
                    acl.users.entry(name.to_owned()).or_default();
                }
                ("topic", rest) => {
                    let entries = user.as_ref().and_then(|name| acl.users.get_mut(name));
                    let entries = entries.unwrap_or(&mut acl.anonymous);
                    entries.extend(parse_entry(rest, &origin, notes)?);
                }
                ("pattern", rest) => {
                    let Some(mut entry) = parse_entry(rest, &origin, notes)? else {
                        continue;
                    };
                    let filter = entry.filter.replace("%u", "{user}");
                    entry.filter = filter.replace("%c", "{client_id}");
                    if entry.access == Access::Deny {
                        denied_patterns.push((origin, without_variables(&entry.filter)));
                    }
                    acl.patterns.push(entry);
                }
                _ => {
                    let message = "expected `user NAME`, `topic ...` or `pattern ...`";
                    return Err(ImportError::Invalid(origin.note(message)));
                }
            }
        }
        for (origin, denied) in denied_patterns {
            let mut topics = acl.users.values().flatten().chain(&acl.anonymous);
            if topics.any(|entry| {
                entry.access != Access::Deny && intersection(&entry.filter, &denied).is_some()
            }) {
                notes.push(origin.note(
                    "in the gateway, this `pattern deny` also overrides what `topic` lines allow",
                ));
            }
        }
        Ok(acl)
    }

    /// Returns whether a client's permissions depend on its user name.
    pub(super) fn uses_names(&self) -> bool {
        !self.users.is_empty() || self.patterns.iter().any(Entry::needs_user)
    }

    /// Returns the `[[acl]]` tables for the clients with this login. `id_is_user` is whether
    /// Mosquitto replaces the client ID with the user name.
    pub(super) fn rules(&self, login: Login, id_is_user: bool) -> Vec<Table> {
        let mut patterns = self.patterns.clone();
        if id_is_user {
            for entry in &mut patterns {
                entry.filter = entry.filter.replace("{client_id}", "{user}");
            }
        }
        let class = match login {
            Login::Password => "user:",
            Login::Certificate => "cert-subject:CN=",
            Login::Anonymous => {
                patterns.retain(|entry| !entry.needs_user());
                return vec![rule("anonymous", self.anonymous.iter().chain(&patterns))];
            }
        };
        let mut rules = Vec::new();
        for (name, entries) in &self.users {
            let is_kept = |entry: &&Entry| !name.ends_with('*') || entry.access == Access::Deny;
            if entries.iter().any(|entry| is_kept(&entry)) {
                rules.push(rule(
                    &format!("{class}{name}"),
                    entries.iter().filter(is_kept),
                ));
            }
        }
        rules.push(rule(&format!("{class}*"), patterns.iter()));
        rules
    }
}

impl Entry {
    fn needs_user(&self) -> bool {
        self.filter.contains("{user}")
    }

    /// Returns the part of the filter that Mosquitto lets a client publish to.
    fn writable(&self) -> Option<String> {
        if self.filter.starts_with("$SYS") {
            intersection(&self.filter, BRIDGE_STATE)
        } else {
            Some(self.filter.clone())
        }
    }
}

fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
    (word, rest.trim())
}

/// Replaces each level that has a variable with `+`.
fn without_variables(filter: &str) -> String {
    let has_variable = |level: &str| fill_variables(level, |_| "") != level;
    let levels = filter.split('/');
    let levels = levels.map(|level| if has_variable(level) { "+" } else { level });
    levels.collect::<Vec<_>>().join("/")
}

/// Parses `[ACCESS] FILTER`. Returns `None` for a permission that cannot be expressed.
fn parse_entry(
    text: &str,
    origin: &Origin,
    notes: &mut Vec<Note>,
) -> Result<Option<Entry>, ImportError> {
    let invalid = |message: String| Err(ImportError::Invalid(origin.note(message)));
    let (access, filter) = match split_word(text) {
        (filter, "") => (Access::ReadWrite, filter),
        ("read", filter) => (Access::Read, filter),
        ("write", filter) => (Access::Write, filter),
        ("readwrite", filter) => (Access::ReadWrite, filter),
        ("deny", filter) => (Access::Deny, filter),
        (word, _) => return invalid(format!("{word:?} is not read, write, readwrite or deny")),
    };
    // Mosquitto checks the topic of each message, which never starts with `$share`.
    if filter.starts_with("$share") {
        return Ok(None);
    }
    if let Err(error) = TopicFilter::parse(filter) {
        return invalid(format!("{filter:?} is not a topic filter: {error}"));
    }
    let literal = without_variables(filter);
    if literal != filter {
        let outcome = match access {
            Access::Deny => format!("{literal:?} is denied instead"),
            Access::Read | Access::Write | Access::ReadWrite => "the line is left out".to_owned(),
        };
        let message = format!("the gateway would read a variable in {filter:?}, so {outcome}");
        notes.push(origin.note(message));
    }
    let is_kept = literal == filter || access == Access::Deny;
    Ok(is_kept.then_some(Entry {
        access,
        filter: literal,
    }))
}

fn rule<'a>(principal: &str, entries: impl Iterator<Item = &'a Entry>) -> Table {
    let mut publish = Vec::new();
    let mut subscribe = Vec::new();
    let mut deny = Vec::new();
    for entry in entries {
        if matches!(entry.access, Access::Write | Access::ReadWrite) {
            publish.extend(entry.writable());
        }
        match entry.access {
            Access::Read | Access::ReadWrite => subscribe.push(entry.filter.clone()),
            Access::Deny => deny.push(entry.filter.clone()),
            Access::Write => {}
        }
    }
    let mut table = Table::default();
    table.list("principals", &[principal]);
    for (key, filters) in [
        ("publish", &publish),
        ("subscribe", &subscribe),
        ("deny_publish", &deny),
        ("deny_subscribe", &deny),
    ] {
        if !filters.is_empty() {
            table.list(key, filters);
        }
    }
    table
}
