//! The weida runtime, with the gateway's identity and trust list.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weida::net::GATEWAY_CAPABILITY;
use weida::{ClientTls, Fingerprint, Identity, Runtime, RuntimeConfig, Trust, TrustSource};
use weida_engine::ComponentContext;
use weida_engine::access::auth::DEFAULT_MAX_SESSIONS;
use weida_engine::adapter::{ComponentError, DrainPhases, GatewaySettings, Peers, Retirement};
use weida_engine::config::files::read_pem;
use weida_engine::config::{IdentitySettings, LinkSettings, TrustEntry};

/// The runtime and the state that all configurations of the component share.
pub(crate) struct RuntimeContext {
    pub(crate) runtime: Runtime,
    pub(crate) identity: Identity,
    pub(crate) key: Fingerprint,
    pub(crate) link: LinkSettings,
    /// The peers to which this gateway connects.
    pub(crate) trust: TrustSource,
    /// The peers that may connect to it, which include its sites.
    pub(crate) client_trust: TrustSource,
    pub(crate) peers: Arc<Peers>,
    /// Signals a new configuration.
    pub(crate) reloaded: Arc<Notify>,
    pub(crate) phases: Arc<DrainPhases>,
    pub(crate) retirement: Arc<Retirement>,
    /// Stops the sources.
    pub(crate) stop_sources: CancellationToken,
    /// Stops the sinks and the outgoing connections.
    pub(crate) stop_sinks: CancellationToken,
}

impl RuntimeContext {
    pub(crate) fn new(
        settings: &GatewaySettings,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let identity = match cx.shared::<OnceLock<Identity>>().get() {
            Some(identity) => identity.clone(),
            None => load_identity(&settings.identity)?,
        };
        let context = Self::with_identity(
            identity,
            trust(&settings.identity),
            settings.link.clone(),
            settings.memory_high,
            cx.shared(),
        )?;
        Ok(Self {
            peers: cx.shared(),
            retirement: cx.shared(),
            ..context
        })
    }

    pub(crate) fn with_identity(
        identity: Identity,
        trust: Trust,
        link: LinkSettings,
        memory_high: Option<u64>,
        phases: Arc<DrainPhases>,
    ) -> Result<Self, ComponentError> {
        Ok(Self {
            runtime: Runtime::new(RuntimeConfig {
                // Send transport receipts (QUIC's acknowledgements of streams) without delay. A
                // route's source is acknowledged only after the receipt, and on an ordered route
                // the next message waits for it too.
                prompt_receipts: true,
                private_capability: Some(GATEWAY_CAPABILITY),
                capability_idle_timeout: Some(link_timeout(Duration::MAX)),
                max_connections: DEFAULT_MAX_SESSIONS,
                max_handshakes: max_handshakes(memory_high),
                ..RuntimeConfig::default()
            })?,
            key: identity.fingerprint()?,
            identity,
            link,
            peers: Arc::default(),
            retirement: Arc::default(),
            client_trust: TrustSource::external(trust.clone()),
            trust: TrustSource::external(trust),
            reloaded: Arc::default(),
            stop_sources: phases.sources_token(),
            stop_sinks: CancellationToken::new(),
            phases,
        })
    }

    pub(crate) fn client_tls(&self) -> ClientTls {
        ClientTls::new(self.trust.clone()).with_identity(self.identity.clone())
    }
}

/// Returns the number of unfinished handshakes that a listener allows.
///
/// Each can hold about 150 KiB, and quinn keeps twice as many failed ones for a moment.
fn max_handshakes(memory_high: Option<u64>) -> usize {
    const MIN: usize = 64;
    let max = RuntimeConfig::default().max_handshakes;
    let mebibytes = memory_high.and_then(|bytes| usize::try_from(bytes >> 20).ok());
    mebibytes.unwrap_or(max).clamp(MIN, max)
}

/// Reads the identity, for a process that has not loaded it at startup.
pub(crate) fn load_identity(settings: &IdentitySettings) -> Result<Identity, weida::Error> {
    let identity = match &settings.cert_file {
        Some(chain) => Identity::from_pem_files(chain, &settings.key_file),
        None => Identity::from_pem_file(&settings.key_file),
    };
    identity.fingerprint()?;
    Ok(identity)
}

pub(crate) fn trust(settings: &IdentitySettings) -> Trust {
    let entries = settings.trust.iter();
    entries.fold(Trust::by_address(), |trust, entry| match entry {
        TrustEntry::Pin(key) => trust.and_pin(*key),
        TrustEntry::Anchors(file) => match read_pem(file) {
            Ok(pem) => trust.and_anchor(pem.to_vec()),
            // The runtime reports the error when it reads the file.
            Err(_) => trust.and_anchor_file(file),
        },
    })
}

/// Returns the time without a packet after which a link with this keep-alive is lost.
pub(crate) fn link_timeout(keep_alive: Duration) -> Duration {
    3 * keep_alive.min(LinkSettings::MAX_KEEP_ALIVE)
}
