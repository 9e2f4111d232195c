//! `cluster status` and `cluster import`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::admin_client::{AdminArgs, AdminClient, sanitize};
use super::http::Method;
use super::run::{block_on, runtime};
use super::{GlobalArgs, config_input, terminal};
use crate::config::load;
use crate::process::cluster;

/// Minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a running gateway's role, and which gateway is active.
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
    }
}

fn describe(cluster: &Value) -> String {
    let text = |key: &str| sanitize(&cluster[key]);
    let lines = [
        ("cluster", text("name")),
        ("gateway", text("gateway")),
        ("role", text("role")),
        ("active", text("active")),
        ("position", cluster["position"].to_string()),
        ("lag", cluster["lag"].to_string()),
        ("problem", text("problem")),
    ];
    let lines = lines.iter().filter(|(_, value)| !value.is_empty());
    Vec::from_iter(lines.map(|(key, value)| format!("{key:<9} {value}"))).join("\n")
}

fn import(global: &GlobalArgs, backup: Option<&Path>, replace: bool) -> Result<u8, u8> {
    let input = config_input(global.file());
    let (config, _warnings) = load(&input).map_err(|errors| terminal::invalid(&errors))?;
    let Some(settings) = &config.cluster else {
        return Err(terminal::fail_with("the configuration has no [cluster]"));
    };
    let folder = backup.unwrap_or(&settings.standalone_store);
    // Any other folder would be opened as an empty store, which would replace the cluster's.
    super::store::open_intact(folder, &config.store.path)?;
    terminal::note(format!(
        "waiting for the store of cluster {}",
        settings.name
    ));
    let mut reported_at = Instant::now();
    let progress = |done, total| {
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            terminal::note(format!("copied {done} of {total} records"));
        }
    };
    let import = Box::pin(cluster::import(
        &config, settings, folder, replace, progress,
    ));
    let rows = block_on(runtime(&config)?, import);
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
