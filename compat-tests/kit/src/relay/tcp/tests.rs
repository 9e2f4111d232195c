//! Tests of the TCP relay.

use super::*;
use crate::{TIMEOUT, eventually};

/// Starts an echo server and returns its address.
async fn start_echo_server() -> (SocketAddr, JoinSet<()>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut clients = JoinSet::new();
        while let Ok((mut socket, _)) = listener.accept().await {
            clients.spawn(async move {
                let (mut read, mut write) = socket.split();
                let _: io::Result<u64> = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    (addr, tasks)
}

async fn relay_to_echo() -> (TcpRelay, JoinSet<()>) {
    let (addr, tasks) = start_echo_server().await;
    (TcpRelay::start(addr, 1).await.unwrap(), tasks)
}

async fn round_trip(socket: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    let mut echoed = vec![0; bytes.len()];
    socket.read_exact(&mut echoed).await?;
    assert_eq!(echoed, bytes);
    Ok(())
}

/// Returns whether nothing arrives for 200 ms.
async fn stays_silent(socket: &mut TcpStream) -> bool {
    let mut byte = [0];
    // The relay runs on this thread, and gets a turn in each wait even if the thread stalls.
    for _ in 0..10 {
        let read = tokio::time::timeout(Duration::from_millis(20), socket.read(&mut byte));
        if read.await.is_ok() {
            return false;
        }
    }
    true
}

#[tokio::test]
async fn data_and_fin_are_forwarded_without_faults() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, &vec![7; 300_000]).await.unwrap();
    assert_eq!(relay.forwarded(Direction::Up), 300_000);
    assert_eq!(relay.forwarded(Direction::Down), 300_000);
    socket.shutdown().await.unwrap();
    assert_eq!(
        socket.read(&mut [0]).await.unwrap(),
        0,
        "the server's FIN is forwarded"
    );
    assert_eq!(relay.accepted(), 1);
}

#[tokio::test]
async fn delay_applies_in_both_directions() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    relay.faults(|faults| {
        faults.delay = Duration::from_millis(60);
        faults.jitter = Duration::from_millis(5);
    });
    let started = Instant::now();
    round_trip(&mut socket, b"x").await.unwrap();
    assert!(
        started.elapsed() >= Duration::from_millis(120),
        "the delay must apply in both directions"
    );
}

#[tokio::test]
async fn rate_limit_is_enforced() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, &[1; 50_000]).await.unwrap();
    relay.faults(|faults| faults.bytes_per_second = Some(100_000));
    let started = Instant::now();
    round_trip(&mut socket, &[1; 50_000]).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(450));
}

#[tokio::test]
async fn frozen_relay_applies_backpressure_without_loss() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, b"before").await.unwrap();
    relay.freeze();
    socket.write_all(b"during").await.unwrap();
    assert!(stays_silent(&mut socket).await);
    assert_eq!(relay.forwarded(Direction::Up), 6);
    // Writes block once all buffers on the path are full.
    let chunk = vec![0; 1 << 20];
    let stuck = tokio::time::timeout(Duration::from_millis(500), async {
        for _ in 0..64 {
            socket.write_all(&chunk).await.unwrap();
        }
    });
    assert!(stuck.await.is_err(), "backpressure reaches the sender");
    relay.thaw();
    let mut echoed = [0; 6];
    socket.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"during");
}

#[tokio::test]
async fn one_direction_can_be_frozen() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    relay.freeze_only(Direction::Down);
    socket.write_all(b"there").await.unwrap();
    assert!(eventually(|| relay.forwarded(Direction::Up) == 5, TIMEOUT).await);
    assert!(stays_silent(&mut socket).await);
    assert_eq!(relay.forwarded(Direction::Down), 0);
}

#[tokio::test]
async fn cut_resets_both_sides_and_allows_new_connections() {
    let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let relay = TcpRelay::start(server.local_addr().unwrap(), 1)
        .await
        .unwrap();
    let mut client = TcpStream::connect(relay.addr()).await.unwrap();
    let (mut accepted, _) = server.accept().await.unwrap();
    client.write_all(b"x").await.unwrap();
    accepted.read_exact(&mut [0]).await.unwrap();
    relay.cut();
    let kind = |result: io::Result<usize>| result.unwrap_err().kind();
    assert_eq!(
        kind(client.read(&mut [0]).await),
        io::ErrorKind::ConnectionReset
    );
    assert_eq!(
        kind(accepted.read(&mut [0]).await),
        io::ErrorKind::ConnectionReset
    );
    let mut second = TcpStream::connect(relay.addr()).await.unwrap();
    let (mut accepted, _) = server.accept().await.unwrap();
    second.write_all(b"y").await.unwrap();
    accepted.read_exact(&mut [0]).await.unwrap();
}

#[tokio::test]
async fn half_open_resets_only_the_server() {
    let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let relay = TcpRelay::start(server.local_addr().unwrap(), 1)
        .await
        .unwrap();
    let mut client = TcpStream::connect(relay.addr()).await.unwrap();
    let (mut accepted, _) = server.accept().await.unwrap();
    client.write_all(b"x").await.unwrap();
    accepted.read_exact(&mut [0]).await.unwrap();
    relay.half_open();
    assert_eq!(
        accepted.read(&mut [0]).await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
    client.write_all(b"unread").await.unwrap();
    assert!(stays_silent(&mut client).await);
    relay.cut();
    assert_eq!(
        client.read(&mut [0]).await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
}

#[tokio::test]
async fn blackhole_discards_data_silently() {
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, b"before").await.unwrap();
    relay.blackhole();
    socket.write_all(b"lost").await.unwrap();
    assert!(stays_silent(&mut socket).await);
    relay.restore();
    round_trip(&mut socket, b"after").await.unwrap();
}

#[tokio::test]
async fn new_connections_can_be_refused_and_redirected() {
    let (relay, _echo) = relay_to_echo().await;
    relay.faults(|faults| faults.refusing = true);
    let mut refused = TcpStream::connect(relay.addr()).await.unwrap();
    assert!(refused.read(&mut [0]).await.is_err());
    relay.restore();
    let (other_server, _other) = start_echo_server().await;
    relay.redirect(other_server);
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, b"x").await.unwrap();
}

#[tokio::test]
async fn unreachable_server_resets_the_client() {
    // A bound socket that does not listen refuses connections and keeps the port reserved.
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let relay = TcpRelay::start(not_listening.local_addr().unwrap(), 1)
        .await
        .unwrap();
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    assert!(socket.read(&mut [0]).await.is_err());
}

#[tokio::test]
async fn dropping_the_relay_resets_its_connections_and_frees_its_port() {
    // A child process that another test is spawning would keep the listener open until its exec.
    if !crate::in_own_process() {
        return;
    }
    let (relay, _echo) = relay_to_echo().await;
    let mut socket = TcpStream::connect(relay.addr()).await.unwrap();
    round_trip(&mut socket, b"x").await.unwrap();
    let addr = relay.addr();
    drop(relay);
    let result = socket.read(&mut [0]).await;
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    assert!(TcpStream::connect(addr).await.is_err());
}
