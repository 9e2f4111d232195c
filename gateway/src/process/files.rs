//! Detects changes of certificates, revocation lists and password files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use weida_engine::config::TrustEntry;
use weida_engine::config::files::read_small;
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
    /// Hashes the watched files, and adds them to this thread's snapshot. This blocks.
    pub(super) fn read(config: &Config) -> Self {
        let files = groups(config).into_iter().flatten();
        Self(files.map(|path| (path.to_owned(), digest(path))).collect())
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    /// Returns the [`groups`] in which a file has changed. This blocks.
    pub(super) fn changed<'a>(&self, config: &'a Config) -> BTreeSet<Vec<&'a Path>> {
        let has_changed = |path: &&Path| self.0.get(*path) != Some(&digest(path));
        let mut groups = groups(config);
        groups.retain(|group| group.iter().any(has_changed));
        groups
    }
}

/// Returns the `changed` files that keep their previous content after a reload of all has failed,
/// or `None` if none can be renewed.
///
/// At first all are kept. Each group is tried once, and is renewed if the configuration works with
/// it and with the groups that were renewed before it.
pub(super) fn files_to_keep<'a>(
    changed: &BTreeSet<Vec<&'a Path>>,
    works_keeping: impl Fn(&[&Path]) -> bool,
) -> Option<Vec<&'a Path>> {
    let mut kept = Vec::from_iter(changed.iter().flatten().copied());
    let mut has_renewed = false;
    for group in changed {
        let mut rest = kept.clone();
        rest.retain(|path| !group.contains(path));
        // To keep no file is the reload that has already failed.
        if !rest.is_empty() && works_keeping(&rest) {
            kept = rest;
            has_renewed = true;
        }
    }
    has_renewed.then_some(kept)
}

/// Returns the files that the process reloads when they change. Those of one group must change
/// together, like a certificate and its key.
fn groups(config: &Config) -> BTreeSet<Vec<&Path>> {
    let mut files: Vec<&Path> = Vec::new();
    let mut groups = BTreeSet::new();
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
        if let Some(tls) = instance.broker().and_then(|broker| broker.tls.as_ref()) {
            let pair = [tls.cert_file.as_deref(), tls.key_file.as_deref()];
            groups.insert(pair.into_iter().flatten().collect());
            files.extend(tls.ca_file.as_deref());
        }
    }
    for tls in servers {
        groups.insert(vec![&*tls.cert_file, &*tls.key_file]);
        let trust = [
            tls.client_ca_file.as_deref(),
            tls.client_crl_file.as_deref(),
        ];
        groups.insert(trust.into_iter().flatten().collect());
    }
    let collector = config.telemetry.otlp.as_ref();
    files.extend(collector.and_then(|otlp| otlp.ca_file.as_deref()));
    let credentials = config.credentials.iter();
    files.extend(credentials.filter_map(CredentialConfig::watched_file));
    for entry in &config.settings.identity.trust {
        if let TrustEntry::Anchors(file) = entry {
            files.push(file);
        }
    }
    groups.extend(files.into_iter().map(|file| vec![file]));
    groups
}

fn digest(path: &Path) -> Option<[u8; 32]> {
    let bytes = Zeroizing::new(read_small(path, MAX_FILE_BYTES).ok()?);
    Some(Sha256::digest(&*bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_group_of_a_broken_file_is_kept() {
        let [ca, cert, key, users] = ["ca", "cert", "key", "users"].map(Path::new);
        let changed = BTreeSet::from([vec![ca], vec![cert, key], vec![users]]);
        let kept = files_to_keep(&changed, |kept| kept.contains(&key));
        assert_eq!(kept, Some(vec![cert, key]));
        assert_eq!(files_to_keep(&changed, |_| false), None);
    }
}
