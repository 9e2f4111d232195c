//! Interoperability of radio/dish and segments, over QUIC and Unix sockets.
//!
//! A segment is a numbered piece of live data that the next one makes obsolete. A radio sends
//! segments, and a dish receives them. See `docs/internals/wire-protocol.md#segments`.
//!
//! The tests use virtual time, because a superseded segment has only about 50 ms to be acknowledged.

use std::time::Duration;

use weida_testkit::{SteppedClock, wait_until};

use super::hosts::{ServerHost, client_runtime, connect_dish, default_options, read_segment};
use super::{client, server};
use crate::common::interop::{
    Transport, let_sockets_park, on_quic_and_unix, stays_pending, with_timeout,
};

on_quic_and_unix! {
    segments_reach_a_dish,
    datagrams_and_streams_share_a_sequence,
    radio_admits_and_evicts_dishes,
    client_segment_arrives_by_layer,
}

async fn segments_reach_a_dish(transport: Transport) {
    let _clock = SteppedClock::start();
    let remote = ServerHost::start(transport).await;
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
        // On a Unix socket, each segment uses up an idle socket of the dish.
        let_sockets_park().await;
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

async fn datagrams_and_streams_share_a_sequence(transport: Transport) {
    let _clock = SteppedClock::start();
    let remote = ServerHost::start(transport).await;
    let radio = remote.listener.radio("/r").unwrap();
    let runtime = client_runtime();
    let dish = connect_dish(&remote, &runtime, vec![("v", default_options())]).await;
    wait_until(|| radio.dish_count() == 1).await;
    for number in 0..40_u64 {
        if number % 10 == 9 {
            let_sockets_park().await;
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
    let _clock = SteppedClock::start();
    let remote = ServerHost::start(transport).await;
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
    let _clock = SteppedClock::start();
    let remote = ServerHost::start(transport).await;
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
