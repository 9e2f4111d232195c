//! Recognizes the usual first mistakes in a broker's URL and `tls` table.
//!
//! A server that does not understand a client usually closes the connection, or waits for more. So
//! after a failure that names no cause, further connections find out what the port serves: whether
//! it has TLS, whether it wants a client certificate, and which protocol it speaks. They carry no
//! password and no message. A diagnosis changes only the description of a failure.

mod greeting;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weida_engine::config::{BrokerConfig, ClientTlsConfig};

pub use self::greeting::Protocol;
use crate::{BrokerUrl, Disconnect, DisconnectKind, connect_tcp, tls};

/// The time for each of the up to three steps of a diagnosis.
const STEP_TIMEOUT: Duration = Duration::from_millis(1500);
/// The number of failures in a row at which a server is examined. A restart also causes one or two.
const FAILURES_BEFORE_DIAGNOSIS: u32 = 3;
/// The shortest time between two diagnoses of one server.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(60);
/// The most servers of a pool whose failures are tracked.
const MAX_SERVERS: usize = 64;

/// What a client expects at its broker's addresses.
#[derive(Debug, Clone)]
pub struct ExpectedServer {
    protocol: Protocol,
    tls: Option<ClientTlsConfig>,
    /// Whether TLS, if the URL has it, starts only after the protocol's greeting.
    upgrades_to_tls: bool,
}

impl ExpectedServer {
    /// Describes a server that is dialed directly.
    #[must_use]
    pub fn new(protocol: Protocol, tls: Option<&ClientTlsConfig>) -> Self {
        Self {
            protocol,
            tls: tls.cloned(),
            upgrades_to_tls: matches!(protocol, Protocol::Nats | Protocol::Postgres),
        }
    }

    /// Describes the server of a `[[broker]]`. Returns `None` if it has a proxy, which a diagnosis
    /// must not bypass.
    #[must_use]
    pub fn of_broker(protocol: Protocol, broker: &BrokerConfig) -> Option<Self> {
        let is_direct = broker.proxy.is_none();
        is_direct.then(|| Self::new(protocol, broker.tls.as_ref()))
    }

    /// Sets whether TLS precedes the greeting of a protocol that usually starts without it.
    #[must_use]
    pub const fn with_tls_first(mut self, is_tls_first: bool) -> Self {
        self.upgrades_to_tls = !is_tls_first;
        self
    }

    /// Returns whether an open connection shows that the server is the expected one. With HTTP, only
    /// a response does.
    pub(crate) fn has_handshake(&self) -> bool {
        self.protocol != Protocol::Http
    }

    /// Returns the mistake that the server at `url` shows, if any.
    async fn examine(&self, url: &BrokerUrl) -> Option<Disconnect> {
        let (protocol, starts_with_tls) = match self.protocol {
            _ if url.websocket.is_some() => (Protocol::Http, url.tls),
            Protocol::Nats => (Protocol::Nats, !self.upgrades_to_tls),
            protocol => (protocol, url.tls && !self.upgrades_to_tls),
        };
        let port = Port::new(url, self)?;
        if starts_with_tls {
            port.examine_tls(protocol).await
        } else {
            port.examine_plain(protocol).await
        }
    }
}

impl Disconnect {
    /// Examines the server at `url` if this failure names no cause, and describes what it finds.
    /// This takes up to five seconds.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn diagnose(self, url: &BrokerUrl, server: Option<ExpectedServer>) -> Self {
        match server {
            Some(server) if self.may_be_first_mistake() => {
                let mistake = Box::pin(server.examine(url)).await;
                self.explained_by(mistake)
            }
            Some(_) | None => self,
        }
    }

    const fn may_be_first_mistake(&self) -> bool {
        match self.kind {
            DisconnectKind::Handshake | DisconnectKind::Lost | DisconnectKind::ProtocolError => {
                true
            }
            DisconnectKind::Tls => self.is_vague || self.remedy.is_none(),
            _ => self.is_vague,
        }
    }

    fn explained_by(self, mistake: Option<Self>) -> Self {
        match mistake {
            Some(mistake) => Self {
                reason: mistake.reason,
                detail: mistake.detail,
                remedy: mistake.remedy,
                is_vague: false,
                ..self
            },
            None => self,
        }
    }
}

/// The recent diagnoses of a pool's servers.
#[derive(Debug, Default)]
pub(crate) struct Diagnoses(Mutex<Vec<Diagnosis>>);

