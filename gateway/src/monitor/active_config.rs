//! The active configuration, and the expiry of the certificates that it names.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

use weida_engine::adapter::{AnyInstance, RoleKind};
use weida_engine::config::TrustEntry;
use weida_engine::metrics::{MetricsScope, TLS_CERTIFICATE_EXPIRY, label};
use weida_net::{authority_expiry, certificate_expiry, certificate_start, revocation_list_expiry};

use super::GatewayState;
use crate::config::Config;

#[derive(Debug, Default)]
pub(super) struct ActiveConfig {
    /// `None` until the first configuration is set.
    pub(super) config: Option<Arc<Config>>,
    /// The expiry time of each certificate, with the subject that its alarm uses.
    pub(super) certificates: Vec<(Arc<str>, SystemTime)>,
    /// Likewise, the time from which each of the gateway's own certificates is valid.
    pub(super) certificate_starts: Vec<(Arc<str>, SystemTime)>,
    /// Likewise, the expiry time of each file of revocation lists.
    pub(super) revocation_lists: Vec<(String, SystemTime)>,
    /// The expiry of the identity certificate, which is read only at startup.
    identity_expiry: Option<SystemTime>,
    /// Owns the expiry gauges, so that those of removed listeners disappear.
    _metrics: MetricsScope,
}

impl ActiveConfig {
    fn instances(&self) -> &[AnyInstance] {
        self.config.as_ref().map_or(&[], |config| &config.instances)
    }

    pub(super) fn position(&self, role: RoleKind, name: &str) -> Option<usize> {
        let is_named =
            |instance: &AnyInstance| instance.adapter.role == role && *instance.name == *name;
        self.instances().iter().position(is_named)
    }

    pub(super) fn listener(&self, name: &str) -> Option<&AnyInstance> {
        Some(&self.instances()[self.position(RoleKind::Listener, name)?])
    }
}

/// Returns the certificates that the gateway presents, with the subjects of their alarms.
fn own_certificates(config: &Config) -> Vec<(String, &Path)> {
    let mut files = Vec::new();
    for instance in config.instances.iter() {
        let name = &instance.name;
        let server = instance
            .listener()
            .and_then(|listener| listener.tls.as_ref());
        files.extend(server.map(|tls| (name.to_string(), &*tls.cert_file)));
        let client = instance.broker().and_then(|broker| broker.tls.as_ref());
        let file = client.and_then(|tls| tls.cert_file.as_deref());
        files.extend(file.map(|file| (format!("broker.{name}"), file)));
    }
    let admin = config.admin.tls.as_ref();
    files.extend(admin.map(|tls| ("admin".to_owned(), &*tls.cert_file)));
    files
}

/// Returns the files with the authorities that verify clients, brokers and peers.
fn authorities(config: &Config) -> BTreeSet<&Path> {
    let mut files = BTreeSet::new();
    for instance in config.instances.iter() {
        let server = instance
            .listener()
            .and_then(|listener| listener.tls.as_ref());
        files.extend(server.and_then(|tls| tls.client_ca_file.as_deref()));
        let client = instance.broker().and_then(|broker| broker.tls.as_ref());
        files.extend(client.and_then(|tls| tls.ca_file.as_deref()));
    }
    let admin = config.admin.tls.as_ref();
    files.extend(admin.and_then(|tls| tls.client_ca_file.as_deref()));
    for entry in &config.settings.identity.trust {
        if let TrustEntry::Anchors(file) = entry {
            files.insert(file.as_path());
        }
    }
    files
}

/// Returns when each file of revocation lists expires, with the subject of its alarm.
fn revocation_lists(config: &Config) -> Vec<(String, SystemTime)> {
    let listeners = config.instances.iter().filter_map(AnyInstance::listener);
    let servers = listeners
        .flat_map(|listener| &listener.tls)
        .chain(&config.admin.tls);
    let files = BTreeSet::from_iter(servers.filter_map(|tls| tls.client_crl_file.as_deref()));
    let expiry = |file: &Path| {
        Some((
            format!("crl:{}", file.display()),
            revocation_list_expiry(file)?,
        ))
    };
    files.into_iter().filter_map(expiry).collect()
}

