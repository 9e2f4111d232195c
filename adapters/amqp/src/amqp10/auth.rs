//! An authenticated client and its permissions.

use weida_engine::Principal;
use weida_engine::access::auth::Identity;

use super::Permissions;

/// An authenticated client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) identity: Identity,
    /// Empty until the connection is open.
    pub(crate) permissions: Permissions,
}

impl ClientIdentity {
    pub(crate) fn new(identity: Identity) -> Self {
        Self {
            identity,
            permissions: Permissions::default(),
        }
    }

    pub(crate) fn principal(&self) -> &Principal {
        self.identity.principal()
    }

    /// Returns the subject of the client's certificate, which a renewal keeps.
    pub(crate) fn certificate_subject(&self) -> Option<Principal> {
        let mut names = self.identity.names();
        let subject = names.find_map(|name| name.strip_prefix("cert-subject:"))?;
        Some(Principal::key("cert-subject", subject))
    }
}

#[cfg(test)]
mod tests {
    use weida_net::ClientCertificate;
    use weida_testkit::TestCa;

    use super::*;

    #[test]
    fn renewed_certificate_has_a_new_principal_and_the_same_subject() {
        let ca = TestCa::new().unwrap();
        let [old, new] = [(); 2].map(|()| {
            let certificate = ClientCertificate::parse(&ca.client("press").unwrap().cert_der);
            ClientIdentity::new(certificate.unwrap().identity())
        });
        assert_ne!(old.principal(), new.principal());
        for client in [old, new] {
            assert_eq!(
                client.certificate_subject().unwrap().as_str(),
                "cert-subject:CN=press"
            );
        }
    }
}
