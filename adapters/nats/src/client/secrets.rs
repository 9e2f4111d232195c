//! Files of ours, read at every dial: logins, certificates, anchors. [nats 8]

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde::Deserialize;
use tracing::warn;
use zeroize::Zeroizing;

use super::config::{BrokerTls, Secret};
use crate::error::SecretError;

impl Secret {
    /// The text, without the line end of its file.
    pub(super) fn read(&self) -> Result<Zeroizing<String>, SecretError> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => {
                let unreadable = |source| SecretError::Read {
                    path: path.clone(),
                    source,
                };
                let metadata = std::fs::metadata(path).map_err(unreadable)?;
                if metadata.permissions().mode() & 0o007 != 0 {
                    return Err(SecretError::Exposed { path: path.clone() });
                }
                let text = Zeroizing::new(std::fs::read_to_string(path).map_err(unreadable)?);
                let text = text.strip_suffix('\n').unwrap_or(&text);
                Ok(Zeroizing::new(
                    text.strip_suffix('\r').unwrap_or(text).to_owned(),
                ))
            }
        }
    }
}

/// Says when a user token ends within the day; afterwards the server refuses us.
pub(super) fn warn_of_end(broker: &str, credentials: &str) {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs());
    if let Some(ends) = expiry(credentials)
        && ends < now.saturating_add(24 * 3600)
    {
        let left_secs = ends.saturating_sub(now);
        warn!(
            broker,
            left_secs, "user JWT in the credentials file expires soon"
        );
    }
}

/// When the user token of a credentials file ends, in seconds since 1970. Read for a warning, proved by nobody here.
fn expiry(credentials: &str) -> Option<u64> {
    #[derive(Deserialize)]
    struct Claims {
        exp: Option<u64>,
    }
    let token = credentials.lines().find(|line| line.starts_with("eyJ"))?;
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.trim().split('.').nth(1)?);
    serde_json::from_slice::<Claims>(&claims.ok()?).ok()?.exp
}

/// TLS 1.2 and 1.3 with the anchors of the file or of the system.
pub(super) fn client_config(tls: &BrokerTls) -> Result<ClientConfig, SecretError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
    let mut roots = RootCertStore::empty();
    match &tls.ca_file {
        Some(path) => {
            for anchor in certificates(path, "CA certificates")? {
                roots.add(anchor)?;
            }
        }
        None => {
            // Some of the system's may be odd; whoever needs one of those names a file.
            let (_added, _ignored) =
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)?;
    let builder = match &tls.server_name {
        None => builder.with_root_certificates(roots),
        Some(name) => {
            let name = ServerName::try_from(name.to_string()).map_err(|_| {
                rustls::Error::General("tls.server_name is not a valid host name".to_owned())
            })?;
            let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
            let verifier = Arc::new(Named {
                name,
                verifier: verifier.build()?,
            });
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        }
    };
    let config = match (&tls.cert_file, &tls.key_file) {
        (Some(chain), Some(key)) => {
            let chain = certificates(chain, "certificates")?;
            let key = PrivateKeyDer::from_pem_file(key).map_err(|source| SecretError::Pem {
                path: key.clone(),
                what: "a private key",
                source,
            })?;
            builder.with_client_auth_cert(chain, key)?
        }
        _ => builder.with_no_client_auth(),
    };
    Ok(config)
}

fn certificates(
    path: &Path,
    what: &'static str,
) -> Result<Vec<CertificateDer<'static>>, SecretError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let path = path.to_owned();
    match read {
        Ok(found) if found.is_empty() => Err(SecretError::Empty { path, what }),
        Ok(found) => Ok(found),
        Err(source) => Err(SecretError::Pem { path, what, source }),
    }
}

/// Verifies a certificate as always, under the name that the configuration gives.
#[derive(Debug)]
struct Named {
    name: ServerName<'static>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Named {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let name = &self.name;
        self.verifier
            .verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;

    use super::*;

    #[test]
    fn nats_8_a_secret_is_read_each_time_and_not_from_a_public_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let secret = Secret::File(path.clone());
        assert!(matches!(secret.read(), Err(SecretError::Read { .. })));
        for text in ["first", "second"] {
            std::fs::write(&path, format!("{text}\n")).unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
            assert_eq!(&**secret.read().unwrap(), text);
        }
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(secret.read(), Err(SecretError::Exposed { .. })));
    }

    #[test]
    fn nats_8_the_end_of_a_token_is_known_before_the_server_says_so() {
        let claims = BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"U","exp":1900000000}"#);
        let file = format!("-----BEGIN NATS USER JWT-----\neyJh.{claims}.x\n------END\n");
        assert_eq!(expiry(&file), Some(1_900_000_000));
        assert_eq!(expiry("eyJh.!.x"), None);
        assert_eq!(expiry(""), None);
    }
}
