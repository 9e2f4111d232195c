//! `store status`, `store verify`, `store repair`, `store backup` and `store restore`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use tokio::time::Instant;
use weida_engine::store::Table;
use weida_store::{Damage, DamageKind};

use super::backup::{self, Backup, BackupSource};
use super::ownership::become_owner;
use super::{Exit, terminal};
use crate::config::{Config, StoreSettings};
use crate::hints;
use crate::monitor::{BANS_KEY, merge_ban_rows};
use crate::process::{DataDir, record_use};
use crate::storage::log::tools::{self, Findings, Snapshot};
use crate::storage::log::{FolderError, open_error};

/// Minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The note for a store that was replaced without its bans.
const LOST_BANS: &str =
    "only the bans of the backup apply; add later ones again, which the audit log lists";

/// The tables that `status` lists: their names in JSON and text.
const TABLES: [(&str, &str, Table); 6] = [
    ("spooled", "spooled messages", Table::Spool),
    ("dead_letters", "dead letters", Table::DeadLetter),
    ("sessions", "sessions", Table::Session),
    ("session_messages", "session messages", Table::Queue),
    ("retained", "retained messages", Table::Retained),
    ("quarantined", "quarantined", Table::Quarantine),
];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show what the store contains. The gateway may be running.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Check every record, and fail if one is damaged. The gateway may be running.
    Verify,
    /// Remove the damaged records and keep all others. The gateway must be stopped.
    Repair {
        /// Show what would be lost, and change nothing.
        #[arg(long)]
        dry_run: bool,
        /// If no record can be read, move the files aside and create an empty store.
        #[arg(long, conflicts_with = "dry_run")]
        start_empty: bool,
    },
    /// Copy the store to a new folder or to stdout. The gateway may be running.
    Backup {
        /// Folder to create, or `-` for stdout.
        folder: PathBuf,
    },
    /// Replace the store by a backup, and keep the old files. The gateway must be stopped.
    Restore {
        /// Folder that `store backup` has written, or `-` for stdin.
        folder: PathBuf,
    },
}

pub(super) fn run_on(
    config: &Config,
    store: &StoreSettings,
    command: &Command,
) -> Result<Exit, Exit> {
    let open = || {
        let snapshot = Snapshot::open(&store.path);
        snapshot.map_err(|error| terminal::fail(&open_error(store, error)))
    };
    match command {
        Command::Status { json } => Ok(status(store, &open()?, *json)),
        Command::Verify => verify(&open()?, Exit::Failed),
        Command::Repair { dry_run: true, .. } => verify(&open()?, Exit::Success),
        Command::Repair { start_empty, .. } => repair(config, *start_empty),
        Command::Backup { folder } if backup::is_stream(folder) => {
            let snapshot = open()?;
            let exit = backup::write_stream(config, &snapshot, &mut progress("copied"));
            for damage in snapshot.findings.list() {
                terminal::note(describe(&damage));
            }
            Ok(exit)
        }
        Command::Backup { folder } => {
            let snapshot = open()?;
            let rows = snapshot.back_up(folder, &mut progress("copied"));
            let rows = rows.map_err(|error| fail("cannot write the backup", folder, &error))?;
            print_findings(&snapshot.findings);
            Ok(backup::finish_folder(config, folder, rows))
        }
        Command::Restore { folder } => restore(config, folder),
    }
}

fn status(store: &StoreSettings, snapshot: &Snapshot, as_json: bool) -> Exit {
    let usage = snapshot.reader.usage();
    let rows = |table: Table| {
        let range = table.all();
        let summary = snapshot
            .reader
            .summarize(&range.start, range.end.as_deref());
        summary.map_or(0, |summary| summary.rows)
    };
    let totals = [
        ("disk_bytes", "bytes on disk", snapshot.disk_bytes),
        ("bytes", "bytes of data", usage.bytes),
        ("max_bytes", "limit for data", store.max_bytes),
        ("records", "records", usage.rows),
    ];
    let tables = TABLES.map(|(key, label, table)| (key, label, rows(table)));
    let lost = ("lost_records", "lost to damage", usage.lost_records);
    let fields = totals.into_iter().chain(tables).chain([lost]);
    let path = store.path.display().to_string();
    if as_json {
        let mut object = json!({ "path": path });
        fields.for_each(|(key, _, value)| object[key] = value.into());
        return terminal::out(format!("{object:#}"));
    }
    let lines = fields.map(|(_, label, value)| format!("{label:<20}{value}"));
    let lines = lines.collect::<Vec<_>>().join("\n");
    terminal::out(format!("{:<20}{path}\n{lines}", "path"))
}

/// Checks all records. `on_damage` is the exit code if one is damaged.
fn verify(snapshot: &Snapshot, on_damage: Exit) -> Result<Exit, Exit> {
    let verified = snapshot.verify(&mut progress("checked"));
    verified.map_err(|error| terminal::fail(&error))?;
    let Some(lost) = print_findings(&snapshot.findings) else {
        let rows = snapshot.reader.usage().rows;
        return Ok(terminal::out(format!("no damage in {rows} records")));
    };
    let repair = hints::command("store repair");
    terminal::out(match lost {
        0 => format!("`{repair}` rewrites the damaged files"),
        _ => format!("damaged records: {lost}. `{repair}` removes them and keeps all others"),
    });
    Ok(on_damage)
}

