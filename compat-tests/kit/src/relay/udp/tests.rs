//! Tests of the UDP relay.

use super::*;
use crate::{TIMEOUT, eventually};

struct Fixture {
    server: UdpSocket,
    client: UdpSocket,
    relay: UdpRelay,
}

async fn new_fixture(seed: u64) -> Fixture {
    let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let relay = UdpRelay::start(server.local_addr().unwrap(), seed)
        .await
        .unwrap();
    client.connect(relay.addr()).await.unwrap();
    Fixture {
        server,
        client,
        relay,
    }
}

impl Fixture {
    /// Sends numbered datagrams one at a time, and returns the numbers in the order that the server
    /// received them.
    async fn send_numbers(&self, count: u32) -> Vec<u32> {
        let mut received = Vec::new();
        for number in 0..count {
            self.client.send(&number.to_be_bytes()).await.unwrap();
            // Wait for each datagram, so that kernel buffer overflows cannot affect the result.
            let done = || {
                let counts = self.relay.counts(Direction::Up);
                counts.forwarded + counts.lost == counts.received + counts.duplicated
                    && counts.received == u64::from(number) + 1
            };
            assert!(spin_until(done).await);
            self.drain(&mut received);
        }
        let all = || received_all(&self.relay, &self.server, &mut received);
        assert!(eventually(all, TIMEOUT).await);
        received
    }

    fn drain(&self, received: &mut Vec<u32>) {
        let mut number = [0; 4];
        while let Ok(4) = self.server.try_recv(&mut number) {
            received.push(u32::from_be_bytes(number));
        }
    }

    async fn stays_silent(&self) -> bool {
        let mut buffer = [0; 16];
        tokio::time::timeout(
            Duration::from_millis(200),
            self.server.recv_from(&mut buffer),
        )
        .await
        .is_err()
    }
}

fn received_all(relay: &UdpRelay, server: &UdpSocket, received: &mut Vec<u32>) -> bool {
    let mut number = [0; 4];
    while let Ok(4) = server.try_recv(&mut number) {
        received.push(u32::from_be_bytes(number));
    }
    received.len() as u64 == relay.counts(Direction::Up).forwarded
}

/// Like `eventually`, but polls without sleeping.
async fn spin_until(mut done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::task::yield_now().await;
    }
    true
}

#[tokio::test]
async fn without_faults_datagrams_pass_both_ways() {
    let fixture = new_fixture(1).await;
    fixture.client.send(b"ping").await.unwrap();
    let mut buffer = [0; 16];
    let (length, relay) = fixture.server.recv_from(&mut buffer).await.unwrap();
    assert_eq!(&buffer[..length], b"ping");
    fixture.server.send_to(b"pong", relay).await.unwrap();
    assert_eq!(fixture.client.recv(&mut buffer).await.unwrap(), 4);
    assert_eq!(
        fixture.relay.counts(Direction::Down),
        UdpCounts {
            received: 1,
            forwarded: 1,
            ..UdpCounts::default()
        }
    );
}

#[tokio::test]
async fn loss_is_seeded_and_reproducible() {
    let mut runs = Vec::new();
    for seed in [7, 7, 8] {
        let fixture = new_fixture(seed).await;
        fixture.relay.faults(|faults| faults.loss = 0.3);
        let received = fixture.send_numbers(1000).await;
        let counts = fixture.relay.counts(Direction::Up);
        assert_eq!(
            (counts.received, counts.lost as usize),
            (1000, 1000 - received.len())
        );
        assert!((230..370).contains(&counts.lost), "{counts:?}");
        runs.push(received);
    }
    assert_eq!(runs[0], runs[1], "the same seed loses the same datagrams");
    assert_ne!(runs[0], runs[2]);
}

#[tokio::test]
async fn duplicates_arrive_twice() {
    let fixture = new_fixture(3).await;
    fixture.relay.faults(|faults| faults.duplicate = 1.0);
    let received = fixture.send_numbers(50).await;
    let expected: Vec<u32> = (0..50).flat_map(|number| [number, number]).collect();
    assert_eq!(received, expected);
    assert_eq!(fixture.relay.counts(Direction::Up).duplicated, 50);
}

