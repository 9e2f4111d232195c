//! Reads and validates the `[gateway]`, `[identity]` and `[store]` tables.

use std::path::{Path, PathBuf};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{
    Context, Count, Diagnostics, FilePath, GIB, HOUR, IdentitySettings, MIB, SECOND, Section, Size,
    Time, TrustEntry, files,
};
use weida_engine::report;
use weida_net::check;

use super::data_dir::{DefaultDataDir, default_data_dir};
use super::machine;
use crate::names::warn_unused;

/// The folder in `data_dir` that holds the local copy of a cluster's store.
pub const COPY_FOLDER: &str = "cluster-copy";

/// How long a write may be delayed so that it can be synced together with other writes.
const GROUP_MAX_DELAY: Duration = Duration::from_millis(4);

/// Settings of the process.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct GatewayTable {
    /// The gateway's name in logs and metrics.
    #[default("weida-gateway")]
    pub name: String,
    /// The folder for the store, the key and the admin socket. The default is `$STATE_DIRECTORY`
    /// if that is set, `/var/lib/weida-gateway` for a file in `/etc/weida-gateway`, and otherwise
    /// `data` beside the configuration file. A gateway that has run in that `data` never starts over
    /// in another folder. If two folders could be meant, it refuses to start. A systemd service keeps
    /// its state directory if that has the same `gateway.id` as `data`, or if it may not read `data`.
    /// The gateway also refuses a new folder or an older copy while an earlier folder of this file has
    /// undelivered messages, unless a variable sets this key.
    #[serde(rename = "data_dir")]
    written_data_dir: Option<FilePath>,
    /// The resolved data directory: the configured `data_dir`, or its default.
    #[serde(skip)]
    pub data_dir: PathBuf,
    /// Accepts passwords and tokens that are written in the file, with a warning.
    pub(super) allow_inline_secrets: bool,
    /// How long a shutdown may take to finish the messages in flight.
    #[default(Time::new(8 * SECOND))]
    pub drain_timeout: Time<1, HOUR>,
    /// How long a shutdown keeps serving while it reports "not ready". Part of `drain_timeout`.
    #[default(Time::new(0))]
    pub drain_delay: Time<0, HOUR>,
    /// With `strict`, the gateway is ready only while every broker is connected.
    readiness: Readiness,
    /// Waits for every broker at startup, and exits if one has not connected within 10 s.
    pub strict_start: bool,
    /// The number of worker threads. 0 means one per core.
    #[default(Count::new(0))]
    pub worker_threads: Count<0, 1024>,
    /// The longest time for which a busy gateway waits to handle messages in a batch, which saves
    /// processor time. It does not wait at low rates, for requests, for messages to its own clients,
    /// or if that would slow a sender or a destination. `"0s"` turns this off.
    #[default(Time::new(1))]
    pub batch_delay: Time<0, 20>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Readiness {
    #[default]
    Started,
    Strict,
}

impl GatewayTable {
    /// Returns whether the gateway is ready only while every broker is connected.
    #[must_use]
    pub fn strict_readiness(&self) -> bool {
        self.readiness == Readiness::Strict
    }

    /// Returns how long a component may take to finish its in-flight messages during shutdown.
    ///
    /// This is half of `drain_timeout - drain_delay`, minus up to one second that is reserved for
    /// disconnecting.
    pub(super) fn component_drain_timeout(&self) -> Duration {
        let remaining = self
            .drain_timeout
            .get()
            .saturating_sub(self.drain_delay.get());
        remaining / 2 - Duration::from_secs(1).min(remaining / 4)
    }
}

