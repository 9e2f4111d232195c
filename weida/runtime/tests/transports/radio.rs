//! RADIO/DISH and segments, the same bodies on every transport. `[wire 10, 15.3,
//! 15.4]`

use std::time::Duration;

use weida::{
    Dish, Error, IncomingTransfer, JoinTerms, Limits, Radio, Received, ReconnectPolicy, Runtime,
    RuntimeConfig, SegmentTerms, TopicDrops,
};

use super::world::{
    PATIENCE, Via, World, client, eventually, on_every_transport, soon, stays_pending, terms,
};

on_every_transport! {
    wire_15_4_radio_reaches_whoever_joined_once,
    wire_15_4_radio_layers_go_to_whoever_wants_them,
    wire_15_4_radio_segment_supersedes_what_is_unfinished,
    wire_15_4_radio_copies_expire,
    wire_15_4_radio_cuts_where_there_is_no_room,
    wire_15_4_radio_segment_that_is_dropped_is_reset,
    wire_15_4_dish_that_does_not_read_loses_what_is_new,
    wire_15_3_radio_datagrams_are_segments,
    wire_15_3_radio_datagram_never_becomes_a_stream,
    wire_21_radio_admission_says_nothing,
    wire_23_dish_joins_again_after_a_restart,
    wire_15_4_segment_of_a_dialling_peer_reaches_any_receiver,
}

fn on(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(10),
            max: Duration::from_millis(50),
            ..ReconnectPolicy::default()
        },
        ..RuntimeConfig::default()
    };
    config.limits.datagram_receive_bytes = weida::DEFAULT_DATAGRAM_RECEIVE_BYTES;
    adjust(&mut config.limits);
    config
}

fn listening() -> Runtime {
    Runtime::new(on(|_| {})).unwrap()
}

/// A dish at `/r`, joined on `joins`.
async fn joined(world: &World, runtime: &Runtime, joins: &[(&str, JoinTerms)]) -> Dish {
    let dish = runtime.dish(terms());
    for (filter, terms) in joins {
        soon(dish.join(filter, *terms)).await.unwrap();
    }
    soon(dish.connect(&world.url("/r"))).await.unwrap();
    dish
}

/// `radio` knows of `dishes`: a join is not answered.
async fn known(radio: &Radio, dishes: usize) {
    eventually(|| radio.dish_count() == dishes).await;
}

async fn next(dish: &Dish) -> IncomingTransfer {
    match soon(dish.recv()).await.unwrap() {
        Received::Segment(transfer) => transfer,
        other => panic!("{other:?}"),
    }
}

/// Topic, number, layer and payload of the next stream.
async fn whole(dish: &Dish) -> (String, u64, u8, Vec<u8>) {
    let transfer = next(dish).await;
    let meta = transfer.meta();
    let head = (meta.topic.clone(), meta.segment, meta.layer);
    let payload = soon(transfer.collect(1 << 20)).await.unwrap();
    let (Some(topic), Some(number), Some(layer)) = head else {
        panic!("{head:?}");
    };
    (topic, number, layer, payload)
}

fn drops(radio: &Radio, topic: &str) -> TopicDrops {
    radio.dropped_on(topic).expect("the topic has drops")
}

