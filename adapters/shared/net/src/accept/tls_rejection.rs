//! Describes why a client's TLS handshake has failed.

use std::io;

use rustls::{AlertDescription, CertificateError, InvalidMessage};
use weida_engine::Reason;

use crate::CertificateRejected;
use crate::server::HelloTooLong;

const NO_TLS: Reason = Reason::advised(
    "the client does not start with a TLS handshake",
    "Turn on TLS in the clients, or give them the port of a listener without `tls`. Behind a load \
     balancer that sends a PROXY header, set `proxy_protocol`.",
);
const NO_CERTIFICATE: Reason = Reason::advised(
    "TLS handshake failed: the client has no certificate",
    "Give the clients a certificate from an authority in `tls.client_ca_file`. A client may \
     withhold one whose issuer is not in that file.",
);
const UNKNOWN_ISSUER: Reason = Reason::advised(
    "TLS handshake failed: the client's certificate is not from a trusted authority",
    "Add the issuer of the clients' certificates to `tls.client_ca_file`, with any intermediate \
     certificate that they do not send. The file may hold an old and a new authority.",
);
const EXPIRED: Reason = Reason::advised(
    "TLS handshake failed: the client's certificate has expired",
    "Renew the clients' certificates. If they are still valid, correct this machine's clock.",
);
const NOT_VALID_YET: Reason = Reason::advised(
    "TLS handshake failed: the client's certificate is not valid yet",
    "Correct the clock of this machine, or of the one that issues the certificates.",
);
const REVOKED: Reason = Reason::advised(
    "TLS handshake failed: the client's certificate is revoked",
    "Give the clients new certificates, or correct `tls.client_crl_file`.",
);
const UNUSABLE_CERTIFICATE: Reason = Reason::advised(
    "TLS handshake failed: the client's certificate cannot be verified",
    "Check that the clients have X.509 version 3 certificates for client authentication, and that \
     `tls.client_crl_file`, if it is set, has the list of their issuer.",
);
const DISTRUSTED: Reason = Reason::advised(
    "TLS handshake failed: the client does not accept the listener's certificate",
    "Check that `tls.cert_file` is valid now, has the name that the clients dial and any \
     intermediate certificates, and is from an authority that they trust.",
);
const INCOMPATIBLE: Reason = Reason::advised(
    "TLS handshake failed: the client offers no compatible version or cipher",
    "In the clients, enable TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM for the listener's key type.",
);
const OTHER_PROTOCOL: Reason = Reason::advised(
    "TLS handshake failed: the client asks for another protocol (ALPN)",
    "Give the clients the port of a listener for their protocol, or remove their ALPN setting.",
);
const LONG_HELLO: Reason = Reason::advised(
    "TLS handshake failed: the client's ClientHello is longer than 16 KiB",
    "Unless this is an attack, make the clients offer fewer key shares or authorities.",
);
const ABANDONED: Reason = Reason::advised(
    "TLS handshake failed: the client broke it off without a reason",
    "Read a client's log. Many do this if they do not trust the certificate in `tls.cert_file`.",
);

/// Returns the cause and the remedy of an error of [`ServerTls::accept`](crate::ServerTls::accept).
pub(super) fn tls_rejection(error: &io::Error) -> Reason {
    let cause = error.get_ref();
    if let Some(error) = cause.and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        return describe(error);
    }
    match cause.and_then(|cause| cause.downcast_ref::<CertificateRejected>()) {
        Some(CertificateRejected::Expired) => EXPIRED,
        Some(CertificateRejected::NotValidYet) => NOT_VALID_YET,
        Some(CertificateRejected::Revoked) => REVOKED,
        Some(CertificateRejected::Untrusted) => UNKNOWN_ISSUER,
        Some(CertificateRejected::Missing) => NO_CERTIFICATE,
        None if cause.is_some_and(|cause| cause.is::<HelloTooLong>()) => LONG_HELLO,
        None => match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe => ABANDONED,
            _ => Reason::new("TLS handshake failed"),
        },
    }
}

fn describe(error: &rustls::Error) -> Reason {
    use AlertDescription as Alert;
    use CertificateError as Certificate;
    use rustls::Error;

    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => NO_TLS,
        Error::NoCertificatesPresented => NO_CERTIFICATE,
        // `BadSignature` means another authority of the same name.
        Error::InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => {
            UNKNOWN_ISSUER
        }
        Error::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            EXPIRED
        }
        Error::InvalidCertificate(Certificate::Revoked) => REVOKED,
        Error::InvalidCertificate(_) => UNUSABLE_CERTIFICATE,
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::DecryptError,
        ) => DISTRUSTED,
        Error::PeerIncompatible(_) | Error::AlertReceived(Alert::ProtocolVersion) => INCOMPATIBLE,
        Error::NoApplicationProtocol => OTHER_PROTOCOL,
        // With TLS 1.3, OpenSSL sends its alert about our certificate without encryption.
        Error::AlertReceived(_) | Error::DecryptError => ABANDONED,
        _ => Reason::new("TLS handshake failed"),
    }
}
