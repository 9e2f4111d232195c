//! Test helpers: timeouts, monitor events, and a raw TCP peer.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
pub(crate) use weida_testkit::TIMEOUT;
use weida_zmq::{EventKind, MonitorEvent, MonitorStream, SocketOptions};

/// Awaits `wait`, and panics after `TIMEOUT`.
pub(crate) async fn with_timeout<T>(wait: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, wait).await.expect("timed out")
}

/// Returns the default options with a short reconnect interval, modified by `change`.
pub(crate) fn options_with(change: impl FnOnce(&mut SocketOptions)) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    change(&mut options);
    options
}

/// Waits for an event of this kind.
pub(crate) async fn wait_for_event(monitor: &mut MonitorStream, kind: EventKind) -> MonitorEvent {
    with_timeout(async {
        loop {
            let event = monitor.next().await.expect("the socket is open");
            if event.kind == kind {
                return event;
            }
        }
    })
    .await
}

pub(crate) fn escape(bytes: &[u8]) -> String {
    bytes
        .iter()
        .copied()
        .flat_map(std::ascii::escape_default)
        .map(char::from)
        .collect()
}

/// A TCP peer that sends arbitrary bytes.
pub(crate) struct RawPeer {
    pub(crate) stream: TcpStream,
}

pub(crate) const GREETING: [u8; 64] = {
    let mut bytes = [0; 64];
    bytes[0] = 0xFF;
    bytes[9] = 0x7F;
    bytes[10] = 3;
    bytes[11] = 1;
    bytes[12] = b'N';
    bytes[13] = b'U';
    bytes[14] = b'L';
    bytes[15] = b'L';
    bytes
};

/// Builds a READY command with a socket type and additional encoded properties.
pub(crate) fn ready_command(kind: &str, properties: &[u8]) -> Vec<u8> {
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0".to_vec();
    body.push(kind.len().try_into().unwrap());
    body.extend(kind.as_bytes());
    body.extend(properties);
    let mut frame = vec![0x04, body.len().try_into().unwrap()];
    frame.extend(body);
    frame
}

impl RawPeer {
    /// Connects to a `tcp://` endpoint without sending anything.
    pub(crate) async fn connect_tcp(endpoint: &str) -> Self {
        let address = endpoint.strip_prefix("tcp://").unwrap();
        Self {
            stream: TcpStream::connect(address).await.unwrap(),
        }
    }

    /// Connects and completes a NULL handshake as socket type `kind`.
    pub(crate) async fn connect(endpoint: &str, kind: &str) -> Self {
        Self::connect_with(endpoint, kind, b"", 1).await
    }

    pub(crate) async fn connect_with(
        endpoint: &str,
        kind: &str,
        properties: &[u8],
        minor: u8,
    ) -> Self {
        let mut raw = Self::connect_tcp(endpoint).await;
        let mut greeting = GREETING;
        greeting[11] = minor;
        raw.send(&greeting).await;
        raw.send(&ready_command(kind, properties)).await;
        raw.read_handshake().await;
        raw
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Reads the other side's greeting and READY.
    pub(crate) async fn read_handshake(&mut self) {
        let mut greeting = [0; 64];
        with_timeout(self.stream.read_exact(&mut greeting))
            .await
            .unwrap();
        let (flags, body) = self.read_frame().await;
        assert_eq!((flags, &body[..6]), (0x04, &b"\x05READY"[..]));
    }

    /// Reads the next frame, and returns its flags (without LONG) and body.
    pub(crate) async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        with_timeout(async {
            let flags = self.stream.read_u8().await.unwrap();
            let size = if flags & 2 == 0 {
                u64::from(self.stream.read_u8().await.unwrap())
            } else {
                self.stream.read_u64().await.unwrap()
            };
            let mut body = vec![0; size.try_into().unwrap()];
            self.stream.read_exact(&mut body).await.unwrap();
            (flags & !2, body)
        })
        .await
    }

    /// Reads until the connection is closed or reset.
    pub(crate) async fn read_to_end(&mut self) -> Vec<u8> {
        let mut received = Vec::new();
        with_timeout(async {
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = self.stream.read(&mut chunk).await {
                received.extend(&chunk[..count]);
            }
        })
        .await;
        received
    }

    /// Returns whether the socket sends a greeting instead of closing the connection.
    pub(crate) async fn receives_greeting(&mut self) -> bool {
        let mut bytes = [0; 64];
        with_timeout(self.stream.read_exact(&mut bytes))
            .await
            .is_ok()
    }
}