async fn wire_15_4_radio_reaches_whoever_joined_once(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    assert_eq!((radio.path(), radio.dish_count()), ("/r", 0));
    assert!(matches!(
        world.listener.publisher("/r").unwrap_err(),
        Error::AlreadyRegistered
    ));
    let alone = radio.segment("a.b", SegmentTerms::default()).unwrap();
    assert_eq!(
        (alone.number(), alone.finish()),
        (0, 0),
        "having no dish is not an error"
    );
    let runtimes = [listening(), listening()];
    // Two filters that match are one copy.
    let open = JoinTerms::default();
    let all = joined(&world, &runtimes[0], &[("a.*", open), ("#", open)]).await;
    let one = joined(&world, &runtimes[1], &[("a.b", open)]).await;
    known(&radio, 2).await;
    assert_eq!((all.peer_count(), one.peer_count()), (1, 1));
    let mut segment = radio.segment("a.b", SegmentTerms::default()).unwrap();
    assert_eq!((segment.number(), segment.topic()), (1, "a.b"));
    assert_eq!(segment.write("he").unwrap(), 2);
    assert_eq!(segment.write("llo").unwrap(), 2);
    assert_eq!(segment.finish(), 2);
    for dish in [&all, &one] {
        let expected = ("a.b".into(), 1, 0, b"hello".to_vec());
        assert_eq!(whole(dish).await, expected);
    }
    // Numbers are a topic's own, and an empty segment arrives empty.
    let segment = radio.segment("a.c", SegmentTerms::default()).unwrap();
    assert_eq!((segment.number(), segment.finish()), (0, 1));
    assert_eq!(whole(&all).await, ("a.c".into(), 0, 0, Vec::new()));
    assert!(stays_pending(all.recv()).await && stays_pending(one.recv()).await);
    soon(one.leave("a.b")).await.unwrap();
    soon(one.leave("never joined")).await.unwrap();
    known(&radio, 1).await;
    assert_eq!((radio.dropped(), all.stale(), all.overflow()), (0, 0, 0));
    let long = radio.segment(&"t".repeat(257), SegmentTerms::default());
    assert!(matches!(long.unwrap_err(), Error::LimitExceeded(None)));
    for wrong in ["a*", "#.b"] {
        let error = soon(all.join(wrong, open)).await.unwrap_err();
        assert!(matches!(error, Error::Protocol(_)), "{error}");
    }
    let too_high = open.with_max_layer(16);
    let error = soon(all.join("x", too_high)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn wire_15_4_radio_layers_go_to_whoever_wants_them(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtimes = [listening(), listening()];
    let open = JoinTerms::default();
    let all = joined(&world, &runtimes[0], &[("v", open)]).await;
    let base = joined(&world, &runtimes[1], &[("v", open.with_max_layer(0))]).await;
    known(&radio, 2).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write("base").unwrap(), 2);
    assert_eq!(
        segment.write_layer(1, "more").unwrap(),
        1,
        "only one dish accepts layer 1"
    );
    segment.finish_layer(0);
    assert!(matches!(
        segment.write("late").unwrap_err(),
        Error::Runtime(_)
    ));
    for layer in [16, 255] {
        segment.finish_layer(layer);
        let error = segment.write_layer(layer, "x").unwrap_err();
        assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    }
    assert_eq!(segment.finish(), 2);
    let mut heard = [whole(&all).await, whole(&all).await];
    heard.sort();
    assert_eq!(heard[0], ("v".into(), 0, 0, b"base".to_vec()));
    assert_eq!(heard[1], ("v".into(), 0, 1, b"more".to_vec()));
    assert_eq!(whole(&base).await, ("v".into(), 0, 0, b"base".to_vec()));
    assert!(stays_pending(base.recv()).await);
    // Joining again replaces the terms; of several filters the widest counts.
    soon(base.join("v", open.with_max_layer(2))).await.unwrap();
    soon(base.join("*", open.with_max_layer(1))).await.unwrap();
    let mut reached = 0;
    eventually(|| {
        let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
        reached = segment.write_layer(2, "2").unwrap();
        segment.finish();
        reached == 2
    })
    .await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write_layer(3, "3").unwrap(), 1);
    segment.finish();
    assert_eq!(radio.dish_drops().len(), 2);
}

