//! Tests of TLS, with and without client certificates.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weida_engine::config::{ClientAuth, ServerTlsConfig};
use weida_engine::metrics::RefusedOp;
use weida_mqtt::codec::{
    ClientId, Connect, Decoded, Decoder, Encoder, Limits, Packet, QoS, ReasonCode, UserName,
    Version,
};
use weida_mqtt::config::{AuthMethod, Config, SessionExpiry, WebSocket};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, allow, config, persistent_options,
};

struct Pki {
    ca: CertifiedIssuer<'static, KeyPair>,
}

struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    pem: (String, String),
}

impl Pki {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "test anchor");
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self { ca }
    }

    fn issue(&self, common_name: &str, names: &[&str]) -> Identity {
        let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        self.sign(params)
    }

    fn sign(&self, params: CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.ca).unwrap();
        Identity {
            chain: vec![certificate.der().clone()],
            pem: (certificate.pem(), key.serialize_pem()),
            key: PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
        }
    }
}

async fn start(pki: &Pki, dir: &Path, client_auth: ClientAuth, auth: AuthMethod) -> TestServer {
    start_with(pki, dir, client_auth, auth, None).await
}

async fn start_with(
    pki: &Pki,
    dir: &Path,
    client_auth: ClientAuth,
    auth: AuthMethod,
    websocket: Option<WebSocket>,
) -> TestServer {
    let config = tls_config(pki, dir, client_auth, auth, websocket, None);
    TestServer::with_config(config).await
}

/// Returns a TLS listener configuration. `client_crl` is a certificate revocation list in PEM.
fn tls_config(
    pki: &Pki,
    dir: &Path,
    client_auth: ClientAuth,
    auth: AuthMethod,
    websocket: Option<WebSocket>,
    client_crl: Option<String>,
) -> Config {
    let server = pki.issue("server", &["localhost"]);
    let write = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        path.into()
    };
    let mut config = config();
    config.listeners[0].common.auth = vec![auth];
    config.listeners[0].options.mqtt.websocket = websocket;
    config.listeners[0].common.tls = Some(ServerTlsConfig {
        cert_file: write("server.crt", &server.pem.0),
        key_file: write("server.key", &server.pem.1),
        client_ca_file: Some(write("ca.pem", &pki.ca.pem())),
        client_crl_file: client_crl.map(|list| write("revoked.pem", &list)),
        client_auth: Some(client_auth),
    });
    config.acl = vec![
        allow("anonymous", &["#"], &["#"]),
        allow(
            "cert-subject:CN=press-*",
            &["sensors/{user}/#"],
            &["sensors/{user}/#"],
        ),
    ];
    config
}

async fn connect_tls(
    server: &TestServer,
    pki: &Pki,
    identity: Option<&Identity>,
) -> std::io::Result<TlsStream<TcpStream>> {
    connect_tls_with_alpn(server, pki, identity, b"mqtt").await
}

async fn connect_tls_with_alpn(
    server: &TestServer,
    pki: &Pki,
    identity: Option<&Identity>,
    alpn: &[u8],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut config = client_config(pki, identity, rustls::DEFAULT_VERSIONS);
    config.alpn_protocols = vec![alpn.to_vec()];
    connect_tls_with_config(server, config.into()).await
}

fn client_config(
    pki: &Pki,
    identity: Option<&Identity>,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> rustls::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(pki.ca.der().clone()).unwrap();
    let provider = Arc::new(weida_testkit::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots);
    match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder
            .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
            .unwrap(),
    }
}

async fn connect_tls_with_config(
    server: &TestServer,
    config: Arc<rustls::ClientConfig>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(server.addr).await?;
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(config).connect(name, tcp).await
}

