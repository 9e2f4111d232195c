//! Openings: tokens, strangers, silence. `[wire 20.2]`, `[weida TR-4, TR-8]`

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use weida::{Limits, RuntimeConfig};

use super::{RESET_3, Server, quick};
use crate::raw::{HELLO, Peer, chunk, data, frame, hex, is_quiet, open, rest};
use crate::world::{soon, stays_pending};

#[tokio::test]
async fn tr_4_wire_20_2_a_forged_token_opens_nothing() {
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let mut forged = peer.token;
    forged[15] ^= 1;
    for kind in [2, 3] {
        for token in [forged, [0; 16]] {
            let mut stream = open(server.socket(), kind, &token, &data("/pull", b"no")).await;
            assert_eq!(rest(&mut stream).await, b"", "closed without a response");
        }
    }
    // A token is dead with its control connection.
    let token = peer.token;
    drop(peer);
    soon(async {
        loop {
            let mut stream = open(server.socket(), 2, &token, &data("/gone", b"")).await;
            if rest(&mut stream).await.is_empty() {
                break;
            }
        }
    })
    .await;
    assert!(stays_pending(puller.recv()).await);
    server.serves_others().await;
}

/// What [`another_process`] is to do.
const SOCKET: &str = "WEIDA_TEST_SOCKET";
const TOKEN: &str = "WEIDA_TEST_TOKEN";

/// The other process of the next test; alone it has nothing to do.
#[tokio::test]
async fn another_process() {
    let (Ok(socket), Ok(token)) = (std::env::var(SOCKET), std::env::var(TOKEN)) else {
        return;
    };
    let token: [u8; 16] = hex(&token).try_into().unwrap();
    let mut stream = open(Path::new(&socket), 2, &token, &data("/pull", b"stolen")).await;
    let answer = rest(&mut stream).await;
    assert!(
        answer.is_empty(),
        "the connection was served: {answer:02x?}"
    );
}

/// The right token from another process, and, where this runs as root, from
/// another user whom the file would let in.
#[tokio::test]
async fn tr_4_a_stolen_token_opens_nothing() {
    use std::os::unix::process::CommandExt as _;
    let server = Server::start(Limits::default());
    let puller = server.listener.puller("/pull").unwrap();
    let peer = Peer::enter(server.socket()).await;
    let token: String = peer
        .token
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    fs::set_permissions(server.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(server.socket(), fs::Permissions::from_mode(0o666)).unwrap();
    let root = fs::metadata("/proc/self").unwrap().uid() == 0;
    for user in [None, root.then_some(65534)] {
        let mut thief = std::process::Command::new("/proc/self/exe");
        thief
            .args(["--exact", "unix::preface::another_process", "--nocapture"])
            .env(SOCKET, server.socket())
            .env(TOKEN, &token);
        if let Some(user) = user {
            thief.gid(user).uid(user);
        }
        let output = tokio::task::spawn_blocking(move || thief.output());
        let output = soon(output).await.unwrap().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && said.contains("1 passed"),
            "{said}"
        );
    }
    assert!(
        stays_pending(puller.recv()).await,
        "no message was delivered"
    );
    // It is the kernel's word that was missing: here the token is good.
    drop(peer.push("/pull", b"own").await);
    soon(puller.recv()).await.unwrap();
}

#[tokio::test]
async fn tr_8_wire_20_2_slow_and_silent_openings_are_closed() {
    let server = Server::start(quick());
    let peer = Peer::enter(server.socket()).await;
    for bad in [&[0][..], &[4], &[0x57, 0, 0], b"GET / HTTP/1.1\r\n\r\n"] {
        let mut stream = UnixStream::connect(server.socket()).await.unwrap();
        stream.write_all(bad).await.unwrap();
        assert_eq!(rest(&mut stream).await, b"", "{bad:02x?}");
    }
    let began = tokio::time::Instant::now();
    let mut silent = UnixStream::connect(server.socket()).await.unwrap();
    let mut slow = UnixStream::connect(server.socket()).await.unwrap();
    slow.write_all(&[2]).await.unwrap();
    slow.write_all(&peer.token[..15]).await.unwrap();
    assert!(is_quiet(&mut silent).await && is_quiet(&mut slow).await);
    assert_eq!(rest(&mut silent).await, b"");
    assert_eq!(rest(&mut slow).await, b"");
    assert!(
        began.elapsed() >= Duration::from_millis(390),
        "the full timeout is allowed"
    );
    server.serves_others().await;
}

