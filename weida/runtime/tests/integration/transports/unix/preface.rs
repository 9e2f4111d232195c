//! Tests of the preface that starts each Unix socket: tokens, other processes and timeouts.
//!
//! One weida connection is a group of sockets. The preface is a type byte and, except on the
//! control socket, the group's token. See `docs/internals/wire-protocol.md#local-transports`.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use weida::{Limits, RuntimeConfig};
use weida_testkit::SteppedClock;

use super::{RESET_CANCELED, Server, short_timeouts};
use crate::common::{stays_pending, test_config, with_timeout};
use crate::transports::raw::{
    HELLO, RawPeer, chunk, data, frame, hex, is_idle, open, read_remaining,
};

#[tokio::test]
async fn forged_token_is_rejected() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let mut forged = peer.token;
    forged[15] ^= 1;
    for kind in [2, 3] {
        for token in [forged, [0; 16]] {
            let mut stream = open(server.socket(), kind, &token, &data("/pull", b"no")).await;
            assert_eq!(
                read_remaining(&mut stream).await,
                b"",
                "closed without a response"
            );
        }
    }
    // A token expires with its control connection.
    let token = peer.token;
    drop(peer);
    with_timeout(async {
        loop {
            let mut stream = open(server.socket(), 2, &token, &data("/gone", b"")).await;
            if read_remaining(&mut stream).await.is_empty() {
                break;
            }
        }
    })
    .await;
    assert!(stays_pending(puller.recv()).await);
    server.assert_serves_others().await;
}

/// Environment variables for [`another_process`].
const SOCKET_ENV: &str = "WEIDA_TEST_SOCKET";
const TOKEN_ENV: &str = "WEIDA_TEST_TOKEN";

/// The child process of the next test. Does nothing when run on its own.
#[tokio::test]
async fn another_process() {
    let (Ok(socket), Ok(token)) = (std::env::var(SOCKET_ENV), std::env::var(TOKEN_ENV)) else {
        return;
    };
    let token: [u8; 16] = hex(&token).try_into().unwrap();
    let mut stream = open(Path::new(&socket), 2, &token, &data("/pull", b"stolen")).await;
    let response = read_remaining(&mut stream).await;
    assert!(
        response.is_empty(),
        "the connection was served: {response:02x?}"
    );
}

/// Uses a valid token from another process and, when running as root, from another user.
#[tokio::test]
async fn token_is_rejected_from_another_process() {
    use std::os::unix::process::CommandExt as _;
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = RawPeer::connect(server.socket()).await;
    let token: String = peer
        .token
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    fs::set_permissions(server.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(server.socket(), fs::Permissions::from_mode(0o666)).unwrap();
    let root = fs::metadata("/proc/self").unwrap().uid() == 0;
    for user in [None, root.then_some(65534)] {
        let mut child = std::process::Command::new("/proc/self/exe");
        child
            .args([
                "--exact",
                "transports::unix::preface::another_process",
                "--nocapture",
            ])
            .env(SOCKET_ENV, server.socket())
            .env(TOKEN_ENV, &token);
        if let Some(user) = user {
            child.gid(user).uid(user);
        }
        let output = tokio::task::spawn_blocking(move || child.output());
        let output = with_timeout(output).await.unwrap().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && stdout.contains("1 passed"),
            "{stdout}"
        );
    }
    assert!(
        stays_pending(puller.recv()).await,
        "no message was delivered"
    );
    // The same token works from this process.
    drop(peer.push("/pull", b"own").await);
    with_timeout(puller.recv()).await.unwrap();
}

#[tokio::test]
async fn invalid_and_slow_prefaces_are_closed() {
    let _clock = SteppedClock::start();
    let server = Server::start(short_timeouts());
    let peer = RawPeer::connect(server.socket()).await;
    for bad in [&[0][..], &[4], &[0x57, 0, 0], b"GET / HTTP/1.1\r\n\r\n"] {
        let mut stream = UnixStream::connect(server.socket()).await.unwrap();
        stream.write_all(bad).await.unwrap();
        assert_eq!(read_remaining(&mut stream).await, b"", "{bad:02x?}");
    }
    let started = tokio::time::Instant::now();
    let mut idle = UnixStream::connect(server.socket()).await.unwrap();
    let mut slow = UnixStream::connect(server.socket()).await.unwrap();
    slow.write_all(&[2]).await.unwrap();
    slow.write_all(&peer.token[..15]).await.unwrap();
    assert!(is_idle(&mut idle).await && is_idle(&mut slow).await);
    assert_eq!(read_remaining(&mut idle).await, b"");
    assert_eq!(read_remaining(&mut slow).await, b"");
    assert!(
        started.elapsed() >= Duration::from_millis(490),
        "the full timeout is allowed"
    );
    server.assert_serves_others().await;
}

