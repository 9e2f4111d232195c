//! What a TLS listener shows, and what it asks of its clients: files that are replaced now and then while connections stay.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::TlsAcceptor;

use super::config::TlsConfig;
use crate::error::TlsError;
use crate::tls;

/// The certificates of one listener, as its files were when they were read last. A clone is the same.
#[derive(Clone)]
pub struct Certificates {
    files: Arc<TlsConfig>,
    now: Arc<Mutex<Arc<ServerConfig>>>,
}

/// What the files say now. Dropped, nothing changes.
#[must_use = "the listener keeps serving the old certificates until this is applied"]
pub struct Renewed {
    now: Arc<Mutex<Arc<ServerConfig>>>,
    next: Arc<ServerConfig>,
}

impl Certificates {
    /// Reads the files. Whoever serves something else over TLS beside the listeners may use them too.
    ///
    /// # Errors
    ///
    /// [`TlsError`] when one of them is no good.
    pub fn read(files: &TlsConfig) -> Result<Self, TlsError> {
        let config = server_config(files)?;
        Ok(Self {
            files: Arc::new(files.clone()),
            now: Arc::new(Mutex::new(Arc::new(config))),
        })
    }

    /// Reads the files again.
    ///
    /// # Errors
    ///
    /// [`TlsError`] when one of them is no good; what was read before is shown as before.
    pub fn read_again(&self) -> Result<Renewed, TlsError> {
        let config = server_config(&self.files)?;
        Ok(Renewed {
            now: Arc::clone(&self.now),
            next: Arc::new(config),
        })
    }

    /// For the next client.
    #[must_use]
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&locked(&self.now)))
    }
}

impl Renewed {
    /// Shows them to whoever comes from now on; who is connected stays.
    pub fn commit(self) {
        *locked(&self.now) = self.next;
    }
}

fn locked(now: &Mutex<Arc<ServerConfig>>) -> MutexGuard<'_, Arc<ServerConfig>> {
    now.lock().unwrap_or_else(PoisonError::into_inner)
}

fn server_config(files: &TlsConfig) -> Result<ServerConfig, TlsError> {
    let provider = tls::provider();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&tls::VERSIONS)?;
    let builder = match &files.client_ca_file {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let roots = Arc::new(tls::anchors(path)?);
            let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
            if !files.require_client_cert {
                verifier = verifier.allow_unauthenticated();
            }
            if let Some(path) = &files.client_crl_file {
                verifier = verifier.with_crls(tls::revocations(path)?);
            }
            builder.with_client_cert_verifier(verifier.build()?)
        }
    };
    let chain = tls::certificates(&files.cert_file, "certificates")?;
    Ok(builder.with_single_cert(chain, tls::private_key(&files.key_file)?)?)
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Renewed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Renewed")
    }
}
