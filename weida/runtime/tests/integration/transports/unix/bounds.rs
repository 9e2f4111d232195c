//! Tests of the per-peer limits of a Unix socket binding.
//!
//! A group is the set of sockets that make up one weida connection. A parked connection is an idle
//! socket of the group that the server can use for a stream to the client. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use weida::{Limits, RuntimeConfig};
use weida_testkit::SteppedClock;

use super::Server;
use crate::common::{test_config, with_timeout};
use crate::transports::raw::{RawPeer, data, is_idle, read_remaining};

/// Streams above the limit wait and are not lost, and other peers are still served.
#[tokio::test]
async fn streams_above_the_limit_wait_in_order() {
    // This test and the next would together exceed the usual limit of 1,024 open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let _clock = SteppedClock::start();
    let server = Server::with_config(RuntimeConfig {
        limits: Limits {
            max_local_streams: 4,
            ..Limits::default()
        },
        endpoint_queue: 2,
        ..test_config()
    });
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let mut flood = Vec::new();
    for n in 0..200 {
        flood.push(peer.transfer(&data("/pull", &[n])).await);
    }
    // Only the first four streams have been processed.
    let mut processed = 0;
    for stream in &mut flood {
        let mut byte = [0];
        let read = tokio::time::timeout(Duration::from_millis(5), stream.read(&mut byte));
        processed += usize::from(read.await.is_ok());
    }
    assert_eq!(processed, 4);
    server.assert_serves_others().await;
    let mut received = Vec::new();
    for _ in 0..200 {
        let job = with_timeout(puller.recv()).await.unwrap();
        received.extend(with_timeout(job.collect(1)).await.unwrap());
    }
    assert_eq!(received, (0..200).collect::<Vec<u8>>(), "in arrival order");
}

/// One peer's streams above its limit take up only part of the capacity that all peers share. The
/// server keeps them, because the sender may already have its receipts.
#[tokio::test]
async fn stream_flood_is_kept_and_blocks_no_other_peer() {
    // This test and the previous one would together exceed the usual limit of 1,024 open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with_config(RuntimeConfig {
        limits: Limits {
            max_local_streams: 4,
            ..Limits::default()
        },
        endpoint_queue: 2,
        ..test_config()
    });
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let mut flood = Vec::new();
    for _ in 0..300 {
        flood.push(peer.transfer(&data("/pull", b"x")).await);
    }
    server.assert_serves_others().await;
    // No message was lost.
    for _ in 0..300 {
        let job = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(with_timeout(job.collect(1)).await.unwrap(), b"x");
    }
}

#[tokio::test]
async fn group_above_max_connections_waits() {
    let server = Server::with_config(RuntimeConfig {
        max_connections: 1,
        ..test_config()
    });
    let first = RawPeer::connect(server.socket()).await;
    let mut second = UnixStream::connect(server.socket()).await.unwrap();
    second.write_all(&[1]).await.unwrap();
    assert!(is_idle(&mut second).await, "no token yet");
    // The first group is still served.
    assert!(!first.exchange(&data("/nope", b"")).await.is_empty());
    drop(first);
    let mut token = [0; 16];
    with_timeout(second.read_exact(&mut token)).await.unwrap();
}

#[tokio::test]
async fn waiting_groups_are_limited_by_max_handshakes() {
    const WAITING: usize = 2;
    let server = Server::with_config(RuntimeConfig {
        max_connections: 1,
        max_handshakes: WAITING,
        ..test_config()
    });
    let first = RawPeer::connect(server.socket()).await;
    let mut waiting = Vec::new();
    for _ in 0..WAITING {
        let mut socket = UnixStream::connect(server.socket()).await.unwrap();
        socket.write_all(&[1]).await.unwrap();
        assert!(is_idle(&mut socket).await, "no token yet");
        waiting.push(socket);
    }
    for _ in 0..20 {
        let mut late = UnixStream::connect(server.socket()).await.unwrap();
        late.write_all(&[1]).await.unwrap();
        assert!(
            read_remaining(&mut late).await.is_empty(),
            "closed without a response"
        );
    }
    assert!(!first.exchange(&data("/nope", b"")).await.is_empty());
    drop(first);
    let mut token = [0; 16];
    with_timeout(waiting[0].read_exact(&mut token))
        .await
        .unwrap();
}

#[tokio::test]
async fn excess_parked_connections_are_closed() {
    const MAX: usize = 4;
    let server = Server::start(Limits {
        max_local_streams: MAX,
        ..Limits::default()
    });
    let peer = RawPeer::connect(server.socket()).await;
    let mut parked = Vec::new();
    for _ in 0..3 * MAX {
        parked.push(peer.open(3, b"").await);
    }
    let settled = async {
        loop {
            let mut idle = 0;
            for socket in &mut parked {
                idle += usize::from(is_idle(socket).await);
            }
            assert!(idle >= MAX, "{idle}");
            if idle == MAX {
                return;
            }
        }
    };
    with_timeout(settled).await;
    server.assert_serves_others().await;
    assert!(!peer.exchange(&data("/nope", b"")).await.is_empty());
}
