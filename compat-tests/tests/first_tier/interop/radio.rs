//! Interoperability of radio/dish and segments, over QUIC and Unix sockets.
//!
//! A segment is a numbered piece of live data that the next one makes obsolete. A radio sends
//! segments, and a dish receives them. See `docs/internals/wire-protocol.md#segments`.

use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use weida_testkit::wait_until;

use super::{client, server};
use crate::interop::timeouts::{stays_pending, with_timeout};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transport {
    Quic,
    Unix,
}

/// A listener bound on one transport.
struct Server {
    listener: server::Listener,
    /// The binding and the directory of its socket.
    _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Server {
    async fn start(transport: Transport) -> Self {
        let mut config = server::RuntimeConfig::default();
        config.limits.datagram_receive_bytes = 65_536;
        let listener = server::Runtime::new(config).unwrap().listener();
        match transport {
            Transport::Quic => {
                let identity = server::Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap().to_string();
                let loopback = "127.0.0.1:0".parse().unwrap();
                let binding = with_timeout(listener.bind_quic(loopback, identity))
                    .await
                    .unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                Self {
                    listener,
                    _bound: (Box::new(binding), None),
                    base,
                }
            }
            Transport::Unix => {
                let dir = tempfile::tempdir().unwrap();
                let socket = dir.path().join("w.sock");
                let binding = listener.bind_unix(&socket).unwrap();
                let encoded = socket.to_str().unwrap().replace('/', "%2F");
                Self {
                    listener,
                    _bound: (Box::new(binding), Some(dir)),
                    base: format!("weida+unix://{encoded}"),
                }
            }
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }
}

fn client_runtime() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.limits.datagram_receive_bytes = 65_536;
    client::Runtime::new(config).unwrap()
}

fn default_options() -> client::JoinTerms {
    client::JoinTerms::default()
}

async fn connect_dish(
    remote: &Server,
    runtime: &client::Runtime,
    joins: Vec<(&str, client::JoinTerms)>,
) -> client::Dish {
    let dish = runtime.dish(client::Trust::by_address());
    for (filter, options) in joins {
        with_timeout(dish.join(filter, options)).await.unwrap();
    }
    with_timeout(dish.connect(&remote.url("/r"))).await.unwrap();
    dish
}

/// Receives the next segment and returns its topic, number, layer and payload.
async fn read_segment(dish: &client::Dish) -> (String, u64, u8, Vec<u8>) {
    let received = with_timeout(dish.recv()).await.unwrap();
    let client::Received::Segment(transfer) = received else {
        panic!("not a stream: {received:?}");
    };
    let meta = transfer.meta();
    let topic = meta.topic.clone();
    let segment = meta.segment;
    let layer = meta.layer;
    let payload = with_timeout(transfer.collect(8 << 20)).await.unwrap();
    (topic.unwrap(), segment.unwrap(), layer.unwrap(), payload)
}

on_quic_and_unix! {
    segments_reach_a_dish,
    segments_are_superseded_and_expire,
    datagrams_and_streams_share_a_sequence,
    radio_admits_and_evicts_dishes,
    client_segment_arrives_by_layer,
}

async fn segments_reach_a_dish(transport: Transport) {
    let remote = Server::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let runtimes = [client_runtime(), client_runtime()];
    let all = connect_dish(
        &remote,
        &runtimes[0],
        vec![("a.*", default_options()), ("#", default_options())],
    )
    .await;
    let capped = default_options().with_max_layer(0);
    let base = connect_dish(&remote, &runtimes[1], vec![("a.b", capped)]).await;
    wait_until(|| radio.dish_count() == 2).await;
    let large = vec![7; 300_000];
    for number in 0..4_u64 {
        let mut segment = radio
            .segment("a.b", server::SegmentTerms::default())
            .unwrap();
        assert_eq!(segment.number(), number);
        assert_eq!(segment.write(large.clone()).unwrap(), 2);
        assert_eq!(segment.write_layer(5, "more").unwrap(), 1);
        assert_eq!(segment.finish(), 2);
        let mut received = [read_segment(&all).await, read_segment(&all).await];
        received.sort_by_key(|received| received.2);
        assert!(received[0] == ("a.b".into(), number, 0, large.clone()));
        assert_eq!(received[1], ("a.b".into(), number, 5, b"more".to_vec()));
        assert!(read_segment(&base).await == ("a.b".into(), number, 0, large.clone()));
        // On a Unix socket, each segment uses up an idle socket of the dish. Give the dishes time
        // to open new ones.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let empty = radio.segment("a.c", server::SegmentTerms::default());
    assert_eq!(empty.unwrap().finish(), 1);
    assert_eq!(read_segment(&all).await, ("a.c".into(), 0, 0, Vec::new()));
    assert!(stays_pending(base.recv()).await);
    with_timeout(all.leave("#")).await.unwrap();
    with_timeout(all.leave("a.*")).await.unwrap();
    wait_until(|| radio.dish_count() == 1).await;
    assert_eq!((radio.dropped(), all.stale(), all.overflow()), (0, 0, 0));
}

async fn segments_are_superseded_and_expire(transport: Transport) {
    let remote = Server::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let runtime = client_runtime();
    let dish = connect_dish(&remote, &runtime, vec![("#", default_options())]).await;
    wait_until(|| radio.dish_count() == 1).await;
    let mut first = radio.segment("v", server::SegmentTerms::default()).unwrap();
    first.write("part").unwrap();
    let client::Received::Segment(mut superseded) = with_timeout(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    let mut part = [0; 4];
    with_timeout(superseded.read_exact(&mut part))
        .await
        .unwrap();
    assert_eq!(&part, b"part");
    let mut second = radio.segment("v", server::SegmentTerms::default()).unwrap();
    assert!(
        with_timeout(superseded.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    second.write("whole").unwrap();
    assert_eq!(second.finish(), 1);
    assert_eq!(
        read_segment(&dish).await,
        ("v".into(), 1, 0, b"whole".to_vec())
    );
    // alpha.11 counts the drop after it has reset the stream.
    wait_until(|| {
        radio
            .dropped_on("v")
            .is_some_and(|drops| drops.superseded == 1)
    })
    .await;
    let options = default_options().with_max_age(Duration::from_millis(500));
    with_timeout(dish.join("old", options)).await.unwrap();
    // The join may still be in flight, so set the maximum age at the sender too.
    let options = server::SegmentTerms::default().with_max_age(Duration::from_millis(500));
    let mut segment = radio.segment("old", options).unwrap();
    segment.write("part").unwrap();
    let client::Received::Segment(mut old) = with_timeout(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    with_timeout(old.read_exact(&mut part)).await.unwrap();
    assert!(
        with_timeout(old.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    wait_until(|| {
        radio
            .dropped_on("old")
            .is_some_and(|drops| drops.expired == 1)
    })
    .await;
    assert_eq!((segment.finish(), radio.dropped()), (0, 2));
    let drops = radio.dish_drops();
    assert_eq!(
        (drops.len(), drops[0].superseded, drops[0].expired),
        (1, 1, 1)
    );
}

async fn datagrams_and_streams_share_a_sequence(transport: Transport) {
    let remote = Server::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let runtime = client_runtime();
    let dish = connect_dish(&remote, &runtime, vec![("v", default_options())]).await;
    wait_until(|| radio.dish_count() == 1).await;
    for number in 0..40_u64 {
        if number % 10 == 9 {
            let segment = radio.segment("v", server::SegmentTerms::default()).unwrap();
            assert_eq!((segment.number(), segment.finish()), (number, 1));
            assert_eq!(read_segment(&dish).await.1, number);
            continue;
        }
        let sent = vec![number as u8; number as usize * 20];
        assert_eq!(radio.datagram("v", &sent).unwrap(), 1);
        let received = with_timeout(dish.recv()).await.unwrap();
        let client::Received::Datagram {
            topic,
            segment,
            payload,
            ..
        } = received
        else {
            panic!("not a datagram: {received:?}");
        };
        assert_eq!((&*topic, segment), ("v", number));
        assert!(payload == sent);
    }
    assert_eq!(radio.datagram("v", vec![0; 20_000]).unwrap(), 0);
    assert_eq!(radio.dropped_on("v").unwrap().too_large, 1);
    assert_eq!(dish.stale(), 0);
}

async fn radio_admits_and_evicts_dishes(transport: Transport) {
    let remote = Server::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let radio = radio.with_admission(|join| join.filter != "secret");
    let runtime = client_runtime();
    let joins = vec![("secret", default_options()), ("a", default_options())];
    let dish = connect_dish(&remote, &runtime, joins).await;
    wait_until(|| radio.dish_count() == 1).await;
    let send_segment = |topic: &str| {
        let segment = radio.segment(topic, server::SegmentTerms::default());
        segment.unwrap().finish()
    };
    wait_until(|| send_segment("a") == 1).await;
    assert_eq!((send_segment("secret"), dish.peer_count()), (0, 1));
    // On a Unix socket, the dish is identified as this process.
    if transport == Transport::Unix {
        let peer = radio.dish_drops().remove(0).peer.unwrap();
        assert_eq!((radio.evict(&peer, "b"), radio.evict(&peer, "a")), (0, 1));
        assert_eq!((send_segment("a"), radio.dish_count()), (0, 0));
        // The leave and the join use separate sockets and may be reordered, so retry.
        with_timeout(async {
            loop {
                dish.leave("a").await.unwrap();
                dish.join("a", default_options()).await.unwrap();
                for _ in 0..100 {
                    if send_segment("a") == 1 {
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        })
        .await;
    }
}

async fn client_segment_arrives_by_layer(transport: Transport) {
    let remote = Server::start(transport).await;
    let puller = remote.listener.puller("/cam").unwrap();
    let runtime = client_runtime();
    let peer = runtime.peer(client::Trust::by_address());
    with_timeout(peer.connect(&remote.url("/cam")))
        .await
        .unwrap();
    for number in 0..3_u64 {
        let mut segment = with_timeout(peer.segment("v", client::SegmentTerms::default()))
            .await
            .unwrap();
        assert_eq!(segment.number(), number);
        assert_eq!(segment.write("base").unwrap(), 1);
        assert_eq!(segment.write_layer(1, "enh").unwrap(), 1);
        assert_eq!(segment.finish(), 1);
        let mut received = Vec::new();
        for _ in 0..2 {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!(meta.topic.as_deref(), Some("v"));
            let number_and_layer = (meta.segment, meta.layer);
            received.push((
                number_and_layer,
                with_timeout(transfer.collect(64)).await.unwrap(),
            ));
        }
        received.sort();
        assert_eq!(received[0], ((Some(number), Some(0)), b"base".to_vec()));
        assert_eq!(received[1], ((Some(number), Some(1)), b"enh".to_vec()));
    }
    assert!(peer.segment_drops("v").is_none());
}
