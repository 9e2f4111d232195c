//! Tells a wrong configuration from a changed world.
//!
//! The data folder has a digest of each table of the configuration that last ran. If the same table
//! later finds a file unreadable or an address taken, it is the machine that has changed. The gateway
//! then starts without that part. In a new or edited table, the same error stops the start.

use std::collections::HashSet;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};
use weida_engine::adapter::AnySpec;
use weida_engine::config::{MIB, Section, files};

use super::Config;
use crate::plan::descriptor_copy;

/// The top-level tables.
pub(super) const TABLES: [&str; 8] = [
    "gateway",
    "admin",
    "store",
    "limits",
    "telemetry",
    "identity",
    "link",
    "cluster",
];
/// The top-level arrays of tables.
pub(super) const ARRAYS: [&str; 6] = ["broker", "route", "listener", "acl", "credential", "peer"];

const FILE: &str = "last-config";

/// The paths of the tables that are the same as when the gateway last ran.
#[derive(Debug, Default)]
pub(crate) struct UnchangedTables(Vec<String>);

impl UnchangedTables {
    /// Returns whether `path`, such as `listener.devices.bind`, is one of the tables or is in one.
    pub(crate) fn contains(&self, path: &str) -> bool {
        let mut rests = self.0.iter().filter_map(|table| path.strip_prefix(table));
        rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    /// Returns whether all listeners or brokers of a component are among the tables.
    pub(crate) fn contains_component(&self, component: &AnySpec) -> bool {
        let role = component.adapter.role.as_str();
        let mut names = component.instances.iter();
        !self.0.is_empty() && names.all(|name| self.contains(&format!("{role}.{name}")))
    }
}

impl Config {
    /// Returns the tables that have run before. There are none in a cluster, where another gateway
    /// can do all of the work. This blocks.
    pub(crate) fn unchanged_tables(&self) -> UnchangedTables {
        if self.is_in_cluster() {
            return UnchangedTables::default();
        }
        let last = files::read_text(&self.last_run_file()).unwrap_or_default();
        let digests: HashSet<&str> = last.lines().collect();
        let mut unchanged = Vec::new();
        for table in self.tables() {
            if digests.contains(digest(&table).as_str()) {
                unchanged.push(table.location().path().to_owned());
            }
        }
        UnchangedTables(unchanged)
    }

    /// Returns whether a gateway has run in the data folder. This blocks.
    pub(crate) fn has_used_data_dir(&self) -> bool {
        self.last_run_file().exists() || self.gateway.data_dir.join("store").exists()
    }

    /// Returns whether every table has run before. This blocks.
    pub(crate) fn has_run_before(&self) -> bool {
        self.unchanged_tables().0.len() == self.tables().len()
    }

    /// Returns whether only tables that have run before lack something. This blocks.
    pub(super) fn may_run_degraded(&self) -> bool {
        let unchanged = self.unchanged_tables();
        let mut lacks = self.unavailable.iter();
        lacks.all(|lack| unchanged.contains(&lack.path))
    }

    /// Records that this configuration runs. This blocks.
    pub(crate) fn record_run(&self) {
        if self.is_in_cluster() {
            return;
        }
        // Without these files, the next start is only stricter.
        let _: io::Result<()> = self.copy_descriptors();
        let lines = self.tables().into_iter().map(|table| digest(&table) + "\n");
        let text: String = lines.collect();
        let _: io::Result<()> = self.save(&self.last_run_file(), text.as_bytes());
    }

    /// Keeps the Protobuf descriptors of the routes. A route cannot wait for that file, because it
    /// evaluates its expressions as messages arrive.
    fn copy_descriptors(&self) -> io::Result<()> {
        for route in self.routes.iter().chain(&self.disabled_routes) {
            let Some(path) = &route.descriptor_file else {
                continue;
            };
            let key = route.section.value("protobuf.descriptor_file");
            if self.lacks(key.path()) {
                continue;
            }
            let copy = descriptor_copy(&self.gateway.data_dir, path);
            self.save(&copy, &files::read_small(path, MIB)?)?;
        }
        Ok(())
    }

    /// Replaces a file in the data folder, unless it already has this content.
    pub(crate) fn save(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        if fs::read(path).is_ok_and(|saved| saved == content) {
            return Ok(());
        }
        let mut file = tempfile::NamedTempFile::new_in(&self.gateway.data_dir)?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        fs::File::open(&self.gateway.data_dir)?.sync_all()
    }

    fn last_run_file(&self) -> PathBuf {
        self.gateway.data_dir.join(FILE)
    }

    /// Returns all tables. One that is not written is empty.
    fn tables(&self) -> Vec<Section> {
        let root = &self.loaded.root;
        let single = TABLES.iter().map(|name| root.section(name));
        let listed = ARRAYS.iter().flat_map(|name| root.sections(name));
        single.chain(listed).collect()
    }
}

fn digest(table: &Section) -> String {
    let mut digest = Sha256::new();
    digest.update(table.location().path());
    // The values of variables belong to the machine, and may be secret.
    for (key, value) in table.written_values() {
        digest.update(format!("\0{}={value}", key.path()));
    }
    HEXLOWER.encode(&digest.finalize())
}