async fn wire_15_4_radio_segment_supersedes_what_is_unfinished(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtime = listening();
    let dish = joined(&world, &runtime, &[("v", JoinTerms::default())]).await;
    known(&radio, 1).await;
    let mut first = radio.segment("v", SegmentTerms::default()).unwrap();
    first.write("part").unwrap();
    let mut cut = next(&dish).await;
    assert_eq!(soon(cut.read_chunk(64)).await.unwrap().unwrap(), "part");
    let mut beside = radio.segment("w", SegmentTerms::default()).unwrap();
    assert_eq!(beside.write("nobody").unwrap(), 0);
    let mut second = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(second.number(), 1);
    let error = soon(cut.read_chunk(64)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    assert_eq!(
        first.write("more").unwrap(),
        0,
        "the segment has no recipients left"
    );
    assert_eq!(first.finish(), 0);
    assert_eq!(second.write("whole").unwrap(), 1);
    assert_eq!(second.finish(), 1);
    assert_eq!(whole(&dish).await, ("v".into(), 1, 0, b"whole".to_vec()));
    let lost = drops(&radio, "v");
    assert_eq!((lost.superseded, lost.total(), radio.dropped()), (1, 1, 1));
    // A relay keeps its segment while no write has to wait.
    let relayed = SegmentTerms::default().with_follows_upstream(true);
    let mut kept = radio.segment("v", relayed).unwrap();
    kept.write("a").unwrap();
    let mut arriving = next(&dish).await;
    assert_eq!(soon(arriving.read_chunk(64)).await.unwrap().unwrap(), "a");
    let newer = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(kept.write("b").unwrap(), 1);
    assert_eq!(soon(arriving.read_chunk(64)).await.unwrap().unwrap(), "b");
    newer.finish();
    assert_eq!(whole(&dish).await.1, 3);
    // A layer that is above goes alone, and counts as that.
    let mut layered = radio.segment("v", SegmentTerms::default()).unwrap();
    layered.write("base").unwrap();
    layered.write_layer(3, "part").unwrap();
    layered.finish_layer(0);
    let mut streams = [next(&dish).await, next(&dish).await];
    streams.sort_by_key(|stream| stream.meta().layer);
    let [base, mut above] = streams;
    assert_eq!(soon(base.collect(64)).await.unwrap(), b"base");
    assert_eq!(soon(above.read_chunk(64)).await.unwrap().unwrap(), "part");
    // Its receipt is this side's to wait for.
    eventually(|| {
        radio
            .segment("v", SegmentTerms::default())
            .unwrap()
            .finish();
        drops(&radio, "v").layers_cut == 1
    })
    .await;
    assert!(soon(above.read_chunk(64)).await.is_err());
}

async fn wire_15_4_radio_copies_expire(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtimes = [listening(), listening()];
    let soon_old = JoinTerms::default().with_max_age(Duration::from_millis(40));
    let patient = JoinTerms::default().with_max_age(PATIENCE * 10);
    let quick = joined(&world, &runtimes[0], &[("#", soon_old), ("v", patient)]).await;
    let slow = joined(&world, &runtimes[1], &[("v", patient)]).await;
    known(&radio, 2).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write("part").unwrap(), 2);
    let mut old = next(&quick).await;
    soon(async { while let Ok(Some(_)) = old.read_chunk(64).await {} }).await;
    let kept = next(&slow).await;
    eventually(|| drops(&radio, "v").expired == 1).await;
    assert_eq!(segment.write(" and whole").unwrap(), 1);
    assert_eq!(segment.finish(), 1);
    assert_eq!(soon(kept.collect(64)).await.unwrap(), b"part and whole");
    // The sender's own terms hold for everybody.
    let terms = SegmentTerms::default().with_max_age(Duration::from_millis(1));
    let mut segment = radio.segment("v", terms).unwrap();
    segment.write("part").unwrap();
    eventually(|| drops(&radio, "v").expired == 3).await;
    let mut expired: Vec<_> = radio.dish_drops().iter().map(|it| it.expired).collect();
    expired.sort_unstable();
    assert_eq!(expired, [1, 2]);
    assert_eq!(segment.finish(), 0);
}

