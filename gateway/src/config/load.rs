//! Reads the files and the environment, and runs the checks in order.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use weida_engine::adapter::{AnyAdapter, Folders, GatewaySettings, RouteEnd, StoreFolder};
use weida_engine::config::files::{FileSnapshot, committed, lock_for_reading};
use weida_engine::config::{Context, Diagnostic, Diagnostics, Document, MIB, Secret, Section};
use weida_engine::report;

#[cfg(feature = "cluster")]
use super::cluster_table;
use super::last_run::{ARRAYS, TABLES};
use super::service::{SYSTEM_FILE, is_service_file};
use super::settings::{Setting, Settings};
use super::{
    Config, GatewayTable, RouteConfig, StoreEngine, SyncMode, acl, admin, instances, limits,
    machine, peers, process, schema, telemetry, variables,
};
use crate::plan;

/// The name of the configuration file in the working directory.
pub const DEFAULT_FILE: &str = "gateway.toml";

/// Prefix of the environment variables that override configuration keys.
const OVERRIDE_PREFIX: &str = "WEIDA_GATEWAY__";
/// Maximum size of a configuration file. This is enough for an ACL rule for each of 100,000 users.
const MAX_FILE_BYTES: u64 = 16 * MIB;
/// After an interrupted edit, a file has room for the new content, and a copy of the old one.
const MAX_READ_BYTES: u64 = 4 * MAX_FILE_BYTES;
/// Maximum number of files in `conf.d`.
const MAX_FILES: usize = 256;

/// The errors about secrets, certificates, other files and the size of the machine.
const ENVIRONMENT_ERRORS: [&str; 9] = [
    "E012", "E013", "E025", "E026", "E046", "E052", "E060", "E070", "E071",
];

/// The inputs from which a configuration is loaded.
#[derive(Clone, Default)]
pub struct ConfigInput {
    /// The main file. The files `conf.d/*.toml` beside it are merged into it.
    pub file: PathBuf,
    /// Environment variables. Those that start with `WEIDA_GATEWAY__` override keys.
    pub environment: Vec<(String, String)>,
    /// Whether to accept limits that exceed the memory of this machine.
    pub allow_overcommit: bool,
    /// The available protocols.
    pub adapters: Vec<AnyAdapter>,
}

/// Omits the environment, which may contain secrets.
impl std::fmt::Debug for ConfigInput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Input")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl ConfigInput {
    /// Combines a file with the environment of this process.
    #[must_use]
    pub fn from_process(file: PathBuf, adapters: Vec<AnyAdapter>) -> Self {
        let environment = std::env::vars_os()
            .filter_map(|(name, value)| {
                let name = name.into_string().ok()?;
                // An override that is not UTF-8 must be reported, and not skipped.
                if name.starts_with(OVERRIDE_PREFIX) {
                    return Some((name, value.to_string_lossy().into_owned()));
                }
                Some((name, value.into_string().ok()?))
            })
            .collect();
        Self {
            file,
            environment,
            allow_overcommit: false,
            adapters,
        }
    }

    pub(super) fn context(&self, allow_inline_secrets: bool) -> Context {
        let adapters = self.adapters.clone();
        let known_keys = LazyLock::new(move || schema::known_keys(&adapters));
        Context {
            folder: self.file.parent().map(Path::to_owned).unwrap_or_default(),
            allow_inline_secrets,
            is_lenient: false,
            environment: self.environment.clone(),
            known_keys: Some(Arc::new(move || known_keys.clone())),
        }
    }
}

/// The input that a [`Config`] was loaded from, and its values as written.
#[derive(Clone, Debug, Default)]
pub struct ConfigSource {
    /// The input, kept for reloads.
    pub input: ConfigInput,
    /// The values as they were written.
    pub settings: Settings,
    /// The top-level table as it was written.
    pub root: Section,
    /// The files as they were read.
    pub files: ConfigFiles,
    /// The validated contents of the files that these refer to. Outside a cluster, it is empty until
    /// the process adds the files that it watches.
    pub snapshot: FileSnapshot,
}

