//! What readiness, alarms and pages have to know of the configuration.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use arc_swap::ArcSwap;

use super::{BrokerView, State};
use crate::config::{Config, certificate_end};

#[derive(Debug, Default)]
pub(super) struct Configured {
    /// `strict_start`, until every broker was connected.
    awaits_brokers: AtomicBool,
    strict_readiness: AtomicBool,
    /// Its key file, and the end of the certificate that was read at the start.
    identity: OnceLock<(PathBuf, Option<SystemTime>)>,
    /// By listener.
    pub(super) tenants: ArcSwap<HashMap<Arc<str>, Arc<str>>>,
    /// Ends of the certificates that are no listener's.
    pub(super) certificates: ArcSwap<Vec<(Arc<str>, SystemTime)>>,
}

impl State {
    /// Takes up the first configuration, or another one.
    pub(crate) fn configure(&self, config: &Config) {
        let (known, gateway, files) = (&self.configured, &config.gateway, &config.identity);
        let (_, identity_ends) = known.identity.get_or_init(|| {
            known
                .awaits_brokers
                .store(gateway.strict_start, Ordering::Relaxed);
            let chain = files.cert_file.as_ref().unwrap_or(&files.key_file);
            (files.key_file.clone(), certificate_end(chain))
        });
        known
            .strict_readiness
            .store(gateway.strict_readiness, Ordering::Relaxed);
        let listeners = config.listen.iter();
        let tenants = listeners.filter_map(|it| Some((Arc::clone(&it.name), it.tenant.clone()?)));
        known.tenants.store(Arc::new(tenants.collect()));
        let admin = config
            .admin
            .tls
            .iter()
            .map(|it| ("admin".to_owned(), &it.cert_file));
        let brokers = config
            .brokers
            .iter()
            .filter_map(|it| Some((format!("broker.{}", it.name), it.cert_file()?)));
        let ends = admin
            .chain(brokers)
            .filter_map(|(name, file)| Some((Arc::from(name), certificate_end(file)?)));
        let ends = ends.chain(identity_ends.map(|end| (Arc::from("identity"), end)));
        known.certificates.store(Arc::new(ends.collect()));
    }

    /// The key file, and when the certificate in force ends.
    pub(crate) fn identity(&self) -> Option<&(PathBuf, Option<SystemTime>)> {
        self.configured.identity.get()
    }

    /// A broker that `strict_start` still waits for.
    pub(crate) fn unreached(&self) -> Option<BrokerView> {
        let awaits = &self.configured.awaits_brokers;
        if !self.is_started() || !awaits.load(Ordering::Relaxed) {
            return None;
        }
        let found = self.brokers().into_iter().find(|it| it.connects == 0);
        // One that a reload brings later is not of the start.
        awaits.fetch_and(found.is_some(), Ordering::Relaxed);
        found
    }

    /// Why the brokers keep the process from being ready.
    pub(super) fn brokers_lack(&self) -> Option<&'static str> {
        let brokers = self.brokers();
        if brokers.iter().any(|it| it.missing) || self.unreached().is_some() {
            return Some("a required broker has not connected yet");
        }
        let is_strict = self.configured.strict_readiness.load(Ordering::Relaxed);
        (is_strict && brokers.iter().any(|it| it.state != "running"))
            .then_some("a broker is disconnected")
    }
}
