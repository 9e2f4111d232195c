//! Starts a recipe, a Mosquitto for it, and scripted HTTP servers.

use std::convert::Infallible;
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rumqttc::{AsyncClient, Event, MqttOptions, Packet, QoS};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weida_testkit::{Gateway, Process, Ready, TestCert, free_address, mosquitto};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The content of every secret file.
pub(crate) const PASSWORD: &str = "Secret-1";

/// Returns the configuration of the recipe with this title, with each pair of `changes` replaced.
pub(crate) fn recipe(title: &str, changes: &[(&str, &str)]) -> String {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cookbook.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once(&format!("## {title}\n")).unwrap();
    let (_, rest) = rest.split_once("```toml\n").unwrap();
    let change = |config: String, (old, new): &(&str, &str)| {
        assert!(config.contains(old), "{old}");
        config.replace(old, new)
    };
    let (config, _) = rest.split_once("```").unwrap();
    changes.iter().fold(config.to_owned(), change)
}

/// A directory for the files of one test's programs.
pub(crate) struct Folder(pub(crate) TempDir);

impl Folder {
    pub(crate) fn new() -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        for name in ["influxdb", "elasticsearch", "proxy", "things"] {
            folder.write(&format!("{name}.password"), PASSWORD);
        }
        folder.write("oauth.secret", PASSWORD);
        folder
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    }

    /// Runs `command` with the name of a file that holds `config`, and waits for it to listen.
    pub(crate) async fn start(&self, command: &[&str], config: &str, at: SocketAddr) -> Process {
        let name = format!("{}.conf", at.port());
        self.write(&name, config);
        let process = Process::builder(command[0])
            .args(&command[1..])
            .arg(name)
            .current_dir(self.0.path())
            .ready(Ready::Port(at))
            .ready_within(TIMEOUT)
            .grace(Duration::ZERO);
        process.spawn().await.expect("run compat-tests/install")
    }

    /// Starts a Mosquitto. `listener` has further settings for its listener.
    pub(crate) async fn mosquitto(&self, listener: &str) -> Mosquitto {
        let address = free_address();
        let settings = format!(
            "allow_anonymous true\nmax_queued_messages 0\nlog_type subscribe\n\
             set_tcp_nodelay true\n{listener}\n"
        );
        let process = mosquitto::start(self.0.path(), address.port(), &settings);
        Mosquitto {
            process: process.await,
            address,
        }
    }

    pub(crate) async fn gateway(&self, config: &str, variables: &[(&str, &str)]) -> Gateway {
        let settings = "gateway.data_dir = 'data'\nstore.min_free_disk = '0B'";
        let config = format!("{settings}\nadmin.bind = '127.0.0.1:0'\n{config}");
        let mut builder = Gateway::builder_in(self.0.path())
            .config(&config)
            .grace(Duration::ZERO)
            .ready_within(TIMEOUT);
        let inherited = ["http_proxy", "https_proxy", "no_proxy", "NO_PROXY"].map(|n| (n, ""));
        for (name, value) in inherited.iter().chain(variables) {
            builder = builder.env(name, value);
        }
        builder.start().await
    }
}

pub(crate) struct Mosquitto {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
}

impl Mosquitto {
    pub(crate) fn url(&self) -> String {
        format!("mqtt://{}", self.address)
    }

    pub(crate) async fn wait_for_subscriber(&self, filter: &str) {
        assert!(self.process.wait_for_line(filter, TIMEOUT).await.is_some());
    }

    /// Publishes topics and payloads with QoS 1, and waits for their acknowledgements.
    pub(crate) async fn publish<T: Into<String>, P: Into<Vec<u8>>>(
        &self,
        messages: impl IntoIterator<Item = (T, P)>,
    ) {
        let messages = Vec::from_iter(messages);
        let options = MqttOptions::new("device", "127.0.0.1", self.address.port());
        let mut left = messages.len();
        let (client, mut events) = AsyncClient::new(options, 20_000);
        for (topic, payload) in messages {
            (client.try_publish(topic, QoS::AtLeastOnce, false, payload)).unwrap();
        }
        while left > 0 {
            let event = timeout(TIMEOUT, events.poll()).await.unwrap().unwrap();
            left -= usize::from(matches!(event, Event::Incoming(Packet::PubAck(_))));
        }
    }
}

/// Sends a request without a body, and returns the body of the response.
pub(crate) async fn request(server: SocketAddr, method: &str, target: &str) -> String {
    let mut stream = TcpStream::connect(server).await.unwrap();
    let mut response = String::new();
    let head = format!("{method} {target} HTTP/1.0\r\nHost: {server}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let read = timeout(TIMEOUT, stream.read_to_string(&mut response));
    read.await.unwrap().unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Answers each request with the status and the body that `respond` returns, until it is dropped.
pub(crate) async fn serve(
    certificate: Option<&TestCert>,
    respond: impl Fn(Request<String>) -> (u16, String) + Send + Sync + 'static,
) -> (SocketAddr, JoinSet<()>) {
    let tls = certificate.map(|certificate| {
        let provider = Arc::new(weida_testkit::crypto_provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let key = PrivatePkcs8KeyDer::from(certificate.key_der.clone());
        let chain = vec![certificate.cert_der.clone().into()];
        let config = builder
            .with_no_client_auth()
            .with_single_cert(chain, key.into());
        TlsAcceptor::from(Arc::new(config.unwrap()))
    });
    let respond = Arc::new(respond);
    let service = service_fn(move |request: Request<Incoming>| {
        let respond = Arc::clone(&respond);
        async move {
            let (head, body) = request.into_parts();
            let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into());
            let (status, text) = respond(Request::from_parts(head, body.unwrap()));
            let response = Response::builder().status(status);
            Ok::<_, Infallible>(response.body(Full::<Bytes>::from(text)).unwrap())
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let service = service.clone();
            let http = http1::Builder::new();
            connections.spawn(async move {
                let Some(tls) = tls else {
                    return http
                        .serve_connection(TokioIo::new(stream), service)
                        .await
                        .ok();
                };
                let stream = TokioIo::new(tls.accept(stream).await.ok()?);
                http.serve_connection(stream, service).await.ok()
            });
        }
    });
    (address, task)
}
