//! Describes the errors and alerts of TLS.

use std::io;

use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError};

use crate::tls::verifier::{CertificateRefusal, TRUST_SERVER};
use crate::{Disconnect, DisconnectKind};

const fn failure(reason: &'static str) -> Disconnect {
    Disconnect::new(DisconnectKind::Tls, reason)
}

impl Disconnect {
    /// A certificate, key or authority cannot be read.
    pub const BAD_TLS_FILES: Self = failure("failed to load the TLS files for this server")
        .with_remedy("Repair the file, and let the gateway's user read it.")
        .broken();
    /// The gateway has started TLS, and the server has answered without it.
    pub const NO_TLS: Self = failure("the server does not use TLS on this port")
        .with_remedy("In `url`, write the server's TLS port, or the scheme without TLS.")
        .vague();
    /// The server expects TLS, and the gateway has not started it.
    pub const NEEDS_TLS: Self = failure("the server expects TLS on this port")
        .with_remedy("In `url`, write the scheme with TLS, or the server's port without it.");
    pub(crate) const NEEDS_CERTIFICATE: Self = failure("the server requires a client certificate")
        .with_remedy("Set `tls.cert_file` and `tls.key_file` to a certificate that it accepts.");
    /// Some servers send `bad_certificate` for a missing certificate too.
    pub(crate) const REJECTED_CERTIFICATE: Self = failure(
        "the server rejected the client certificate",
    )
    .with_remedy(
        "Put a certificate into `tls.cert_file` that is valid now, and whose issuer the server \
         trusts.",
    )
    .vague();

    /// Describes the error of a read or write if TLS caused it.
    ///
    /// With TLS 1.3, a missing or rejected client certificate is reported by the first read after
    /// the handshake.
    #[must_use]
    pub fn if_tls_error(error: &io::Error) -> Option<Self> {
        let is_tls = error.get_ref()?.is::<rustls::Error>();
        is_tls.then(|| Self::from_tls_error(error))
    }

    /// Describes a failed TLS handshake.
    #[must_use]
    pub fn from_tls_error(error: &io::Error) -> Self {
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        if let Some(rustls::Error::Other(OtherError(other))) = cause
            && let Some(refusal) = other.downcast_ref::<CertificateRefusal>()
        {
            return failure(refusal.reason)
                .with_detail(&refusal.detail)
                .with_remedy(refusal.remedy);
        }
        let known = cause.and_then(describe);
        let disconnect = known.unwrap_or(failure("the TLS handshake with the server failed"));
        disconnect.with_detail(error)
    }
}

fn describe(error: &rustls::Error) -> Option<Disconnect> {
    use AlertDescription as Alert;
    use rustls::Error::{AlertReceived, InvalidCertificate, PeerIncompatible};

    Some(match error {
        InvalidCertificate(CertificateError::BadSignature) => failure(
            "the server does not have its certificate's key, or the key is RSA with fewer than \
             2048 bits",
        )
        .with_remedy("Give the server a new key and certificate."),
        InvalidCertificate(_) => {
            failure("the server's certificate is not trusted").with_remedy(TRUST_SERVER)
        }
        PeerIncompatible(_)
        | AlertReceived(Alert::ProtocolVersion | Alert::InsufficientSecurity) => {
            failure("the server offers no compatible TLS 1.2 or 1.3 configuration")
                .with_remedy("At the server, enable TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM.")
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Disconnect::NO_TLS,
        AlertReceived(Alert::CertificateRequired) => Disconnect::NEEDS_CERTIFICATE,
        // `DecryptError` means a certificate from another authority of the same name.
        AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::DecryptError,
        ) => Disconnect::REJECTED_CERTIFICATE,
        AlertReceived(Alert::UnrecognisedName) => {
            failure("the server does not know this host name")
                .with_remedy("Correct the host in `url`, or `tls.server_name`.")
        }
        AlertReceived(Alert::NoApplicationProtocol) => {
            failure("the server does not accept the ALPN name")
                .with_remedy("Set `tls.alpn` to the name that the server expects.")
        }
        _ => return None,
    })
}
