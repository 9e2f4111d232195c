//! `cluster status`, `cluster import`, `cluster recover`, and the `store` command in a cluster.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use weida_engine::message::untrusted::escape;

use super::admin_client::{AdminArgs, AdminClient, escape_optional, variant_name};
use super::backup::{self, BackupSource};
use super::http::Method;
use super::ownership::become_owner;
use super::run::{block_on, runtime};
use super::screen::Screen;
use super::store::{self, fail, progress};
use super::{Exit, GlobalArgs, terminal};
use crate::admin::Status;
use crate::cluster::Cluster;
use crate::hints;
use crate::monitor::ClusterView;
use crate::storage::log::FolderError;
use crate::storage::log::tools::Snapshot;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the gateways of the cluster, as a running gateway sees them.
    Status {
        #[command(flatten)]
        admin: AdminArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Move this gateway's store, or a backup, into the cluster. All gateways must be stopped.
    Import {
        /// Folder that `store backup` has written, or `-` for stdin. Default: the store in `data_dir`.
        folder: Option<PathBuf>,
        /// Delete what the cluster has stored so far.
        #[arg(long)]
        replace: bool,
    },
    /// Restore a stream that has lost records from this gateway's copy. This gateway must be
    /// running, and all others should be.
    Recover {
        /// If no gateway has a complete copy, continue with what remains.
        #[arg(long)]
        accept_loss: bool,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    match &arguments.command {
        Command::Status { admin, json } => {
            let cluster = cluster_of(status(global, admin)?)?;
            Ok(if *json {
                terminal::out(json!({ "schema": 1, "cluster": cluster }))
            } else {
                terminal::out(describe(&cluster))
            })
        }
        Command::Import { folder, replace } => import(global, folder.as_deref(), *replace),
        Command::Recover { accept_loss } => recover(global, *accept_loss),
    }
}

fn status(global: &GlobalArgs, admin: &AdminArgs) -> Result<Status, Exit> {
    AdminClient::new(global, admin)?.call(Method::Get, "/api/v1/status")
}

/// Returns the cluster as a running gateway sees it.
fn cluster_of(status: Status) -> Result<ClusterView, Exit> {
    let cluster = status.cluster;
    cluster.ok_or_else(|| terminal::fail_with("the gateway is not in a cluster"))
}

/// Loads the configuration for a command that opens the local copy. It needs the secrets of the
/// cluster's broker, and of no other.
fn load_cluster(global: &GlobalArgs) -> Result<Cluster, Exit> {
    let broker = global.load(&[])?.cluster.map(|cluster| cluster.broker);
    let broker = format!("broker.{}.", broker.unwrap_or_default());
    let config = global.load(&[&broker, "identity."])?;
    let cluster = Cluster::new(config.into());
    cluster.ok_or_else(|| terminal::fail_with("the configuration has no [cluster]"))
}

fn recover(global: &GlobalArgs, accepts_loss: bool) -> Result<Exit, Exit> {
    let cluster = load_cluster(global)?;
    let status = status(global, &AdminArgs::default()).inspect_err(|_| {
        terminal::note("start all gateways first, so that they can compare their copies");
    })?;
    // Such a response never names a later copy.
    if status.anonymous {
        return Err(terminal::fail_with(
            "the gateway shows its cluster only at its admin socket or with its token; run this as \
             the gateway's user",
        ));
    }
    let status = cluster_of(status)?;
    become_owner(&cluster.config)?;
    let is_latest = status.is_lost && status.later_copy.is_none();
    let recover = Box::pin(cluster.recover(accepts_loss && is_latest));
    let outcome = block_on(runtime(&cluster.config)?, recover);
    let advice = match &status.later_copy {
        Some(gateway) => format!("run this on {}", escape(gateway)),
        None if is_latest => {
            "no other running gateway has a more recent copy, so add `--accept-loss`".into()
        }
        None => "the gateways have not compared their copies yet, so try again".into(),
    };
    match outcome.map_err(|error| terminal::fail_with(error.reason))? {
        Ok(outcome) => Ok(terminal::out(format!("the store {outcome}"))),
        Err(reason) => Err(terminal::fail_with(format!(
            "the stream has lost records, and {reason}; {advice}"
        ))),
    }
}

/// Runs the `store` command on the cluster's store, or on this gateway's copy of it.
pub(super) fn run_store(
    global: &GlobalArgs,
    cluster: &Cluster,
    command: &store::Command,
) -> Result<Exit, Exit> {
    let config = &cluster.config;
    match command {
        store::Command::Repair { .. } | store::Command::Restore { .. } => {
            Err(terminal::fail_with(format!(
                "the gateway rebuilds its copy of the cluster's store at every start; to restore a \
             backup, run `{}`",
                hints::command("cluster import FOLDER --replace")
            )))
        }
        store::Command::Backup { folder } => back_up(&load_cluster(global)?, folder),
        _ => store::run_on(config, &config.store, command),
    }
}

fn back_up(cluster: &Cluster, target: &Path) -> Result<Exit, Exit> {
    let config = &cluster.config;
    if !backup::is_stream(target) {
        let rows = read_store(cluster, target)?;
        return Ok(backup::finish_folder(config, target, rows));
    }
    become_owner(config)?;
    let temporary = backup::temporary_folder(config)?;
    let folder = temporary.path().join("store");
    read_store(cluster, &folder)?;
    let snapshot = Snapshot::open(&folder).map_err(|error| terminal::fail(&error))?;
    Ok(backup::write_stream(
        config,
        &snapshot,
        &mut progress("copied"),
    ))
}

/// Reads the store from the cluster's log, because a gateway's copy may be incomplete.
fn read_store(cluster: &Cluster, folder: &Path) -> Result<u64, Exit> {
    let failed = |error: &dyn std::fmt::Display| fail("cannot write the backup", folder, error);
    let files = folder.read_dir().into_iter().flatten();
    if files.count() > 0 {
        return Err(failed(&FolderError::NotEmpty(folder.to_owned())));
    }
    let backup = Box::pin(cluster.back_up(folder));
    block_on(runtime(&cluster.config)?, backup).map_err(|error| failed(&error.reason))
}

fn describe(cluster: &ClusterView) -> String {
    let summary = Screen::stdout().fields([
        ("cluster", escape(&cluster.name)),
        ("gateway", escape(&cluster.gateway)),
        ("role", variant_name(cluster.role)),
        ("active", escape_optional(cluster.active.as_ref())),
        ("problem", escape_optional(cluster.problem.as_ref())),
    ]);
    let rows = cluster.gateways.iter().map(|gateway| {
        [
            escape(&gateway.name),
            escape_optional(gateway.address.as_ref()),
            variant_name(gateway.state),
            variant_name(gateway.role),
            gateway.position.to_string(),
            gateway.lag.to_string(),
            escape_optional(gateway.problem.as_ref()),
        ]
    });
    let header = [
        "GATEWAY", "ADDRESS", "STATE", "ROLE", "POSITION", "LAG", "PROBLEM",
    ];
    let gateways = terminal::table(header, rows);
    [summary, gateways].join("\n\n")
}

fn import(global: &GlobalArgs, backup: Option<&Path>, replace: bool) -> Result<Exit, Exit> {
    let cluster = load_cluster(global)?;
    let source = if let Some(backup) = backup {
        BackupSource::open_and_become_owner(&cluster.config, backup)?
    } else {
        become_owner(&cluster.config)?;
        BackupSource::Folder(cluster.settings.standalone_store.clone())
    };
    let source = source.receive(&cluster.config)?;
    let folder = &source.folder;
    // Any other folder would be opened as an empty store, which would replace the cluster's.
    store::open_intact(&source, &cluster.config.store.path)?;
    source.check_key(&cluster.config);
    let name = &cluster.settings.name;
    terminal::note(format!("waiting for the store of cluster {name}"));
    let import = Box::pin(cluster.import(folder, replace, progress("copied")));
    let rows = block_on(runtime(&cluster.config)?, import);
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
