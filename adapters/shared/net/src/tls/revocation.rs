//! Reads certificate revocation lists (RFC 5280 §5), and selects those that are in effect.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::Path;
use std::time::SystemTime;

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::{CertRevocationList, EndEntityCert, OwnedCertRevocationList};

use super::{TlsError, provider, read_pem};
use crate::certificate::{ListFields, names_as_issuer, serial_number};

/// The reason why a revocation list cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UnusableList {
    /// The list has no `version` field.
    #[error("it is of version 1")]
    Version1,
    /// No supported algorithm has made the signature.
    #[error("its signature algorithm is not supported")]
    Algorithm,
    /// The client CA with the name of the list's issuer has another key.
    #[error("it is not signed by the client CA of that name")]
    Signature,
    /// The list is malformed, or is a delta or indirect list.
    #[error("it is malformed or of an unsupported kind ({0})")]
    Other(webpki::Error),
}

impl UnusableList {
    /// Returns how to replace the list in `path`.
    pub(crate) fn remedy(&self, path: &Path) -> String {
        let command = format!("`openssl ca -gencrl -md sha256 -out {}`", path.display());
        match self {
            Self::Version1 => format!(
                "add `crlnumber = crlnumber` to the CA's section of its OpenSSL configuration, and \
                 run `echo 01 > crlnumber` and {command}"
            ),
            Self::Algorithm | Self::Signature | Self::Other(_) => {
                format!("have the CA write a complete list, with {command}")
            }
        }
    }
}

/// The newest list of each issuer and scope in a file.
#[derive(Debug)]
pub(crate) struct RevocationLists {
    /// Newest first, because rustls takes the first list that covers a certificate.
    pub(crate) encoded: Vec<CertificateRevocationListDer<'static>>,
    parsed: Vec<CertRevocationList<'static>>,
}

impl RevocationLists {
    /// Reads a PEM file. A list that names one of `authorities` as its issuer must have its signature.
    pub(crate) fn read(path: &Path, authorities: &[CertificateDer<'_>]) -> Result<Self, TlsError> {
        let unusable = |problem| TlsError::RevocationList {
            path: path.into(),
            problem,
        };
        let all = read_pem::<CertificateRevocationListDer<'_>>(path, "revocation list")?;
        let mut lists = Vec::new();
        // Of two lists that are equally new, the one that was appended counts.
        for der in all.iter().rev() {
            let malformed = || unusable(UnusableList::Other(webpki::Error::BadDer));
            lists.push((ListFields::of(der).ok_or_else(malformed)?, der));
        }
        lists.sort_by_key(|(list, _)| Reverse((list.this_update, list.number.len(), list.number)));
        let mut scopes = HashSet::new();
        lists.retain(|(list, _)| scopes.insert((list.issuer, list.distribution_point)));
        let mut selected = Self {
            encoded: Vec::new(),
            parsed: Vec::new(),
        };
        for (list, der) in lists {
            if !list.has_version {
                return Err(unusable(UnusableList::Version1));
            }
            let parsed = OwnedCertRevocationList::from_der(der);
            let parsed = parsed.map_err(|error| unusable(UnusableList::Other(error)))?;
            check_signature(&list, authorities).map_err(unusable)?;
            selected.parsed.push(parsed.into());
            selected.encoded.push(der.clone());
        }
        Ok(selected)
    }

    /// Removes the revoked CAs from `authorities`, and all CAs below them.
    pub(crate) fn remove_revoked(&self, authorities: &mut Vec<CertificateDer<'_>>) {
        // Nothing revokes a root. Its serial number can equal that of a certificate that it issued.
        let is_root = |authority: &CertificateDer<'_>| names_as_issuer(authority, authority);
        let listed = authorities.extract_if(.., |ca| !is_root(ca) && self.revokes(ca));
        let mut revoked = Vec::from_iter(listed);
        while let Some(issuer) = revoked.pop() {
            let below =
                authorities.extract_if(.., |ca| !is_root(ca) && names_as_issuer(ca, &issuer));
            revoked.extend(below);
        }
    }

    /// Returns whether a list of its issuer has the serial number of `certificate`.
    fn revokes(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some((issuer, serial)) = serial_number(certificate) else {
            return false;
        };
        let mut lists = self.parsed.iter().filter(|list| list.issuer() == issuer);
        lists.any(|list| matches!(list.find_serial(serial), Ok(Some(_))))
    }

    /// Returns when the first of the lists is due to be replaced.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        let lists = self.encoded.iter().filter_map(|der| ListFields::of(der));
        lists.filter_map(|list| list.next_update).min()
    }
}

/// Finds a bad signature now, which would otherwise fail the handshake of each client.
fn check_signature(
    list: &ListFields<'_>,
    authorities: &[CertificateDer<'_>],
) -> Result<(), UnusableList> {
    let supported = provider().signature_verification_algorithms.all.iter();
    let algorithms = supported.filter(|algorithm| *algorithm.signature_alg_id() == *list.algorithm);
    let algorithms = Vec::from_iter(algorithms);
    if algorithms.is_empty() {
        return Err(UnusableList::Algorithm);
    }
    let issuers = authorities.iter().flat_map(EndEntityCert::try_from);
    let issuers = Vec::from_iter(issuers.filter(|authority| authority.subject() == list.issuer));
    let has_signed = |issuer: &EndEntityCert<'_>| {
        let mut algorithms = algorithms.iter();
        algorithms.any(|algorithm| {
            issuer
                .verify_signature(**algorithm, list.signed, list.signature)
                .is_ok()
        })
    };
    // Only the clients may have the certificate of an intermediate CA.
    if issuers.is_empty() || issuers.iter().any(has_signed) {
        Ok(())
    } else {
        Err(UnusableList::Signature)
    }
}

/// Returns when the first revocation list in effect expires, or `None` if the file is unusable.
#[must_use]
pub fn revocation_list_expiry(path: &Path) -> Option<SystemTime> {
    RevocationLists::read(path, &[]).ok()?.expiry()
}
