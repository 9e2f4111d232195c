//! A TLS listener and its clients. The second tier includes this file too.

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio_rustls::TlsConnector;
use weida_engine::config::ServerTlsConfig;

use super::{ServerTls, TlsClient};

pub(crate) const SERIAL: u64 = 7;

/// A listener whose CA has issued both its own certificate and those of its clients.
pub(crate) struct Fixture {
    pub(crate) ca: CertifiedIssuer<'static, KeyPair>,
    pub(crate) config: ServerTlsConfig,
    pub(crate) server: ServerTls,
    pub(crate) folder: TempDir,
}

pub(crate) fn new_ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = new_ca();
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let write = |name: &str, pem: String| {
            fs::write(folder.path().join(name), pem).unwrap();
            folder.path().join(name).into()
        };
        let config = ServerTlsConfig {
            cert_file: write("server.crt", params.signed_by(&key, &ca).unwrap().pem()),
            key_file: write("server.key", key.serialize_pem()),
            client_ca_file: Some(write("ca.crt", ca.pem())),
            client_crl_file: None,
            client_auth: None,
        };
        let server = ServerTls::load(&config, &[]).unwrap();
        Self {
            ca,
            config,
            server,
            folder,
        }
    }

    /// Returns a TLS 1.2 client that remembers tickets, with a certificate that lasts `lifetime`.
    pub(crate) fn client(&self, serial: u64, lifetime: Duration) -> TlsConnector {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.serial_number = Some(serial.into());
        params.not_after = (SystemTime::now() + lifetime).into();
        let chain = vec![params.signed_by(&key, &self.ca).unwrap().der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.der().clone()).unwrap();
        let config = ClientConfig::builder_with_provider(weida_testkit::crypto_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS12])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key.serialize_der().try_into().unwrap());
        Arc::new(config.unwrap()).into()
    }

    /// Returns the accepted client, and whether it has resumed a session.
    pub(crate) async fn connect(&self, client: &TlsConnector) -> io::Result<(TlsClient, bool)> {
        let (near, far) = duplex(64 << 10);
        let connect = async {
            let name = "localhost".try_into().unwrap();
            // The tickets precede this byte.
            client.connect(name, far).await?.read_u8().await
        };
        let accept = async {
            let (mut stream, client) = self.server.accept(near).await?;
            stream.write_u8(0).await?;
            let kind = stream.session().handshake_kind();
            Ok((client, kind == Some(HandshakeKind::Resumed)))
        };
        tokio::join!(accept, connect).0
    }

    pub(crate) fn reload(&self) {
        self.server.prepare_reload(&self.config).unwrap().commit();
    }
}