impl ConfigSource {
    /// Returns the values of override variables whose keys have changed in the files since `earlier`.
    pub(crate) fn overridden_edits(&self, earlier: &Self) -> Vec<&Setting> {
        let settings = self.settings.all().iter();
        let mut overrides = Vec::from_iter(settings.filter(|setting| setting.is_override()));
        if overrides.is_empty() || self.files == earlier.files {
            return Vec::new();
        }
        let edits = earlier.file_settings().changes(&self.file_settings());
        overrides.retain(|setting| edits.iter().any(|edit| edit.path == setting.path));
        overrides
    }

    /// Returns the values in the files, without overrides.
    fn file_settings(&self) -> Settings {
        let mut input = self.input.clone();
        (input.environment).retain(|(name, _)| !name.starts_with(OVERRIDE_PREFIX));
        Settings::from_root(&merge(&input, &self.files, &mut Diagnostics::default()))
    }
}

/// The paths and contents of the main file and of those in `conf.d`.
pub type ConfigFiles = Vec<(OsString, Vec<u8>)>;

/// Loads and checks a configuration, without opening a socket. Also returns the warnings.
///
/// # Errors
///
/// Returns all diagnostics if one of them is an error.
pub fn load(input: &ConfigInput) -> Result<(Config, Diagnostics), Diagnostics> {
    load_from(input, None)
}

/// Like [`load`], with `text` in place of the main file.
///
/// # Errors
///
/// Returns all diagnostics if one of them is an error.
pub fn load_text(input: &ConfigInput, text: String) -> Result<(Config, Diagnostics), Diagnostics> {
    load_from(input, Some(text))
}

/// Like [`load`], or [`load_text`] with a `text`, for the start of the gateway. In a table that has
/// run before, what is [unavailable](Diagnostics::unavailable) is only a warning.
///
/// # Errors
///
/// Returns all diagnostics if one of them is an error.
pub fn load_for_start(
    input: &ConfigInput,
    text: Option<String>,
) -> Result<(Config, Diagnostics), Diagnostics> {
    let mut out = Diagnostics::default();
    let files = read_files(input, text, &mut out);
    if out.is_empty()
        && let Some(loaded) = load_lenient(input, files.clone())
    {
        return Ok(loaded);
    }
    load_files(input, files, &FileSnapshot::default(), out)
}

/// Like [`load`], for a reload of `active`. What that lacks may still be missing, so that one lost
/// file does not prevent all other changes. Calls `on_read` between reading and checking.
///
/// # Errors
///
/// Returns all diagnostics if one of them is an error.
pub(crate) fn load_for_reload(
    active: &Config,
    on_read: impl FnOnce(),
) -> Result<(Config, Diagnostics), Diagnostics> {
    let input = &active.loaded.input;
    let mut out = Diagnostics::default();
    let files = read_files(input, None, &mut out);
    on_read();
    if !active.unavailable.is_empty()
        && out.is_empty()
        && let Some((config, warnings)) = load_lenient(input, files.clone())
        && config.lacks_no_more_than(active)
    {
        return Ok((config, warnings));
    }
    load_files(input, files, &FileSnapshot::default(), out)
}

fn load_lenient(input: &ConfigInput, files: ConfigFiles) -> Option<(Config, Diagnostics)> {
    let out = Diagnostics::lenient();
    let loaded = load_files(input, files, &FileSnapshot::default(), out).ok()?;
    loaded.0.may_run_degraded().then_some(loaded)
}

/// Like [`load`], for a command that does not run the gateway. Secrets, certificates and other
/// files may be missing or unreadable, and the machine may be too small, unless the key's path
/// contains one of `needed`. The brokers and listeners that lack something have no component.
///
/// Variables may be missing too, except in the keys that locate the gateway's state, and in those
/// whose path starts with one of `used`.
///
/// # Errors
///
/// Returns the other errors.
pub fn load_offline(
    input: &ConfigInput,
    needed: &[&str],
    used: &[&str],
) -> Result<Config, Diagnostics> {
    let mut out = Diagnostics::default();
    let files = read_files(input, None, &mut out);
    let root = merge(input, &files, &mut out);
    if out.iter().any(is_unreadable) {
        return Err(out);
    }
    let config = build(&root, input, files, &mut out);
    variables::ignore_unused(used, &mut out);
    out.retain(|entry| {
        !ENVIRONMENT_ERRORS.contains(&entry.code)
            || needed.iter().any(|key| entry.path.contains(key))
    });
    if out.has_errors() {
        Err(out)
    } else {
        Ok(config)
    }
}