#[tokio::test]
async fn reordered_datagrams_are_overtaken_and_none_is_lost() {
    let fixture = new_fixture(5).await;
    fixture.relay.faults(|faults| {
        faults.reorder = 0.2;
        faults.reorder_by = Duration::from_millis(50);
    });
    for number in 0..200u32 {
        fixture.client.send(&number.to_be_bytes()).await.unwrap();
        let relay = &fixture.relay;
        assert!(spin_until(|| relay.counts(Direction::Up).received == u64::from(number) + 1).await);
    }
    let mut received = Vec::new();
    assert!(
        eventually(
            || {
                fixture.drain(&mut received);
                received.len() == 200
            },
            TIMEOUT
        )
        .await
    );
    assert!(
        received.windows(2).any(|pair| pair[0] > pair[1]),
        "no datagram was reordered"
    );
    received.sort_unstable();
    assert_eq!(received, (0..200).collect::<Vec<_>>());
    assert!((20..60).contains(&fixture.relay.counts(Direction::Up).reordered));
}

#[tokio::test]
async fn delay_and_rate_limit_slow_down_datagrams() {
    let fixture = new_fixture(1).await;
    fixture
        .relay
        .faults(|faults| faults.delay = Duration::from_millis(80));
    let started = Instant::now();
    fixture.client.send(b"x").await.unwrap();
    let mut buffer = [0; 2048];
    fixture.server.recv(&mut buffer).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(80));
    fixture.relay.restore();
    fixture
        .relay
        .faults(|faults| faults.bytes_per_second = Some(10_000));
    let started = Instant::now();
    for _ in 0..5 {
        fixture.client.send(&[0; 1000]).await.unwrap();
    }
    for _ in 0..5 {
        fixture.server.recv(&mut buffer).await.unwrap();
    }
    assert!(started.elapsed() >= Duration::from_millis(450));
}

#[tokio::test]
async fn freeze_delays_and_cut_drops_datagrams() {
    let fixture = new_fixture(1).await;
    fixture.client.send(b"first").await.unwrap();
    let mut buffer = [0; 16];
    fixture.server.recv(&mut buffer).await.unwrap();
    fixture.relay.freeze();
    fixture.client.send(b"frozen").await.unwrap();
    assert!(fixture.stays_silent().await);
    fixture.relay.thaw();
    let length = fixture.server.recv(&mut buffer).await.unwrap();
    assert_eq!(&buffer[..length], b"frozen");
    fixture.relay.cut();
    fixture.client.send(b"lost").await.unwrap();
    assert!(eventually(|| fixture.relay.counts(Direction::Up).lost > 0, TIMEOUT).await);
    assert!(fixture.stays_silent().await);
    fixture.relay.restore();
    fixture.client.send(b"after").await.unwrap();
    let length = fixture.server.recv(&mut buffer).await.unwrap();
    assert_eq!(&buffer[..length], b"after");
    assert_eq!(fixture.relay.counts(Direction::Up).lost, 1);
}

#[tokio::test]
async fn one_direction_can_be_cut() {
    let fixture = new_fixture(1).await;
    fixture.relay.cut_only(Direction::Down);
    fixture.client.send(b"ping").await.unwrap();
    let mut buffer = [0; 16];
    let (_, relay) = fixture.server.recv_from(&mut buffer).await.unwrap();
    fixture.server.send_to(b"pong", relay).await.unwrap();
    assert!(eventually(|| fixture.relay.counts(Direction::Down).lost > 0, TIMEOUT).await);
    let reply =
        tokio::time::timeout(Duration::from_millis(200), fixture.client.recv(&mut buffer)).await;
    assert!(reply.is_err());
    assert_eq!(fixture.relay.counts(Direction::Down).lost, 1);
}

#[tokio::test]
async fn rebind_changes_the_source_port() {
    let fixture = new_fixture(1).await;
    fixture.client.send(b"one").await.unwrap();
    let mut buffer = [0; 16];
    let (_, before) = fixture.server.recv_from(&mut buffer).await.unwrap();
    fixture.relay.rebind();
    fixture.client.send(b"two").await.unwrap();
    let (_, after) = fixture.server.recv_from(&mut buffer).await.unwrap();
    assert_ne!(before, after);
    fixture
        .server
        .send_to(b"to the old one", before)
        .await
        .unwrap();
    fixture
        .server
        .send_to(b"to the new one", after)
        .await
        .unwrap();
    let length = fixture.client.recv(&mut buffer).await.unwrap();
    assert_eq!(&buffer[..length], b"to the new one");
}
