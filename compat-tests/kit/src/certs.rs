//! A certificate authority that issues server and client certificates for tests.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

/// Returns the cryptography for a test's own TLS client or server.
#[must_use]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// A self-signed certificate authority.
#[derive(Debug)]
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    der: Vec<u8>,
}

/// A certificate and its key, signed by a [`TestCa`].
#[derive(Clone)]
pub struct TestCert {
    /// The certificate in PEM format.
    pub cert_pem: String,
    /// The PKCS #8 key in PEM format.
    pub key_pem: String,
    /// The certificate in DER format.
    pub cert_der: Vec<u8>,
    /// The PKCS #8 key in DER format.
    pub key_der: Vec<u8>,
}

impl TestCa {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    ///
    /// Fails if the key or certificate cannot be generated.
    pub fn new() -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::new(Vec::new())?;
        params
            .distinguished_name
            .push(DnType::CommonName, "test authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let cert = params.self_signed(&key)?;
        let pem = cert.pem();
        let der = cert.der().to_vec();
        Ok(Self {
            issuer: Issuer::new(params, key),
            pem,
            der,
        })
    }

    /// Issues a server certificate for these DNS names or IP addresses.
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid.
    pub fn server(&self, names: &[&str]) -> Result<TestCert, rcgen::Error> {
        self.issue(
            names,
            names.first().copied().unwrap_or("server"),
            ExtendedKeyUsagePurpose::ServerAuth,
            false,
        )
    }

    /// Issues a server certificate that has already expired.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid.
    pub fn expired_server(&self, name: &str) -> Result<TestCert, rcgen::Error> {
        self.issue(&[name], name, ExtendedKeyUsagePurpose::ServerAuth, true)
    }

    /// Issues a client certificate with this common name.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be generated.
    pub fn client(&self, name: &str) -> Result<TestCert, rcgen::Error> {
        self.issue(&[], name, ExtendedKeyUsagePurpose::ClientAuth, false)
    }

    /// Returns the CA certificate in PEM format.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the CA certificate in DER format.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Writes `ca.pem` into `dir` and returns its path.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn write_to(&self, dir: &Path) -> io::Result<PathBuf> {
        let path = dir.join("ca.pem");
        fs::write(&path, &self.pem)?;
        Ok(path)
    }

    fn issue(
        &self,
        names: &[&str],
        common_name: &str,
        usage: ExtendedKeyUsagePurpose,
        is_expired: bool,
    ) -> Result<TestCert, rcgen::Error> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names)?;
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.extended_key_usages = vec![usage];
        if is_expired {
            params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        }
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;
        Ok(TestCert {
            cert_pem: cert.pem(),
            key_pem: key.serialize_pem(),
            cert_der: cert.der().to_vec(),
            key_der: key.serialize_der(),
        })
    }
}

impl TestCert {
    /// Writes `NAME.pem` and `NAME.key` (mode 0600) into `dir` and returns their paths.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written.
    pub fn write_to(&self, dir: &Path, name: &str) -> io::Result<(PathBuf, PathBuf)> {
        let cert = dir.join(format!("{name}.pem"));
        let key = dir.join(format!("{name}.key"));
        fs::write(&cert, &self.cert_pem)?;
        let mut private = fs::OpenOptions::new();
        private.write(true).create(true).truncate(true).mode(0o600);
        private.open(&key)?.write_all(self.key_pem.as_bytes())?;
        Ok((cert, key))
    }
}

impl std::fmt::Debug for TestCert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCert")
            .field("cert_bytes", &self.cert_der.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_written_and_differ() {
        let ca = TestCa::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let server = ca.server(&["localhost", "127.0.0.1"]).unwrap();
        let client = ca.client("sensor-7").unwrap();
        assert_ne!(server.key_der, client.key_der);
        let (cert, key) = server.write_to(dir.path(), "server").unwrap();
        assert!(
            fs::read_to_string(cert)
                .unwrap()
                .starts_with("-----BEGIN CERTIFICATE-----")
        );
        assert!(
            fs::read_to_string(key)
                .unwrap()
                .starts_with("-----BEGIN PRIVATE KEY-----")
        );
        assert_eq!(
            fs::read_to_string(ca.write_to(dir.path()).unwrap()).unwrap(),
            ca.pem()
        );
        // The client certificate contains the common name, and the server certificate the IP
        // address.
        let contains =
            |der: &[u8], part: &[u8]| der.windows(part.len()).any(|window| window == part);
        assert!(
            contains(&client.cert_der, b"sensor-7") && contains(&server.cert_der, &[127, 0, 0, 1])
        );
        assert!(!format!("{server:?}").contains("PRIVATE"));
    }
}
