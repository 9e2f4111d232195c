//! Decides whether a broker's certificate is trusted, and explains a refusal.
//!
//! With `tls.pin`, the pins alone decide. Otherwise a certificate is trusted if it is itself in
//! `ca_file`, or if webpki validates its chain and name. In every case, the handshake's signature
//! proves that the broker has the private key.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use weida_engine::config::ClientTlsConfig;
use weida_engine::message::untrusted::escape;

use crate::certificate::{
    has_alternative_name, is_version_1, issuer_name, names_as_issuer, not_after, public_key,
};
use crate::pin::Pin;
use crate::tls::{TlsError, provider, read_certificates, system_roots};

const EXPIRED: &str = "the server's certificate has expired";
const NOT_VALID_YET: &str = "the server's certificate is not valid yet; check the system clock";
const WRONG_PIN: &str = "the server's certificate does not match `tls.pin`";
const WRONG_NAME: &str = "the server's certificate does not match the host name";
const UNKNOWN_ISSUER: &str = "the server's certificate is not trusted, because its issuer is not \
                              among the CAs (`tls.ca_file`)";
pub(crate) const TRUST_SERVER: &str = "Check that `url` has a name in the server's certificate, and \
                                       that `tls.ca_file` has its issuer or `tls.pin` its key.";

/// A refused certificate: the cause, and what to do about it.
#[derive(Debug, thiserror::Error)]
#[error("{reason}: {detail}")]
pub(crate) struct CertificateRefusal {
    pub(crate) reason: &'static str,
    pub(crate) detail: String,
    pub(crate) remedy: &'static str,
}

#[derive(Debug)]
pub(crate) struct BrokerVerifier {
    pins: Vec<Pin>,
    /// The certificates of `ca_file`.
    listed: Vec<CertificateDer<'static>>,
    /// The system's roots are loaded on first use, because a connection may never start TLS.
    roots: OnceLock<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl BrokerVerifier {
    pub(crate) fn new(config: &ClientTlsConfig) -> Result<Self, TlsError> {
        let pins = config.pin.iter().map(|text| text.parse());
        let mut verifier = Self {
            pins: pins.collect::<Result<_, _>>()?,
            listed: Vec::new(),
            roots: OnceLock::new(),
            algorithms: provider().signature_verification_algorithms,
        };
        if let Some(path) = &config.ca_file
            && verifier.pins.is_empty()
        {
            verifier.listed = read_certificates(path)?;
            let mut roots = RootCertStore::empty();
            for certificate in &verifier.listed {
                roots.add(certificate.clone())?;
            }
            verifier.roots = roots.into();
        }
        Ok(verifier)
    }

    /// Returns the key of a certificate that is trusted without a chain.
    fn directly_trusted_key<'a>(
        &self,
        certificate: &'a CertificateDer<'_>,
    ) -> Option<SubjectPublicKeyInfoDer<'a>> {
        let key = public_key(certificate)?;
        let is_pinned = |der: &[u8]| self.pins.contains(&Pin::of(der));
        let is_listed = self
            .listed
            .iter()
            .any(|listed| listed[..] == certificate[..]);
        (is_listed || is_pinned(key) || is_pinned(certificate)).then(|| key.into())
    }

    fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let all = self.algorithms.all;
        let roots = self.roots.get_or_init(system_roots);
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
        verify_server_name(&parsed, name)
    }
}

