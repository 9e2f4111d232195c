//! Opens TCP, TLS and WebSocket streams.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weida_engine::config::{BrokerConfig, ClientTlsConfig, LinkSettings};

use crate::{BrokerUrl, Disconnect, Proxy, Socket, Stream, connect_tcp, tls, websocket};

/// Like [`dial`], with the broker's `tls`, and through its `proxy` if it has one.
///
/// # Errors
///
/// Returns the errors of [`dial`], and [`Unreachable`](crate::DisconnectKind::Unreachable) if the proxy cannot be
/// reached or does not open a tunnel.
pub async fn dial_broker(
    url: &BrokerUrl,
    broker: &BrokerConfig,
    alpn: &[&[u8]],
) -> Result<Stream, Disconnect> {
    let socket = match Proxy::of_broker(broker)? {
        Some(proxy) => Box::pin(proxy.tunnel(url)).await?,
        None => connect_tcp(&url.host, url.port).await?,
    };
    handshake(socket, url, broker.tls.as_ref(), alpn).await
}

/// Opens a TCP connection for a link between gateways, through the proxy if there is one.
///
/// # Errors
///
/// Returns [`Unreachable`](crate::DisconnectKind::Unreachable) if the host or the proxy does not accept it.
pub async fn dial_link(host: &str, port: u16, link: &LinkSettings) -> Result<Socket, Disconnect> {
    let url = BrokerUrl {
        scheme: "weida",
        host: host.trim_matches(['[', ']']).into(),
        port,
        tls: false,
        path: "".into(),
        websocket: None,
        configured_host: None,
    };
    let socket = match Proxy::from_keys(link.proxy.as_deref(), link.proxy_password.as_ref())? {
        Some(proxy) => proxy.tunnel(&url).await?,
        None => connect_tcp(&url.host, port).await?,
    };
    Ok(Socket::from(socket).without_reset())
}

/// Connects to `url`, and performs the TLS and WebSocket handshakes that its scheme requires.
///
/// `alpn` has the protocol's ALPN name, which is offered if `tls.alpn` is `true`. Use
/// [`with_timeout`] to bound the call.
///
/// # Errors
///
/// Returns the errors of [`connect_tcp`] and [`start_tls`], and [`Handshake`](crate::DisconnectKind::Handshake) if
/// the server refuses the WebSocket upgrade.
pub async fn dial(
    url: &BrokerUrl,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<Stream, Disconnect> {
    handshake(connect_tcp(&url.host, url.port).await?, url, config, alpn).await
}

async fn handshake(
    socket: TcpStream,
    url: &BrokerUrl,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<Stream, Disconnect> {
    const HTTP: &[&[u8]] = &[b"http/1.1"];
    let alpn = if url.websocket.is_some() { HTTP } else { alpn };
    let socket = Socket::from(socket);
    let stream = if url.tls {
        Stream::Tls(start_tls(socket, url.certificate_name(), config, alpn).await?)
    } else {
        Stream::Tcp(socket)
    };
    let Some(target) = &url.websocket else {
        return Ok(stream);
    };
    let socket = Box::pin(websocket::upgrade(stream, url, target)).await?;
    Ok(Stream::WebSocket(Box::new(socket)))
}

/// Runs a connection attempt for at most `limit`.
///
/// # Errors
///
/// Returns the attempt's error, or [`Disconnect::TIMED_OUT`].
pub async fn with_timeout<T>(
    limit: Duration,
    attempt: impl Future<Output = Result<T, Disconnect>>,
) -> Result<T, Disconnect> {
    let result = timeout(limit, attempt).await;
    result.unwrap_or(Err(Disconnect::TIMED_OUT))
}

/// Performs a client's TLS handshake on an open stream.
///
/// The files of `config` are read on every call, so a reconnect picks up renewed certificates.
/// `alpn` is offered if `tls.alpn` is `true`.
///
/// # Errors
///
/// Returns [`Tls`](crate::DisconnectKind::Tls) if a file is unusable or the handshake fails.
pub async fn start_tls<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<Box<TlsStream<S>>, Disconnect> {
    let name = config.and_then(|config| config.server_name.as_deref());
    let name = ServerName::try_from(name.unwrap_or(host).to_owned())
        .map_err(|error| Disconnect::from_tls_error(&io::Error::other(error)))?;
    let connector = tls::broker_config(config, alpn).map(Arc::new);
    let connector = connector
        .map(TlsConnector::from)
        .map_err(|error| Disconnect::BAD_TLS_FILES.with_detail(error))?;
    match Box::pin(connector.connect(name, stream)).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(Disconnect::from_tls_error(&error)),
    }
}
