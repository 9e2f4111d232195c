//! What one peer may take of a socket binding. `[weida INV-9, CN-8]`

use std::fs;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use weida::{Limits, RuntimeConfig};

use super::Server;
use crate::raw::{Peer, chunk, data, frame, is_quiet, open, rest};
use crate::world::{eventually, soon};

/// INV-9: one peer is served so many streams at once; the rest waits, nothing
/// is lost, and others are served meanwhile.
#[tokio::test]
async fn inv_9_a_flood_of_streams_waits_and_hurts_nobody() {
    // Two floods in one process exceed the usual limit of 1,024 open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with(RuntimeConfig {
        limits: Limits {
            max_local_streams: 4,
            ..Limits::default()
        },
        endpoint_queue: 2,
        ..RuntimeConfig::default()
    });
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let mut flood = Vec::new();
    for n in 0..200 {
        flood.push(peer.transfer(&data("/pull", &[n])).await);
    }
    // Four are taken in and answered; those behind them are not touched.
    let mut answered = 0;
    for stream in &mut flood {
        let mut byte = [0];
        let read = tokio::time::timeout(Duration::from_millis(5), stream.read(&mut byte));
        answered += usize::from(read.await.is_ok());
    }
    assert_eq!(answered, 4);
    server.serves_others().await;
    let mut seen = Vec::new();
    for _ in 0..200 {
        let job = soon(puller.recv()).await.unwrap();
        seen.extend(soon(job.collect(1)).await.unwrap());
    }
    assert_eq!(seen, (0..200).collect::<Vec<u8>>(), "in arrival order");
}

/// A peer that opens more than waits on its own account takes no more than a part of
/// the room for everybody, and loses nothing: it may have the receipts.
#[tokio::test]
async fn inv_9_what_one_peer_opens_too_much_is_kept_and_keeps_nobody_out() {
    // Two floods in one process exceed the usual limit of 1,024 open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::with(RuntimeConfig {
        limits: Limits {
            max_local_streams: 4,
            ..Limits::default()
        },
        endpoint_queue: 2,
        ..RuntimeConfig::default()
    });
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let mut flood = Vec::new();
    for _ in 0..300 {
        flood.push(peer.transfer(&data("/pull", b"x")).await);
    }
    server.serves_others().await;
    // All of it waits for its reader.
    for _ in 0..300 {
        let job = soon(puller.recv()).await.unwrap();
        assert_eq!(soon(job.collect(1)).await.unwrap(), b"x");
    }
}

#[tokio::test]
async fn cn_8_one_group_too_many_waits_for_a_place() {
    let server = Server::with(RuntimeConfig {
        max_connections: 1,
        ..RuntimeConfig::default()
    });
    let first = Peer::enter(server.socket()).await;
    let mut second = UnixStream::connect(server.socket()).await.unwrap();
    second.write_all(&[1]).await.unwrap();
    assert!(is_quiet(&mut second).await, "no token yet");
    // The first goes on meanwhile.
    assert!(!first.exchange(&data("/nope", b"")).await.is_empty());
    drop(first);
    let mut token = [0; 16];
    soon(second.read_exact(&mut token)).await.unwrap();
}

/// Those that wait for a place are few, and the peers that are in are served.
#[tokio::test]
async fn cn_8_inv_3_few_groups_wait_for_a_place() {
    const WAITING: usize = 2;
    let server = Server::with(RuntimeConfig {
        max_connections: 1,
        max_handshakes: WAITING,
        ..RuntimeConfig::default()
    });
    let first = Peer::enter(server.socket()).await;
    let mut waiting = Vec::new();
    for _ in 0..WAITING {
        let mut socket = UnixStream::connect(server.socket()).await.unwrap();
        socket.write_all(&[1]).await.unwrap();
        assert!(is_quiet(&mut socket).await, "no token yet");
        waiting.push(socket);
    }
    for _ in 0..20 {
        let mut late = UnixStream::connect(server.socket()).await.unwrap();
        late.write_all(&[1]).await.unwrap();
        assert!(
            rest(&mut late).await.is_empty(),
            "closed without a response"
        );
    }
    assert!(!first.exchange(&data("/nope", b"")).await.is_empty());
    drop(first);
    let mut token = [0; 16];
    soon(waiting[0].read_exact(&mut token)).await.unwrap();
}

/// INV-9: a peer that parks more than it may has the rest closed.
#[tokio::test]
async fn inv_9_a_flood_of_parked_connections_is_closed() {
    const MAX: usize = 4;
    let server = Server::start(Limits {
        max_local_streams: MAX,
        ..Limits::default()
    });
    let peer = Peer::enter(server.socket()).await;
    let mut parked = Vec::new();
    for _ in 0..3 * MAX {
        parked.push(peer.open(3, b"").await);
    }
    let kept = async {
        loop {
            let mut quiet = 0;
            for socket in &mut parked {
                quiet += usize::from(is_quiet(socket).await);
            }
            assert!(quiet >= MAX, "{quiet}");
            if quiet == MAX {
                return;
            }
        }
    };
    soon(kept).await;
    server.serves_others().await;
    assert!(!peer.exchange(&data("/nope", b"")).await.is_empty());
}

/// Descriptors this process has open, and the memory it occupies.
fn footprint() -> (usize, usize) {
    const PAGE_BYTES: usize = 4096;
    let open = fs::read_dir("/proc/self/fd").unwrap().count();
    let pages = fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = pages.split(' ').nth(1).unwrap().parse().unwrap();
    (open, pages * PAGE_BYTES)
}

/// One of everything a bad neighbour does, many times.
async fn be_a_nuisance(server: &Server, peer: &Peer) {
    let socket = server.socket();
    let mut held = Vec::new();
    for n in 0..40u8 {
        held.push(UnixStream::connect(socket).await.unwrap());
        held.push(open(socket, 2, &[n; 16], &[0; 4096]).await);
        held.push(open(socket, 3, &[n; 16], b"").await);
        held.push(Peer::knock(socket).await.control);
        held.push(peer.open(3, b"").await);
        held.push(peer.transfer(&chunk(&[0x57])).await);
        held.push(peer.transfer(&data("/nope", &[n; 3000])).await);
        let mut huge = chunk(&frame("/nope", b""));
        huge.extend_from_slice(&[0, 255, 255, 255, 255, 1, 2, 3]);
        held.push(peer.transfer(&huge).await);
    }
    server.serves_others().await;
}

/// INV-15, TR-8: others are served meanwhile, and afterwards nothing is left.
#[tokio::test]
async fn tr_8_bad_neighbours_leave_nothing_behind() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::start(Limits::default());
    let before = footprint();
    let nuisance = || async {
        let peer = Peer::enter(server.socket()).await;
        be_a_nuisance(&server, &peer).await;
    };
    nuisance().await;
    let closed = || footprint().0 <= before.0;
    eventually(closed).await;
    let warm = footprint();
    for _ in 0..8 {
        nuisance().await;
        eventually(closed).await;
    }
    let grown = footprint().1.saturating_sub(warm.1);
    assert!(
        grown < 4 << 20,
        "{grown} bytes more than after the first round"
    );
}