/// Sends CONNECT and one PUBLISH, and returns the codes of CONNACK and PUBACK.
async fn connect_and_publish(
    mut tls: TlsStream<TcpStream>,
    user: Option<&str>,
    topic: &str,
) -> (Option<ReasonCode>, Option<ReasonCode>) {
    let mut connect = Connect::new(Version::V5, ClientId::parse("dev").unwrap());
    connect.user_name = user.map(|user| UserName::parse(user).unwrap());
    let mut publish = weida_mqtt::testing::message(topic, b"", QoS::AtLeastOnce);
    publish.packet_id = weida_mqtt::codec::PacketId::new(1);
    let encoder = Encoder::new(Version::V5);
    let mut out = BytesMut::new();
    encoder
        .encode(&Packet::Connect(Box::new(connect)), &mut out)
        .unwrap();
    encoder.encode(&Packet::Publish(publish), &mut out).unwrap();
    let _: std::io::Result<()> = tls.write_all(&out).await;
    let _: std::io::Result<()> = tls.flush().await;
    let mut decoder = Decoder::client(Version::V5, Limits::default());
    let mut input = BytesMut::new();
    let mut connack = None;
    let mut puback = None;
    loop {
        while let Decoded::Packet(packet) = decoder.decode(&mut input).unwrap() {
            match packet {
                Packet::Connack(packet) => connack = Some(packet.reason),
                Packet::PubAck(ack) => puback = Some(ack.reason),
                other => panic!("unexpected {other:?}"),
            }
        }
        if puback.is_some() {
            return (connack, puback);
        }
        match tls.read_buf(&mut input).await {
            Ok(0) | Err(_) => return (connack, puback),
            Ok(_) => {}
        }
    }
}

#[tokio::test]
async fn tls_without_client_certificates() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let server = start(&pki, dir.path(), ClientAuth::None, AuthMethod::Anonymous).await;
    let codes =
        connect_and_publish(connect_tls(&server, &pki, None).await.unwrap(), None, "x").await;
    assert_eq!(
        codes,
        (
            Some(ReasonCode::Success),
            Some(ReasonCode::NoMatchingSubscribers)
        )
    );
    let mut plain = Client::open(server.addr, Version::V5).await;
    plain
        .send_hex("10 0e 0004 4d515454 05 02 003c 00 0001 61")
        .await;
    let mut rest = Vec::new();
    let _: std::io::Result<usize> = plain.stream.read_to_end(&mut rest).await;
    wait_for("plain MQTT on a TLS port is refused", || {
        server
            .metrics
            .refused(
                RefusedOp::Connect,
                weida_engine::metrics::RefusedCause::NotAuthenticated,
            )
            .get()
            == 1
    })
    .await;
}

/// Browsers offer the ALPN protocol `http/1.1`.
#[tokio::test]
async fn websocket_over_tls_with_a_client_certificate() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let required = ClientAuth::Required;
    let auth = AuthMethod::ClientCert;
    let websocket = Some(WebSocket::default());
    let server = start_with(&pki, dir.path(), required, auth, websocket).await;
    let press = pki.issue("press-7", &[]);
    for (identity, code) in [
        (&press, ReasonCode::Success),
        (&pki.issue("visitor", &[]), ReasonCode::NotAuthorized),
    ] {
        let tls = connect_tls_with_alpn(&server, &pki, Some(identity), b"http/1.1")
            .await
            .unwrap();
        let mut socket = crate::listener::websocket::WebSocketClient::upgrade(tls, "mqtt").await;
        assert_eq!(socket.connect(ConnectOptions::v5("dev")).await, code);
    }
}

