//! Opens the byte streams that the HTTP client uses.

use std::fmt::Debug;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::Uri;
use hyper::header::HeaderValue;
use rustls_pki_types::ServerName;
use smart_default::SmartDefault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weida_engine::adapter::ComponentError;
use weida_engine::config::{BrokerConfig, ClientTlsConfig, files};

use super::HttpOptions;
use super::redirect::{is_public, resolve_public};
use crate::tcp::connect_first;
use crate::{BrokerUrl, Disconnect, DisconnectKind, Proxy, Socket, connect_tcp, tls, with_timeout};

/// A byte stream to an HTTP server.
pub(super) trait HttpStream: AsyncRead + AsyncWrite + Send + Unpin + Debug {
    /// Returns the TCP socket, or `None` for a Unix socket.
    fn socket(&self) -> Option<&Socket>;
}

impl HttpStream for UnixStream {
    fn socket(&self) -> Option<&Socket> {
        None
    }
}

impl HttpStream for Socket {
    fn socket(&self) -> Option<&Socket> {
        Some(self)
    }
}

impl HttpStream for TlsStream<Socket> {
    fn socket(&self) -> Option<&Socket> {
        Some(self.get_ref().0)
    }
}

/// The location of an HTTP server.
#[derive(Debug)]
pub enum HttpEndpoint {
    /// An origin in the syntax [`URLS`](super::URLS).
    Url(BrokerUrl),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl HttpEndpoint {
    /// Returns the scheme and the authority of requests.
    pub(super) fn origin(&self) -> Uri {
        let origin = match self {
            Self::Url(url) => {
                let text = url.to_string();
                let port = if url.tls { ":443" } else { ":80" };
                // A host that is invalid here does not resolve either.
                text.strip_suffix(port).unwrap_or(&text).parse().ok()
            }
            Self::Unix(_) => None,
        };
        origin.unwrap_or_else(|| Uri::from_static("http://localhost"))
    }
}

/// The TLS files of a client, and the way in which it verifies the server.
#[derive(Debug, Clone, SmartDefault)]
pub enum HttpTls {
    /// By chain and host name only. See [`tls::client_config`].
    #[default]
    Standard(ClientTlsConfig),
    /// Also by a pin or a listed certificate. See [`tls::broker_config`].
    Broker(ClientTlsConfig),
}

/// The way in which a client selects its forward proxy.
#[derive(Debug, Clone, Default)]
pub enum HttpProxy {
    /// By `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. This machine is always reached directly.
    #[default]
    Environment,
    /// This proxy, for any server.
    Fixed(Proxy),
    /// No proxy.
    Direct,
}

impl HttpProxy {
    /// Returns the broker's `proxy`, or else that of the environment.
    ///
    /// # Errors
    ///
    /// See [`Proxy::of_broker`].
    pub fn of_broker(config: &BrokerConfig) -> Result<Self, Disconnect> {
        Ok(Proxy::of_broker(config)?.map_or(Self::Environment, Self::Fixed))
    }

    /// Returns whether the environment names a proxy for `server`.
    #[must_use]
    pub fn is_in_environment(server: &BrokerUrl) -> bool {
        let proxy = Proxy::from_variables(server, |name| std::env::var(name).ok());
        !matches!(proxy, Ok(None))
    }
}

#[derive(Debug)]
pub(super) struct HttpConnector {
    proxy: Result<Option<Proxy>, Disconnect>,
    /// The login for the [forwarding proxy](Self::forwarding_proxy), as of the last connection.
    proxy_authorization: parking_lot::Mutex<Option<HeaderValue>>,
    endpoint: Arc<HttpEndpoint>,
    options: Arc<HttpOptions>,
    /// The TLS settings, and the revision of their files. All connections share them, and can
    /// resume each other's TLS sessions.
    tls: Mutex<Option<(Arc<rustls::ClientConfig>, [u64; 2])>>,
    resets: AtomicU64,
}

impl HttpConnector {
    pub(super) fn new(endpoint: &Arc<HttpEndpoint>, options: &Arc<HttpOptions>) -> Self {
        let proxy = match (&**endpoint, &options.proxy) {
            (HttpEndpoint::Url(url), HttpProxy::Environment) => {
                Proxy::from_variables(url, |name| std::env::var(name).ok())
            }
            (HttpEndpoint::Url(_), HttpProxy::Fixed(proxy)) => Ok(Some(proxy.clone())),
            _ => Ok(None),
        };
        let connector = Self {
            proxy,
            proxy_authorization: parking_lot::Mutex::default(),
            endpoint: Arc::clone(endpoint),
            options: Arc::clone(options),
            tls: Mutex::default(),
            resets: AtomicU64::new(0),
        };
        connector.read_proxy_login();
        connector
    }

    /// Returns the proxy if it receives the requests themselves. Plain HTTP/1.1 is not tunnelled,
    /// because most proxies allow `CONNECT` only to port 443.
    pub(super) fn forwarding_proxy(&self) -> Option<&Proxy> {
        let is_plain = matches!(&*self.endpoint, HttpEndpoint::Url(url) if !url.tls);
        // A forwarding proxy would resolve the host name again.
        if !is_plain || self.options.http2 || self.options.is_public_only {
            return None;
        }
        self.proxy.as_ref().ok()?.as_ref()
    }