impl GatewayState {
    /// Sets the active configuration and reads the expiry of its certificates.
    ///
    /// Call this at startup, after a reload, and after certificate files have changed.
    pub fn configure(&self, config: &Config) {
        let previous = self.active_config.load();
        let mut identity_expiry = previous.identity_expiry;
        if previous.config.is_none() {
            let identity = &config.settings.identity;
            identity_expiry =
                certificate_expiry(identity.cert_file.as_ref().unwrap_or(&identity.key_file));
            self.awaits_brokers
                .store(config.gateway.strict_start, Ordering::Relaxed);
        }
        let metrics = self.metrics.child();
        let mut certificates = Vec::new();
        let mut add = |subject: &str, expiry: Option<SystemTime>| {
            certificates.extend(expiry.map(|expiry| (subject.into(), expiry)));
        };
        for instance in config.instances.iter() {
            let name = &*instance.name;
            let server = instance
                .listener()
                .and_then(|listener| listener.tls.as_ref());
            if let Some(expiry) = server.and_then(|tls| certificate_expiry(&tls.cert_file)) {
                let seconds = expiry.duration_since(UNIX_EPOCH).unwrap_or_default();
                let scope = metrics.with_label(label::LISTENER, name);
                scope
                    .float_gauge(&TLS_CERTIFICATE_EXPIRY)
                    .set(seconds.as_secs_f64());
            }
        }
        let mut certificate_starts = Vec::new();
        for (subject, file) in own_certificates(config) {
            add(&subject, certificate_expiry(file));
            certificate_starts.extend(certificate_start(file).map(|at| (subject.into(), at)));
        }
        for file in authorities(config) {
            add(&format!("ca:{}", file.display()), authority_expiry(file));
        }
        add("identity", identity_expiry);
        self.active_config.store(Arc::new(ActiveConfig {
            config: Some(Arc::new(config.clone())),
            certificates,
            certificate_starts,
            revocation_lists: revocation_lists(config),
            identity_expiry,
            _metrics: metrics,
        }));
    }

    /// Returns a file of `next` whose certificate has expired or is not valid yet, although its
    /// predecessor is valid.
    pub(crate) fn invalid_replacement<'a>(&self, next: &'a Config) -> Option<&'a Path> {
        let now = SystemTime::now();
        let active = self.active_config.load();
        let is_valid_in_use = |subject: &str| {
            let mut ends = active.certificates.iter();
            let mut starts = active.certificate_starts.iter();
            ends.any(|(name, expiry)| **name == *subject && *expiry > now)
                && !starts.any(|(name, start)| **name == *subject && *start > now)
        };
        let is_invalid = |file: &Path| {
            certificate_expiry(file).is_some_and(|expiry| expiry <= now)
                || certificate_start(file).is_some_and(|start| start > now)
        };
        let mut files = own_certificates(next).into_iter();
        let found = files.find(|(subject, file)| is_valid_in_use(subject) && is_invalid(file));
        found.map(|(_, file)| file)
    }

    /// Returns a number that changes with the secret and certificate files of a broker.
    pub(super) fn broker_files_revision(&self, name: &str) -> u64 {
        let active = self.active_config.load();
        let index = active.position(RoleKind::Broker, name);
        let paths = index.map(|index| active.instances()[index].section.files());
        weida_engine::config::files::revision(paths.unwrap_or_default())
    }

    /// Returns the active configuration, once there is one.
    #[must_use]
    pub fn config(&self) -> Option<Arc<Config>> {
        self.active_config.load().config.clone()
    }

    /// Returns when the certificate of the gateway's weida identity expires.
    pub(crate) fn identity_expiry(&self) -> Option<SystemTime> {
        self.active_config.load().identity_expiry
    }
}
