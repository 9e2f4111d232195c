//! The identity of an authenticated client, and the principal names that ACL rules match.

use weida_bridge::Principal;
use weida_net::ClientCertificate;

/// The identity of an authenticated client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) principal: Principal,
    /// The `cert-subject:` names of the client's certificate.
    aliases: Vec<Box<str>>,
}

impl ClientIdentity {
    pub(crate) fn user(name: &str) -> Self {
        Self {
            principal: Principal::user(name),
            aliases: Vec::new(),
        }
    }

    pub(crate) fn anonymous() -> Self {
        Self {
            principal: Principal::anonymous(),
            aliases: Vec::new(),
        }
    }

    /// Creates the identity for a certificate that TLS has verified. Returns `None` if the DER
    /// cannot be parsed.
    pub(crate) fn certificate(der: &[u8]) -> Option<Self> {
        let certificate = ClientCertificate::parse(der)?;
        Some(Self {
            principal: Principal::certificate(certificate.spki_sha256()),
            aliases: certificate.aliases(),
        })
    }

    /// Returns every principal name under which an ACL rule can match this client.
    pub(crate) fn principal_names(&self) -> impl Iterator<Item = &str> {
        let aliases = self.aliases.iter().map(|alias| &**alias);
        std::iter::once(self.principal.as_str()).chain(aliases)
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use weida_testkit::TestCa;

    use super::*;

    #[test]
    fn acl_rules_can_match_the_alternative_name_of_a_certificate() {
        let certificate = TestCa::new().unwrap().server(&["press.example"]).unwrap();
        let der = CertificateDer::from_pem_slice(certificate.cert_pem.as_bytes()).unwrap();
        let identity = ClientIdentity::certificate(&der).unwrap();
        let mut names = identity.principal_names();
        assert!(names.any(|name| name == "cert-subject:SAN=press.example"));
    }
}