/// Checking an unreadable document would only report the lost keys as missing.
fn is_unreadable(entry: &Diagnostic) -> bool {
    matches!(entry.code, "E001" | "E002")
}

fn load_from(
    input: &ConfigInput,
    text: Option<String>,
) -> Result<(Config, Diagnostics), Diagnostics> {
    let mut out = Diagnostics::default();
    let files = read_files(input, text, &mut out);
    load_files(input, files, &FileSnapshot::default(), out)
}

/// Like [`load`], for files that have been read. The files that they refer to come from `snapshot`,
/// or are added to it. `out` has the diagnostics so far.
///
/// # Errors
///
/// Returns all diagnostics if one of them is an error.
pub fn load_files(
    input: &ConfigInput,
    files: ConfigFiles,
    snapshot: &FileSnapshot,
    mut out: Diagnostics,
) -> Result<(Config, Diagnostics), Diagnostics> {
    let root = merge(input, &files, &mut out);
    if out.iter().any(is_unreadable) {
        return Err(out);
    }
    let mut config = snapshot.scope(|| build(&root, input, files, &mut out));
    let unavailable = out.iter().filter(|entry| entry.is_unavailable());
    config.unavailable = unavailable.cloned().collect();
    config.named_files = snapshot.paths();
    (config.loaded.snapshot).copy_from(snapshot, |_| config.is_in_cluster());
    if out.has_errors() {
        Err(out)
    } else {
        Ok((config, out))
    }
}

