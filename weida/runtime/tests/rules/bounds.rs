//! Tests of how much memory a peer can make the runtime buffer.

use std::time::Duration;

use weida::{Limits, RuntimeConfig, Trust};

use crate::common::raw::{RawClient, open_uni};
use crate::common::{Server, with_timeout};

/// The connection window applies across all streams.
#[tokio::test]
async fn unread_payload_is_bounded_by_the_windows() {
    const WINDOW_BYTES: usize = 256 << 10;
    let config = RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            connection_receive_window: WINDOW_BYTES as u64,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    };
    let server = Server::with_config(config).await;
    let _puller = server.listener.puller("/x").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let head = [0x57, 1, 5, 0xA1, 0, 0x62, b'/', b'x'];
    let mut streams = Vec::new();
    for _ in 0..16 {
        streams.push(open_uni(&raw.connection, &head).await);
    }
    let mut total = 0;
    for stream in &mut streams {
        let timeout = Duration::from_millis(50);
        // Writes succeed until the flow control credit is exhausted.
        while let Ok(written) = tokio::time::timeout(timeout, stream.write(&[7; 8192])).await {
            total += written.unwrap();
            assert!(total <= WINDOW_BYTES, "{total}");
        }
    }
    assert!(total > WINDOW_BYTES / 2, "{total}");
    // Other connections are not affected.
    let runtime = crate::common::client();
    let other = runtime.pusher(Trust::by_address());
    with_timeout(other.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(other.send(b"alive")).await.unwrap();
}
