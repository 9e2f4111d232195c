//! RADIO/DISH and segments [wire 15.3, 15.4]: what the two implementations make of each other, over QUIC and over a local socket.

use std::time::Duration;

use tokio::io::AsyncReadExt as _;

use super::{client, server};
use crate::patience::{eventually, soon, stays_pending};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Via {
    Quic,
    Unix,
}

/// A serving runtime and the address it answers on.
struct Served {
    listener: server::Listener,
    /// The binding, and the folder of its socket.
    _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
    base: String,
}

impl Served {
    async fn start(via: Via) -> Self {
        let mut config = server::RuntimeConfig::default();
        config.limits.datagram_receive_bytes = 65_536;
        let listener = server::Runtime::new(config).unwrap().listener();
        match via {
            Via::Quic => {
                let identity = server::Identity::generate().unwrap();
                let key = identity.fingerprint().unwrap().to_string();
                let loopback = "127.0.0.1:0".parse().unwrap();
                let binding = soon(listener.bind_quic(loopback, identity)).await.unwrap();
                let base = format!("weida://{key}@{}", binding.local_addr());
                Self {
                    listener,
                    _bound: (Box::new(binding), None),
                    base,
                }
            }
            Via::Unix => {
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

fn listening() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.limits.datagram_receive_bytes = 65_536;
    client::Runtime::new(config).unwrap()
}

fn open() -> client::JoinTerms {
    client::JoinTerms::default()
}

async fn joined(
    there: &Served,
    runtime: &client::Runtime,
    joins: Vec<(&str, client::JoinTerms)>,
) -> client::Dish {
    let dish = runtime.dish(client::Trust::by_address());
    for (filter, terms) in joins {
        soon(dish.join(filter, terms)).await.unwrap();
    }
    soon(dish.connect(&there.url("/r"))).await.unwrap();
    dish
}

/// Topic, number, layer and payload of the next stream.
async fn whole(dish: &client::Dish) -> (String, u64, u8, Vec<u8>) {
    let received = soon(dish.recv()).await.unwrap();
    let client::Received::Segment(transfer) = received else {
        panic!("not a stream: {received:?}");
    };
    let meta = transfer.meta();
    let (topic, segment, layer) = (meta.topic.clone(), meta.segment, meta.layer);
    let payload = soon(transfer.collect(8 << 20)).await.unwrap();
    (topic.unwrap(), segment.unwrap(), layer.unwrap(), payload)
}

over_both! {
    wire_15_4_radio_segments_reach_a_dish,
    wire_15_4_radio_supersedes_and_expires,
    wire_15_3_radio_datagrams_share_the_numbers,
    wire_21_radio_admission_and_eviction,
    wire_15_4_segment_of_a_peer_arrives_by_layer,
}

async fn wire_15_4_radio_segments_reach_a_dish(via: Via) {
    let there = Served::start(via).await;
    let radio = there.listener.radio("/r").unwrap();
    let runtimes = [listening(), listening()];
    let all = joined(&there, &runtimes[0], vec![("a.*", open()), ("#", open())]).await;
    let capped = open().with_max_layer(0);
    let base = joined(&there, &runtimes[1], vec![("a.b", capped)]).await;
    eventually(|| radio.dish_count() == 2).await;
    let large = vec![7; 300_000];
    for number in 0..4_u64 {
        let mut segment = radio
            .segment("a.b", server::SegmentTerms::default())
            .unwrap();
        assert_eq!(segment.number(), number);
        assert_eq!(segment.write(large.clone()).unwrap(), 2);
        assert_eq!(segment.write_layer(5, "more").unwrap(), 1);
        assert_eq!(segment.finish(), 2);
        let mut heard = [whole(&all).await, whole(&all).await];
        heard.sort_by_key(|heard| heard.2);
        assert!(heard[0] == ("a.b".into(), number, 0, large.clone()));
        assert_eq!(heard[1], ("a.b".into(), number, 5, b"more".to_vec()));
        assert!(whole(&base).await == ("a.b".into(), number, 0, large.clone()));
        // One parks another connection for each copy that came.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let empty = radio.segment("a.c", server::SegmentTerms::default());
    assert_eq!(empty.unwrap().finish(), 1);
    assert_eq!(whole(&all).await, ("a.c".into(), 0, 0, Vec::new()));
    assert!(stays_pending(base.recv()).await);
    soon(all.leave("#")).await.unwrap();
    soon(all.leave("a.*")).await.unwrap();
    eventually(|| radio.dish_count() == 1).await;
    assert_eq!((radio.dropped(), all.stale(), all.overflow()), (0, 0, 0));
}

async fn wire_15_4_radio_supersedes_and_expires(via: Via) {
    let there = Served::start(via).await;
    let radio = there.listener.radio("/r").unwrap();
    let runtime = listening();
    let dish = joined(&there, &runtime, vec![("#", open())]).await;
    eventually(|| radio.dish_count() == 1).await;
    let mut first = radio.segment("v", server::SegmentTerms::default()).unwrap();
    first.write("part").unwrap();
    let client::Received::Segment(mut cut) = soon(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    let mut part = [0; 4];
    soon(cut.read_exact(&mut part)).await.unwrap();
    assert_eq!(&part, b"part");
    let mut second = radio.segment("v", server::SegmentTerms::default()).unwrap();
    assert!(
        soon(cut.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    second.write("whole").unwrap();
    assert_eq!(second.finish(), 1);
    assert_eq!(whole(&dish).await, ("v".into(), 1, 0, b"whole".to_vec()));
    assert_eq!(radio.dropped_on("v").unwrap().superseded, 1);
    let terms = open().with_max_age(Duration::from_millis(30));
    soon(dish.join("old", terms)).await.unwrap();
    // The join may be on its way; the sender's terms are not.
    let terms = server::SegmentTerms::default().with_max_age(Duration::from_millis(30));
    let mut segment = radio.segment("old", terms).unwrap();
    segment.write("part").unwrap();
    let client::Received::Segment(mut old) = soon(dish.recv()).await.unwrap() else {
        panic!("not a stream");
    };
    soon(old.read_exact(&mut part)).await.unwrap();
    assert!(
        soon(old.read(&mut part)).await.is_err(),
        "the segment is reset"
    );
    eventually(|| {
        radio
            .dropped_on("old")
            .is_some_and(|lost| lost.expired == 1)
    })
    .await;
    assert_eq!((segment.finish(), radio.dropped()), (0, 2));
    let drops = radio.dish_drops();
    assert_eq!(
        (drops.len(), drops[0].superseded, drops[0].expired),
        (1, 1, 1)
    );
}

async fn wire_15_3_radio_datagrams_share_the_numbers(via: Via) {
    let there = Served::start(via).await;
    let radio = there.listener.radio("/r").unwrap();
    let runtime = listening();
    let dish = joined(&there, &runtime, vec![("v", open())]).await;
    eventually(|| radio.dish_count() == 1).await;
    for number in 0..40_u64 {
        if number % 10 == 9 {
            let segment = radio.segment("v", server::SegmentTerms::default()).unwrap();
            assert_eq!((segment.number(), segment.finish()), (number, 1));
            assert_eq!(whole(&dish).await.1, number);
            continue;
        }
        let sent = vec![number as u8; number as usize * 20];
        assert_eq!(radio.datagram("v", &sent).unwrap(), 1);
        let received = soon(dish.recv()).await.unwrap();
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

async fn wire_21_radio_admission_and_eviction(via: Via) {
    let there = Served::start(via).await;
    let radio = there.listener.radio("/r").unwrap();
    let radio = radio.with_admission(|join| join.filter != "secret");
    let runtime = listening();
    let joins = vec![("secret", open()), ("a", open())];
    let dish = joined(&there, &runtime, joins).await;
    eventually(|| radio.dish_count() == 1).await;
    let reached = |topic: &str| {
        let segment = radio.segment(topic, server::SegmentTerms::default());
        segment.unwrap().finish()
    };
    eventually(|| reached("a") == 1).await;
    assert_eq!((reached("secret"), dish.peer_count()), (0, 1));
    // On a socket both ends are this process, and prove to be it.
    if via == Via::Unix {
        let peer = radio.dish_drops().remove(0).peer.unwrap();
        assert_eq!((radio.evict(&peer, "b"), radio.evict(&peer, "a")), (0, 1));
        assert_eq!((reached("a"), radio.dish_count()), (0, 0));
        // Each goes by a socket of its own, so the leave may be read after the join, and once more is asked for.
        soon(async {
            loop {
                dish.leave("a").await.unwrap();
                dish.join("a", open()).await.unwrap();
                for _ in 0..100 {
                    if reached("a") == 1 {
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        })
        .await;
    }
}

async fn wire_15_4_segment_of_a_peer_arrives_by_layer(via: Via) {
    let there = Served::start(via).await;
    let puller = there.listener.puller("/cam").unwrap();
    let runtime = listening();
    let peer = runtime.peer(client::Trust::by_address());
    soon(peer.connect(&there.url("/cam"))).await.unwrap();
    for number in 0..3_u64 {
        let mut segment = soon(peer.segment("v", client::SegmentTerms::default()))
            .await
            .unwrap();
        assert_eq!(segment.number(), number);
        assert_eq!(segment.write("base").unwrap(), 1);
        assert_eq!(segment.write_layer(1, "enh").unwrap(), 1);
        assert_eq!(segment.finish(), 1);
        let mut heard = Vec::new();
        for _ in 0..2 {
            let transfer = soon(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!(meta.topic.as_deref(), Some("v"));
            let head = (meta.segment, meta.layer);
            heard.push((head, soon(transfer.collect(64)).await.unwrap()));
        }
        heard.sort();
        assert_eq!(heard[0], ((Some(number), Some(0)), b"base".to_vec()));
        assert_eq!(heard[1], ((Some(number), Some(1)), b"enh".to_vec()));
    }
    assert!(peer.segment_drops("v").is_none());
}