async fn wire_15_4_radio_cuts_where_there_is_no_room(via: Via) {
    let world = World::with(via, on(|limits| limits.subscriber_buffer_bytes = 1000)).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtime = listening();
    let _dish = joined(&world, &runtime, &[("#", JoinTerms::default())]).await;
    known(&radio, 1).await;
    let full = vec![7; 600];
    // Nothing here waits, so no task of this test's runtime runs in between.
    let mut segment = radio.segment("budget", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write_layer(4, full.clone()).unwrap(), 1);
    assert_eq!(
        segment.write(full.clone()).unwrap(),
        1,
        "the upper layer is dropped"
    );
    let lost = drops(&radio, "budget");
    assert_eq!((lost.layers_cut, lost.total()), (1, 1));
    assert_eq!(segment.write_layer(4, "x").unwrap(), 0);
    assert_eq!(
        segment.write(full).unwrap(),
        0,
        "then the base layer is dropped"
    );
    let lost = drops(&radio, "budget");
    assert_eq!(
        (lost.layers_cut, lost.subscriber_budget, lost.total()),
        (1, 1, 2)
    );
    assert_eq!(segment.finish(), 0);
    let mut segment = radio.segment("queue", SegmentTerms::default()).unwrap();
    for n in 0..70 {
        assert_eq!(segment.write("x").unwrap(), usize::from(n < 64), "{n}");
    }
    let lost = drops(&radio, "queue");
    assert_eq!((lost.subscriber_queue, lost.total()), (1, 1));
    let [dish] = &radio.dish_drops()[..] else {
        panic!("one dish");
    };
    assert_eq!(
        (
            dish.subscriber_budget,
            dish.subscriber_queue,
            dish.layers_cut
        ),
        (1, 1, 1)
    );
    // All of it was given back.
    let mut segment = radio.segment("after", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write(vec![7; 1000]).unwrap(), 1);
    assert_eq!(segment.finish(), 1);
}