/// The certificate's public key identifies the principal, and ACL rules match the certificate's
/// subject. A user name is ignored.
#[tokio::test]
async fn client_certificate_authenticates_the_client() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let server = start(
        &pki,
        dir.path(),
        ClientAuth::Required,
        AuthMethod::ClientCert,
    )
    .await;
    let press = pki.issue("press-7", &["press-7.example"]);
    let dial = |identity| connect_tls(&server, &pki, Some(identity));
    let codes = connect_and_publish(dial(&press).await.unwrap(), None, "sensors/press-7/x").await;
    assert_eq!(
        codes,
        (
            Some(ReasonCode::Success),
            Some(ReasonCode::NoMatchingSubscribers)
        )
    );
    let codes = connect_and_publish(
        dial(&press).await.unwrap(),
        Some("press-7"),
        "sensors/press-8/x",
    )
    .await;
    assert_eq!(
        codes,
        (Some(ReasonCode::Success), Some(ReasonCode::NotAuthorized))
    );
    let codes = connect_and_publish(
        dial(&press).await.unwrap(),
        Some("press-8"),
        "sensors/press-8/x",
    )
    .await;
    assert_eq!(
        codes,
        (Some(ReasonCode::Success), Some(ReasonCode::NotAuthorized))
    );
    let visitor = pki.issue("visitor", &[]);
    let codes = connect_and_publish(dial(&visitor).await.unwrap(), None, "x").await;
    assert_eq!(
        codes.0,
        Some(ReasonCode::NotAuthorized),
        "authenticated, but no ACL rule matches"
    );
    let untrusted = Pki::new().issue("press-9", &[]);
    let refused = match dial(&untrusted).await {
        Err(_) => true,
        Ok(tls) => connect_and_publish(tls, None, "x").await == (None, None),
    };
    assert!(refused, "a certificate from another CA");
}

#[tokio::test]
async fn any_alpn_name_is_accepted() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let server = start(&pki, dir.path(), ClientAuth::None, AuthMethod::Anonymous).await;
    for (offered, selected) in [
        (&b"x-amzn-mqtt-ca"[..], None),
        (b"mqtt", Some(&b"mqtt"[..])),
    ] {
        let tls = connect_tls_with_alpn(&server, &pki, None, offered).await;
        let tls = tls.unwrap();
        assert_eq!(tls.get_ref().1.alpn_protocol(), selected);
        let (connack, _) = connect_and_publish(tls, None, "x").await;
        assert_eq!(connack, Some(ReasonCode::Success));
    }
}

/// Has the listener echo a large message, and returns the length of its longest encrypted record.
async fn longest_record(version: &'static rustls::SupportedProtocolVersion) -> usize {
    const PAYLOAD_BYTES: usize = 200_000;
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let server = start(&pki, dir.path(), ClientAuth::None, AuthMethod::Anonymous).await;
    let config = Arc::new(client_config(&pki, None, &[version]));
    let mut tls = connect_tls_with_config(&server, config).await.unwrap();
    let connect = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c";
    let subscribe = b"\x82\x06\0\x01\0\x01x\0";
    let payload = Vec::from_iter((0..=250).cycle().take(PAYLOAD_BYTES));
    let publish = [&b"\x30\xc3\x9a\x0c\0\x01x"[..], &payload].concat();
    tls.write_all(&[&connect[..], subscribe].concat())
        .await
        .unwrap();
    // CONNACK and SUBACK.
    tls.read_exact(&mut [0; 9]).await.unwrap();
    tls.write_all(&publish).await.unwrap();
    tls.flush().await.unwrap();

    let (mut socket, mut session) = tls.into_inner();
    let mut longest = 0;
    let mut echo = Vec::new();
    while echo.len() < publish.len() {
        let mut record = vec![0; 5];
        socket.read_exact(&mut record).await.unwrap();
        let length = usize::from(u16::from_be_bytes([record[3], record[4]]));
        longest = longest.max(length);
        record.resize(5 + length, 0);
        socket.read_exact(&mut record[5..]).await.unwrap();
        let mut rest = &record[..];
        while !rest.is_empty() {
            session.read_tls(&mut rest).unwrap();
            session.process_new_packets().unwrap();
        }
        // This ends with `WouldBlock`.
        std::io::Read::read_to_end(&mut session.reader(), &mut echo).unwrap_err();
    }
    assert!(echo == publish);
    longest
}

#[tokio::test]
async fn records_are_short_only_on_tls_1_2() {
    /// The explicit nonce and the tag of AES-GCM.
    const OVERHEAD_BYTES: usize = 8 + 16;
    assert!(longest_record(&rustls::version::TLS12).await <= 512 + OVERHEAD_BYTES);
    assert!(longest_record(&rustls::version::TLS13).await > 16_000);
}