pub(super) fn gateway(root: &Section, context: &Context, out: &mut Diagnostics) -> GatewayTable {
    let section = root.section("gateway");
    let mut table: GatewayTable = section.parse(out).unwrap_or_default();
    if table.drain_delay.get() >= table.drain_timeout.get() {
        report!(out, error "E041" at section.value("drain_delay"),
            "`drain_delay` must be shorter than `drain_timeout`, which includes it";
            help: "raise `drain_timeout`, and the grace period of your service manager with it");
    }
    if !(1..=64).contains(&table.name.len()) || table.name.contains(char::is_control) {
        report!(out, error "E011" at section.value("name"),
            "{:?} is not a valid name", table.name; help: "use 1 to 64 printable characters");
    }
    if section.text("data_dir") == Some("") {
        report!(out, error "E011" at section.value("data_dir"),
            "`data_dir` is empty"; help: "write `data_dir = \"data\"`, or remove the key");
    }
    if let Some(folder) = &table.written_data_dir {
        table.data_dir = folder.to_path_buf();
        return table;
    }
    let DefaultDataDir { folder, rival } = default_data_dir(root.resolve_path("data"), context);
    if let Some(rival) = rival {
        report!(out, error "E009" at section.value("data_dir"),
            "`gateway.data_dir` is not set, and could be {} or {}", rival.display(), folder.display();
            help: "set it to the folder that has this gateway's key and messages, or move `data` \
                   away from the configuration if it is no longer used");
    }
    table.data_dir = folder;
    table
}

/// The key that identifies this gateway to weida peers, and the peers that the gateway trusts.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct IdentityTable {
    /// The trusted peers, as `sha256:HEX` key fingerprints and `ca:FILE` certificate authorities.
    /// If the list is empty, a peer with any key may connect, subject to the ACLs, and the URL of
    /// each outgoing connection must include the peer's fingerprint. A `[[peer]]` may always
    /// connect.
    trust: Vec<String>,
    /// A PEM file with the private key, and with its certificate unless `cert_file` is set. It is
    /// created if it does not exist. The default is `identity.key` in `data_dir`.
    key_file: Option<FilePath>,
    /// A PEM file with a certificate chain for that key. The default is the certificate in
    /// `key_file`.
    cert_file: Option<FilePath>,
}

pub(super) fn identity(root: &Section, data_dir: &Path, out: &mut Diagnostics) -> IdentitySettings {
    let section = root.section("identity");
    let table: IdentityTable = section.parse(out).unwrap_or_default();
    let key_file = table
        .key_file
        .map_or_else(|| data_dir.join("identity.key"), |file| file.to_path_buf());
    let key_location = section.value("key_file");
    files::check_private(&key_file, &key_location, out);
    if let Some(chain) = &table.cert_file {
        let location = section.value("cert_file");
        check::key_pair(chain, location, &key_file, key_location, out);
    } else if (out.is_lenient() || is_on_read_only_mount(&key_file))
        && let Some(problem) = key_problem(&key_file, data_dir)
    {
        report!(out, unavailable "E013" at key_location,
            "cannot use the gateway's key in {}: {problem}", key_file.display();
            help: "restore the file; to get a new key, delete it and run `weida-gateway identity \
                   init`");
    }
    let mut trust = Vec::new();
    for (index, entry) in table.trust.iter().enumerate() {
        let location = section.item("trust", index);
        if let Some(file) = entry.strip_prefix("ca:") {
            let file = section.resolve_path(file);
            check::certificates(&file, location, out);
            trust.push(TrustEntry::Anchors(file));
        } else if let Ok(fingerprint) = entry.parse() {
            trust.push(TrustEntry::Pin(fingerprint));
        } else {
            report!(out, error "E080" at location, "{entry:?} is not a key or an authority";
                help: "write `sha256:` and 64 hexadecimal digits, or `ca:` and the path of a PEM \
                       file");
        }
    }
    IdentitySettings {
        key_file,
        cert_file: table.cert_file.map(|file| file.to_path_buf()),
        trust,
    }
}

