//! Tests of the file descriptors and the memory of a Unix socket binding.

use std::fs;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use weida::{ClientTls, Limits, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::wait_until;

use crate::cli::process::{next_line, start_server, stop, weida_after};
use crate::common::{private_dir, with_timeout};
use crate::transports::raw::{RawPeer, chunk, data, frame, open};
use crate::transports::unix::server::Server;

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

/// Messages that got a transport receipt arrive even if the client exits while the server is out of
/// file descriptors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn descriptor_exhaustion_loses_no_confirmed_messages() {
    const SENT: usize = 20;
    let dir = private_dir();
    let socket = dir.path().join("s");
    let encoded = socket.to_str().unwrap().replace('/', "%2F");
    let url = format!("weida+unix://{encoded}/jobs");
    let mut sink = weida_after("ulimit -n 64");
    sink.args(["serve", "--sink", &url]);
    let (mut sink, _, mut printed) = start_server(sink).await;
    let mut diagnostics = BufReader::new(sink.stderr.take().unwrap()).lines();

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()));
    with_timeout(pusher.connect(&url)).await.unwrap();
    // Idle connections exhaust the server's file descriptors.
    let idle: Vec<_> = (0..80)
        .map(|_| std::os::unix::net::UnixStream::connect(&socket))
        .collect();
    while !next_line(&mut diagnostics)
        .await
        .contains("failed to accept")
    {}
    for n in 0..SENT {
        let delivered = async {
            let mut transfer = pusher.open(TransferMeta::default()).await?;
            transfer.write_all(n.to_string().as_bytes()).await?;
            transfer.finish()?.delivered().await
        };
        with_timeout(delivered).await.unwrap();
    }
    drop(pusher);
    with_timeout(runtime.close_now()).await;
    // Give the server time to notice the disconnect, which is not observable from outside.
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(idle);
    let mut received: Vec<usize> = Vec::new();
    for _ in 0..SENT {
        received.push(next_line(&mut printed).await.parse().unwrap());
    }
    received.sort_unstable();
    assert_eq!(received, (0..SENT).collect::<Vec<_>>());
    assert_eq!(stop(sink).await.code(), Some(0));
}
