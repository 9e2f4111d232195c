//! `sites`: lists the sites of a hub, and adds and removes their `[[peer]]` entries.

mod file;
mod list;

use clap::{Args, Subcommand};
use weida::Fingerprint;
use weida_engine::config::NamedPeer;

use self::file::{SitesFile, entry};
use super::admin_client::{AdminArgs, AdminClient};
use super::http::Method;
use super::{Exit, GlobalArgs, config_input, terminal};
use crate::admin::ReloadResponse;
use crate::config::{Config, is_peer_name, load_offline};
use crate::hints;
use crate::monitor::ReloadResult;

const DEFAULT_GROUP: &str = "sites";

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
    /// List the sites (the default).
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    #[command(flatten)]
    Edit(Edit),
}

#[derive(Debug, Subcommand)]
enum Edit {
    /// Add a site to `conf.d/added-sites.toml`, or give it a second key, and reload.
    Add {
        /// Name of the site.
        #[arg(value_parser = parse_name)]
        name: String,
        /// The key that `identity show` prints at the site.
        key: Fingerprint,
        /// A group for ACL rules. May be repeated. Default for a new site: `sites`.
        #[arg(long = "group", value_name = "NAME", value_parser = parse_name)]
        groups: Vec<String>,
    },
    /// Remove a site from that file, or one of its two keys, and reload.
    Remove {
        /// Name of the site.
        name: String,
        /// The key to remove, or its beginning as printed by `sites`.
        key: Option<String>,
    },
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    if is_peer_name(text) {
        Ok(text.to_owned())
    } else {
        Err("use 1 to 64 ASCII letters, digits, `-` and `_`")
    }
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let list = |json| list::print(&AdminClient::new(global, &arguments.admin)?, json);
    let command = match &arguments.command {
        None => return list(arguments.json),
        Some(Command::List { json }) => return list(*json),
        Some(Command::Edit(command)) => command,
    };
    let input = config_input(global.running_config_file());
    let file = SitesFile::lock(&input.file);
    let config =
        load_offline(&input, &[], &["peer."]).map_err(|errors| terminal::invalid(&errors))?;
    let peers = &config.settings.peers;
    let (Edit::Add { name, .. } | Edit::Remove { name, .. }) = command;
    let old = peers.iter().find(|peer| *peer.name == **name);
    let new = match (command, old) {
        (Edit::Add { key, groups, .. }, _) => Some(with_key(peers, name, *key, groups)?),
        (Edit::Remove { .. }, None) => {
            return Err(terminal::fail_with(format!("there is no site `{name}`")));
        }
        (Edit::Remove { key: Some(key), .. }, Some(old)) => Some(without_key(old, key)?),
        (Edit::Remove { key: None, .. }, Some(_)) => None,
    };
    let is_changed = new.as_ref() != old;
    if is_changed && let Err(error) = file.replace(old, new.as_ref()) {
        let code = terminal::fail_with(format!("cannot edit {}: {error}", file.path().display()));
        print_manual_edit(&config, name, new.as_ref());
        return Err(code);
    }
    if config.is_in_cluster() {
        terminal::note("run this command on each gateway of the cluster");
    }
    reload(global, &arguments.admin, is_changed)?;
    Ok(terminal::out(match new {
        None => format!("{name} is removed"),
        Some(NamedPeer {
            key,
            second_key: None,
            ..
        }) => format!("{name} has the key {key}"),
        Some(NamedPeer { key, .. }) => format!(
            "{name} has two keys; to end the rotation, run\n  {}",
            hints::command(&format!("sites remove {name} {key}"))
        ),
    }))
}

/// Returns the entry for `name` after `key` is added.
fn with_key(
    peers: &[NamedPeer],
    name: &str,
    key: Fingerprint,
    groups: &[String],
) -> Result<NamedPeer, Exit> {
    let owner = peers.iter().find(|peer| peer.keys().any(|own| own == key));
    let named = peers.iter().find(|peer| *peer.name == *name);
    let mut peer = match (owner, named) {
        (Some(owner), _) if *owner.name == *name => owner.clone(),
        (Some(owner), _) => {
            return Err(terminal::fail_with(format!(
                "site `{}` has this key; give each site its own",
                owner.name
            )));
        }
        (None, Some(named)) if named.second_key.is_some() => {
            return Err(terminal::fail_with(format!(
                "site `{name}` has two keys; first run `{}`",
                hints::command(&format!("sites remove {} KEY", hints::word(name)))
            )));
        }
        (None, Some(named)) => NamedPeer {
            second_key: Some(key),
            ..named.clone()
        },
        (None, None) => NamedPeer {
            name: name.into(),
            key,
            second_key: None,
            groups: vec![DEFAULT_GROUP.to_owned()],
        },
    };
    if !groups.is_empty() {
        peer.groups = groups.to_vec();
    }
    Ok(peer)
}

/// Returns the entry after the one key that starts with `prefix` is removed.
fn without_key(peer: &NamedPeer, prefix: &str) -> Result<NamedPeer, Exit> {
    let name = &peer.name;
    let kept = Vec::from_iter(
        peer.keys()
            .filter(|key| !key.to_string().starts_with(prefix)),
    );
    match kept[..] {
        [key] if peer.second_key.is_some() => Ok(NamedPeer {
            key,
            second_key: None,
            ..peer.clone()
        }),
        [] => Err(terminal::fail_with(format!(
            "site `{name}` would have no key; add its new one first, or remove the whole site"
        ))),
        _ => Err(terminal::fail_with(format!(
            "site `{name}` does not have the key {prefix}"
        ))),
    }
}

/// Prints the new entry to stdout, and what to do with it to stderr.
fn print_manual_edit(config: &Config, name: &str, new: Option<&NamedPeer>) {
    let tables = config.loaded.root.sections("peer");
    let old = tables.iter().find(|table| table.text("name") == Some(name));
    let step = match (old.map(|table| table.value("name")), new) {
        (None, _) => "add this entry to the configuration".to_owned(),
        (Some(location), Some(_)) => format!("replace the entry at {location} with this one"),
        (Some(location), None) => format!("remove the entry of `{name}` at {location}"),
    };
    terminal::note(format!("{step}, and run `{}`", hints::command("reload")));
    if let Some(peer) = new {
        terminal::out(entry(peer).trim_end());
    }
}

fn reload(global: &GlobalArgs, admin: &AdminArgs, is_changed: bool) -> Result<(), Exit> {
    if !admin.finds_gateway(global) {
        terminal::note("the gateway is not running; the change applies when it starts");
        return Ok(());
    }
    let response: ReloadResponse = AdminClient::new(global, admin)
        .and_then(|client| client.call(Method::Post(""), "/api/v1/reload"))
        .inspect_err(|_| terminal::note("the change is saved, and applies at the next reload"))?;
    if is_changed && !matches!(response.result, ReloadResult::Applied { .. }) {
        terminal::note("the gateway found no change; check that it runs with this `--config`");
    }
    Ok(())
}
