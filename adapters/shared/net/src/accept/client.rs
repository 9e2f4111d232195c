//! Finds the address of a new client, and counts its connection against that address.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep_until};
use tracing::warn;
use weida_engine::access::auth::{Admission, AdmitError, Permit};

use super::BoundedSocket;
use super::proxy_header::{self, ProxyHeader};
use super::proxy_protocol::ProxyProtocol;

/// The client of a new connection.
#[derive(Debug)]
pub struct Client {
    /// The address for limits, bans and logs. Behind a load balancer, it is that of the header.
    pub address: SocketAddr,
    /// The result of the address's limits. Without a permit, the listener must refuse the client.
    pub permit: Result<Permit, AdmitError>,
}

/// The reason why a load balancer's connection has no client.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The connection starts with other bytes.
    #[error("the connection does not start with a PROXY header")]
    Malformed,
    /// The handshake's deadline has passed.
    #[error("the PROXY header did not arrive in time")]
    TimedOut,
    /// A newer connection needs the place of this one.
    #[error("the connection was evicted before its PROXY header arrived")]
    Evicted,
    /// The connection has ended, as that of a health check does.
    #[error("the connection ended before its PROXY header: {0}")]
    Closed(#[from] io::Error),
}

/// Counts a new connection from `peer`. If `proxies` lists the peer, this first reads a PROXY
/// header, and nothing after it, from `socket`. Later reads count as the input of a handshake.
///
/// # Errors
///
/// Fails if a listed peer sends no valid header before `deadline`.
///
/// # Cancel safety
///
/// Not cancel safe: a part of the header may have been read.
pub async fn admit(
    socket: &mut BoundedSocket,
    peer: SocketAddr,
    proxies: &ProxyProtocol,
    admission: &Arc<Admission>,
    deadline: Instant,
) -> Result<Client, ProxyError> {
    let is_proxy = proxies.contains(peer.ip());
    // A load balancer has no limits of its own, but its silent connections can be evicted.
    let permit = match admission.admit((!is_proxy).then(|| peer.ip())) {
        Ok(permit) if is_proxy => permit,
        permit => {
            socket.input_meter = permit.as_ref().ok().map(Permit::input_meter);
            return Ok(Client {
                address: peer,
                permit,
            });
        }
    };
    let address = tokio::select! {
        biased;
        client = read_header(socket, peer) => client?.unwrap_or(peer),
        () = permit.evicted() => return Err(ProxyError::Evicted),
        () = sleep_until(deadline) => return Err(ProxyError::TimedOut),
    };
    // If nothing follows the header, this clears the readiness, so that the client counts as silent.
    drop(socket.peek(&mut [0]).now_or_never());
    socket.input_meter = Some(permit.input_meter());
    let permit = permit.set_address(address.ip()).map(|()| permit);
    Ok(Client { address, permit })
}

/// Reads a PROXY header, and returns the client that it names.
async fn read_header(
    socket: &mut BoundedSocket,
    peer: SocketAddr,
) -> Result<Option<SocketAddr>, ProxyError> {
    // With Nagle's algorithm, the load balancer's next write waits for the ACK of the header.
    #[cfg(target_os = "linux")]
    socket.set_quickack(true).unwrap_or_default();
    let mut unparsed = BytesMut::new();
    let mut chunk = [0; 128];
    loop {
        // Peeking leaves the bytes after the header to the listener's protocol.
        let length = socket.peek(&mut chunk).await?;
        if length == 0 {
            return Err(ProxyError::Closed(io::ErrorKind::UnexpectedEof.into()));
        }
        unparsed.extend_from_slice(&chunk[..length]);
        let client = match proxy_header::parse(&mut unparsed) {
            ProxyHeader::Client(client) => Some(client),
            ProxyHeader::Local => None,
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
        return Ok(client);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};
    use weida_engine::config::Limits;

    use super::*;

    const INPUT: &str = "PROXY TCP4 192.0.2.7 127.0.0.1 50000 80\r\nhello";

    /// Sends [`INPUT`] in two parts. Returns the client's address and the bytes that remain.
    async fn admit_from_loopback(listed: &str, split: usize) -> (String, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (socket, peer) = listener.accept().await.unwrap();
        let mut socket = BoundedSocket::without_limits(socket);
        let proxies = serde_json::from_value(serde_json::json!([listed])).unwrap();
        let admission = Admission::new(&Limits::default(), 1);
        let deadline = Instant::now() + Duration::from_secs(30);
        let send = async move {
            sender.write_all(&INPUT.as_bytes()[..split]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            sender.write_all(&INPUT.as_bytes()[split..]).await.unwrap();
        };
        let (client, ()) = tokio::join!(
            admit(&mut socket, peer, &proxies, &admission, deadline),
            send
        );
        let mut rest = String::new();
        socket.read_to_string(&mut rest).await.unwrap();
        (client.unwrap().address.ip().to_string(), rest)
    }

    #[tokio::test]
    async fn only_the_header_is_consumed_however_it_is_split() {
        for split in 0..INPUT.len() {
            let (address, rest) = admit_from_loopback("127.0.0.0/8", split).await;
            assert_eq!((&*address, &*rest), ("192.0.2.7", "hello"), "{split}");
        }
    }

    #[tokio::test]
    async fn header_of_an_unlisted_peer_is_not_read() {
        let (address, rest) = admit_from_loopback("127.0.0.2", 0).await;
        assert_eq!((&*address, &*rest), ("127.0.0.1", INPUT));
    }
}
