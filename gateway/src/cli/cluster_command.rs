//! `cluster status`, `cluster import`, `cluster recover`, and the `store` command in a cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::admin_client::{AdminArgs, AdminClient, as_array, sanitize};
use super::http::Method;
use super::run::{block_on, runtime};
use super::store::{self, fail, progress};
use super::{GlobalArgs, OK, config_input, terminal};
use crate::cluster;
use crate::config::{ClusterConfig, Config, StoreSettings, load, shard_folders};
use crate::storage::log::FolderError;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the gateways and shards of the cluster, as a running gateway sees them.
    Status {
        #[command(flatten)]
        admin: AdminArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Move this gateway's store, or a backup, into the cluster. All gateways must be stopped.
    Import {
        /// Folder that `store backup` has written. Default: the store in `data_dir`.
        folder: Option<PathBuf>,
        /// Delete what the cluster has stored so far.
        #[arg(long)]
        replace: bool,
    },
    /// Restore the shards whose stream has lost records from this gateway's copies. All gateways
    /// should be running.
    Recover {
        /// Also continue the shards of which this gateway has no complete copy, with what remains.
        #[arg(long)]
        accept_loss: bool,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<u8, u8> {
    match &arguments.command {
        Command::Status { admin, json } => {
            let status = AdminClient::new(global, admin)?.json(Method::Get, "/api/v1/status")?;
            match &status["cluster"] {
                Value::Null => Err(terminal::fail_with("the gateway is not in a cluster")),
                cluster if *json => Ok(terminal::out(json!({ "schema": 1, "cluster": cluster }))),
                cluster => Ok(terminal::out(describe(cluster))),
            }
        }
        Command::Import { folder, replace } => import(global, folder.as_deref(), *replace),
        Command::Recover { accept_loss } => recover(global, *accept_loss),
    }
}

/// Loads the configuration for a command that opens the local copies.
fn load_cluster(global: &GlobalArgs) -> Result<(Arc<Config>, ClusterConfig), u8> {
    let input = config_input(global.file());
    let (config, _warnings) = load(&input).map_err(|errors| terminal::invalid(&errors))?;
    let Some(settings) = config.cluster.clone() else {
        return Err(terminal::fail_with("the configuration has no [cluster]"));
    };
    store::check_user(&config)?;
    Ok((Arc::new(config), settings))
}

fn recover(global: &GlobalArgs, accepts_loss: bool) -> Result<u8, u8> {
    let (config, settings) = load_cluster(global)?;
    let report = |shard, outcome: &str| _ = terminal::out(format!("shard {shard} {outcome}"));
    let recover = Box::pin(cluster::recover(&config, &settings, accepts_loss, report));
    match block_on(runtime(&config)?, recover) {
        Ok(0) => Ok(OK),
        Ok(_) => Err(terminal::fail_with(
            "some shards are still lost; run this command on the other gateways, and if none has \
             a complete copy, add `--accept-loss`",
        )),
        Err(error) => Err(terminal::fail_with(error.reason)),
    }
}

/// Runs the `store` command on the cluster's store, or on this gateway's copies of it.
pub(super) fn run_store(
    config: &Config,
    cluster: &ClusterConfig,
    command: &store::Command,
) -> Result<u8, u8> {
    match command {
        store::Command::Repair { .. } | store::Command::Restore { .. } => Err(terminal::fail_with(
            "the gateway rebuilds its copy of the cluster's store at every start; to restore a \
             backup, run `weida-gateway cluster import FOLDER --replace`",
        )),
        store::Command::Backup { folder } => back_up_shards(config, cluster, folder),
        _ if config.has_several_shards() => {
            let copies = shard_folders(&config.store.path);
            if copies.is_empty() {
                return Err(terminal::fail_with("this gateway has no copy of a shard"));
            }
            copies.into_iter().try_fold(OK, |code, path| {
                let store = config.store.clone();
                let settings = StoreSettings { path, ..store };
                Ok(code.max(store::run_on(config, &settings, command)?))
            })
        }
        _ => store::run_on(config, &config.store, command),
    }
}

/// Reads all shards from the cluster's logs, because a gateway's copies may be incomplete.
fn back_up_shards(config: &Config, cluster: &ClusterConfig, folder: &Path) -> Result<u8, u8> {
    let failed = |error: &dyn std::fmt::Display| fail("cannot write the backup", folder, error);
    if folder
        .read_dir()
        .is_ok_and(|mut files| files.next().is_some())
    {
        return Err(failed(&FolderError::NotEmpty(folder.to_owned())));
    }
    let backup = Box::pin(cluster::back_up(
        config,
        cluster,
        folder,
        progress("copied"),
    ));
    let rows = block_on(runtime(config)?, backup).map_err(|error| failed(&error.reason))?;
    let folder = folder.display();
    Ok(terminal::out(format!("copied {rows} records to {folder}")))
}

fn describe(cluster: &Value) -> String {
    let text = |key: &str| sanitize(&cluster[key]);
    let is_sharded = as_array(&cluster["shards"]).len() > 1;
    let lines = [
        ("cluster", text("name")),
        ("gateway", text("gateway")),
        ("role", text("role")),
        (
            "active",
            if is_sharded {
                String::new()
            } else {
                text("active")
            },
        ),
        ("problem", text("problem")),
    ];
    let lines = lines.iter().filter(|(_, value)| !value.is_empty());
    let summary = Vec::from_iter(lines.map(|(key, value)| format!("{key:<9} {value}")));
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(_) => sanitize(value),
        Value::Array(items) if items.is_empty() => "-".to_owned(),
        Value::Array(items) => Vec::from_iter(items.iter().map(Value::to_string)).join(","),
        other => other.to_string(),
    };
    let gateways = as_array(&cluster["gateways"]).iter();
    let gateways = terminal::table(
        ["GATEWAY", "ADDRESS", "STATE", "SHARDS", "PROBLEM"],
        gateways.map(|gateway| {
            ["name", "address", "state", "shards", "problem"].map(|key| cell(&gateway[key]))
        }),
    );
    let keys = ["index", "owner", "standby", "position", "lag", "problem"];
    let shards = as_array(&cluster["shards"]).iter();
    let shards = terminal::table(
        ["SHARD", "OWNER", "STANDBY", "POSITION", "LAG", "PROBLEM"],
        shards.map(|shard| keys.map(|key| cell(&shard[key]))),
    );
    [summary.join("\n"), gateways, shards].join("\n\n")
}

fn import(global: &GlobalArgs, backup: Option<&Path>, replace: bool) -> Result<u8, u8> {
    let (config, settings) = &load_cluster(global)?;
    let folder = backup.unwrap_or(&settings.standalone_store);
    // Any other folder would be opened as an empty store, which would replace the cluster's.
    let mut folders = shard_folders(folder);
    if folders.is_empty() {
        folders.push(folder.to_owned());
    }
    let copies = &config.store.path;
    for folder in &folders {
        if is_inside(folder, copies) {
            return Err(terminal::fail_with(format!(
                "{} is among the gateway's local copies, which an import replaces; move it out of \
                 {} first",
                folder.display(),
                copies.display()
            )));
        }
        store::open_intact(folder, copies)?;
    }
    terminal::note(format!(
        "waiting for the store of cluster {}",
        settings.name
    ));
    let progress = progress("copied");
    let import = Box::pin(cluster::import(
        config, settings, &folders, replace, progress,
    ));
    let rows = block_on(runtime(config)?, import);
    let rows = rows.map_err(|error| terminal::fail_with(error.reason))?;
    if backup.is_some() {
        return Ok(terminal::out(format!("imported {rows} records")));
    }
    let old = folder.with_added_extension("imported");
    std::fs::rename(folder, &old).map_err(|error| {
        let folder = folder.display();
        terminal::fail_with(format!(
            "imported, but failed to move {folder} away: {error}"
        ))
    })?;
    let old = old.display();
    Ok(terminal::out(format!(
        "imported {rows} records; you can delete {old}"
    )))
}

/// Returns whether `folder` is `parent` or inside it, after following symbolic links.
fn is_inside(folder: &Path, parent: &Path) -> bool {
    let paths = folder.canonicalize().ok().zip(parent.canonicalize().ok());
    paths.is_some_and(|(folder, parent)| folder.starts_with(parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_among_the_local_copies_is_detected() {
        let data = tempfile::tempdir().unwrap();
        let path = |name| data.path().join(name);
        for folder in ["copy/shard-3", "copy.lost/shard-3"] {
            std::fs::create_dir_all(path(folder)).unwrap();
        }
        std::os::unix::fs::symlink(path("copy/shard-3"), path("link")).unwrap();
        for source in ["copy", "copy/shard-3", "link"] {
            assert!(is_inside(&path(source), &path("copy")), "{source}");
        }
        assert!(!is_inside(&path("copy.lost/shard-3"), &path("copy")));
    }
}