fn repair(config: &Config, start_empty: bool) -> Result<Exit, Exit> {
    become_owner(config)?;
    let _lock = lock(config)?;
    let folder = &config.store.path;
    let failed = |error| fail("cannot repair the store", folder, &error);
    match tools::repair(folder, &mut progress("checked")) {
        Ok(findings) => Ok(match print_findings(&findings) {
            Some(lost) => terminal::out(format!("repaired the store; lost records: {lost}")),
            None => terminal::out("no damage found"),
        }),
        Err(FolderError::Unreadable(_)) if start_empty => {
            print_previous(tools::start_empty(folder).map_err(failed)?);
            Ok(terminal::out("created an empty store"))
        }
        Err(error) => Err(failed(error)),
    }
}

fn restore(config: &Config, source: &Path) -> Result<Exit, Exit> {
    let source = BackupSource::open_and_become_owner(config, source)?;
    let _lock = lock(config)?;
    let folder = &config.store.path;
    let source = source.receive(config)?;
    let backup = open_intact(&source, folder)?;
    // A restore must not let a banned client back in.
    let key = BANS_KEY;
    let bans_of = |store: &Snapshot| match store.reader.get(&key).ok()? {
        Some(row) => row.value,
        None => Some(bytes::Bytes::new()),
    };
    let current = Snapshot::open(folder).ok().as_ref().and_then(bans_of);
    let (bans, only_in_backup) = merge_ban_rows(
        current.as_deref().unwrap_or_default(),
        &bans_of(&backup).unwrap_or_default(),
    );
    let has_bans = current.as_ref().is_some_and(|row| !row.is_empty());
    let kept = has_bans.then_some((&*key, &*bans));
    let restored = backup.restore(folder, kept, &mut progress("copied"));
    let (rows, previous) =
        restored.map_err(|error| fail("cannot restore the store", folder, &error))?;
    // The operator has chosen this state, although another folder may have a later one.
    record_use(config);
    print_findings(&backup.findings);
    print_previous(previous);
    if current.is_none() {
        terminal::note(LOST_BANS);
    }
    source.check_key(config);
    for clients in only_in_backup {
        terminal::out(format!("restored the ban of {clients:?}"));
    }
    Ok(terminal::out(format!("restored {rows} records")))
}

/// Opens a backup for replacing the store at `folder`, and checks every record.
pub(super) fn open_intact(received: &Backup, folder: &Path) -> Result<Snapshot, Exit> {
    let source = &*received.name;
    let backup = tools::open_backup(&received.folder, folder).map_err(|error| match error {
        // The usual advice is about the gateway's own store.
        FolderError::Unreadable(cause) => fail("cannot read the backup", source, &cause),
        error => fail("cannot read the backup", source, &error),
    })?;
    let verified = backup.verify(&mut progress("checked"));
    verified.map_err(|error| fail("cannot read the backup", source, &error))?;
    let findings = backup.findings.list();
    if findings
        .iter()
        .any(|damage| damage.kind == DamageKind::Lost)
    {
        print_findings(&backup.findings);
        let advice = format!(
            "it is damaged, so nothing was changed. To use its intact records, set `store.path` to \
             a copy of it and run `{}`",
            hints::command("store repair")
        );
        return Err(fail("cannot restore the backup", source, &advice));
    }
    Ok(backup)
}

fn lock(config: &Config) -> Result<DataDir, Exit> {
    DataDir::lock(&config.gateway.data_dir).map_err(|error| terminal::fail(&error))
}

pub(super) fn fail(action: &str, path: &Path, error: &dyn std::fmt::Display) -> Exit {
    terminal::fail_with(format!("{action} at {}: {error}", path.display()))
}

fn describe(damage: &Damage) -> String {
    format!(
        "{}: {} (records: {})",
        damage.file, damage.kind, damage.records
    )
}

/// Prints the damage, and returns the number of lost records if there is any damage.
fn print_findings(findings: &Findings) -> Option<u64> {
    let findings = findings.list();
    if findings.is_empty() {
        return None;
    }
    for damage in &findings {
        terminal::out(describe(damage));
    }
    let losses = findings.iter().filter(|damage| damage.kind.is_loss());
    let records = losses.map(|damage| damage.records);
    Some(records.fold(0, u64::saturating_add))
}

fn print_previous(previous: Option<PathBuf>) {
    if let Some(previous) = previous {
        let previous = previous.display();
        terminal::out(format!("moved the previous store to {previous}"));
    }
}

/// Returns a function that prints the progress to stderr now and then.
pub(super) fn progress(verb: &'static str) -> impl FnMut(u64, u64) {
    let mut printed_at: Option<Instant> = None;
    move |done, total| {
        if done == total || printed_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            printed_at = Some(Instant::now());
            terminal::note(format!("{verb} {}%", done * 100 / total.max(1)));
        }
    }
}
