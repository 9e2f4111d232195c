//! Verifies the certificates of a listener's clients.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use weida_engine::config::{ClientAuth, ServerTlsConfig};

use super::revocation::RevocationLists;
use super::{TlsError, provider, read_certificates};

/// Builds the verifier of a listener. Also returns a digest of everything that decides whom it
/// trusts.
pub(crate) fn client_verifier(
    config: &ServerTlsConfig,
) -> Result<(Arc<dyn ClientCertVerifier>, [u8; 32]), TlsError> {
    let mut trust = Sha256::new();
    let authorities = match (config.client_auth(), &config.client_ca_file) {
        (ClientAuth::None, _) | (_, None) => {
            return Ok((
                WebPkiClientVerifier::no_client_auth(),
                trust.finalize().into(),
            ));
        }
        (_, Some(path)) => read_certificates(path)?,
    };
    let lists = config.client_crl_file.as_deref();
    let lists = lists.map(|path| RevocationLists::read(path, &authorities));
    let lists = lists.transpose()?;
    authorities.iter().for_each(|ca| trust.update(ca));
    let mut anchors = authorities.clone();
    if let Some(lists) = &lists {
        // A chain ends at the first CA of the file, whose own revocation rustls does not check.
        lists.remove_revoked(&mut anchors);
    }
    let is_all_revoked = anchors.is_empty();
    if is_all_revoked {
        // rustls builds no verifier without a CA, and after an error the old one would stay in use.
        anchors = authorities;
    }
    let mut roots = RootCertStore::empty();
    for anchor in anchors {
        roots.add(anchor)?;
    }
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if config.client_auth() == ClientAuth::Optional {
        trust.update("optional");
        builder = builder.allow_unauthenticated();
    }
    let Some(lists) = lists else {
        return Ok((builder.build()?, trust.finalize().into()));
    };
    lists.encoded.iter().for_each(|list| trust.update(list));
    let builder = builder.with_crls(lists.encoded);
    let verifier = RevocationVerifier {
        leaf: builder.clone().only_check_end_entity_revocation().build()?,
        chain: builder.allow_unknown_revocation_status().build()?,
        is_all_revoked,
    };
    Ok((Arc::new(verifier), trust.finalize().into()))
}

/// A verifier that requires the revocation list of a client's issuer, and applies the other lists of
/// its chain if they are present. rustls alone requires either all lists or none.
#[derive(Debug)]
struct RevocationVerifier {
    leaf: Arc<dyn ClientCertVerifier>,
    chain: Arc<dyn ClientCertVerifier>,
    /// Whether every CA of the listener is revoked.
    is_all_revoked: bool,
}

