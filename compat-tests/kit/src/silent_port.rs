//! An address at which connection attempts get no answer.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

/// A port on loopback whose accept queue is full, so that the kernel ignores further attempts.
#[derive(Debug)]
pub struct SilentPort {
    /// The address to connect to.
    pub address: SocketAddr,
    _listener: TcpListener,
    _queued: Vec<TcpStream>,
}

impl SilentPort {
    /// Opens a port and fills its queue.
    ///
    /// # Panics
    ///
    /// Panics if a socket cannot be opened.
    pub async fn open() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let listener = socket.listen(0).expect("a listener");
        let address = listener.local_addr().expect("an address");
        let mut queued = Vec::new();
        let limit = Duration::from_millis(500);
        while let Ok(stream) = timeout(limit, TcpStream::connect(address)).await {
            queued.push(stream.expect("a queued connection"));
        }
        Self {
            address,
            _listener: listener,
            _queued: queued,
        }
    }
}