#[derive(Debug)]
struct Diagnosis {
    url: BrokerUrl,
    /// The number of failures in a row that name no cause.
    failures: u32,
    examined_at: Option<Instant>,
    mistake: Option<Disconnect>,
}

impl Diagnoses {
    /// Like [`Disconnect::diagnose`], but only if the failure repeats, and at most once a minute.
    pub(crate) async fn explain(
        &self,
        failure: Disconnect,
        url: &BrokerUrl,
        server: Option<ExpectedServer>,
    ) -> Disconnect {
        let Some(server) = server else {
            return failure;
        };
        if !failure.may_be_first_mistake() || failure.made_progress {
            self.forget(url);
            return failure;
        }
        if self.update(url, Diagnosis::record_failure) {
            let mistake = Box::pin(server.examine(url)).await;
            self.update(url, |diagnosis| diagnosis.mistake = mistake);
        }
        failure.explained_by(self.update(url, |diagnosis| diagnosis.mistake.clone()))
    }

    pub(crate) fn forget(&self, url: &BrokerUrl) {
        self.0.lock().retain(|diagnosis| diagnosis.url != *url);
    }

    fn update<T>(&self, url: &BrokerUrl, change: impl FnOnce(&mut Diagnosis) -> T) -> T {
        let mut all = self.0.lock();
        if let Some(known) = all.iter_mut().find(|diagnosis| diagnosis.url == *url) {
            return change(known);
        }
        let mut new = Diagnosis {
            url: url.clone(),
            failures: 0,
            examined_at: None,
            mistake: None,
        };
        let result = change(&mut new);
        all.truncate(MAX_SERVERS - 1);
        all.insert(0, new);
        result
    }
}

impl Diagnosis {
    /// Counts a failure, and returns whether to examine the server now.
    fn record_failure(&mut self) -> bool {
        let now = Instant::now();
        self.failures = self.failures.saturating_add(1);
        let is_recent = self
            .examined_at
            .is_some_and(|at| now < at + DIAGNOSIS_INTERVAL);
        if self.failures < FAILURES_BEFORE_DIAGNOSIS || is_recent {
            return false;
        }
        self.examined_at = Some(now);
        true
    }
}

/// The port under examination.
struct Port<'a> {
    url: &'a BrokerUrl,
    name: ServerName<'static>,
    tls: TlsConnector,
    certificate: Arc<CertificateRequests>,
}

impl<'a> Port<'a> {
    fn new(url: &'a BrokerUrl, server: &ExpectedServer) -> Option<Self> {
        let alpn = server.protocol.alpn(url.websocket.is_some());
        let mut config = tls::broker_config(server.tls.as_ref(), &[alpn]).ok()?;
        let certificate = Arc::new(CertificateRequests {
            resolver: config.client_auth_cert_resolver,
            was_requested: AtomicBool::new(false),
        });
        config.client_auth_cert_resolver = Arc::<CertificateRequests>::clone(&certificate);
        let name = server
            .tls
            .as_ref()
            .and_then(|tls| tls.server_name.as_deref());
        let name = name.unwrap_or_else(|| url.certificate_name());
        Some(Self {
            url,
            name: ServerName::try_from(name.to_owned()).ok()?,
            tls: Arc::new(config).into(),
            certificate,
        })
    }

    async fn examine_plain(&self, expected: Protocol) -> Option<Disconnect> {
        // Some web servers answer a plain request to their TLS port with an error page.
        if expected != Protocol::Http && self.ask(expected, false).await == Some(expected) {
            return None;
        }
        let (has_tls, found) = tokio::join!(self.has_tls(), self.identify(expected, false));
        if has_tls == Some(true) {
            return Some(expected.needs_tls(self.url));
        }
        found.filter(|found| *found != expected).map(wrong_port)
    }

    async fn examine_tls(&self, expected: Protocol) -> Option<Disconnect> {
        let (has_tls, refusal) = tokio::join!(self.has_tls(), self.certificate_refusal());
        if refusal.is_some() {
            return refusal;
        }
        // An HTTPS port also answers plain HTTP, so a stalled handshake proves nothing there.
        if has_tls.is_none() && expected == Protocol::Http {
            return None;
        }
        let has_tls = has_tls == Some(true);
        if has_tls && self.ask(expected, true).await == Some(expected) {
            return None;
        }
        match self.identify(expected, has_tls).await? {
            found if found != expected => Some(wrong_port(found)),
            _ if has_tls => None,
            _ => Some(expected.lacks_tls()),
        }
    }

