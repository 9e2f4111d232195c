//! Tests that packet loss, duplication, reordering and slow links only delay messages.

use std::time::Duration;

use tokio::time::Instant;
use weida::{Drained, Error, Limits, Runtime, SimLink, TransferMeta, Trust};

use super::fixture::{Fixture, unreliable_link, with_timeout};

/// Pushes numbered messages and asserts that each arrives exactly once.
async fn assert_each_push_arrives_once(fixture: &Fixture, runtime: &Runtime, messages: u32) {
    let puller = fixture.listener().puller("/x").unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let push = async {
        for n in 0..messages {
            pusher.send(&n.to_be_bytes()).await.unwrap();
        }
    };
    let pull = async {
        let mut seen = vec![0; messages as usize];
        for _ in 0..messages {
            let body = puller.recv().await.unwrap().collect(4).await.unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap());
            seen[n as usize] += 1;
        }
        assert!(seen.iter().all(|times| *times == 1), "{seen:?}");
    };
    with_timeout(async { tokio::join!(push, pull) }).await;
    // Any duplicate would arrive within this time.
    let more = tokio::time::timeout(Duration::from_secs(5), puller.recv()).await;
    assert!(more.is_err(), "more messages than were sent");
}

#[tokio::test(start_paused = true)]
async fn loss_delays_messages_and_loses_none() {
    let fixture = Fixture::start(1).await;
    fixture.net.set_link(SimLink::default().with_loss(0.2));
    assert_each_push_arrives_once(&fixture, &fixture.client().0, 500).await;
    let stats = fixture.net.stats();
    assert!(stats.lost > 10, "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn duplicated_packets_do_not_duplicate_messages() {
    let fixture = Fixture::start(2).await;
    fixture
        .net
        .set_link(SimLink::default().with_duplicate(1.0).with_reorder(0.3));
    assert_each_push_arrives_once(&fixture, &fixture.client().0, 500).await;
    let stats = fixture.net.stats();
    assert_eq!(stats.duplicated, stats.carried, "{stats:?}");
    assert!(stats.reordered > 5, "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn combined_faults_lose_no_messages() {
    let fixture = Fixture::start(3).await;
    fixture.net.set_link(unreliable_link());
    assert_each_push_arrives_once(&fixture, &fixture.client().0, 500).await;
    let stats = fixture.net.stats();
    let faults = [stats.lost, stats.duplicated, stats.reordered];
    assert!(faults.iter().all(|count| *count > 5), "{stats:?}");
    let dropped =
        stats.lost + stats.partitioned + stats.too_large + stats.overflowed + stats.unreachable;
    assert_eq!(stats.sent, stats.carried + dropped, "{stats:?}");
}

/// The path MTU shrinks after discovery, without an ICMP message.
#[tokio::test(start_paused = true)]
async fn mtu_black_hole_is_detected() {
    let fixture = Fixture::start(4).await;
    let puller = fixture.listener().puller("/x").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let body = vec![7; 256 << 10];
    let transfer_once = async |fill: u8| {
        let send = pusher.send(&body);
        let recv = async { puller.recv().await.unwrap().collect(1 << 20).await.unwrap() };
        let (sent, received) = with_timeout(async { tokio::join!(send, recv) }).await;
        sent.unwrap();
        assert!(received.len() == body.len() && received.iter().all(|byte| *byte == fill));
    };
    let mtu = || {
        let stats = pusher.connection_stats();
        stats[0].transport.unwrap().path.current_mtu
    };
    // MTU discovery sends one probe per round trip with traffic.
    for _ in 0..4 {
        transfer_once(7).await;
    }
    assert!(mtu() > 6000, "the MTU was not raised: {}", mtu());
    fixture.net.set_link(SimLink::default().with_mtu(1300));
    transfer_once(7).await;
    assert!(mtu() <= 1300, "{}", mtu());
    assert!(fixture.net.stats().too_large > 0);
    assert_eq!(pusher.connection_stats()[0].redials, 0);
}

#[tokio::test(start_paused = true)]
async fn slow_link_limits_throughput_without_losing_data() {
    let fixture = Fixture::start(5).await;
    let puller = fixture.listener().puller("/x").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    fixture.net.set_link(
        SimLink::default()
            .with_bytes_per_second(1 << 20)
            .with_queue_bytes(64 << 10),
    );
    let started = Instant::now();
    let body = vec![7; 2 << 20];
    let send = pusher.send(&body);
    let recv = async { puller.recv().await.unwrap().collect(4 << 20).await.unwrap() };
    let (sent, received) = with_timeout(async { tokio::join!(send, recv) }).await;
    sent.unwrap();
    assert_eq!(received.len(), body.len());
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_secs(2), "{elapsed:?}");
    assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
    assert!(fixture.net.stats().overflowed > 0);
}

#[tokio::test(start_paused = true)]
async fn drain_completes_despite_packet_loss() {
    let fixture = Fixture::start(6).await;
    fixture.net.set_link(SimLink::default().with_loss(0.3));
    let puller = fixture.listener().puller("/x").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    for _ in 0..50 {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        with_timeout(transfer.write_all(&[7; 1000])).await.unwrap();
        drop(transfer.finish().unwrap());
    }
    let drained = with_timeout(runtime.drain(Duration::from_secs(60))).await;
    let expected = Drained {
        delivered: 50,
        outstanding: 0,
    };
    assert_eq!(drained, expected);
    for _ in 0..50 {
        let body = with_timeout(puller.recv())
            .await
            .unwrap()
            .collect(1000)
            .await;
        assert_eq!(body.unwrap().len(), 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_during_a_partition_ends_at_its_deadline() {
    let fixture = Fixture::start(7).await;
    let _puller = fixture.listener().puller("/x").unwrap();
    let (runtime, ip) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    fixture.partition(ip);
    for _ in 0..5 {
        with_timeout(pusher.send(b"nowhere")).await.unwrap();
    }
    let started = Instant::now();
    let limit = Duration::from_secs(8);
    let drained = with_timeout(runtime.drain(limit)).await;
    assert_eq!((drained.delivered, drained.outstanding), (0, 5));
    let elapsed = started.elapsed();
    assert!(
        elapsed >= limit && elapsed < limit + Duration::from_secs(1),
        "{elapsed:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn unfinished_transfer_does_not_delay_a_drain() {
    let fixture = Fixture::start(8).await;
    let puller = fixture.listener().puller("/x").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    let mut unfinished = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    with_timeout(unfinished.write_all(b"half")).await.unwrap();
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    let mut read = Vec::new();
    while read.len() < 4 {
        read.extend(
            with_timeout(incoming.read_chunk(64))
                .await
                .unwrap()
                .unwrap(),
        );
    }
    assert_eq!(read, b"half");
    let started = Instant::now();
    let drained = with_timeout(runtime.drain(Duration::from_secs(60))).await;
    assert_eq!(drained, Drained::default());
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
    let lost = with_timeout(unfinished.write_all(b"more"))
        .await
        .unwrap_err();
    assert!(matches!(lost, Error::ConnectionLost(_)), "{lost}");
    // The reader gets an error, not an end of stream.
    assert!(with_timeout(incoming.read_chunk(64)).await.is_err());
}

/// During a partition, the pusher blocks once it has used its stream credit.
#[tokio::test(start_paused = true)]
async fn pending_receipts_are_bounded_by_stream_credit() {
    const STREAM_CREDIT: u64 = 16;
    let limits = Limits {
        max_concurrent_uni_streams: 16,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(9, limits).await;
    let puller = fixture.listener().puller("/x").unwrap();
    let (runtime, ip) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    // Send one message and wait, so that the credit of the HELLO stream is returned.
    with_timeout(pusher.send(b"first")).await.unwrap();
    drop(with_timeout(puller.recv()).await.unwrap().collect(8).await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.partition(ip);
    let mut sent = 0;
    let timeout = Duration::from_millis(100);
    while let Ok(pushed) = tokio::time::timeout(timeout, pusher.send(b"x")).await {
        pushed.unwrap();
        sent += 1;
        assert!(sent <= STREAM_CREDIT, "more streams than were granted");
    }
    assert!(sent > STREAM_CREDIT / 2, "{sent}");
    let drained = with_timeout(runtime.drain(Duration::from_secs(8))).await;
    let expected = Drained {
        delivered: 0,
        outstanding: sent,
    };
    assert_eq!(drained, expected);
}