/// Builds the configuration, which is meaningful only if no error is reported.
fn build(root: &Section, input: &ConfigInput, files: ConfigFiles, out: &mut Diagnostics) -> Config {
    let root = check_top_level(root, out);
    let gateway = process::gateway(&root, &input.context(false), out);
    let context = Context {
        is_lenient: out.is_lenient(),
        ..input.context(gateway.allow_inline_secrets)
    };
    let root = root.with_context(context.clone());
    let store = process::store(&root, &gateway.data_dir, out);
    let drain_timeout = gateway.component_drain_timeout();
    #[cfg(feature = "cluster")]
    let mut store = store;
    #[cfg(feature = "cluster")]
    let cluster = cluster_table::read(&root, &gateway.data_dir, &mut store, out);
    #[cfg(feature = "cluster")]
    let cluster_lease = cluster.as_ref().map(|cluster| cluster.lease.get());
    #[cfg(not(feature = "cluster"))]
    let cluster_lease = None;
    if !cfg!(feature = "cluster") && root.has("cluster") {
        report!(out, error "E008" at root.key("cluster"), "this build cannot join a cluster";
            help: "remove `[cluster]`, or build the gateway with the feature `cluster`");
    }
    let (telemetry, audit) = telemetry::read(&root, &gateway.data_dir, out);
    let machine_memory = machine::memory();
    let (limits, memory) = limits::read(&root, machine_memory, out);
    let credentials = acl::credentials(&root, out);
    let settings = Arc::new(GatewaySettings {
        name: gateway.name.as_str().into(),
        drain_timeout,
        cluster_lease,
        limits,
        machine_memory,
        memory_high: memory.map(|memory| memory.high),
        store_is_durable: store.engine != StoreEngine::Memory,
        // Replicas protect a cluster's store from the power failure of one machine.
        store_syncs: cluster_lease.is_some() || store.sync != SyncMode::Off,
        identity: process::identity(&root, &gateway.data_dir, out),
        link: peers::link(&root, out),
        peers: peers::read(&root, out),
        folders: Folders {
            data: gateway.data_dir.clone(),
            store: (store.engine != StoreEngine::Memory).then(|| StoreFolder {
                path: store.path.clone(),
                max_bytes: store.max_bytes,
                min_free_bytes: store.min_free_disk,
            }),
        },
    });

    let (mut instances, names) = instances::read(&root, &input.adapters, &settings, out);
    limits::apply_session_limits(&mut instances, &settings.limits, out);
    // Its errors are reported below.
    let rules = acl::read(
        &root,
        &instances,
        &input.adapters,
        &mut Diagnostics::default(),
    );
    let scope = plan::RouteScope {
        root: &root,
        adapters: &input.adapters,
        instances: &instances,
        named_tables: &plan::NamedTables::new(&root, &instances),
        complete_adapters: &instances::complete_adapters(&instances, &root, &input.adapters),
        listeners: &plan::listener_addresses(&instances),
        settings: &settings,
        acl: &rules,
        peers: &plan::path_access(&instances, &rules, &settings),
        data_dir: &gateway.data_dir,
    };
    let (routes, disabled_routes) = plan::load(scope, out);
    let ends: Vec<RouteEnd<'_>> = routes.iter().flat_map(RouteConfig::ends).collect();
    limits::apply_message_size_limits(&mut instances, &ends, &settings.limits, &root, out);

    // A table with an error would only cause follow-up errors from here on.
    let broken = names.broken;
    instances.retain(|table| !broken.contains(&(table.adapter.role, Arc::clone(&table.name))));
    let acl = acl::read(&root, &instances, &input.adapters, out);
    let complete = instances::complete_adapters(&instances, &root, &input.adapters);
    let adapters = input.adapters.iter();
    let adapters = adapters.filter(|adapter| !adapter.shared || complete.contains(adapter));
    let components: Vec<_> = adapters
        .flat_map(|adapter| adapter.specs(&instances, &ends, &acl, &settings, out))
        .collect();
    #[cfg(feature = "cluster")]
    if let Some(cluster) = &cluster {
        cluster_table::check_broker(cluster, &components, &routes, &root, out);
    }

    let config = Config {
        admin: admin::read(&root, &gateway.data_dir, &context, out),
        gateway,
        settings,
        memory,
        instances: instances.into(),
        required_brokers: names.required,
        components,
        routes,
        disabled_routes,
        acl,
        credentials,
        store,
        #[cfg(feature = "cluster")]
        cluster,
        telemetry,
        audit,
        unavailable: Vec::new(),
        named_files: Default::default(),
        loaded: Arc::new(ConfigSource {
            input: input.clone(),
            settings: Settings::from_root(&root),
            root,
            files,
            snapshot: FileSnapshot::default(),
        }),
    };
    limits::check_memory(&config, out);
    variables::check(&config.loaded.root, out);
    config
}

/// Reports unknown top-level keys and tables with the wrong kind of brackets.
fn check_top_level(root: &Section, out: &mut Diagnostics) -> Section {
    let mut reader = root.reader();
    reader.skip(&ARRAYS);
    reader.skip(&TABLES);
    reader.finish(out);
    let json = root.to_json();
    let mut ignored = Vec::new();
    for key in root.keys() {
        let is_array = |items: &Vec<serde_json::Value>| items.iter().all(|item| item.is_object());
        let (expected, header) = if TABLES.contains(&key) && !root.is_table(key) {
            ("a table", format!("`[{key}]`, with single brackets"))
        } else if ARRAYS.contains(&key) && !json[key].as_array().is_some_and(is_array) {
            let header = format!("`[[{key}]]`, with double brackets");
            ("an array of tables", header)
        } else {
            continue;
        };
        let location = root.key(key);
        if location.is_override() {
            report!(out, error "E014" at location, "the variable matches no key";
                help: "name a key of a table that a file starts with {header}");
            ignored.push(key);
        } else {
            report!(out, error "E005" at location,
                "`{key}` must be {expected}"; help: "write its keys below the header {header}");
        }
    }
    // A route between two weida peers needs neither.
    if !root.has("listener") && !root.has("broker") && !root.has("route") {
        report!(out, error "E009" at root.key("broker"), "there is no broker and no listener";
            help: "add a `[[broker]]` or a `[[listener]]`, or run `weida-gateway init`");
    }
    root.without(&ignored)
}

