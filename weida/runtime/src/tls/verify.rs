//! Certificate verifiers for servers and clients.
//!
//! The verifiers decide whether a certificate is trusted. In every mode they also check the
//! handshake signature, which proves that the peer holds the private key.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, PeerIncompatible, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use weida_core::{Error, Fingerprint, Result};

use super::{DialTlsParams, chain_fits, provider};
use crate::identity::{Pem, leaf_fingerprint};
use crate::trust::{ClientTrust, TrustSnapshot, TrustSource};

/// Verifies the server certificate of one connection attempt.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    address_key: Option<Fingerprint>,
    previous_key: Option<Fingerprint>,
    pins: Vec<Fingerprint>,
    anchors: Option<Arc<WebPkiServerVerifier>>,
    rejected: OnceLock<Fingerprint>,
}

impl ServerVerifier {
    pub(super) fn new(dial: &DialTlsParams<'_>) -> Result<Self> {
        let TrustSnapshot { trust, .. } = dial.tls.trust.snapshot();
        if dial.address_key.is_none() && trust.is_empty() {
            return Err(Error::Tls(
                "no trusted key or CA is configured and the address has no fingerprint".into(),
            ));
        }
        // A key in the address overrides the anchors, so they need not be loaded.
        let anchors = if dial.address_key.is_some() || trust.anchors.is_empty() {
            None
        } else {
            let roots = load_anchors(&trust.anchors)?;
            let verifier =
                WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider()))
                    .build()
                    .map_err(super::invalid_config)?;
            Some(verifier)
        };
        Ok(Self {
            address_key: dial.address_key,
            previous_key: dial.previous_key,
            pins: trust.pins.clone(),
            anchors,
            rejected: OnceLock::new(),
        })
    }

    pub(super) fn rejected_key(&self) -> Option<Fingerprint> {
        self.rejected.get().copied()
    }

    /// Checks whether the certificate is trusted.
    fn check_trust(
        &self,
        presented: Fingerprint,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if self.previous_key.is_some_and(|key| key != presented) {
            return Err(untrusted());
        }
        if let Some(address_key) = self.address_key {
            return if address_key == presented {
                Ok(())
            } else {
                Err(untrusted())
            };
        }
        if self.pins.contains(&presented) {
            return Ok(());
        }
        match &self.anchors {
            None => Err(untrusted()),
            Some(anchors) => anchors
                .verify_server_cert(end_entity, intermediates, server_name, &[], now)
                .map(drop),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let presented = fingerprint_of(end_entity)?;
        match self.check_trust(presented, end_entity, intermediates, server_name, now) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(error) if is_unsupported(&error) => Err(unsupported_signature(presented)),
            Err(error) => {
                // Each verifier handles one handshake, so the key is not set yet.
                let _: Result<(), Fingerprint> = self.rejected.set(presented);
                Err(error)
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        supported_schemes()
    }
}

/// Verifies the client certificates of a binding.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    trust: ClientTrust,
    /// The loaded form of the most recently used trust.
    cached: Mutex<Option<Arc<LoadedTrust>>>,
}

/// A trust with its anchors loaded.
#[derive(Debug)]
struct LoadedTrust {
    version: u64,
    pins: Vec<Fingerprint>,
    anchors: Option<Arc<dyn ClientCertVerifier>>,
}

impl ClientVerifier {
    pub(super) fn new(trust: ClientTrust) -> Result<Self> {
        let cached = match &trust {
            ClientTrust::AnyKey | ClientTrust::AnyKeyOrNone => None,
            ClientTrust::Trusted(source) => {
                let snapshot = source.snapshot();
                if snapshot.trust.is_empty() {
                    return Err(Error::Tls(
                        "client certificates are required, but no client key or CA is trusted"
                            .into(),
                    ));
                }
                Some(Arc::new(LoadedTrust::load(&snapshot)?))
            }
        };
        Ok(Self {
            trust,
            cached: Mutex::new(cached),
        })
    }

    /// Returns the source of the trusted keys, or `None` if any key is accepted.
    pub(super) const fn source(&self) -> Option<&TrustSource> {
        match &self.trust {
            ClientTrust::Trusted(source) => Some(source),
            ClientTrust::AnyKey | ClientTrust::AnyKeyOrNone => None,
        }
    }

    /// Returns the source's current trust. If it fails to load, all clients are rejected; falling
    /// back to the previous trust could readmit a revoked key.
    fn current_trust(&self, source: &TrustSource) -> Result<Arc<LoadedTrust>> {
        let snapshot = source.snapshot();
        let mut cached = self.cached.lock();
        match &*cached {
            Some(loaded) if loaded.version == snapshot.version => Ok(Arc::clone(loaded)),
            _ => {
                let loaded = Arc::new(LoadedTrust::load(&snapshot)?);
                *cached = Some(Arc::clone(&loaded));
                Ok(loaded)
            }
        }
    }
}