#[tokio::test]
async fn idle_connections_do_not_block_new_clients() {
    let server = Server::with_config(RuntimeConfig {
        max_handshakes: 8,
        ..test_config()
    });
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(UnixStream::connect(server.socket()).await.unwrap());
    }
    // The oldest connections were evicted for the newest.
    assert_eq!(read_remaining(&mut idle[0]).await, b"");
    assert!(is_idle(&mut idle[99]).await);
    server.assert_serves_others().await;
}

#[tokio::test]
async fn control_connection_without_hello_is_closed() {
    let _clock = SteppedClock::start();
    let server = Server::start(short_timeouts());
    let mut idle = RawPeer::connect_without_hello(server.socket()).await;
    // Streams that arrive before HELLO wait for it.
    let mut early = idle.transfer(&data("/nope", b"")).await;
    assert!(is_idle(&mut early).await);
    let server_hello = read_remaining(&mut idle.control).await;
    assert_eq!(
        server_hello.last(),
        Some(&1),
        "the server sent its HELLO and FIN"
    );
    assert_eq!(
        read_remaining(&mut early).await,
        b"",
        "closed with its group"
    );
    for bad in [
        &b"\x01"[..],
        &hex("02 0300000000000000"),
        &chunk(b"not a frame"),
        &chunk(&frame("/x", b"")),
        &[7],
    ] {
        let mut peer = RawPeer::connect_without_hello(server.socket()).await;
        peer.control.write_all(bad).await.unwrap();
        let token = peer.token;
        read_remaining(&mut peer.control).await;
        let mut after = open(server.socket(), 2, &token, &data("/nope", b"")).await;
        assert_eq!(read_remaining(&mut after).await, b"", "{bad:02x?}");
    }
    server.assert_serves_others().await;
}

#[tokio::test]
async fn violation_closes_only_its_own_group() {
    let server = Server::start(Limits::default());
    let _puller = server.listener.puller("/pull").unwrap();
    let mut hello = hex(HELLO);
    hello.push(1);
    for bad in [
        hello,
        [chunk(&hex("57 02 03 A1 00 01")), vec![1]].concat(), // ERROR
        [chunk(&hex("57 08 01 A0")), vec![1]].concat(),       // REPORT
        [chunk(&hex("57 01 01 A0")), vec![1]].concat(),       // DATA without a path
        [chunk(&hex("57 09 01 A0")), vec![1]].concat(),       // unknown kind
        [chunk(b"GET / HTTP/1.1"), vec![1]].concat(),
        [chunk(&hex("57 01 C0 00 00 00 00 10 00 00")), vec![1]].concat(), // a header of 1 MiB
        vec![1],                                                          // empty stream
    ] {
        let good = RawPeer::connect(server.socket()).await;
        let peer = RawPeer::connect(server.socket()).await;
        let mut open_stream = peer.transfer(&chunk(&frame("/pull", b"open"))).await;
        read_remaining(&mut peer.transfer(&bad).await).await;
        // All connections of the group are closed, and its token has expired.
        read_remaining(&mut open_stream).await;
        with_timeout(async {
            while !peer.exchange(&data("/nope", b"")).await.is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        let other = good.exchange(&data("/nope", b"")).await;
        assert_eq!(other, hex("00 06000000 57 02 03 A1 00 01 01"), "{bad:02x?}");
    }
}

#[tokio::test]
async fn slow_header_times_out_without_closing_the_group() {
    let _clock = SteppedClock::start();
    let server = Server::start(short_timeouts());
    let peer = RawPeer::connect(server.socket()).await;
    let mut slow = peer.transfer(&chunk(&[0x57])).await;
    let mut slower = peer.transfer(&chunk(&[0x57, 1, 20, 0xA1])).await;
    assert!(is_idle(&mut slow).await);
    assert_eq!(read_remaining(&mut slow).await, hex(RESET_CANCELED));
    assert_eq!(read_remaining(&mut slower).await, hex(RESET_CANCELED));
    let next = peer.exchange(&data("/nope", b"")).await;
    assert_eq!(next, hex("00 06000000 57 02 03 A1 00 01 01"));
}