/// Returns whether the gateway must read its key from a folder in which it cannot create one, such
/// as a mounted secret.
fn is_on_read_only_mount(key_file: &Path) -> bool {
    use rustix::fs::{StatVfsMountFlags, statvfs};
    let mount = key_file.ancestors().find_map(|path| statvfs(path).ok());
    !files::is_in_snapshot(key_file)
        && mount.is_some_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Returns why the key with which a gateway has run is unusable. An operator deletes the key in the
/// data folder to get a new one. Elsewhere, a key is missing because its disk is.
fn key_problem(key_file: &Path, data_dir: &Path) -> Option<String> {
    let is_deleted = key_file
        .symlink_metadata()
        .is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
    if is_deleted && key_file.starts_with(data_dir) {
        return None;
    }
    if let Err(error) = files::open_regular(key_file) {
        return Some(error.to_string());
    }
    let key = weida::Identity::from_pem_file(key_file).fingerprint();
    key.err().map(|error| error.to_string())
}

/// The default of `store.max_bytes` where the disk does not raise it.
const DEFAULT_STORE_BYTES: u64 = 2 * GIB;
const MAX_STORE_BYTES: u64 = 1024 * GIB;

/// The store for spooled messages, dead letters, sessions and retained messages.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(super) struct StoreTable {
    /// Maximum size of the stored data. When the store is full, senders wait. The files can take
    /// twice as much, so the default is a quarter of the disk space that the store has at the start.
    /// It is at least 2 GiB, or the size of a smaller disk less `min_free_disk`. In a cluster or in
    /// memory, the default is 2 GiB.
    max_bytes: Option<Size<MIB, MAX_STORE_BYTES>>,
    /// The free disk space below which the store stops growing. On a disk below 5 GiB, the default
    /// is a tenth of the disk.
    #[default(Size::new(512 * MIB))]
    min_free_disk: Size<0, { 1024 * GIB }>,
    /// Where the data is kept.
    engine: StoreEngine,
    /// The folder, relative to `data_dir`. The default is `store`.
    path: Option<String>,
    /// When writes are synced to disk. With `off`, a power failure can lose acknowledged messages.
    sync: SyncMode,
}

/// The settings of `[store]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreSettings {
    /// The storage engine.
    pub engine: StoreEngine,
    /// The store's folder.
    pub path: PathBuf,
    /// When writes are synced to disk.
    pub sync: SyncMode,
    /// How long a write may be delayed so that it can be synced together with other writes.
    pub group_max_delay: Duration,
    /// The limit on the total size of keys and values.
    pub max_bytes: u64,
    /// The free disk space below which writes that grow the store fail.
    pub min_free_disk: u64,
    /// Whether the store is a copy of a cluster's log. Damage then makes it fail as a whole, so
    /// that it is rebuilt and the loss is not replicated.
    pub is_copy: bool,
}

/// A storage engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StoreEngine {
    /// A segmented log on disk.
    #[default]
    Log,
    /// Memory, which is lost when the process exits.
    Memory,
}

/// When the store syncs writes to disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SyncMode {
    /// Once for all concurrent writes.
    #[default]
    Group,
    /// After each write.
    Each,
    /// Every 30 s.
    Off,
}

pub(super) fn store(root: &Section, data_dir: &Path, out: &mut Diagnostics) -> StoreSettings {
    let section = root.section("store");
    let table: StoreTable = section.parse(out).unwrap_or_default();
    if table.engine == StoreEngine::Memory {
        warn_unused(&section, &["path"], "with `engine = \"memory\"`", out);
    }
    let path = data_dir.join(table.path.as_deref().unwrap_or("store"));
    let mut max_bytes = DEFAULT_STORE_BYTES;
    let mut min_free_disk = table.min_free_disk.as_u64();
    if table.engine == StoreEngine::Log
        && let Some(disk) = machine::disk_size(&path)
    {
        if !section.has("min_free_disk") {
            min_free_disk = min_free_disk.min(disk / 10);
        }
        max_bytes = max_bytes.min(disk.saturating_sub(min_free_disk).max(disk / 2).max(MIB));
        // The log of a cluster has the same data, and lies elsewhere.
        if !root.has("cluster") {
            max_bytes = max_bytes.max(share_of_disk(machine::space_at_start(&path)));
        }
    }
    StoreSettings {
        is_copy: false,
        engine: table.engine,
        path,
        sync: table.sync,
        group_max_delay: GROUP_MAX_DELAY,
        max_bytes: table.max_bytes.map_or(max_bytes, |max| max.as_u64()),
        min_free_disk,
    }
}

/// Returns the size of a store whose files take at most half of `space`. It is whole gibibytes, so
/// that most restarts leave it as it is.
fn share_of_disk(space: u64) -> u64 {
    (space / 4 / GIB * GIB).min(MAX_STORE_BYTES)
}
