//! Reads the PROXY header with which a load balancer names its client.

use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt;
use tracing::warn;

use super::BoundedSocket;
use super::proxy_header::{self, ProxyHeader};

/// The reason why a load balancer's connection has no client.
#[derive(Debug)]
pub(super) enum ProxyError {
    /// The connection starts with other bytes.
    Malformed,
    /// The connection has ended, as that of a health check does.
    Closed,
}

impl From<io::Error> for ProxyError {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

/// Reads a PROXY header and nothing after it. Returns the client that it names, or else `peer`.
///
/// This is not cancel safe: a part of the header may have been read.
pub(super) async fn read_client(
    socket: &mut BoundedSocket,
    peer: SocketAddr,
) -> Result<SocketAddr, ProxyError> {
    // With Nagle's algorithm, the load balancer's next write waits for the ACK of the header.
    #[cfg(target_os = "linux")]
    socket.set_quickack(true).unwrap_or_default();
    let mut unparsed = BytesMut::new();
    let mut chunk = [0; 128];
    loop {
        // Peeking leaves the bytes after the header to the listener's protocol.
        let length = socket.peek(&mut chunk).await?;
        if length == 0 {
            return Err(ProxyError::Closed);
        }
        unparsed.extend_from_slice(&chunk[..length]);
        let client = match proxy_header::parse(&mut unparsed) {
            ProxyHeader::Client(client) => client,
            ProxyHeader::Local => peer,
            ProxyHeader::Malformed => {
                // The bytes are not logged, because without a header they can hold a password.
                warn!(
                    %peer,
                    remedy = "Make the load balancer send one, or remove it from `proxy_protocol`.",
                    "connection refused: no valid PROXY header"
                );
                // Closing a socket with unread input would reset the connection.
                socket.read_exact(&mut chunk[..length]).await?;
                return Err(ProxyError::Malformed);
            }
            ProxyHeader::NeedMore => {
                socket.read_exact(&mut chunk[..length]).await?;
                continue;
            }
        };
        socket
            .read_exact(&mut chunk[..length - unparsed.len()])
            .await?;
        // If nothing follows the header, this clears the readiness, so the client counts as silent.
        drop(socket.peek(&mut [0]).now_or_never());
        return Ok(client);
    }
}
