//! URLs, dialing, TLS and WebSocket over loopback.

use std::path::Path;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tungstenite::Message;
use weida_engine::config::{Alpn, ClientTlsConfig, Diagnostics, ServerTlsConfig, testing};
use weida_net::{
    Disconnect, DisconnectKind, ServerTls, UrlError, UrlParts, UrlSyntax, WebSocketSyntax, check,
    dial,
};
use weida_testkit::{TestCa, TestCert, free_port};

const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "amqp",
    plain_port: 5672,
    tls_scheme: "amqps",
    tls_port: 5671,
    has_path: true,
    websocket: Some(WebSocketSyntax {
        subprotocol: Some("amqp"),
        default_path: "/ws",
    }),
};

#[test]
fn url_has_a_host_a_port_and_a_path() {
    for (text, normalized) in [
        ("amqp://a", "amqp://a:5672"),
        ("amqp://a/", "amqp://a:5672"),
        ("amqp://a:7/%2f", "amqp://a:7/%2F"),
        ("amqps://[::1]:99/x", "amqps://[::1]:99/x"),
        ("amqps://[::1]", "amqps://[::1]:5671"),
        ("amqp://[fe80::1%eth0]:7", "amqp://[fe80::1%eth0]:7"),
        ("amqp://My_Host.1/..", "amqp://My_Host.1:5672/.."),
        ("ws://a", "ws://a:80/ws"),
        ("wss://a/", "wss://a:443/"),
        ("wss://a:7/$hub/ws?token=secret", "wss://a:7/$hub/ws"),
    ] {
        assert_eq!(URLS.parse(text).unwrap().to_string(), normalized);
    }
    for (text, error) in [
        ("mqtt://a", UrlError::Scheme("amqp", "amqps")),
        ("amqp://", UrlError::Host),
        ("amqp://[::g]", UrlError::Host),
        ("amqp://a:1,b:2", UrlError::Port),
        ("ws://a\r\nHeader:1", UrlError::Trailing),
        ("amqp://a:0", UrlError::Port),
        ("amqp://me:se/cret@a", UrlError::Login),
        ("amqp://a?heartbeat=1", UrlError::Trailing),
        ("amqp://a/x/y", UrlError::Path),
        ("amqp://a/%ff", UrlError::Path),
        ("ws://me:se/cret@a", UrlError::Login),
        ("ws://a/x\r\nHeader:1", UrlError::Trailing),
    ] {
        assert_eq!(URLS.parse(text), Err(error), "{text}");
    }
}

#[test]
fn login_is_percent_decoded_where_it_is_encoded() {
    let mut parts = UrlParts::new("amqp://a%40b:12/?#@100%:%2F%zz%@c");
    let (user, password) = parts.take_login();
    assert_eq!(user.unwrap(), "a@b");
    assert_eq!(password.unwrap(), "12/?#@100%:/%zz%");
    assert_eq!(URLS.parse_parts(&parts), URLS.parse("amqp://c"));
}

#[tokio::test]
async fn closed_port_is_unreachable() {
    let url = URLS.parse(&format!("amqp://localhost:{}", free_port()));
    let error = dial(&url.unwrap(), None, &[]).await.unwrap_err();
    assert_eq!(error.kind, DisconnectKind::Unreachable);
}

fn server_config(certificate: &TestCert, folder: &Path) -> ServerTlsConfig {
    let (chain, key) = certificate.write_to(folder, "server").expect("writable");
    let section = testing::section(&format!("cert_file = {chain:?}\nkey_file = {key:?}"));
    section.parse(&mut Diagnostics::default()).expect("valid")
}

#[tokio::test]
async fn reloaded_certificate_is_served_after_the_commit() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let client = ClientTlsConfig {
        ca_file: Some(ca.write_to(folder.path()).unwrap().into()),
        ..ClientTlsConfig::default()
    };
    let config = server_config(&ca.server(&["other"]).unwrap(), folder.path());
    let server = ServerTls::load(&config, &[]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "amqps://localhost:{}",
        listener.local_addr().unwrap().port()
    );
    let url = URLS.parse(&url).unwrap();
    let handshake = async || {
        let accept = async { server.accept(listener.accept().await?.0).await };
        tokio::join!(dial(&url, Some(&client), &[]), accept).0
    };

    let config = server_config(&ca.server(&["localhost"]).unwrap(), folder.path());
    let prepared = server.prepare_reload(&config).unwrap();
    let error = handshake().await.unwrap_err();
    assert!(
        error.reason.contains("does not match the host name"),
        "{error}"
    );
    prepared.commit();
    handshake().await.unwrap();
}