async fn wire_15_4_radio_segment_that_is_dropped_is_reset(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtime = listening();
    let dish = joined(&world, &runtime, &[("v", JoinTerms::default())]).await;
    known(&radio, 1).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    segment.write("whole").unwrap();
    segment.finish_layer(0);
    segment.write_layer(1, "part").unwrap();
    let mut streams = [next(&dish).await, next(&dish).await];
    streams.sort_by_key(|stream| stream.meta().layer);
    let [base, mut above] = streams;
    assert_eq!(soon(above.read_chunk(64)).await.unwrap().unwrap(), "part");
    drop(segment);
    assert_eq!(soon(base.collect(64)).await.unwrap(), b"whole");
    let error = soon(above.read_chunk(64)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    assert_eq!(
        radio.dropped(),
        0,
        "a segment that the sender drops is not counted"
    );
}

async fn wire_15_4_dish_that_does_not_read_loses_what_is_new(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let config = RuntimeConfig {
        endpoint_queue: 2,
        ..on(|limits| limits.flow_queue_bytes = 300)
    };
    let runtime = Runtime::new(config).unwrap();
    let dish = joined(&world, &runtime, &[("#", JoinTerms::default())]).await;
    known(&radio, 1).await;
    for (n, topic) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let mut segment = radio.segment(topic, SegmentTerms::default()).unwrap();
        segment.write("x").unwrap();
        segment.finish();
        let discarded = (n as u64 + 1).saturating_sub(2);
        if discarded > 0 {
            eventually(|| dish.overflow() == discarded).await;
        }
    }
    let mut heard = [whole(&dish).await.0, whole(&dish).await.0];
    heard.sort();
    assert_eq!(heard, ["a", "b"]);
    // Of datagrams the oldest goes: each counts its payload, a number and 64.
    for n in 0..20_u8 {
        assert_eq!(radio.datagram("d", [n; 30]).unwrap(), 1);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    eventually(|| dish.overflow() >= 2 + 17).await;
    let Received::Datagram { payload, .. } = soon(dish.recv()).await.unwrap() else {
        panic!("not a datagram");
    };
    assert_eq!(payload, vec![17; 30]);
    assert_eq!((dish.stale(), radio.dropped()), (0, 0));
}

async fn wire_15_3_radio_datagrams_are_segments(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    assert_eq!(radio.datagram("v", "nobody").unwrap(), 0);
    let runtimes = [listening(), listening()];
    let dishes = [
        joined(&world, &runtimes[0], &[("v", JoinTerms::default())]).await,
        joined(&world, &runtimes[1], &[("#", JoinTerms::default())]).await,
    ];
    known(&radio, 2).await;
    for n in 1..30_u64 {
        let payload = vec![n as u8; n as usize * 30];
        assert_eq!(radio.datagram("v", &payload).unwrap(), 2);
        for dish in &dishes {
            let received = soon(dish.recv()).await.unwrap();
            let Received::Datagram {
                topic,
                segment,
                payload: got,
                ..
            } = received
            else {
                panic!("{received:?}");
            };
            assert_eq!((&*topic, segment), ("v", n));
            assert!(got == payload);
        }
    }
    // One sequence for both kinds, and each supersedes the other.
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.number(), 30);
    segment.write("part").unwrap();
    let mut cut = next(&dishes[0]).await;
    assert_eq!(soon(cut.read_chunk(64)).await.unwrap().unwrap(), "part");
    assert_eq!(radio.datagram("v", "newer").unwrap(), 2);
    assert!(soon(cut.read_chunk(64)).await.is_err());
    drop(segment);
    let received = soon(dishes[0].recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { segment: 31, .. }),
        "{received:?}"
    );
    let error = radio.datagram(&"t".repeat(257), "x").unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn wire_15_3_radio_datagram_never_becomes_a_stream(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    // One side without the capability is enough.
    let runtimes = [client(), listening()];
    let without = joined(&world, &runtimes[0], &[("v", JoinTerms::default())]).await;
    known(&radio, 1).await;
    assert_eq!(radio.datagram("v", "x").unwrap(), 0);
    assert_eq!(drops(&radio, "v").no_datagrams, 1);
    assert!(stays_pending(without.recv()).await);
    let with = joined(&world, &runtimes[1], &[("v", JoinTerms::default())]).await;
    known(&radio, 2).await;
    assert_eq!(radio.datagram("v", vec![0; 20_000]).unwrap(), 0);
    let lost = drops(&radio, "v");
    assert_eq!((lost.no_datagrams, lost.too_large, lost.total()), (2, 1, 3));
    assert_eq!(radio.datagram("v", "x").unwrap(), 1);
    let received = soon(with.recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { .. }),
        "{received:?}"
    );
    // Streams go to both.
    radio
        .segment("v", SegmentTerms::default())
        .unwrap()
        .finish();
    assert_eq!(whole(&with).await.1, whole(&without).await.1);
}

async fn wire_21_radio_admission_says_nothing(via: Via) {
    let world = World::with(via, on(|limits| limits.max_subscriptions = 2)).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtime = listening();
    let open = JoinTerms::default();
    let dish = joined(&world, &runtime, &[("a", open), ("secret", open)]).await;
    known(&radio, 1).await;
    let hears = |radio: &Radio, topic: &str| {
        let segment = radio.segment(topic, SegmentTerms::default()).unwrap();
        segment.finish()
    };
    eventually(|| hears(&radio, "secret") == 1).await;
    let radio = radio.with_admission(|join| join.filter != "secret");
    assert_eq!((hears(&radio, "secret"), hears(&radio, "a")), (0, 1));
    // A refused join takes no place: others fit, and it is never one too many.
    for _ in 0..4 {
        soon(dish.leave("secret")).await.unwrap();
        soon(dish.join("secret", open)).await.unwrap();
    }
    soon(dish.join("b", open)).await.unwrap();
    eventually(|| hears(&radio, "b") == 1).await;
    assert_eq!((hears(&radio, "secret"), dish.peer_count()), (0, 1));
    assert_eq!(radio.dropped(), 0);
    let radio = radio.with_admission(|_| panic!("cannot decide"));
    assert_eq!((radio.dish_count(), hears(&radio, "a")), (0, 0));
    let radio = radio.with_admission(|_| true);
    soon(dish.join("c", open)).await.unwrap();
    eventually(|| hears(&radio, "c") == 1).await;
    let Some(peer) = next(&dish).await.meta().peer else {
        return;
    };
    // The server's own name is not the dish's, except on a socket of one process.
    let evicted = radio.evict(&peer, "c");
    assert_eq!(
        (radio.evict(&peer, "nothing"), evicted),
        (0, usize::from(via == Via::Unix))
    );
    assert_eq!(hears(&radio, "c"), usize::from(via != Via::Unix));
}

