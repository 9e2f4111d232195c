//! What an admin address over TLS is asked with: whom we believe, and who we are.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The files of a client.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Proofs {
    /// CA certificates (PEM) that verify the gateway's certificate. Required for an https URL.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Client certificate (PEM) to authenticate with instead of a token.
    #[arg(long, value_name = "FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
}

impl Proofs {
    /// Speaks TLS with whoever is called `host`, with or without a port.
    pub(super) fn over(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<impl Read + Write + use<>> {
        let Some(ca_file) = &self.ca_file else {
            return Err(other("an https URL requires `--ca-file`"));
        };
        let mut roots = RootCertStore::empty();
        for anchor in certificates(ca_file)? {
            roots.add(anchor).map_err(other)?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions();
        let config = config.map_err(other)?.with_root_certificates(roots);
        let config = match self.cert_file.as_ref().zip(self.key_file.as_ref()) {
            None => config.with_no_client_auth(),
            Some((cert, key)) => {
                let private = PrivateKeyDer::from_pem_file(key);
                let private = private.map_err(|error| said(key, &error))?;
                let chain = certificates(cert)?;
                config
                    .with_client_auth_cert(chain, private)
                    .map_err(other)?
            }
        };
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let name = name.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(name.to_owned()).map_err(other)?;
        let session = ClientConnection::new(Arc::new(config), name).map_err(other)?;
        Ok(StreamOwned::new(session, stream))
    }
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    read.map_err(|error| said(path, &error))
}

fn said(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    other(format!("{}: {error}", path.display()))
}

fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::other(error)
}