/// wolfSSL cannot read the TLS 1.3 tickets of rustls.
#[tokio::test]
async fn only_tls_1_2_resumes_sessions_and_neither_version_needs_alpn() {
    use rustls::HandshakeKind::{Full, Resumed};
    use rustls::version::{TLS12, TLS13};
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let server = start(&pki, dir.path(), ClientAuth::None, AuthMethod::Anonymous).await;
    for (version, second) in [(&TLS12, Resumed), (&TLS13, Full)] {
        let config = Arc::new(client_config(&pki, None, &[version]));
        let mut kinds = Vec::new();
        for _ in 0..2 {
            let tls = connect_tls_with_config(&server, Arc::clone(&config))
                .await
                .unwrap();
            let session = tls.get_ref().1;
            assert_eq!(session.protocol_version(), Some(version.version));
            assert_eq!(session.alpn_protocol(), None);
            kinds.push(session.handshake_kind().unwrap());
            assert_eq!(
                connect_and_publish(tls, None, "x").await.0,
                Some(ReasonCode::Success)
            );
        }
        assert_eq!(kinds, [Full, second], "{version:?}");
    }
}

#[tokio::test]
async fn revoked_certificate_is_disconnected_and_refused() {
    use rcgen::{
        CertificateRevocationListParams, KeyIdMethod, RevocationReason, RevokedCertParams,
        SerialNumber, date_time_ymd,
    };
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let issue = |serial: u8| {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.serial_number = Some(SerialNumber::from(vec![serial]));
        params
            .distinguished_name
            .push(DnType::CommonName, format!("press-{serial}"));
        pki.sign(params)
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: SerialNumber::from(vec![1]),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(vec![7]),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: Some(RevocationReason::KeyCompromise),
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&pki.ca).unwrap().pem().unwrap();
    let required = ClientAuth::Required;
    let auth = AuthMethod::ClientCert;
    let config = tls_config(&pki, dir.path(), required, auth, None, Some(list));
    let mut before = config.clone();
    before.listeners[0]
        .common
        .tls
        .as_mut()
        .unwrap()
        .client_crl_file = None;
    let server = TestServer::with_config(before).await;
    let mut valid = log_in(&server, &pki, &issue(6), ConnectOptions::v5("valid")).await;
    let mut stolen = log_in(&server, &pki, &issue(7), ConnectOptions::v5("stolen")).await;
    server.reload(&config).await;
    assert_eq!(stolen.wait_closed().await, Some(ReasonCode::NotAuthorized));
    valid.ping().await;
    let mut codes = Vec::new();
    for serial in [6, 7] {
        codes.push(
            match connect_tls(&server, &pki, Some(&issue(serial))).await {
                Ok(tls) => connect_and_publish(tls, None, "x").await.0,
                Err(_) => None,
            },
        );
    }
    assert_eq!(codes, [Some(ReasonCode::Success), None]);
}

async fn log_in(
    server: &TestServer,
    pki: &Pki,
    identity: &Identity,
    options: ConnectOptions,
) -> Client<TlsStream<TcpStream>> {
    let tls = connect_tls(server, pki, Some(identity)).await.unwrap();
    let mut client = Client::from_stream(tls, Version::V5);
    client.handshake(options).await;
    client
}

#[tokio::test]
async fn renewed_certificate_keeps_its_session_across_a_restart() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new();
    let required = ClientAuth::Required;
    let auth = AuthMethod::ClientCert;
    let mut config = tls_config(&pki, dir.path(), required, auth, None, None);
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    for is_restored in [false, true] {
        let server = TestServer::with_disk(config.clone(), &disk).await;
        let connect = async |name| {
            log_in(
                &server,
                &pki,
                &pki.issue(name, &[]),
                persistent_options("id"),
            )
            .await
        };
        let old = connect("press-7").await;
        assert_eq!(old.session_present(), is_restored);
        assert!(connect("press-7").await.session_present());
        let refused = Some(ReasonCode::ClientIdentifierNotValid);
        assert_eq!(connect("press-8").await.connack_reason(), refused);
        drop(old);
        server.stop().await;
    }
}
