//! Tests of the per-peer limits of a Unix socket binding.
//!
//! A group is the set of sockets that make up one weida connection. A parked connection is an idle
//! socket of the group that the server can use for a stream to the client. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::fs;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use weida::{Limits, RuntimeConfig};
use weida_testkit::wait_until;

use super::Server;
use crate::common::with_timeout;
use crate::transports::raw::{RawPeer, chunk, data, frame, is_idle, open, read_remaining};

/// Streams above the limit wait and are not lost, and other peers are still served.
#[tokio::test]
async fn streams_above_the_limit_wait_in_order() {
    // This test and the next would together exceed the usual limit of 1,024 open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with_config(RuntimeConfig {
        limits: Limits {
            max_local_streams: 4,
            ..Limits::default()
        },
        endpoint_queue: 2,
        ..RuntimeConfig::default()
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
        ..RuntimeConfig::default()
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
        ..RuntimeConfig::default()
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
        ..RuntimeConfig::default()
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

/// Returns this process's number of open file descriptors and its resident memory.
fn footprint() -> (usize, usize) {
    const PAGE_BYTES: usize = 4096;
    let open = fs::read_dir("/proc/self/fd").unwrap().count();
    let pages = fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = pages.split(' ').nth(1).unwrap().parse().unwrap();
    (open, pages * PAGE_BYTES)
}

/// Opens many connections that each misbehave in some way.
async fn misbehave(server: &Server, peer: &RawPeer) {
    let socket = server.socket();
    let mut sockets = Vec::new();
    for n in 0..40u8 {
        sockets.push(UnixStream::connect(socket).await.unwrap());
        sockets.push(open(socket, 2, &[n; 16], &[0; 4096]).await);
        sockets.push(open(socket, 3, &[n; 16], b"").await);
        sockets.push(RawPeer::connect_without_hello(socket).await.control);
        sockets.push(peer.open(3, b"").await);
        sockets.push(peer.transfer(&chunk(&[0x57])).await);
        sockets.push(peer.transfer(&data("/nope", &[n; 3000])).await);
        let mut huge = chunk(&frame("/nope", b""));
        huge.extend_from_slice(&[0, 255, 255, 255, 255, 1, 2, 3]);
        sockets.push(peer.transfer(&huge).await);
    }
    server.assert_serves_others().await;
}

#[tokio::test]
async fn misbehaving_peers_leak_no_resources() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::start(Limits::default());
    let before = footprint();
    let round = || async {
        let peer = RawPeer::connect(server.socket()).await;
        misbehave(&server, &peer).await;
    };
    round().await;
    let closed = || footprint().0 <= before.0;
    wait_until(closed).await;
    let baseline = footprint();
    for _ in 0..8 {
        round().await;
        wait_until(closed).await;
    }
    let grown = footprint().1.saturating_sub(baseline.1);
    assert!(
        grown < 4 << 20,
        "{grown} bytes more than after the first round"
    );
}