async fn wire_23_dish_joins_again_after_a_restart(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let radio = world.listener.radio("/r").unwrap();
    let runtime = listening();
    let open = JoinTerms::default();
    let dish = joined(&world, &runtime, &[("v", open.with_max_layer(0))]).await;
    known(&radio, 1).await;
    for number in 0..3 {
        radio
            .segment("v", SegmentTerms::default())
            .unwrap()
            .finish();
        assert_eq!(whole(&dish).await.1, number);
    }
    drop(radio);
    // What was sent is acknowledged then: QUIC's goodbye waits behind data that
    // its window holds back.
    let place = soon(world.drain()).await;
    eventually(|| dish.peer_count() == 0).await;
    let (_world, radio) =
        World::of(listening(), place, |listener| listener.radio("/r").unwrap()).await;
    known(&radio, 1).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(
        segment.write_layer(1, "x").unwrap(),
        0,
        "the join options were restored"
    );
    segment.finish();
    // Numbers start over, and nothing of it is stale.
    assert_eq!((whole(&dish).await.1, dish.stale()), (0, 0));
    assert_eq!(radio.datagram("v", "x").unwrap(), 1);
    let received = soon(dish.recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { segment: 1, .. }),
        "{received:?}"
    );
}

async fn wire_15_4_segment_of_a_dialling_peer_reaches_any_receiver(via: Via) {
    let world = World::with(via, on(|_| {})).await;
    let puller = world.listener.puller("/cam").unwrap();
    let runtime = listening();
    let (peer, second) = (runtime.peer(terms()), runtime.peer(terms()));
    let error = soon(peer.segment("v", SegmentTerms::default())).await;
    assert!(matches!(error.unwrap_err(), Error::NotConnected));
    for peer in [&peer, &second] {
        soon(peer.connect(&world.url("/cam"))).await.unwrap();
    }
    let mut segment = soon(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!(segment.write("base").unwrap(), 1);
    assert_eq!(segment.write_layer(1, "enh").unwrap(), 1);
    assert_eq!(segment.finish(), 1);
    let mut heard = Vec::new();
    for _ in 0..2 {
        let transfer = soon(puller.recv()).await.unwrap();
        let meta = transfer.meta();
        assert_eq!((meta.topic.as_deref(), meta.segment), (Some("v"), Some(0)));
        let layer = meta.layer;
        heard.push((layer, soon(transfer.collect(64)).await.unwrap()));
    }
    heard.sort();
    let expected = [(Some(0), b"base".to_vec()), (Some(1), b"enh".to_vec())];
    assert_eq!(heard, expected);
    // Whoever shares the connection sends one rising sequence; each supersedes
    // its own.
    let mut open = soon(second.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!(open.number(), 1);
    open.write("part").unwrap();
    let mut arriving = soon(puller.recv()).await.unwrap();
    let later = soon(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!((later.number(), later.finish()), (2, 1));
    assert_eq!(open.write("more").unwrap(), 1);
    let newest = soon(second.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!((open.write("late").unwrap(), newest.number()), (0, 3));
    soon(async { while let Ok(Some(_)) = arriving.read_chunk(64).await {} }).await;
    let lost = second.segment_drops("v").unwrap();
    assert_eq!((lost.superseded, lost.total()), (1, 1));
    assert_eq!(peer.segment_drops("v"), None);
    let long = "t".repeat(257);
    let error = soon(peer.segment(&long, SegmentTerms::default())).await;
    assert!(matches!(error.unwrap_err(), Error::LimitExceeded(None)));
}
