//! Lines that are slow, lose packets or are dead.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida::{
    ClientTls, EndpointAddr, Handshake, Limits, RuntimeConfig, SimLink, TransferMeta, Trust,
};

use super::fixture::{Fixture, with_timeout};

#[tokio::test(start_paused = true)]
async fn earlier_transfers_finish_first_and_a_small_one_overtakes() {
    const COUNT: usize = 40;
    const SIZE: usize = 10_000;

    let fixture = Fixture::start(1).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client_with(RuntimeConfig::default());
    let pusher = runtime.pusher(Trust::by_address());
    fixture.net.set_link(
        SimLink::default()
            .with_latency(Duration::from_millis(150))
            .with_bytes_per_second(8000)
            .with_queue_bytes(16_000)
            .with_mtu(1500),
    );
    pusher.connect(&fixture.url("/push")).await.unwrap();
    let start = Instant::now();
    let send = async {
        for _ in 0..COUNT {
            pusher.send(&[0; SIZE]).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        let alarm = TransferMeta::default().with_topic("alarm");
        pusher.send_with(alarm, b"alarm").await.unwrap();
    };
    let receive = async {
        let mut reads = JoinSet::new();
        while let Ok(transfer) = tokio::time::timeout(Duration::from_secs(60), puller.recv()).await
        {
            let transfer = transfer.unwrap();
            reads.spawn(async move {
                (
                    transfer.collect(SIZE).await.unwrap().len(),
                    start.elapsed().as_secs(),
                )
            });
        }
        reads.join_all().await
    };
    let both = async { tokio::join!(send, receive).1 };
    let arrivals = tokio::time::timeout(Duration::from_secs(600), both)
        .await
        .unwrap();
    assert_eq!(arrivals.len(), COUNT + 1, "{arrivals:?}");
    // The line needs 50 s for all of them.
    let early = Vec::from_iter(arrivals.iter().filter(|(_, seconds)| *seconds < 20));
    assert!(early.len() >= COUNT / 4, "{arrivals:?}");
    assert!(early.iter().any(|(size, _)| *size < SIZE), "{arrivals:?}");
}

/// The line needs a minute for each backlog, which is longer than any timeout of the receiver.
#[tokio::test(start_paused = true)]
async fn backlog_on_a_lossy_line_arrives_in_order_and_from_the_start() {
    const BACKLOG_BYTES: usize = 480_000;

    for size in [500, 2000, 6000, 20_000] {
        for seed in 0..2 {
            let fixture = Fixture::start(seed).await;
            let puller = fixture.listener().puller("/push").unwrap();
            let (runtime, _) = fixture.client();
            let pusher = runtime.pusher(Trust::by_address());
            fixture.net.set_link(narrow_lossy_line());
            pusher.connect(&fixture.url("/push")).await.unwrap();
            let start = Instant::now();
            let count = BACKLOG_BYTES / size;
            let body = |number: usize| number.to_be_bytes().repeat(size / 8);
            let send = async {
                for number in 0..count {
                    pusher.send(&body(number)).await.unwrap();
                }
            };
            let receive = async {
                let mut arrivals = Vec::new();
                for number in 0..count {
                    let message = with_timeout(puller.recv_message(size)).await.unwrap();
                    let is_in_order = message.payload() == body(number);
                    assert!(is_in_order, "size {size}, seed {seed}, message {number}");
                    arrivals.push(start.elapsed());
                }
                arrivals
            };
            let ((), arrivals) = tokio::join!(send, receive);
            let quarter = arrivals[count / 4];
            let all = arrivals[count - 1];
            assert!(
                quarter < all / 2,
                "size {size}, seed {seed}: {quarter:?} of {all:?}"
            );
        }
    }
}

/// A line of 64 kbit/s that loses packets, and whose queue is smaller than the first window.
fn narrow_lossy_line() -> SimLink {
    SimLink::default()
        .with_latency(Duration::from_millis(150))
        .with_bytes_per_second(8000)
        .with_loss(0.03)
        .with_queue_bytes(16_000)
        .with_mtu(1500)
}

#[tokio::test(start_paused = true)]
async fn small_message_overtakes_a_backlog_whose_heads_were_lost() {
    const COUNT: usize = 40;
    const SIZE: usize = 20_000;

    for seed in 0..4 {
        let fixture = Fixture::start(seed).await;
        let puller = fixture.listener().puller("/push").unwrap();
        let (runtime, _) = fixture.client();
        let pusher = runtime.pusher(Trust::by_address());
        fixture.net.set_link(narrow_lossy_line());
        pusher.connect(&fixture.url("/push")).await.unwrap();
        for _ in 0..COUNT {
            // A gateway and a queue send like this.
            let mut transfer = pusher.open(TransferMeta::default()).await.unwrap();
            transfer.write_chunk(vec![0; SIZE]).await.unwrap();
            transfer.finish().unwrap();
        }
        let alarm = TransferMeta::default().with_topic("alarm");
        pusher.send_with(alarm, b"alarm").await.unwrap();
        let mut sizes = Vec::new();
        for _ in 0..=COUNT {
            let message = with_timeout(puller.recv_message(SIZE)).await.unwrap();
            sizes.push(message.payload().len());
        }
        let overtook = sizes[..COUNT / 4].contains(&b"alarm".len());
        assert!(overtook, "seed {seed}: {sizes:?}");
    }
}

/// The backlog exceeds the receiver's window. Some of it is canceled or streamed.
#[tokio::test(start_paused = true)]
async fn mixed_backlog_arrives_whole_and_in_order_at_a_sequential_reader() {
    const SIZES: [usize; 7] = [9000, 40_000, 10, 8000, 30_000, 70_000, 20_000];
    const COUNT: usize = 200;

    let limits = Limits {
        stream_receive_window: 64 << 10,
        connection_receive_window: 1 << 20,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(1, limits.clone()).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    fixture.net.set_link(
        SimLink::default()
            .with_latency(Duration::from_millis(40))
            .with_bytes_per_second(625_000)
            .with_loss(0.015),
    );
    pusher.connect(&fixture.url("/push")).await.unwrap();
    let body = |number: usize| vec![number as u8; SIZES[number % SIZES.len()]];
    let send = async {
        for number in 0..COUNT {
            if number % 5 == 0 {
                let mut canceled = pusher.open(TransferMeta::default()).await.unwrap();
                canceled.write_chunk(vec![255; 20_000]).await.unwrap();
            }
            let body = body(number);
            if number % 31 == 0 {
                let (first, second) = body.split_at(body.len() / 2);
                let mut streamed = pusher.open(TransferMeta::default()).await.unwrap();
                streamed.write_chunk(first.to_vec()).await.unwrap();
                streamed.write_all(second).await.unwrap();
                streamed.finish().unwrap();
            } else {
                pusher.send(&body).await.unwrap();
            }
        }
        runtime.clone().drain(Duration::from_secs(300)).await
    };
    let receive = async {
        sleep(Duration::from_secs(8)).await;
        let mut number = 0;
        while number < COUNT {
            let transfer = puller.recv().await.unwrap();
            if let Ok(payload) = transfer.collect(1 << 20).await {
                assert!(payload == body(number), "message {number}");
                number += 1;
            }
        }
    };
    let (drained, ()) = with_timeout(Box::pin(async { tokio::join!(send, receive) })).await;
    assert_eq!(drained.outstanding, 0);
}

/// Sends 4 MB over a line of 5 Mbit/s and 80 ms. Returns the share of the line that they have used,
/// and the share of the packets that were lost.
async fn use_of_a_cellular_line(seed: u64, loss: f64, queue_bytes: u64) -> (f64, f64) {
    const SIZE: usize = 4_000_000;
    const RATE: u64 = 625_000;

    let fixture = Fixture::start(seed).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    fixture.net.set_link(
        SimLink::default()
            .with_latency(Duration::from_millis(40))
            .with_bytes_per_second(RATE)
            .with_loss(loss)
            .with_queue_bytes(queue_bytes)
            .with_mtu(1472),
    );
    pusher.connect(&fixture.url("/push")).await.unwrap();
    let start = Instant::now();
    let payload = vec![0; SIZE];
    let receive = async {
        // Unoptimized, `collect` takes seconds for a payload that arrives one packet at a time.
        let mut transfer = puller.recv().await.unwrap();
        let mut received = 0;
        while let Some(chunk) = transfer.read_chunk(SIZE).await.unwrap() {
            received += chunk.len();
        }
        received
    };
    let (sent, received) = tokio::join!(pusher.send(&payload), receive);
    sent.unwrap();
    assert_eq!(received, SIZE);
    let path = pusher.connection_stats()[0].transport.unwrap().path;
    let used = SIZE as f64 / RATE as f64 / start.elapsed().as_secs_f64();
    (used, path.lost_packets as f64 / path.sent_packets as f64)
}

#[tokio::test(start_paused = true)]
async fn random_loss_is_not_taken_for_congestion() {
    // At this loss, the average window of CUBIC alone is about a third of the line (RFC 9438 §5.1).
    let (used, _) = use_of_a_cellular_line(2, 0.015, 150_000).await;
    assert!(used > 0.5, "{used}");
}

#[tokio::test(start_paused = true)]
async fn line_with_a_short_queue_is_not_flooded() {
    let (used, lost) = use_of_a_cellular_line(1, 0.0, 15_000).await;
    assert!(used > 0.55, "{used}");
    assert!(lost < 0.03, "{lost}");
}

#[tokio::test(start_paused = true)]
async fn attempt_can_probe_a_dead_line_without_repeating() {
    // The post-quantum key share makes the ClientHello two packets long.
    for (handshake, packets) in [(Handshake::Repeated, 8), (Handshake::Once, 2)] {
        let fixture = Fixture::start(1).await;
        let (runtime, ip) = fixture.client();
        fixture.partition(ip);
        let address = EndpointAddr::parse(&fixture.url("/push")).unwrap();
        let tls = ClientTls::new(Trust::by_address());
        tokio::select! {
            dialed = runtime.dial_shared(&address, &tls, handshake) => panic!("{dialed:?}"),
            () = sleep(Duration::from_secs(14)) => {}
        }
        assert_eq!(fixture.net.stats().sent, packets, "{handshake:?}");
    }
}
