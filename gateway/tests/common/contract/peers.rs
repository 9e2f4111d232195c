//! The scripted peers. Each translates a [`Script`] into its protocol.

pub(crate) mod amqp091;
pub(crate) mod amqp10;
pub(crate) mod http;
pub(crate) mod kafka;
pub(crate) mod mqtt;
pub(crate) mod nats;
pub(crate) mod postgres;
pub(crate) mod weida;
pub(crate) mod zmq;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockRef, Socket};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use weida_engine::BoxFuture;

use crate::common::contract::script::Script;

/// A server for one adapter, and the configuration that reaches it.
pub(crate) trait Peer: Sync {
    /// Listens at `address`, and serves until the result is dropped.
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>>;

    /// Returns the URL of the peer at `HOST:PORT`.
    fn url(&self, address: &str, is_tls: bool) -> String;

    /// Returns the keys of the broker `peer` besides its URLs and login, or `None` if the protocol
    /// has no `[[broker]]`.
    fn broker_keys(&self, _is_tls: bool) -> Option<&'static str> {
        Some("")
    }

    /// Returns the route's `to`, and any other keys that it needs.
    fn route_keys(&self, url: &str) -> String;

    /// Like [`route_keys`](Self::route_keys), for a route that calls the peer and waits `timeout`
    /// for each reply. The second text has further keys for the broker.
    fn call_keys(&self, url: &str, timeout: &str) -> (String, String) {
        (with_replies(&self.route_keys(url), timeout), String::new())
    }

    /// Returns the key of the broker that limits the wait for a message's answer, if there is one.
    fn answer_timeout_key(&self) -> Option<&'static str> {
        None
    }

    /// Returns whether the adapter ignores `reconnect` after every refused connection.
    fn retries_refusals_slowly(&self) -> bool {
        false
    }

    /// Returns whether the adapter can reset its sockets, which it cannot if a library opens them.
    fn is_reset_when_given_up(&self) -> bool {
        true
    }

    /// Returns how long the connection of a removed route or broker still takes memory.
    fn linger(&self) -> Duration {
        Duration::ZERO
    }
}

/// Adds the keys that make a route with this `to` wait for replies.
fn with_replies(to: &str, timeout: &str) -> String {
    format!("{to}\nreply.to.weida = '/replies'\nattempt_timeout = '{timeout}'")
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

type Stream = Box<dyn Io>;

/// Runs `serve` for each TCP connection, after the TLS handshake if the script has one.
fn listen<F: Future<Output = Option<()>> + Send + 'static>(
    address: SocketAddr,
    script: Script,
    serve: impl Fn(Stream, Script) -> F + Copy + Send + 'static,
) -> BoxFuture<'static, JoinSet<()>> {
    Box::pin(async move {
        let listener = TcpListener::bind(address).await.unwrap();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let closed = script.connection();
                let mut script = script.clone();
                connections.spawn(closed.run_until_cancelled_owned(async move {
                    let stream = Box::pin(accept(socket, &mut script)).await?;
                    serve(stream, script).await
                }));
            }
        });
        task
    })
}

/// The input of a connection that the script knows.
struct WatchedInput {
    input: OwnedReadHalf,
    script: Script,
    _socket: Arc<Socket>,
}

impl AsyncRead for WatchedInput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.input).poll_read(cx, buf);
        if let Poll::Ready(Err(error)) = &read
            && error.kind() == io::ErrorKind::ConnectionReset
        {
            self.script.on_reset();
        }
        read
    }
}

async fn accept(socket: TcpStream, script: &mut Script) -> Option<Stream> {
    socket.set_nodelay(true).ok()?;
    let handle = Arc::new(SockRef::from(&socket).try_clone().ok()?);
    script.on_connect(&handle);
    let (input, output) = socket.into_split();
    let input = WatchedInput {
        input,
        script: script.clone(),
        _socket: handle,
    };
    let mut socket = tokio::io::join(input, output);
    let Some(acceptor) = &script.tls else {
        return Some(Box::new(socket));
    };
    let (length, answer) = script.tls_request;
    socket.read_exact(&mut vec![0; length]).await.ok()?;
    socket.write_all(answer).await.ok()?;
    let stream = acceptor.accept(socket).await.ok()?;
    script.certificate = Some(stream.get_ref().1.peer_certificates()?[0].to_vec());
    Some(Box::new(stream))
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> Option<()> {
    stream.write_all(bytes).await.ok()?;
    stream.flush().await.ok()
}

/// Closes a connection without a reset, which could discard what was written last.
async fn close(mut stream: Stream) -> Option<()> {
    stream.shutdown().await.ok()?;
    let mut rest = tokio::io::sink();
    tokio::io::copy(&mut stream, &mut rest).await.ok().map(drop)
}

/// Returns `bytes` with a one-byte length prefix.
fn short_string(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
}
