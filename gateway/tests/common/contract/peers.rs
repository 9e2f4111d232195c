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

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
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

    /// Returns whether the adapter ignores `reconnect` after every refused connection.
    fn retries_refusals_slowly(&self) -> bool {
        false
    }

    /// Returns how long the connection of a removed route or broker still takes memory.
    fn linger(&self) -> Duration {
        Duration::ZERO
    }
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

async fn accept(mut socket: TcpStream, script: &mut Script) -> Option<Stream> {
    socket.set_nodelay(true).ok()?;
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
