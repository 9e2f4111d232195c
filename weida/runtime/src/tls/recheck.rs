//! Verifies the certificates of an open connection again, after the trust has changed or time has
//! passed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::server::danger::ClientCertVerifier as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::verify::{ClientVerifier, ServerVerifier};
use super::{ClientTls, DialTlsParams};
use crate::trust::TrustSource;

/// A chain that is still valid this far in the future is not verified again until then, unless the
/// trust changes.
const LOOKAHEAD: Duration = Duration::from_secs(60);

/// The trust on which one connection depends.
#[derive(Debug)]
pub(crate) struct TrustCheck {
    source: TrustSource,
    verifier: Verifier,
    /// The version of the trust that accepted the chain, and the time until which it does so.
    verified: Mutex<Option<(u64, UnixTime)>>,
}

#[derive(Debug)]
enum Verifier {
    Client(Arc<ClientVerifier>),
    Server(ServerName<'static>),
}

impl TrustCheck {
    fn new(source: &TrustSource, verifier: Verifier) -> Box<Self> {
        Box::new(Self {
            source: source.clone(),
            verifier,
            verified: Mutex::default(),
        })
    }

    /// Returns the check for an accepted connection, or `None` if any key is accepted.
    pub(crate) fn for_client(verifier: &Arc<ClientVerifier>) -> Option<Box<Self>> {
        let source = verifier.source()?;
        Some(Self::new(source, Verifier::Client(Arc::clone(verifier))))
    }

    /// Returns the check for a connection to an address without a key.
    pub(crate) fn for_server(source: &TrustSource, name: &str) -> Option<Box<Self>> {
        let name = ServerName::try_from(name).ok()?.to_owned();
        Some(Self::new(source, Verifier::Server(name)))
    }

    /// Returns whether the current trust accepts the peer of `quic` at this time.
    pub(crate) fn is_trusted(&self, quic: &quinn::Connection) -> bool {
        let version = self.source.snapshot().version;
        let now = UnixTime::now();
        let mut verified = self.verified.lock();
        if verified.is_some_and(|(known, until)| known == version && now < until) {
            return true;
        }
        let chain = quic.peer_identity();
        let chain = chain.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let Some((leaf, rest)) = chain.as_ref().and_then(|chain| chain.split_first()) else {
            return false;
        };
        let later = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + LOOKAHEAD);
        let mut times = [later, now].into_iter();
        let until = match &self.verifier {
            Verifier::Client(verifier) => {
                times.find(|time| verifier.verify_client_cert(leaf, rest, *time).is_ok())
            }
            Verifier::Server(name) => {
                let verifier = ServerVerifier::new(&DialTlsParams {
                    tls: &ClientTls::new(self.source.clone()),
                    address_key: None,
                    previous_key: None,
                });
                let Ok(verifier) = verifier else {
                    // A CA file that is unreadable for the moment does not change the trust.
                    return verified.is_some_and(|(known, _)| known == version);
                };
                times.find(|time| {
                    let result = verifier.verify_server_cert(leaf, rest, name, &[], *time);
                    result.is_ok()
                })
            }
        };
        *verified = until.map(|until| (version, until));
        until.is_some()
    }
}