impl LoadedTrust {
    fn load(snapshot: &TrustSnapshot) -> Result<Self> {
        let anchors = if snapshot.trust.anchors.is_empty() {
            None
        } else {
            let roots = load_anchors(&snapshot.trust.anchors)?;
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider()))
                    .build()
                    .map_err(super::invalid_config)?;
            Some(verifier)
        };
        Ok(Self {
            version: snapshot.version,
            pins: snapshot.trust.pins.clone(),
            anchors,
        })
    }
}

impl ClientCertVerifier for ClientVerifier {
    /// Returns no hints, so that clients always send their certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        !matches!(self.trust, ClientTrust::AnyKeyOrNone)
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let presented = fingerprint_of(end_entity)?;
        let source = match &self.trust {
            ClientTrust::AnyKey | ClientTrust::AnyKeyOrNone => {
                return if chain_fits(end_entity, intermediates) {
                    Ok(ClientCertVerified::assertion())
                } else {
                    Err(untrusted())
                };
            }
            ClientTrust::Trusted(source) => source,
        };
        let trust = self.current_trust(source).map_err(|error| {
            tracing::warn!(%error, "failed to load trusted client keys and CAs; refusing clients");
            // Use a generic alert, so that the client retries.
            rustls::Error::General("failed to load trusted client keys and CAs".into())
        })?;
        if trust.pins.contains(&presented) {
            return Ok(ClientCertVerified::assertion());
        }
        match &trust.anchors {
            None => Err(untrusted()),
            Some(anchors) => match anchors.verify_client_cert(end_entity, intermediates, now) {
                Err(error) if is_unsupported(&error) => Err(unsupported_signature(presented)),
                result => result,
            },
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        supported_schemes()
    }
}

fn fingerprint_of(end_entity: &CertificateDer<'_>) -> Result<Fingerprint, rustls::Error> {
    leaf_fingerprint(end_entity)
        .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))
}

fn untrusted() -> rustls::Error {
    rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

const fn is_unsupported(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        )
    )
}

/// Returns an error whose text reaches both sides of the handshake.
fn unsupported_signature(presented: Fingerprint) -> rustls::Error {
    rustls::Error::General(format!(
        "the CA signs with an algorithm that weida does not support, such as SHA-1 or \
         Ed448; use another CA, or trust the key {presented}"
    ))
}

fn verify_signature(
    message: &[u8],
    cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let algorithms = &provider().signature_verification_algorithms;
    rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
}

fn supported_schemes() -> Vec<SignatureScheme> {
    provider()
        .signature_verification_algorithms
        .supported_schemes()
}

fn load_anchors(anchors: &[Pem]) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for anchor in anchors {
        let pem = anchor.load()?;
        let before = roots.len();
        for cert in CertificateDer::pem_slice_iter(&pem) {
            let cert = cert.map_err(|_| Error::Tls("trust anchor is not valid PEM".into()))?;
            roots
                .add(cert)
                .map_err(|error| Error::Tls(format!("invalid trust anchor: {error}")))?;
        }
        if roots.len() == before {
            return Err(Error::Tls(
                "no certificate found in the trust anchor PEM".into(),
            ));
        }
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file has a certificate for `localhost`, and then its CA.
    #[test]
    fn unsupported_signature_is_explained_with_the_key_to_pin() {
        let chain = CertificateDer::pem_slice_iter(include_bytes!("ed448.pem"));
        let chain = Vec::from_iter(chain.flatten());
        let mut roots = RootCertStore::empty();
        roots.add(chain[1].clone()).unwrap();
        let anchors =
            WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(provider()));
        let mut verifier = ServerVerifier {
            address_key: None,
            previous_key: None,
            pins: Vec::new(),
            anchors: anchors.build().ok(),
            rejected: OnceLock::new(),
        };
        let verify = |verifier: &ServerVerifier| {
            let host = "localhost".try_into().unwrap();
            verifier.verify_server_cert(&chain[0], &[], &host, &[], UnixTime::now())
        };
        let text = verify(&verifier).unwrap_err().to_string();
        assert!(text.contains("Ed448") && text.len() <= super::super::MAX_PEER_TEXT_BYTES);
        let pin = text.rsplit(' ').next().unwrap();
        verifier.pins.push(pin.parse().unwrap());
        verify(&verifier).unwrap();
    }
}