impl ClientCertVerifier for RevocationVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.is_all_revoked {
            return Err(CertificateError::Revoked.into());
        }
        if !intermediates.is_empty() {
            self.chain.verify_client_cert(leaf, intermediates, now)?;
        }
        self.leaf.verify_client_cert(leaf, intermediates, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.leaf.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.leaf.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.leaf
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.leaf
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.leaf.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
        DnType, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };

    use super::*;
    use crate::tls::UnusableList;

    type Authority = CertifiedIssuer<'static, KeyPair>;

    const ROOT: u64 = 1;
    const DEVICE: u64 = 7;
    const INTERMEDIATE: u64 = 2;

    fn authority(name: &str, parent: Option<&Authority>) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let Some(parent) = parent else {
            params.serial_number = Some(ROOT.into());
            return CertifiedIssuer::self_signed(params, key).unwrap();
        };
        params.serial_number = Some(INTERMEDIATE.into());
        CertifiedIssuer::signed_by(params, key, parent).unwrap()
    }

    fn list(issuer: &Authority, year: i32, number: u64, revoked: &[u64]) -> String {
        let entry = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date_time_ymd(year, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(year, 1, 1),
            next_update: date_time_ymd(year, 2, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(issuer).unwrap().pem().unwrap()
    }

    fn verifier(
        authorities: &[&Authority],
        lists: &[&str],
    ) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| {
            fs::write(folder.path().join(name), text).unwrap();
            folder.path().join(name).into()
        };
        let config = ServerTlsConfig {
            cert_file: write("unused.crt", String::new()),
            key_file: write("unused.key", String::new()),
            client_ca_file: Some(write(
                "ca.crt",
                authorities.iter().map(|ca| ca.pem()).collect(),
            )),
            client_crl_file: Some(write("ca.crl", lists.concat())),
            client_auth: None,
        };
        Ok(client_verifier(&config)?.0)
    }

    /// Verifies a device of `issuer`, and returns why it is refused.
    fn refusal(
        verifier: &dyn ClientCertVerifier,
        issuer: &Authority,
        sent: &[CertificateDer<'_>],
    ) -> Option<CertificateError> {
        let mut params = CertificateParams::default();
        params.serial_number = Some(DEVICE.into());
        let device = params
            .signed_by(&KeyPair::generate().unwrap(), issuer)
            .unwrap();
        match verifier.verify_client_cert(device.der(), sent, UnixTime::now()) {
            Ok(_) => None,
            Err(Error::InvalidCertificate(error)) => Some(error),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn newest_list_of_an_issuer_counts_wherever_it_is_in_the_file() {
        let root = authority("root", None);
        // The later date decides, and then the higher number.
        for (older, newer) in [((2020, 9), (2021, 1)), ((2020, 9), (2020, 256))] {
            let older = list(&root, older.0, older.1, &[]);
            let newer = list(&root, newer.0, newer.1, &[DEVICE]);
            for lists in [[&*older, &*newer], [&*newer, &*older]] {
                let verifier = verifier(&[&root], &lists).unwrap();
                assert_eq!(
                    refusal(&*verifier, &root, &[]),
                    Some(CertificateError::Revoked)
                );
            }
        }
    }

    #[test]
    fn device_needs_only_its_issuers_list_but_the_root_can_revoke_that_issuer() {
        use CertificateError::{Revoked, UnknownIssuer, UnknownRevocationStatus};

        let root = authority("root", None);
        let issuer = authority("devices", Some(&root));
        let own = &*list(&issuer, 2020, 1, &[]);
        let of_root = &*list(&root, 2020, 1, &[]);
        let revoking = &*list(&root, 2020, 1, &[INTERMEDIATE]);
        let sent = [issuer.der().clone()];
        for (authorities, lists, sent, expected) in [
            (&[&root][..], &[own][..], &sent[..], None),
            (&[&root], &[own, of_root], &sent, None),
            (&[&root], &[of_root], &sent, Some(UnknownRevocationStatus)),
            (&[&root], &[own, revoking], &sent, Some(Revoked)),
            (&[&root, &issuer], &[own, of_root], &[], None),
            (&[&root, &issuer], &[own, revoking], &sent, Some(Revoked)),
            (
                &[&root, &issuer],
                &[own, revoking],
                &[],
                Some(UnknownIssuer),
            ),
        ] {
            let verifier = verifier(authorities, lists).unwrap();
            assert_eq!(refusal(&*verifier, &issuer, sent), expected);
        }
    }

    #[test]
    fn revocation_covers_every_ca_below_but_never_a_root() {
        use CertificateError::{Revoked, UnknownIssuer};

        let root = authority("root", None);
        let region = authority("region", Some(&root));
        let plant = authority("plant", Some(&region));
        let line = authority("line", Some(&plant));
        let of_root = list(&root, 2020, 1, &[ROOT, INTERMEDIATE]);
        let of_line = list(&line, 2020, 1, &[]);
        let of_region = list(&region, 2020, 1, &[]);
        let lists = [&*of_root, &*of_region, &*of_line];
        let all = verifier(&[&line, &plant, &region, &root], &lists).unwrap();
        assert_eq!(refusal(&*all, &line, &[]), Some(UnknownIssuer));
        assert_eq!(refusal(&*all, &root, &[]), None);
        let only_revoked = verifier(&[&region], &lists).unwrap();
        assert_eq!(refusal(&*only_revoked, &region, &[]), Some(Revoked));
    }

    #[test]
    fn list_that_would_refuse_every_client_is_an_error() {
        let root = authority("root", None);
        let problem = |list: &str| match verifier(&[&root], &[list]) {
            Err(TlsError::RevocationList { problem, .. }) => problem,
            other => panic!("{other:?}"),
        };
        let of_namesake = list(&authority("root", None), 2020, 1, &[]);
        assert!(matches!(problem(&of_namesake), UnusableList::Signature));
        let version_1 = include_str!("../../tests/lists/version-1.pem");
        assert!(matches!(problem(version_1), UnusableList::Version1));
        let sha_1 = include_str!("../../tests/lists/sha-1.pem");
        assert!(matches!(problem(sha_1), UnusableList::Algorithm));
    }
}
