//! Waiting with a deadline, events, and a raw peer that speaks octets.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use weida_zmq::{EventKind, MonitorEvent, MonitorStream};

pub(crate) const SOON: Duration = Duration::from_secs(10);

/// Panics when it takes too long.
pub(crate) async fn soon<T>(wait: impl Future<Output = T>) -> T {
    timeout(SOON, wait).await.expect("timed out")
}

/// Waits until it holds.
pub(crate) async fn eventually(mut holds: impl FnMut() -> bool) {
    soon(async {
        while !holds() {
            sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// Waits for an event of this kind.
pub(crate) async fn event(monitor: &mut MonitorStream, kind: EventKind) -> MonitorEvent {
    soon(async {
        loop {
            let event = monitor.next().await.expect("the socket is open");
            if event.kind == kind {
                return event;
            }
        }
    })
    .await
}

pub(crate) fn text(octets: &[u8]) -> String {
    octets
        .iter()
        .copied()
        .flat_map(std::ascii::escape_default)
        .map(char::from)
        .collect()
}

/// Somebody who writes whatever he likes.
pub(crate) struct Raw {
    pub(crate) stream: TcpStream,
}

pub(crate) const GREETING: [u8; 64] = {
    let mut octets = [0; 64];
    octets[0] = 0xFF;
    octets[9] = 0x7F;
    octets[10] = 3;
    octets[11] = 1;
    octets[12] = b'N';
    octets[13] = b'U';
    octets[14] = b'L';
    octets[15] = b'L';
    octets
};

/// READY of a socket type with further metadata.
pub(crate) fn ready(kind: &str, more: &[u8]) -> Vec<u8> {
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0".to_vec();
    body.push(kind.len().try_into().unwrap());
    body.extend(kind.as_bytes());
    body.extend(more);
    let mut frame = vec![0x04, body.len().try_into().unwrap()];
    frame.extend(body);
    frame
}

impl Raw {
    /// Connects to `tcp://…` and says nothing.
    pub(crate) async fn silent(endpoint: &str) -> Self {
        let address = endpoint.strip_prefix("tcp://").unwrap();
        Self {
            stream: TcpStream::connect(address).await.unwrap(),
        }
    }

    /// Goes through a NULL handshake as this type.
    pub(crate) async fn connect(endpoint: &str, kind: &str) -> Self {
        Self::connect_with(endpoint, kind, b"", 1).await
    }

    pub(crate) async fn connect_with(endpoint: &str, kind: &str, more: &[u8], minor: u8) -> Self {
        let mut raw = Self::silent(endpoint).await;
        let mut greeting = GREETING;
        greeting[11] = minor;
        raw.send(&greeting).await;
        raw.send(&ready(kind, more)).await;
        raw.pass_handshake().await;
        raw
    }

    pub(crate) async fn send(&mut self, octets: &[u8]) {
        self.stream.write_all(octets).await.unwrap();
    }

    /// Reads greeting and READY.
    pub(crate) async fn pass_handshake(&mut self) {
        let mut greeting = [0; 64];
        soon(self.stream.read_exact(&mut greeting)).await.unwrap();
        let (flags, body) = self.frame().await;
        assert_eq!((flags, &body[..6]), (0x04, &b"\x05READY"[..]));
    }

    /// The next frame: flags without LONG, and body.
    pub(crate) async fn frame(&mut self) -> (u8, Vec<u8>) {
        soon(async {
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

    /// Reads to the end; a reset is an end too.
    pub(crate) async fn rest(&mut self) -> Vec<u8> {
        let mut all = Vec::new();
        soon(async {
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = self.stream.read(&mut chunk).await {
                all.extend(&chunk[..count]);
            }
        })
        .await;
        all
    }

    /// Whether the other side answers at all.
    pub(crate) async fn rest_or_served(&mut self) -> bool {
        let mut octets = [0; 64];
        soon(self.stream.read_exact(&mut octets)).await.is_ok()
    }
}