impl ServerCertVerifier for BrokerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let time = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        let is_trusted = self.directly_trusted_key(certificate).is_some();
        let (reason, cause) = match (is_trusted, self.pins.is_empty()) {
            (true, true) if not_after(certificate).is_none_or(|end| end < time) => (EXPIRED, None),
            (true, _) => return Ok(ServerCertVerified::assertion()),
            (false, false) => (WRONG_PIN, None),
            (false, true) => match self.verify_chain(certificate, intermediates, name, now) {
                Ok(()) => return Ok(ServerCertVerified::assertion()),
                Err(error) => explain(certificate, &error),
            },
        };
        let Some(key) = public_key(certificate) else {
            return Err(CertificateError::BadEncoding.into());
        };
        let cause = cause.map(|cause| format!("; {cause}")).unwrap_or_default();
        let pin = Pin::of(key);
        // The log shortens a long detail and escapes double quotes.
        let detail = if reason == NOT_VALID_YET {
            format!("it shows {}", humantime::format_rfc3339_seconds(time))
        } else if reason == EXPIRED {
            // A pin would accept it too, but would turn off the check for good.
            match not_after(certificate).filter(|end| *end < time) {
                Some(end) => format!(
                    "renew it; it ended at {}",
                    humantime::format_rfc3339_seconds(end)
                ),
                None => "renew the certificate of its issuer".to_owned(),
            }
        } else if reason == UNKNOWN_ISSUER {
            let issuer = describe_issuer(certificate, intermediates);
            format!("{issuer}; or, if this is your server's key, set tls.pin = '{pin}'")
        } else {
            format!("if this is your server's key, set tls.pin = '{pin}'{cause}")
        };
        let remedy = match reason {
            NOT_VALID_YET => "Correct this machine's clock.",
            EXPIRED => {
                "Renew the certificate at the server. If it is still valid, correct this \
                 machine's clock."
            }
            UNKNOWN_ISSUER => {
                "Make the server send its whole chain, with any intermediate certificate, and check \
                 that `tls.ca_file` has the root. Only without a CA, put its key into `tls.pin`."
            }
            WRONG_PIN => "If the server has a new key, put that into `tls.pin`.",
            WRONG_NAME => {
                "Write a name from the certificate in `url` or `tls.server_name`, or give the \
                 server a certificate for this name."
            }
            _ => TRUST_SERVER,
        };
        let refusal = CertificateRefusal {
            reason,
            detail,
            remedy,
        };
        Err(rustls::Error::Other(OtherError(Arc::new(refusal))))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(key) = self.directly_trusted_key(certificate) else {
            return crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms);
        };
        // rustls would parse the certificate, which fails for version 1. In TLS 1.2, one scheme
        // stands for several algorithms, of which the key's type selects one.
        let key =
            webpki::RawPublicKeyEntity::try_from(&key).or(Err(CertificateError::BadEncoding))?;
        let schemes = self.algorithms.mapping.iter();
        let schemes = schemes.filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter().copied());
        let signature = signed.signature();
        if algorithms.any(|one| key.verify_signature(one, message, signature).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let all = &self.algorithms;
        match self.directly_trusted_key(certificate) {
            Some(key) => crypto::verify_tls13_signature_with_raw_key(message, &key, signed, all),
            None => crypto::verify_tls13_signature(message, certificate, signed, all),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Names the issuer at which the chain that a server has sent ends.
fn describe_issuer(certificate: &[u8], intermediates: &[CertificateDer<'_>]) -> String {
    /// The log shortens a long detail, which must keep its pin.
    const MAX_NAME_CHARS: usize = 64;

    let mut last = certificate;
    for _ in intermediates {
        let mut sent = intermediates.iter();
        let issuer = sent.find(|other| names_as_issuer(last, other));
        last = issuer.map_or(last, |issuer| issuer);
    }
    let name = issuer_name(last).unwrap_or_else(|| "without a common name".into());
    let name = escape(&String::from_iter(name.chars().take(MAX_NAME_CHARS)));
    if names_as_issuer(last, last) {
        format!("the issuer is '{name}'")
    } else {
        format!("the issuer is '{name}', which may be a missing intermediate")
    }
}

/// Returns why webpki refused a certificate, and its own words where they add names or dates.
fn explain(certificate: &[u8], error: &rustls::Error) -> (&'static str, Option<String>) {
    use CertificateError as Cause;
    const UNTRUSTED: &str = "the server's certificate is not trusted";
    if is_version_1(certificate) {
        let reason = "the server's certificate is X.509 version 1, which names no host and cannot \
                      be verified with a CA";
        return (reason, None);
    }
    let rustls::Error::InvalidCertificate(cause) = error else {
        return (UNTRUSTED, Some(error.to_string()));
    };
    let reason = match cause {
        Cause::Expired | Cause::ExpiredContext { .. } => return (EXPIRED, None),
        Cause::NotValidYet | Cause::NotValidYetContext { .. } => {
            return (NOT_VALID_YET, None);
        }
        Cause::NotValidForName | Cause::NotValidForNameContext { .. } => {
            if !has_alternative_name(certificate) {
                let reason = "the server's certificate has no subjectAltName, so it does not \
                              match the host name";
                return (reason, None);
            }
            WRONG_NAME
        }
        Cause::UnknownIssuer => return (UNKNOWN_ISSUER, None),
        Cause::Other(OtherError(other))
            if matches!(other.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            let reason = "the server's certificate is not trusted, because it is self-signed or a \
                          CA's, and is not in `tls.ca_file`";
            return (reason, None);
        }
        _ => UNTRUSTED,
    };
    (reason, Some(cause.to_string()))
}