#[tokio::test]
async fn tr_8_silent_connections_keep_nobody_out() {
    let server = Server::with(RuntimeConfig {
        max_handshakes: 8,
        ..RuntimeConfig::default()
    });
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(UnixStream::connect(server.socket()).await.unwrap());
    }
    // The newest are still there, the oldest made way for them.
    assert_eq!(rest(&mut silent[0]).await, b"");
    assert!(is_quiet(&mut silent[99]).await);
    server.serves_others().await;
}

#[tokio::test]
async fn tr_8_a_control_connection_without_hello_is_closed() {
    let server = Server::start(quick());
    let mut silent = Peer::knock(server.socket()).await;
    // Streams that come before HELLO wait for it.
    let mut early = silent.transfer(&data("/nope", b"")).await;
    assert!(is_quiet(&mut early).await);
    let theirs = rest(&mut silent.control).await;
    assert_eq!(theirs.last(), Some(&1), "the server sent its HELLO and FIN");
    assert_eq!(rest(&mut early).await, b"", "closed with its group");
    for bad in [
        &b"\x01"[..],
        &hex("02 0300000000000000"),
        &chunk(b"not a frame"),
        &chunk(&frame("/x", b"")),
        &[7],
    ] {
        let mut peer = Peer::knock(server.socket()).await;
        peer.control.write_all(bad).await.unwrap();
        let token = peer.token;
        rest(&mut peer.control).await;
        let mut after = open(server.socket(), 2, &token, &data("/nope", b"")).await;
        assert_eq!(rest(&mut after).await, b"", "{bad:02x?}");
    }
    server.serves_others().await;
}

/// What may not stand on a transfer connection ends the group, and no other.
#[tokio::test]
async fn wire_20_4_a_violation_ends_the_group_and_nothing_else() {
    let server = Server::start(Limits::default());
    let _puller = server.listener.puller("/pull").unwrap();
    let mut hello = hex(HELLO);
    hello.push(1);
    for bad in [
        hello,
        [chunk(&hex("57 02 03 A1 00 01")), vec![1]].concat(), // ERROR
        [chunk(&hex("57 08 01 A0")), vec![1]].concat(),       // REPORT
        [chunk(&hex("57 01 01 A0")), vec![1]].concat(),       // DATA without a path
        [chunk(&hex("57 09 01 A0")), vec![1]].concat(),       // no such kind
        [chunk(b"GET / HTTP/1.1"), vec![1]].concat(),
        [chunk(&hex("57 01 C0 00 00 00 00 10 00 00")), vec![1]].concat(), // a header of 1 MiB
        vec![1],                                                          // nothing at all
    ] {
        let good = Peer::enter(server.socket()).await;
        let peer = Peer::enter(server.socket()).await;
        let mut held = peer.transfer(&chunk(&frame("/pull", b"open"))).await;
        rest(&mut peer.transfer(&bad).await).await;
        // Everything of the group is closed, and its token is dead.
        rest(&mut held).await;
        soon(async {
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
async fn inv_1_a_slow_head_is_given_up_and_the_group_lives() {
    let server = Server::start(quick());
    let peer = Peer::enter(server.socket()).await;
    let mut slow = peer.transfer(&chunk(&[0x57])).await;
    let mut slower = peer.transfer(&chunk(&[0x57, 1, 20, 0xA1])).await;
    assert!(is_quiet(&mut slow).await);
    assert_eq!(rest(&mut slow).await, hex(RESET_3));
    assert_eq!(rest(&mut slower).await, hex(RESET_3));
    let next = peer.exchange(&data("/nope", b"")).await;
    assert_eq!(next, hex("00 06000000 57 02 03 A1 00 01 01"));
}