    async fn connect(&self) -> Option<TcpStream> {
        connect_tcp(&self.url.host, self.url.port).await.ok()
    }

    async fn start_tls(&self, socket: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        Box::pin(self.tls.connect(self.name.clone(), socket)).await
    }

    /// Returns whether the server answers a `ClientHello` with a TLS record, or `None` if it
    /// stays silent.
    async fn has_tls(&self) -> Option<bool> {
        let exchange = async {
            let config = Arc::clone(self.tls.config());
            let mut client = rustls::ClientConnection::new(config, self.name.clone()).ok()?;
            let mut hello = Vec::new();
            client.write_tls(&mut hello).ok()?;
            first_answer(self.connect().await?, &hello).await
        };
        let answer = timeout(STEP_TIMEOUT, Box::pin(exchange)).await.ok()?;
        // An alert or a handshake record (RFC 8446 §5.1).
        Some(matches!(answer.as_deref(), Some([21 | 22, 3, ..])))
    }

    /// Returns the server's objection to the client certificate, or to the lack of one.
    async fn certificate_refusal(&self) -> Option<Disconnect> {
        let exchange = async {
            match self.start_tls(self.connect().await?).await {
                Err(error) => Some(error),
                // A TLS 1.3 server sends its alert after the handshake. A write could hide it
                // behind a reset.
                Ok(mut stream) => stream.read_u8().await.err(),
            }
        };
        let error = timeout(STEP_TIMEOUT, Box::pin(exchange)).await.ok()??;
        let is_alert = matches!(
            error.get_ref()?.downcast_ref(),
            Some(rustls::Error::AlertReceived(_))
        );
        if !is_alert || !self.certificate.was_requested.load(Ordering::Relaxed) {
            return None;
        }
        let refusal = if self.certificate.has_certs() {
            Disconnect::REJECTED_CERTIFICATE
        } else {
            Disconnect::NEEDS_CERTIFICATE
        };
        Some(refusal.with_detail(error))
    }

    /// Returns the protocol that the server speaks. Of several, it prefers the `expected` one.
    async fn identify(&self, expected: Protocol, over_tls: bool) -> Option<Protocol> {
        let answers = join_all(Protocol::ASKED.map(|protocol| self.ask(protocol, over_tls))).await;
        let found = answers.into_iter().flatten();
        found.min_by_key(|found| *found != expected)
    }

    /// Greets the server as a client of `protocol`, and returns the protocol of its answer.
    async fn ask(&self, protocol: Protocol, over_tls: bool) -> Option<Protocol> {
        let exchange = async {
            let socket = self.connect().await?;
            if over_tls {
                first_answer(self.start_tls(socket).await.ok()?, protocol.greeting()).await
            } else {
                first_answer(socket, protocol.greeting()).await
            }
        };
        let answer = timeout(STEP_TIMEOUT, Box::pin(exchange)).await.ok()??;
        protocol.recognize(&answer)
    }
}

/// Writes `greeting`, and returns the first bytes that arrive.
async fn first_answer(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    greeting: &[u8],
) -> Option<Vec<u8>> {
    stream.write_all(greeting).await.ok()?;
    stream.flush().await.ok()?;
    let mut answer = Vec::with_capacity(64);
    stream.read_buf(&mut answer).await.ok()?;
    Some(answer)
}

const fn wrong_port(found: Protocol) -> Disconnect {
    Disconnect::new(DisconnectKind::Handshake, found.description())
        .with_remedy("Correct the port in `url`, or its scheme.")
}

/// A client certificate that records whether a server has asked for it.
#[derive(Debug)]
struct CertificateRequests {
    resolver: Arc<dyn ResolvesClientCert>,
    was_requested: AtomicBool,
}

impl ResolvesClientCert for CertificateRequests {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        self.resolver.resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        self.resolver.has_certs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn server_is_examined_at_the_third_failure_and_then_once_a_minute() {
        let url = crate::http::URLS.parse("http://a").unwrap();
        let diagnoses = Diagnoses::default();
        let is_due = || diagnoses.update(&url, Diagnosis::record_failure);
        assert_eq!([(); 4].map(|()| is_due()), [false, false, true, false]);
        tokio::time::sleep(DIAGNOSIS_INTERVAL).await;
        assert_eq!([(); 2].map(|()| is_due()), [true, false]);
        diagnoses.forget(&url);
        assert_eq!([(); 3].map(|()| is_due()), [false, false, true]);
    }
}