/// Reads the main file, unless `text` replaces it, and `conf.d`.
fn read_files(input: &ConfigInput, text: Option<String>, out: &mut Diagnostics) -> ConfigFiles {
    let location = Document::new(&input.file).root().location();
    let unreadable = |path: &Path, (problem, help): ReadError, out: &mut Diagnostics| {
        // The working directory is not obvious in a container or under a service manager.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let message = format!("cannot read {}: {problem}", path.display());
        out.error("E001", &location, message, help);
    };
    let folder = input.context(true).folder.join("conf.d");
    let files = included_files(&folder).map_err(|error| unreadable(&folder, error, out));
    let mut files = files.unwrap_or_default();
    let mut contents = ConfigFiles::new();
    match text {
        Some(text) if text.len() as u64 > MAX_FILE_BYTES => {
            unreadable(&input.file, too_large(), out);
        }
        Some(text) => contents.push((input.file.clone().into(), text.into())),
        None => files.insert(0, input.file.clone()),
    }
    for path in files {
        match read_file(&path) {
            Ok(bytes) => contents.push((path.into(), bytes)),
            Err(error) => unreadable(&path, error, out),
        }
    }
    contents
}

/// Merges the files and the environment. Inline secrets are allowed.
fn merge(input: &ConfigInput, files: &ConfigFiles, out: &mut Diagnostics) -> Section {
    let mut document = Document::new(&input.file);
    for (path, bytes) in files {
        document.add_file(Path::new(path), bytes, out);
    }
    let context = input.context(true);
    document.expand_variables(&context, variables::string_kind);
    let mut environment: Vec<&(String, String)> = input.environment.iter().collect();
    environment.sort();
    for (name, value) in environment {
        if let Some(path) = name.strip_prefix(OVERRIDE_PREFIX) {
            document.add_override(name, &path.split("__").collect::<Vec<_>>(), value, out);
        }
    }
    document.root().with_context(context)
}

/// The reason a file or directory cannot be read, and advice on fixing it.
type ReadError = (String, &'static str);

fn too_large() -> ReadError {
    let problem = format!("it is larger than {} MiB", MAX_FILE_BYTES / MIB);
    (problem, "split it into files in `conf.d`")
}

fn read_file(path: &Path) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| {
        lock_for_reading(&file)?;
        file.take(MAX_READ_BYTES).read_to_end(&mut bytes)
    });
    if let Err(error) = read {
        let help = match error.kind() {
            io::ErrorKind::NotFound
                if is_service_file(SYSTEM_FILE.as_ref()) && !is_service_file(path) =>
            {
                "name another file with `--config FILE`, or run `weida-gateway init` to create it. \
                 To set up the service, add `--config /etc/weida-gateway/gateway.toml` to that command"
            }
            io::ErrorKind::NotFound => {
                "run `weida-gateway init` to create it, or name another file with `--config FILE`"
            }
            io::ErrorKind::TimedOut => "end the process that holds the lock",
            io::ErrorKind::PermissionDenied => {
                "run a command with `sudo`, and let the user that runs the gateway read the file"
            }
            _ => "give the path of a regular file",
        };
        return Err((error.to_string(), help));
    }
    let is_cut = bytes.len() as u64 == MAX_READ_BYTES;
    let bytes = committed(bytes);
    if is_cut || bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(too_large());
    }
    Ok(bytes)
}

/// Lists the `*.toml` files of `folder`, sorted by name.
fn included_files(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let help = "let the user that runs the gateway read the folder";
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| (error.to_string(), help))?,
    };
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| path.extension() == Some("toml".as_ref()));
    files.sort();
    if files.len() > MAX_FILES {
        let problem = format!("it has more than {MAX_FILES} files");
        return Err((problem, "merge some of the files"));
    }
    Ok(files)
}