#[test]
fn check_reports_an_expired_certificate_and_a_mismatched_key() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let certificate = TestCert {
        key_pem: ca.client("other").unwrap().key_pem,
        ..ca.expired_server("localhost").unwrap()
    };
    let config = server_config(&certificate, folder.path());
    let mut out = Diagnostics::default();
    check::server_tls(&config, &testing::section(""), &mut out);
    let report = format!("{out:?}");
    assert!(
        report.contains("E026") && report.contains("W011"),
        "{report}"
    );
}

/// Dials a server that presents `certificate` and signs with the key of `owner`. Returns the ALPN
/// name that was negotiated.
async fn handshake(
    (certificate, owner): (&TestCert, &TestCert),
    version: &'static rustls::SupportedProtocolVersion,
    client: &ClientTlsConfig,
) -> Result<Option<Vec<u8>>, Disconnect> {
    let provider = Arc::new(weida_testkit::crypto_provider());
    let key = owner.key_der.clone().try_into().expect("a DER key");
    let key = provider.key_provider.load_private_key(key).expect("usable");
    let identity = CertifiedKey::new(vec![certificate.cert_der.clone().into()], key);
    let mut server = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .expect("supported")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    server.alpn_protocols = vec![b"amqp".to_vec(), b"x-cloud".to_vec()];
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let url = URLS.parse(&format!("amqps://{address}")).expect("valid");
    let acceptor = TlsAcceptor::from(Arc::new(server));
    let accept = async { acceptor.accept(listener.accept().await?.0).await };
    let (dialed, accepted) = tokio::join!(dial(&url, Some(client), &[b"amqp"]), accept);
    dialed?;
    let accepted = accepted.expect("the client has finished");
    Ok(accepted.get_ref().1.alpn_protocol().map(<[u8]>::to_vec))
}

fn pinned(certificates: &[&TestCert]) -> ClientTlsConfig {
    let pin = |certificate: &&TestCert| HEXLOWER.encode(&Sha256::digest(&certificate.cert_der));
    ClientTlsConfig {
        pin: certificates.iter().map(pin).collect::<Vec<_>>().into(),
        ..ClientTlsConfig::default()
    }
}

#[tokio::test]
async fn pin_alone_decides_and_the_broker_must_have_the_key() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let ours = ca.expired_server("elsewhere").unwrap();
    let other = ca.server(&["127.0.0.1"]).unwrap();
    for version in [&TLS12, &TLS13] {
        let both = pinned(&[&other, &ours]);
        handshake((&ours, &ours), version, &both).await.unwrap();
        let impostor = handshake((&ours, &other), version, &both)
            .await
            .unwrap_err();
        assert!(impostor.reason.contains("does not have"), "{impostor}");

        let mut client = pinned(&[&ours]);
        client.ca_file = Some(ca.write_to(folder.path()).unwrap().into());
        let error = handshake((&other, &other), version, &client)
            .await
            .unwrap_err();
        assert!(error.reason.contains("`tls.pin`"), "{error}");
        let printed = error.to_string().rsplit('\'').nth(1).unwrap().to_owned();
        client.pin = vec![printed].into();
        handshake((&other, &other), version, &client).await.unwrap();
    }
}

