//! Detects changes of certificates, revocation lists and password files.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use weida_engine::config::TrustEntry;
use weida_engine::config::files::{is_in_snapshot_scope, open_regular, read_small};
use weida_login::CredentialConfig;
use zeroize::Zeroizing;

use crate::config::Config;

/// How often the files are checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// The size of the largest file that the gateway reads, which is a password file.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// The digest of each watched file, or `None` if it cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FileDigests(BTreeMap<PathBuf, Option<[u8; 32]>>);

impl FileDigests {
    /// Hashes the files that the running process reloads when they change. This blocks.
    pub(super) fn read(config: &Config) -> Self {
        let mut files: Vec<&Path> = Vec::new();
        let mut servers = Vec::from_iter(&config.admin.tls);
        for instance in config.instances.iter() {
            files.extend(instance.caps.files.iter().map(PathBuf::as_path));
            servers.extend(
                instance
                    .listener()
                    .and_then(|listener| listener.tls.as_ref()),
            );
            // Each new connection rereads these files. They are still watched, so that their expiry
            // alarms are updated.
            let client = instance.broker().and_then(|broker| broker.tls.as_ref());
            files.extend(client.and_then(|tls| tls.cert_file.as_deref()));
            files.extend(client.and_then(|tls| tls.ca_file.as_deref()));
        }
        for tls in servers {
            files.extend([&*tls.cert_file, &*tls.key_file]);
            files.extend(tls.client_ca_file.as_deref());
            files.extend(tls.client_crl_file.as_deref());
        }
        let collector = config.telemetry.otlp.as_ref();
        files.extend(collector.and_then(|otlp| otlp.ca_file.as_deref()));
        let settings = &config.settings;
        let credentials = config.credentials.iter();
        files.extend(credentials.filter_map(CredentialConfig::watched_file));
        files.extend(
            settings
                .identity
                .trust
                .iter()
                .filter_map(|entry| match entry {
                    TrustEntry::Anchors(file) => Some(file.as_path()),
                    TrustEntry::Pin(_) => None,
                }),
        );
        Self(
            files
                .into_iter()
                .map(|path| (path.to_owned(), digest(path)))
                .collect(),
        )
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }
}

fn digest(path: &Path) -> Option<[u8; 32]> {
    if is_in_snapshot_scope() {
        let bytes = Zeroizing::new(read_small(path, MAX_FILE_BYTES).ok()?);
        return Some(Sha256::digest(&*bytes).into());
    }
    let mut file = open_regular(path).ok()?.take(MAX_FILE_BYTES);
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match file.read(&mut buffer).ok()? {
            0 => return Some(hasher.finalize().into()),
            len => hasher.update(&buffer[..len]),
        }
    }
}
