use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa,
    KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::ClientConfig;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::*;

const SERIAL: u64 = 7;
const YEAR: Duration = Duration::from_hours(365 * 24);

/// A listener whose CA has issued both its own certificate and those of its clients.
struct Fixture {
    ca: CertifiedIssuer<'static, KeyPair>,
    config: ServerTlsConfig,
    server: ServerTls,
    folder: TempDir,
}

fn new_ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

impl Fixture {
    fn new() -> Self {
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

    /// Returns a client that remembers session tickets, with a certificate that lasts `lifetime`.
    fn client(&self, serial: u64, lifetime: Duration) -> TlsConnector {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.serial_number = Some(serial.into());
        params.not_after = (SystemTime::now() + lifetime).into();
        let chain = vec![params.signed_by(&key, &self.ca).unwrap().der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.der().clone()).unwrap();
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key.serialize_der().try_into().unwrap());
        Arc::new(config.unwrap()).into()
    }

    /// Returns the accepted client, and whether it has resumed a session.
    async fn connect(&self, client: &TlsConnector) -> io::Result<(TlsClient, bool)> {
        let (near, far) = duplex(64 << 10);
        let connect = async {
            let name = "localhost".try_into().unwrap();
            // The tickets precede this byte.
            client.connect(name, far).await?.read_u8().await
        };
        let accept = async {
            let (mut stream, client) = self.server.accept(near).await?;
            stream.write_u8(0).await?;
            let kind = stream.get_ref().1.handshake_kind();
            Ok((client, kind == Some(HandshakeKind::Resumed)))
        };
        tokio::join!(accept, connect).0
    }

    fn reload(&self) {
        self.server.prepare_reload(&self.config).unwrap().commit();
    }
}

#[tokio::test]
async fn expired_certificate_ends_its_connection_and_cannot_resume() {
    let fixture = Fixture::new();
    let connector = fixture.client(SERIAL, Duration::from_secs(2));
    fixture.connect(&connector).await.unwrap();
    let (client, is_resumed) = fixture.connect(&connector).await.unwrap();
    assert!(is_resumed);
    let rejected = timeout(Duration::from_secs(20), client.rejected()).await;
    assert_eq!(rejected, Ok(CertificateRejected::Expired));
    let error = fixture.connect(&connector).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
}

#[tokio::test(start_paused = true)]
async fn reload_rejects_only_the_clients_that_it_no_longer_trusts() {
    let mut fixture = Fixture::new();
    let thief = fixture.client(SERIAL, YEAR);
    let other = fixture.client(8, YEAR);
    let (stolen, _) = fixture.connect(&thief).await.unwrap();
    let (bystander, _) = fixture.connect(&other).await.unwrap();
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SERIAL.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let path = fixture.folder.path().join("ca.crl");
    fs::write(&path, list.signed_by(&fixture.ca).unwrap().pem().unwrap()).unwrap();
    fixture.config.client_crl_file = Some(path.into());
    let wait = CLOCK_CHECK_INTERVAL / 2;
    let (rejected, ()) = tokio::join!(timeout(wait, stolen.rejected()), async { fixture.reload() });
    assert_eq!(rejected, Ok(CertificateRejected::Revoked));
    assert!(fixture.connect(&thief).await.is_err());
    assert!(timeout(wait * 10, bystander.rejected()).await.is_err());

    fs::write(fixture.folder.path().join("ca.crt"), new_ca().pem()).unwrap();
    fixture.reload();
    let rejected = timeout(wait, bystander.rejected()).await;
    assert_eq!(rejected, Ok(CertificateRejected::Untrusted));
}