    pub(super) const fn has_proxy(&self) -> bool {
        matches!(self.proxy, Ok(Some(_)))
    }

    /// Returns whether the server of a connection to `peer` is known to have no public address.
    pub(super) fn is_private(&self, peer: Option<IpAddr>) -> bool {
        let server = match &*self.endpoint {
            // The peer is the proxy, and only that knows the address of a host name.
            HttpEndpoint::Url(url) if self.has_proxy() => url.host.parse().ok(),
            HttpEndpoint::Url(_) | HttpEndpoint::Unix(_) => peer,
        };
        server.is_some_and(|address| !is_public(address))
    }

    pub(super) fn proxy_authorization(&self) -> Option<HeaderValue> {
        self.forwarding_proxy()?;
        self.proxy_authorization.lock().clone()
    }

    fn read_proxy_login(&self) {
        if let Some(credentials) = self.forwarding_proxy().and_then(Proxy::credentials)
            && let Ok(mut value) = HeaderValue::try_from(format!("Basic {}", credentials.expose()))
        {
            value.set_sensitive(true);
            *self.proxy_authorization.lock() = Some(value);
        }
    }

    /// Makes the next connection read the TLS files again.
    pub(super) fn reset(&self) {
        self.resets.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn resets(&self) -> u64 {
        self.resets.load(Ordering::Relaxed)
    }

    /// Opens a stream within the connect timeout.
    pub(super) async fn connect(&self) -> Result<Box<dyn HttpStream>, Disconnect> {
        let unreachable =
            Disconnect::new(DisconnectKind::Unreachable, "the server cannot be reached");
        let connect = async {
            match &*self.endpoint {
                HttpEndpoint::Url(url) => self.dial(url).await,
                HttpEndpoint::Unix(path) => match UnixStream::connect(path).await {
                    Ok(stream) => Ok(Box::new(stream) as Box<dyn HttpStream>),
                    Err(error) => Err(unreachable.with_detail(error)),
                },
            }
        };
        with_timeout(self.options.connect_timeout, Box::pin(connect)).await
    }

    async fn dial(&self, url: &BrokerUrl) -> Result<Box<dyn HttpStream>, Disconnect> {
        if !url.tls {
            return Ok(Box::new(self.open_socket(url).await?));
        }
        let (tls, name) = self
            .load_tls(&url.host)
            .await
            .map_err(|error| Disconnect::BAD_TLS_FILES.with_detail(error))?;
        let socket = self.open_socket(url).await?;
        match tls.connect(name, socket).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(Disconnect::from_tls_error(&error)),
        }
    }

    async fn open_socket(&self, url: &BrokerUrl) -> Result<Socket, Disconnect> {
        let stream = match self.proxy.as_ref().map_err(Clone::clone)? {
            proxy if self.options.is_public_only => connect_public(url, proxy.as_ref()).await?,
            Some(proxy) if self.forwarding_proxy().is_some() => {
                self.read_proxy_login();
                proxy.connect().await?
            }
            Some(proxy) => proxy.tunnel(url).await?,
            None => connect_tcp(&url.host, url.port).await?,
        };
        let mut socket = Socket::from(stream);
        socket.wait_in_flush();
        Ok(socket)
    }

    /// Returns the TLS settings. Reads their files if they have changed.
    async fn load_tls(
        &self,
        host: &str,
    ) -> Result<(TlsConnector, ServerName<'static>), ComponentError> {
        let (HttpTls::Standard(config) | HttpTls::Broker(config)) = &self.options.tls;
        let name = ServerName::try_from(config.server_name.as_deref().unwrap_or(host).to_owned())?;
        let paths = [&config.ca_file, &config.cert_file, &config.key_file];
        let revision = files::revision(paths.into_iter().filter_map(Option::as_deref));
        let revision = [revision, self.resets()];
        let mut cached = self.tls.lock().await;
        if let Some((loaded, _)) = cached.as_ref().filter(|(_, read)| *read == revision) {
            return Ok((Arc::clone(loaded).into(), name));
        }
        let options = Arc::clone(&self.options);
        let load = move || match (&options.tls, options.http2) {
            (HttpTls::Standard(config), false) => tls::client_config(Some(config), &[]),
            (HttpTls::Standard(config), true) => tls::client_config(Some(config), &[b"h2"]),
            (HttpTls::Broker(config), false) => tls::broker_config(Some(config), &[b"http/1.1"]),
            (HttpTls::Broker(config), true) => tls::broker_config(Some(config), &[b"h2"]),
        };
        let loaded = Arc::new(spawn_blocking(load).await??);
        *cached = Some((Arc::clone(&loaded), revision));
        Ok((loaded.into(), name))
    }
}

/// Connects to a public address of `url`. It resolves the host name only once, because a second answer
/// could differ from the one that was checked.
async fn connect_public(url: &BrokerUrl, proxy: Option<&Proxy>) -> Result<TcpStream, Disconnect> {
    let addresses = resolve_public(url).await?;
    let Some(proxy) = proxy else {
        return connect_first(addresses).await;
    };
    let checked = BrokerUrl {
        host: addresses[0].ip().to_string().into(),
        ..url.clone()
    };
    proxy.tunnel(&checked).await
}
