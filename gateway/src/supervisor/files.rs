//! Files behind the configuration that change without it: certificates, revocation lists, password files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::config::valid::{Broker, Listen, TrustEntry};
use crate::config::{Config, read_small};

/// How often they are looked at. `[gateway.md 7.4]`
pub(super) const LOOK: Duration = Duration::from_secs(60);

/// More than any of them has.
const MAX_BYTES: u64 = 16 << 20;

/// What was in the files; `None` for one that cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Prints(BTreeMap<PathBuf, Option<[u8; 32]>>);

impl Prints {
    /// Reads every file that the configuration names and that the process takes up again.
    pub(super) fn of(config: &Config) -> Self {
        let tls = config.listen.iter().filter_map(Listen::tls);
        let tls = tls.chain(&config.admin.tls);
        let tls = tls.flat_map(|tls| {
            let client = tls.client_ca_file.iter().chain(&tls.client_crl_file);
            [&tls.cert_file, &tls.key_file].into_iter().chain(client)
        });
        let anchors = config
            .identity
            .trust
            .iter()
            .filter_map(|entry| match entry {
                TrustEntry::Anchors(file) => Some(file),
                TrustEntry::Pin(_) => None,
            });
        let passwords = config.credentials.iter().map(|it| &it.file);
        // Every dial reads these itself; the alarm has to know when they end.
        let shown = config.brokers.iter().filter_map(Broker::cert_file);
        let files = tls.chain(anchors).chain(passwords).chain(shown);
        Self(files.map(|it| (it.clone(), print(it))).collect())
    }
}

fn print(path: &Path) -> Option<[u8; 32]> {
    let bytes = read_small(path, MAX_BYTES).ok()?;
    Some(Sha256::digest(&bytes).into())
}
