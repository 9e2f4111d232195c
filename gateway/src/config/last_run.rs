//! Tells a wrong configuration from a changed world.
//!
//! The data folder has a digest of the configuration that last ran. If that same configuration
//! later finds a file unreadable or an address taken, it is the machine that has changed. The gateway
//! then starts without the parts that need them.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};

use super::Config;
use super::load::OVERRIDE_PREFIX;

const FILE: &str = "last-config";

impl Config {
    /// Returns whether this configuration is the one that last ran in its data folder. That is never
    /// so in a cluster, where another gateway can do all of the work.
    pub(crate) fn has_run_before(&self) -> bool {
        let last = fs::read(self.last_run_file());
        !self.is_in_cluster() && last.is_ok_and(|last| last == self.digest().as_bytes())
    }

    /// Records that this configuration runs. This blocks.
    pub(crate) fn record_run(&self) {
        if self.is_in_cluster() || self.has_run_before() {
            return;
        }
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(&self.gateway.data_dir)?;
            file.write_all(self.digest().as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(self.last_run_file())?;
            Ok(())
        };
        // Without the record, the next start is only stricter.
        let _: io::Result<()> = write();
    }

    fn last_run_file(&self) -> PathBuf {
        self.gateway.data_dir.join(FILE)
    }

    fn digest(&self) -> String {
        let mut digest = Sha256::new();
        for (_, text) in &self.loaded.files {
            digest.update(Sha256::digest(text));
        }
        let variables = self.loaded.input.environment.iter();
        let overrides = variables.filter(|(name, _)| name.starts_with(OVERRIDE_PREFIX));
        let mut overrides = Vec::from_iter(overrides);
        overrides.sort();
        for (name, value) in overrides {
            digest.update(format!("{name}={value}\0"));
        }
        format!("{:x}\n", digest.finalize())
    }
}