#[tokio::test]
async fn certificate_in_ca_file_matches_only_itself_until_it_expires() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let [ours, other] = [(); 2].map(|()| ca.server(&["elsewhere"]).unwrap());
    let expired = ca.expired_server("elsewhere").unwrap();
    let file = folder.path().join("trusted.pem");
    std::fs::write(&file, format!("{}{}", expired.cert_pem, ours.cert_pem)).unwrap();
    let client = ClientTlsConfig {
        ca_file: Some(file.into()),
        ..ClientTlsConfig::default()
    };
    for version in [&TLS12, &TLS13] {
        handshake((&ours, &ours), version, &client).await.unwrap();
        for (server, reason) in [
            ((&ours, &other), "does not have"),
            ((&other, &other), "not trusted"),
            ((&expired, &expired), "has expired"),
        ] {
            let error = handshake(server, version, &client).await.unwrap_err();
            assert!(error.reason.contains(reason), "{error}");
            let advises_pin = error.to_string().contains("tls.pin");
            assert_eq!(advises_pin, reason == "not trusted", "{error}");
        }
    }
}

#[tokio::test]
async fn configured_alpn_name_is_offered() {
    let server = TestCa::new().unwrap().server(&["a"]).unwrap();
    for (alpn, expected) in [
        (Alpn::Off, None),
        (Alpn::Protocol, Some(&b"amqp"[..])),
        (Alpn::Name("x-cloud".into()), Some(b"x-cloud")),
    ] {
        let client = ClientTlsConfig {
            alpn,
            ..pinned(&[&server])
        };
        let negotiated = handshake((&server, &server), &TLS13, &client).await;
        assert_eq!(negotiated.unwrap().as_deref(), expected);
    }
}

#[test]
fn check_reports_an_invalid_pin() {
    let section = testing::section("url = 'amqps://a'\ntls.pin = 'AB:CD'");
    let mut out = Diagnostics::default();
    let config = section.parse(&mut out).unwrap();
    check::broker(&URLS, &config, false, &section, &mut out);
    assert!(
        out.entries()[0].message.contains("not a SHA-256"),
        "{out:?}"
    );
}

/// The server is tungstenite's. It greets first, as a NATS server does, and pings.
#[tokio::test]
async fn websocket_carries_a_byte_stream_in_both_directions() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("ws://{}/a?b=c", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (socket, _) = listener.accept().unwrap();
        let mut socket = tungstenite::accept(socket).unwrap();
        socket.write(Message::binary(&b"hello"[..])).unwrap();
        socket.send(Message::Ping("there?".into())).unwrap();
        let mut received = Vec::new();
        let mut has_pong = false;
        loop {
            match socket.read().unwrap() {
                Message::Binary(bytes) => received.extend(bytes),
                Message::Pong(bytes) => has_pong = bytes == "there?",
                _ => return has_pong,
            }
            if received.len() == 200_000 {
                socket
                    .send(Message::binary(std::mem::take(&mut received)))
                    .unwrap();
            }
        }
    });
    let mut stream = dial(&URLS.parse(&url).unwrap(), None, &[]).await.unwrap();
    let sent: Vec<u8> = (0..=250).cycle().take(200_000).collect();
    stream.write_all(&sent).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = vec![0; 5 + sent.len()];
    stream.read_exact(&mut received).await.unwrap();
    assert!(received == [b"hello", &sent[..]].concat());
    stream.shutdown().await.unwrap();
    assert!(server.join().unwrap(), "the ping was answered");
}

#[tokio::test]
async fn failed_upgrade_says_why() {
    for (response, expected) in [
        (
            "HTTP/1.1 404 Not Found\r\n\r\n",
            "HTTP 404 Not Found for the path /a",
        ),
        (
            "HTTP/1.1 101 Switching\r\n\r\n",
            "wrong Sec-WebSocket-Accept",
        ),
        ("INFO {}\r\n", "not a WebSocket server"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("ws://{}/a?token=1", listener.local_addr().unwrap());
        let url = URLS.parse(&url).unwrap();
        let respond = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let length = socket.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]);
            assert!(
                request.starts_with("GET /a?token=1 HTTP/1.1\r\n"),
                "{request}"
            );
            assert!(
                request.contains("Sec-WebSocket-Protocol: amqp\r\n"),
                "{request}"
            );
            socket.write_all(response.as_bytes()).await.unwrap();
            socket
        };
        let error = tokio::join!(dial(&url, None, &[]), respond).0.unwrap_err();
        assert!(error.to_string().ends_with(expected), "{error}");
    }
}