/// Returns the password files of `[[credential]]`, which need not exist. Checks nothing else.
///
/// # Errors
///
/// Fails if the configuration cannot be read, is not valid TOML, or lacks a variable for one of them.
pub fn credential_files(input: &ConfigInput) -> Result<Vec<PathBuf>, Diagnostics> {
    let mut out = Diagnostics::default();
    let root = merge(input, &read_files(input, None, &mut out), &mut out);
    let is_file = |path: &str| path.starts_with("credential.") && path.ends_with(".file");
    out.extend(variables::errors_in(&root, is_file));
    if out.has_errors() {
        return Err(out);
    }
    let file = |section: &Section| section.text("file").map(|file| root.resolve_path(file));
    let sections = root.sections("credential");
    Ok(sections.iter().filter_map(file).collect())
}

/// The addresses and token of a running gateway's admin API.
#[derive(Debug)]
pub struct AdminLocation {
    /// The Unix socket.
    pub socket: Option<PathBuf>,
    /// The TCP address, or the diagnostics that explain why it is unknown.
    pub bind: Result<SocketAddr, Diagnostics>,
    /// The token, if it is configured and readable.
    pub token: Option<Secret>,
    /// Whether the TCP address uses TLS.
    pub uses_tls: bool,
    /// The gateway's name and data folder.
    pub gateway: GatewayTable,
    /// Whether a variable overrides `data_dir`, so that several gateways can share the file.
    pub overrides_data_dir: bool,
}

/// Returns the values in the files and the environment, without checking them. Returns `None` if a
/// file cannot be read or is not valid TOML.
#[must_use]
pub fn written_settings(input: &ConfigInput) -> Option<Settings> {
    let mut out = Diagnostics::default();
    let root = merge(input, &read_files(input, None, &mut out), &mut out);
    if out.iter().any(is_unreadable) {
        return None;
    }
    Some(Settings::from_root(&root))
}

/// Reads only `[admin]` and `[gateway]`. The rest of the configuration may be invalid.
#[must_use]
pub fn admin_location(input: &ConfigInput) -> AdminLocation {
    let mut out = Diagnostics::default();
    let root = merge(input, &read_files(input, None, &mut out), &mut out);
    // If part of the configuration could not be read, that part may set these keys. Do not fall
    // back to defaults then.
    let is_known = |key| !out.has_errors() || root.has(key);
    let is_data_dir_known = is_known("gateway.data_dir");
    let is_bind_known = is_known("admin.bind");
    let context = input.context(true);
    let mut ignored = Diagnostics::default();
    let gateway = process::gateway(&root, &context, &mut ignored);
    let section = root.section("admin");
    let admin = admin::read(&root, &gateway.data_dir, &context, &mut ignored);
    let socket = admin
        .socket
        .filter(|socket| socket.required || is_data_dir_known);
    let bind = match admin::address(&section, &mut out) {
        Some(bind) if is_bind_known => Ok(bind),
        _ => Err(out),
    };
    // Without these variables, the address could be that of another gateway.
    let is_used = |path: &str| ["gateway.data_dir", "admin.socket", "admin.bind"].contains(&path);
    let missing = variables::errors_in(&root, is_used);
    let bind = if missing.is_empty() {
        bind
    } else {
        Err(missing)
    };
    // Without a socket in that folder, the command falls back to a port that any copy may have.
    let has_other_state = super::state_directory(&context)
        .is_some_and(|folder| folder == gateway.data_dir)
        && socket.as_ref().is_none_or(|socket| !socket.path.exists());
    let is_overridden = root.section("gateway").value("data_dir").is_override();
    AdminLocation {
        socket: socket.map(|socket| socket.path),
        bind,
        token: admin.token,
        uses_tls: section.has("cert_file"),
        gateway,
        overrides_data_dir: is_overridden || has_other_state,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_an_interrupted_edit_does_not_count_toward_the_size_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let old = "# a site\n".repeat(1_000_000);
        let begin = "\n# weida-gateway: unfinished edit; a copy of the old content follows\n";
        std::fs::write(&file, format!("{old}{begin}{old}")).unwrap();
        assert_eq!(read_file(file.path()).unwrap().len(), old.len());
        std::fs::write(&file, old.repeat(2)).unwrap();
        assert!(read_file(file.path()).is_err());
    }
}
