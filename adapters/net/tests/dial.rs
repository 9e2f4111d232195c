//! URLs, dialing and TLS over loopback.

use std::path::Path;

use tokio::net::TcpListener;
use weida_bridge::config::{ClientTlsConfig, Diagnostics, ServerTlsConfig, testing};
use weida_net::{DisconnectKind, ServerTls, UrlError, UrlSyntax, check, dial};
use weida_testkit::{TestCa, TestCert, free_port};

const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "amqp",
    plain_port: 5672,
    tls_scheme: "amqps",
    tls_port: 5671,
    has_path: true,
};

#[test]
fn url_has_a_host_a_port_and_a_path() {
    for (text, normalized) in [
        ("amqp://a", "amqp://a:5672"),
        ("amqp://a/", "amqp://a:5672"),
        ("amqp://a:7/%2f", "amqp://a:7/%2F"),
        ("amqps://[::1]:99/x", "amqps://[::1]:99/x"),
        ("amqps://[::1]", "amqps://[::1]:5671"),
    ] {
        assert_eq!(URLS.parse(text).unwrap().to_string(), normalized);
    }
    for (text, error) in [
        ("mqtt://a", UrlError::Scheme("amqp", "amqps")),
        ("amqp://", UrlError::Host),
        ("amqp://a:0", UrlError::Port),
        ("amqp://me:se/cret@a", UrlError::Login),
        ("amqp://a?heartbeat=1", UrlError::Trailing),
        ("amqp://a/x/y", UrlError::Path),
        ("amqp://a/%ff", UrlError::Path),
    ] {
        assert_eq!(URLS.parse(text), Err(error), "{text}");
    }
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
    let (folder, ca) = (tempfile::tempdir().unwrap(), TestCa::new().unwrap());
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
        let accept = async { server.acceptor().accept(listener.accept().await?.0).await };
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
    let (folder, ca) = (tempfile::tempdir().unwrap(), TestCa::new().unwrap());
    let certificate = TestCert {
        key_pem: ca.client("other").unwrap().key_pem,
        ..ca.expired_server("localhost").unwrap()
    };
    let config = server_config(&certificate, folder.path());
    let mut out = Diagnostics::default();
    check::server_tls(&config, &testing::section(""), &mut out);
    let report = format!("{out:?}");
    assert!(
        report.contains("E026") && report.contains("E027"),
        "{report}"
    );
}
