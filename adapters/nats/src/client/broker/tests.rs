//! Tests of the choice of a server's address, and of the servers that a greeting announces.

use std::io;

use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::config::{Diagnostics, testing};
use weida_engine::metrics::MetricsScope;
use weida_net::DisconnectKind;
use weida_testkit::{SilentPort, TIMEOUT, TestCa};

use super::*;
use crate::client::{Connection, LibraryConnection};

/// A server that accepts any login over TLS.
struct Server {
    port: u16,
    _task: JoinSet<()>,
}

impl Server {
    /// Starts a server with a certificate for `name`, whose greeting announces the port `other`.
    async fn start(ca: &TestCa, name: &str, other: Option<u16>, is_tls_first: bool) -> Self {
        let certificate = ca.server(&[name]).unwrap();
        let key = PrivateKeyDer::try_from(certificate.key_der).unwrap();
        let config = ServerConfig::builder_with_provider(weida_testkit::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.cert_der.into()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let urls = Vec::from_iter(other.map(|port| format!("127.0.0.1:{port}")));
        let info = json!({
            "server_id": "S",
            "headers": true,
            "tls_required": true,
            "max_payload": 1024,
            "connect_urls": urls,
        });
        let greeting = format!("INFO {info}\r\n");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                drop(serve(socket, &acceptor, &greeting, is_tls_first).await);
            }
        });
        Self { port, _task: task }
    }
}

async fn serve(
    mut socket: TcpStream,
    acceptor: &TlsAcceptor,
    greeting: &str,
    is_tls_first: bool,
) -> io::Result<()> {
    if !is_tls_first {
        socket.write_all(greeting.as_bytes()).await?;
    }
    let (reader, mut writer) = tokio::io::split(acceptor.accept(socket).await?);
    if is_tls_first {
        writer.write_all(greeting.as_bytes()).await?;
    }
    let mut lines = BufReader::new(reader).lines();
    let mut echo = String::new();
    while let Some(line) = lines.next_line().await? {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["PING"] => writer.write_all(b"PONG\r\n").await?,
            ["SUB", subject, id] => echo = format!("MSG {subject} {id} 0\r\n\r\n"),
            ["PUB", ..] => writer.write_all(echo.as_bytes()).await?,
            _ => {}
        }
    }
    Ok(())
}

fn broker(keys: &str) -> Broker {
    let section = testing::section(&format!("connect_timeout = '60s'\n{keys}"));
    let out = &mut Diagnostics::default();
    let mut reader = section.reader();
    let common = reader.read(out).unwrap();
    let options = reader.read(out).unwrap();
    Broker::new(&"n".into(), &common, &options).unwrap()
}

fn metrics() -> Arc<BrokerMetrics> {
    let metrics = BrokerMetrics::new(&MetricsScope::default(), BrokerStatus::default());
    Arc::new(metrics)
}

/// Connects to `localhost`, and then to the server at 127.0.0.1 that it announces, whose
/// certificate is for `name`.
async fn log_in_at_announced_server<C: Connect>(
    name: &str,
    is_tls_first: bool,
) -> Result<(), DisconnectKind> {
    let ca = TestCa::new().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let ca_file = ca.write_to(folder.path()).unwrap();
    let announced = Server::start(&ca, name, None, is_tls_first).await;
    let configured = Server::start(&ca, "localhost", Some(announced.port), is_tls_first).await;
    let broker = broker(&format!(
        "url = 'tls://localhost:{}'\ntoken = 'secret'\n\
         tls.ca_file = {ca_file:?}\nnats.tls_first = {is_tls_first}",
        configured.port
    ));
    let metrics = metrics();

    let first = Box::pin(broker.connect::<C>(&broker.urls[0], &metrics)).await;
    assert_eq!(first.err().map(|error| error.to_string()), None);
    let second = Box::pin(broker.connect::<C>(&broker.pool.urls()[1], &metrics)).await;
    second.map(drop).map_err(|error| {
        let text = error.to_string();
        assert!(
            text.contains("announced") && !text.contains("tls.pin"),
            "{text}"
        );
        error.kind
    })
}

#[tokio::test]
async fn server_announced_outside_tls_needs_a_certificate_for_the_configured_name() {
    for (name, is_tls_first, expected) in [
        ("127.0.0.1", false, Err(DisconnectKind::Tls)),
        ("localhost", false, Ok(())),
        ("127.0.0.1", true, Ok(())),
    ] {
        let results = [
            log_in_at_announced_server::<Connection>(name, is_tls_first).await,
            log_in_at_announced_server::<LibraryConnection>(name, is_tls_first).await,
        ];
        assert_eq!(results, [expected; 2], "{name}, tls_first: {is_tls_first}");
    }
}

/// Connects with a `nats://` URL to a server that requires TLS, and whose CA is unknown.
async fn log_in_with_plain_url<C: Connect>() -> Result<(), DisconnectKind> {
    let server = Server::start(&TestCa::new().unwrap(), "localhost", None, false).await;
    let broker = broker(&format!("url = 'nats://localhost:{}'", server.port));
    let metrics = metrics();
    let connection = Box::pin(broker.connect::<C>(&broker.urls[0], &metrics)).await;
    connection.map(drop).map_err(|error| error.kind)
}

#[tokio::test]
async fn server_that_requires_tls_on_a_plain_url_is_verified() {
    let results = [
        log_in_with_plain_url::<Connection>().await,
        log_in_with_plain_url::<LibraryConnection>().await,
    ];
    assert_eq!(results, [Err(DisconnectKind::Tls); 2]);
}

#[tokio::test]
async fn library_passes_a_silent_address_and_verifies_the_name() {
    let ca = TestCa::new().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let ca_file = ca.write_to(folder.path()).unwrap();
    let server = Server::start(&ca, "nats.test", None, false).await;
    let mut broker = broker(&format!(
        "url = 'tls://nats.test'\ntls.ca_file = {ca_file:?}"
    ));
    broker.connect_timeout = Duration::from_hours(1);
    let silent = SilentPort::open().await;
    let addresses = vec![silent.address, ([127, 0, 0, 1], server.port).into()];
    let metrics = metrics();
    let opening = LibraryConnection::open_at(&broker, &broker.urls[0], addresses, &metrics);
    let opened = timeout(TIMEOUT, Box::pin(opening)).await.unwrap();
    assert_eq!(opened.err().map(|error| error.to_string()), None);
}
