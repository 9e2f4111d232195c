//! Tests of radio/dish and segments on every transport.
//!
//! A segment is a numbered piece of live data that the next one makes obsolete, and it may have
//! several layers. A radio sends a copy of each segment to every dish that has joined a matching
//! filter. See `docs/internals/wire-protocol.md#segments`.
//!
//! The tests use virtual time, because a superseded segment has only about 50 ms to be acknowledged.

use std::time::Duration;

use weida::{
    Dish, Error, IncomingTransfer, JoinTerms, Limits, Radio, Received, ReconnectPolicy, Runtime,
    RuntimeConfig, SegmentTerms, TopicDrops,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{TEST_TIMEOUT, client, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport, trust};

on_every_transport! {
    radio_sends_one_copy_to_each_matching_dish,
    layers_are_sent_up_to_each_dishs_maximum,
    new_segment_supersedes_an_unfinished_one,
    copies_expire_after_max_age,
    full_buffer_drops_upper_layers_first,
    dropped_segment_resets_its_unfinished_layers,
    full_dish_drops_new_segments_and_old_datagrams,
    radio_datagrams_are_numbered_like_segments,
    radio_datagrams_do_not_fall_back_to_streams,
    radio_admission_rejects_joins_silently,
    dish_rejoins_after_a_restart,
    client_can_send_segments_to_any_endpoint,
}

fn datagram_config(adjust: impl FnOnce(&mut Limits)) -> RuntimeConfig {
    let mut config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(10),
            max: Duration::from_millis(50),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    };
    config.limits.datagram_receive_bytes = weida::DEFAULT_DATAGRAM_RECEIVE_BYTES;
    adjust(&mut config.limits);
    config
}

fn datagram_runtime() -> Runtime {
    Runtime::new(datagram_config(|_| {})).unwrap()
}

/// Connects a dish to `/r` with the given joins.
async fn connect_dish(fixture: &Fixture, runtime: &Runtime, joins: &[(&str, JoinTerms)]) -> Dish {
    let dish = runtime.dish(trust());
    for (filter, options) in joins {
        with_timeout(dish.join(filter, *options)).await.unwrap();
    }
    with_timeout(dish.connect(&fixture.url("/r")))
        .await
        .unwrap();
    dish
}

/// Waits until the radio has `dishes` dishes, since joins are not acknowledged.
async fn wait_for_dishes(radio: &Radio, dishes: usize) {
    wait_until(|| radio.dish_count() == dishes).await;
}

async fn next_segment(dish: &Dish) -> IncomingTransfer {
    match with_timeout(dish.recv()).await.unwrap() {
        Received::Segment(transfer) => transfer,
        other => panic!("{other:?}"),
    }
}

/// Receives the next segment and returns its topic, number, layer and payload.
async fn read_segment(dish: &Dish) -> (String, u64, u8, Vec<u8>) {
    let transfer = next_segment(dish).await;
    let meta = transfer.meta();
    let header_fields = (meta.topic.clone(), meta.segment, meta.layer);
    let payload = with_timeout(transfer.collect(1 << 20)).await.unwrap();
    let (Some(topic), Some(number), Some(layer)) = header_fields else {
        panic!("{header_fields:?}");
    };
    (topic, number, layer, payload)
}

fn drops(radio: &Radio, topic: &str) -> TopicDrops {
    radio.dropped_on(topic).expect("the topic has drops")
}

async fn radio_sends_one_copy_to_each_matching_dish(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    assert_eq!((radio.path(), radio.dish_count()), ("/r", 0));
    assert!(matches!(
        fixture.listener.publisher("/r").unwrap_err(),
        Error::AlreadyRegistered
    ));
    let unmatched = radio.segment("a.b", SegmentTerms::default()).unwrap();
    assert_eq!(
        (unmatched.number(), unmatched.finish()),
        (0, 0),
        "having no dish is not an error"
    );
    let runtimes = [datagram_runtime(), datagram_runtime()];
    // Two matching filters result in one copy.
    let default_terms = JoinTerms::default();
    let all = connect_dish(
        &fixture,
        &runtimes[0],
        &[("a.*", default_terms), ("#", default_terms)],
    )
    .await;
    let one = connect_dish(&fixture, &runtimes[1], &[("a.b", default_terms)]).await;
    wait_for_dishes(&radio, 2).await;
    assert_eq!((all.peer_count(), one.peer_count()), (1, 1));
    let mut segment = radio.segment("a.b", SegmentTerms::default()).unwrap();
    assert_eq!((segment.number(), segment.topic()), (1, "a.b"));
    assert_eq!(segment.write("he").unwrap(), 2);
    assert_eq!(segment.write("llo").unwrap(), 2);
    assert_eq!(segment.finish(), 2);
    for dish in [&all, &one] {
        let expected = ("a.b".into(), 1, 0, b"hello".to_vec());
        assert_eq!(read_segment(dish).await, expected);
    }
    // Each topic has its own sequence, and a segment may be empty.
    let segment = radio.segment("a.c", SegmentTerms::default()).unwrap();
    assert_eq!((segment.number(), segment.finish()), (0, 1));
    assert_eq!(read_segment(&all).await, ("a.c".into(), 0, 0, Vec::new()));
    assert!(stays_pending(all.recv()).await && stays_pending(one.recv()).await);
    with_timeout(one.leave("a.b")).await.unwrap();
    with_timeout(one.leave("never joined")).await.unwrap();
    wait_for_dishes(&radio, 1).await;
    assert_eq!((radio.dropped(), all.stale(), all.overflow()), (0, 0, 0));
    let long = radio.segment(&"t".repeat(257), SegmentTerms::default());
    assert!(matches!(long.unwrap_err(), Error::LimitExceeded(None)));
    for invalid in ["a*", "#.b"] {
        let error = with_timeout(all.join(invalid, default_terms))
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Protocol(_)), "{error}");
    }
    let too_high = default_terms.with_max_layer(16);
    let error = with_timeout(all.join("x", too_high)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn layers_are_sent_up_to_each_dishs_maximum(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtimes = [datagram_runtime(), datagram_runtime()];
    let default_terms = JoinTerms::default();
    let all = connect_dish(&fixture, &runtimes[0], &[("v", default_terms)]).await;
    let base = connect_dish(
        &fixture,
        &runtimes[1],
        &[("v", default_terms.with_max_layer(0))],
    )
    .await;
    wait_for_dishes(&radio, 2).await;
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
    let mut received = [read_segment(&all).await, read_segment(&all).await];
    received.sort();
    assert_eq!(received[0], ("v".into(), 0, 0, b"base".to_vec()));
    assert_eq!(received[1], ("v".into(), 0, 1, b"more".to_vec()));
    assert_eq!(
        read_segment(&base).await,
        ("v".into(), 0, 0, b"base".to_vec())
    );
    assert!(stays_pending(base.recv()).await);
    // Joining again replaces the options. The highest maximum among the matching filters applies.
    with_timeout(base.join("v", default_terms.with_max_layer(2)))
        .await
        .unwrap();
    with_timeout(base.join("*", default_terms.with_max_layer(1)))
        .await
        .unwrap();
    let mut recipient_count = 0;
    wait_until(|| {
        let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
        recipient_count = segment.write_layer(2, "2").unwrap();
        segment.finish();
        recipient_count == 2
    })
    .await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write_layer(3, "3").unwrap(), 1);
    segment.finish();
    assert_eq!(radio.dish_drops().len(), 2);
}

async fn new_segment_supersedes_an_unfinished_one(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtime = datagram_runtime();
    let dish = connect_dish(&fixture, &runtime, &[("v", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 1).await;
    let mut first = radio.segment("v", SegmentTerms::default()).unwrap();
    first.write("part").unwrap();
    let mut superseded = next_segment(&dish).await;
    assert_eq!(
        with_timeout(superseded.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "part"
    );
    let mut other_topic = radio.segment("w", SegmentTerms::default()).unwrap();
    assert_eq!(other_topic.write("absent").unwrap(), 0);
    let mut second = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(second.number(), 1);
    let error = with_timeout(superseded.read_chunk(64)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    assert_eq!(
        first.write("more").unwrap(),
        0,
        "the segment has no recipients left"
    );
    assert_eq!(first.finish(), 0);
    assert_eq!(second.write("whole").unwrap(), 1);
    assert_eq!(second.finish(), 1);
    assert_eq!(
        read_segment(&dish).await,
        ("v".into(), 1, 0, b"whole".to_vec())
    );
    let counts = drops(&radio, "v");
    assert_eq!(
        (counts.superseded, counts.total(), radio.dropped()),
        (1, 1, 1)
    );
    // With `follows_upstream`, which is meant for relayed segments, a newer segment does not reset
    // this one unless a write blocks.
    let relayed = SegmentTerms::default().with_follows_upstream(true);
    let mut retained = radio.segment("v", relayed).unwrap();
    retained.write("a").unwrap();
    let mut incoming = next_segment(&dish).await;
    assert_eq!(
        with_timeout(incoming.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "a"
    );
    let newer = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(retained.write("b").unwrap(), 1);
    assert_eq!(
        with_timeout(incoming.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "b"
    );
    newer.finish();
    assert_eq!(read_segment(&dish).await.1, 3);
    // An unfinished upper layer is reset on its own and counted in `layers_cut`.
    let mut layered = radio.segment("v", SegmentTerms::default()).unwrap();
    layered.write("base").unwrap();
    layered.write_layer(3, "part").unwrap();
    layered.finish_layer(0);
    let mut streams = [next_segment(&dish).await, next_segment(&dish).await];
    streams.sort_by_key(|stream| stream.meta().layer);
    let [base, mut upper] = streams;
    assert_eq!(with_timeout(base.collect(64)).await.unwrap(), b"base");
    assert_eq!(
        with_timeout(upper.read_chunk(64)).await.unwrap().unwrap(),
        "part"
    );
    // Retry until the base layer has been acknowledged.
    wait_until(|| {
        radio
            .segment("v", SegmentTerms::default())
            .unwrap()
            .finish();
        drops(&radio, "v").layers_cut == 1
    })
    .await;
    assert!(with_timeout(upper.read_chunk(64)).await.is_err());
}

async fn copies_expire_after_max_age(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtimes = [datagram_runtime(), datagram_runtime()];
    let short_age = JoinTerms::default().with_max_age(Duration::from_millis(500));
    let long_age = JoinTerms::default().with_max_age(TEST_TIMEOUT * 10);
    let quick = connect_dish(&fixture, &runtimes[0], &[("#", short_age), ("v", long_age)]).await;
    let slow = connect_dish(&fixture, &runtimes[1], &[("v", long_age)]).await;
    wait_for_dishes(&radio, 2).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write("part").unwrap(), 2);
    let mut old = next_segment(&quick).await;
    with_timeout(async { while let Ok(Some(_)) = old.read_chunk(64).await {} }).await;
    let retained = next_segment(&slow).await;
    wait_until(|| drops(&radio, "v").expired == 1).await;
    assert_eq!(segment.write(" and whole").unwrap(), 1);
    assert_eq!(segment.finish(), 1);
    assert_eq!(
        with_timeout(retained.collect(64)).await.unwrap(),
        b"part and whole"
    );
    // The sender's `max_age` applies to all dishes.
    let options = SegmentTerms::default().with_max_age(Duration::from_millis(1));
    let mut segment = radio.segment("v", options).unwrap();
    segment.write("part").unwrap();
    wait_until(|| drops(&radio, "v").expired == 3).await;
    let mut expired: Vec<_> = radio
        .dish_drops()
        .iter()
        .map(|drops| drops.expired)
        .collect();
    expired.sort_unstable();
    assert_eq!(expired, [1, 2]);
    assert_eq!(segment.finish(), 0);
}

async fn full_buffer_drops_upper_layers_first(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(
        transport,
        datagram_config(|limits| limits.subscriber_buffer_bytes = 1000),
    )
    .await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtime = datagram_runtime();
    let _dish = connect_dish(&fixture, &runtime, &[("#", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 1).await;
    let full = vec![7; 600];
    // There is no await point below, so the writer tasks do not run.
    let mut segment = radio.segment("budget", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write_layer(4, full.clone()).unwrap(), 1);
    assert_eq!(
        segment.write(full.clone()).unwrap(),
        1,
        "the upper layer is dropped"
    );
    let counts = drops(&radio, "budget");
    assert_eq!((counts.layers_cut, counts.total()), (1, 1));
    assert_eq!(segment.write_layer(4, "x").unwrap(), 0);
    assert_eq!(
        segment.write(full).unwrap(),
        0,
        "then the base layer is dropped"
    );
    let counts = drops(&radio, "budget");
    assert_eq!(
        (counts.layers_cut, counts.subscriber_budget, counts.total()),
        (1, 1, 2)
    );
    assert_eq!(segment.finish(), 0);
    let mut segment = radio.segment("queue", SegmentTerms::default()).unwrap();
    for n in 0..70 {
        assert_eq!(segment.write("x").unwrap(), usize::from(n < 64), "{n}");
    }
    let counts = drops(&radio, "queue");
    assert_eq!((counts.subscriber_queue, counts.total()), (1, 1));
    let [dish] = &radio.dish_drops()[..] else {
        panic!("expected exactly one dish");
    };
    assert_eq!(
        (
            dish.subscriber_budget,
            dish.subscriber_queue,
            dish.layers_cut
        ),
        (1, 1, 1)
    );
    // The whole budget has been released.
    let mut segment = radio.segment("after", SegmentTerms::default()).unwrap();
    assert_eq!(segment.write(vec![7; 1000]).unwrap(), 1);
    assert_eq!(segment.finish(), 1);
}

async fn dropped_segment_resets_its_unfinished_layers(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtime = datagram_runtime();
    let dish = connect_dish(&fixture, &runtime, &[("v", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 1).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    segment.write("whole").unwrap();
    segment.finish_layer(0);
    segment.write_layer(1, "part").unwrap();
    let mut streams = [next_segment(&dish).await, next_segment(&dish).await];
    streams.sort_by_key(|stream| stream.meta().layer);
    let [base, mut upper] = streams;
    assert_eq!(
        with_timeout(upper.read_chunk(64)).await.unwrap().unwrap(),
        "part"
    );
    drop(segment);
    assert_eq!(with_timeout(base.collect(64)).await.unwrap(), b"whole");
    let error = with_timeout(upper.read_chunk(64)).await.unwrap_err();
    assert!(matches!(error, Error::Canceled), "{error}");
    assert_eq!(
        radio.dropped(),
        0,
        "a segment that the sender drops is not counted"
    );
}

async fn full_dish_drops_new_segments_and_old_datagrams(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let config = RuntimeConfig {
        endpoint_queue: 2,
        ..datagram_config(|limits| limits.flow_queue_bytes = 300)
    };
    let runtime = Runtime::new(config).unwrap();
    let dish = connect_dish(&fixture, &runtime, &[("#", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 1).await;
    for (n, topic) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let mut segment = radio.segment(topic, SegmentTerms::default()).unwrap();
        segment.write("x").unwrap();
        segment.finish();
        let discarded = (n as u64 + 1).saturating_sub(2);
        if discarded > 0 {
            wait_until(|| dish.overflow() == discarded).await;
        }
    }
    let mut received = [read_segment(&dish).await.0, read_segment(&dish).await.0];
    received.sort();
    assert_eq!(received, ["a", "b"]);
    // The oldest datagrams are dropped. Each counts as its payload, its number and 64 bytes.
    for n in 0..20_u8 {
        assert_eq!(radio.datagram("d", [n; 30]).unwrap(), 1);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    wait_until(|| dish.overflow() >= 2 + 17).await;
    let Received::Datagram { payload, .. } = with_timeout(dish.recv()).await.unwrap() else {
        panic!("not a datagram");
    };
    assert_eq!(payload, vec![17; 30]);
    assert_eq!((dish.stale(), radio.dropped()), (0, 0));
}

async fn radio_datagrams_are_numbered_like_segments(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    assert_eq!(radio.datagram("v", "absent").unwrap(), 0);
    let runtimes = [datagram_runtime(), datagram_runtime()];
    let dishes = [
        connect_dish(&fixture, &runtimes[0], &[("v", JoinTerms::default())]).await,
        connect_dish(&fixture, &runtimes[1], &[("#", JoinTerms::default())]).await,
    ];
    wait_for_dishes(&radio, 2).await;
    for n in 1..30_u64 {
        let payload = vec![n as u8; n as usize * 30];
        assert_eq!(radio.datagram("v", &payload).unwrap(), 2);
        for dish in &dishes {
            let received = with_timeout(dish.recv()).await.unwrap();
            let Received::Datagram {
                topic,
                segment,
                payload: received_payload,
                ..
            } = received
            else {
                panic!("{received:?}");
            };
            assert_eq!((&*topic, segment), ("v", n));
            assert!(received_payload == payload);
        }
    }
    // Streams and datagrams share one sequence and supersede each other.
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(segment.number(), 30);
    segment.write("part").unwrap();
    let mut superseded = next_segment(&dishes[0]).await;
    assert_eq!(
        with_timeout(superseded.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "part"
    );
    assert_eq!(radio.datagram("v", "newer").unwrap(), 2);
    assert!(with_timeout(superseded.read_chunk(64)).await.is_err());
    drop(segment);
    let received = with_timeout(dishes[0].recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { segment: 31, .. }),
        "{received:?}"
    );
    let error = radio.datagram(&"t".repeat(257), "x").unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn radio_datagrams_do_not_fall_back_to_streams(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    // The first dish has datagrams disabled.
    let runtimes = [client(), datagram_runtime()];
    let without = connect_dish(&fixture, &runtimes[0], &[("v", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 1).await;
    assert_eq!(radio.datagram("v", "x").unwrap(), 0);
    assert_eq!(drops(&radio, "v").no_datagrams, 1);
    assert!(stays_pending(without.recv()).await);
    let with = connect_dish(&fixture, &runtimes[1], &[("v", JoinTerms::default())]).await;
    wait_for_dishes(&radio, 2).await;
    assert_eq!(radio.datagram("v", vec![0; 20_000]).unwrap(), 0);
    let counts = drops(&radio, "v");
    assert_eq!(
        (counts.no_datagrams, counts.too_large, counts.total()),
        (2, 1, 3)
    );
    assert_eq!(radio.datagram("v", "x").unwrap(), 1);
    let received = with_timeout(with.recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { .. }),
        "{received:?}"
    );
    // Segments on streams reach both dishes.
    radio
        .segment("v", SegmentTerms::default())
        .unwrap()
        .finish();
    assert_eq!(read_segment(&with).await.1, read_segment(&without).await.1);
}

async fn radio_admission_rejects_joins_silently(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(
        transport,
        datagram_config(|limits| limits.max_subscriptions = 2),
    )
    .await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtime = datagram_runtime();
    let default_terms = JoinTerms::default();
    let dish = connect_dish(
        &fixture,
        &runtime,
        &[("a", default_terms), ("secret", default_terms)],
    )
    .await;
    wait_for_dishes(&radio, 1).await;
    let recipients = |radio: &Radio, topic: &str| {
        let segment = radio.segment(topic, SegmentTerms::default()).unwrap();
        segment.finish()
    };
    wait_until(|| recipients(&radio, "secret") == 1).await;
    let radio = radio.with_admission(|join| join.filter != "secret");
    assert_eq!(
        (recipients(&radio, "secret"), recipients(&radio, "a")),
        (0, 1)
    );
    // Rejected joins do not count against `max_subscriptions`.
    for _ in 0..4 {
        with_timeout(dish.leave("secret")).await.unwrap();
        with_timeout(dish.join("secret", default_terms))
            .await
            .unwrap();
    }
    with_timeout(dish.join("b", default_terms)).await.unwrap();
    wait_until(|| recipients(&radio, "b") == 1).await;
    assert_eq!((recipients(&radio, "secret"), dish.peer_count()), (0, 1));
    assert_eq!(radio.dropped(), 0);
    let radio = radio.with_admission(|_| panic!("cannot decide"));
    assert_eq!((radio.dish_count(), recipients(&radio, "a")), (0, 0));
    let radio = radio.with_admission(|_| true);
    with_timeout(dish.join("c", default_terms)).await.unwrap();
    wait_until(|| recipients(&radio, "c") == 1).await;
    let Some(peer) = next_segment(&dish).await.meta().peer else {
        return;
    };
    // `peer` is the server's identity. It equals the dish's only on a Unix socket within one
    // process.
    let evicted = radio.evict(&peer, "c");
    assert_eq!(
        (radio.evict(&peer, "nothing"), evicted),
        (0, usize::from(transport == Transport::Unix))
    );
    assert_eq!(
        recipients(&radio, "c"),
        usize::from(transport != Transport::Unix)
    );
}

async fn dish_rejoins_after_a_restart(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let radio = fixture.listener.radio("/r").unwrap();
    let runtime = datagram_runtime();
    let default_terms = JoinTerms::default();
    let dish = connect_dish(
        &fixture,
        &runtime,
        &[("v", default_terms.with_max_layer(0))],
    )
    .await;
    wait_for_dishes(&radio, 1).await;
    for number in 0..3 {
        radio
            .segment("v", SegmentTerms::default())
            .unwrap()
            .finish();
        assert_eq!(read_segment(&dish).await.1, number);
    }
    drop(radio);
    // Drain, because a CONNECTION_CLOSE can be held up behind congestion-blocked data.
    let address = with_timeout(fixture.drain()).await;
    wait_until(|| dish.peer_count() == 0).await;
    let (_fixture, radio) =
        Fixture::start_with_endpoints(datagram_runtime(), address, |listener| {
            listener.radio("/r").unwrap()
        })
        .await;
    wait_for_dishes(&radio, 1).await;
    let mut segment = radio.segment("v", SegmentTerms::default()).unwrap();
    assert_eq!(
        segment.write_layer(1, "x").unwrap(),
        0,
        "the join options were restored"
    );
    segment.finish();
    // The sequence restarts, and its segments are not treated as stale.
    assert_eq!((read_segment(&dish).await.1, dish.stale()), (0, 0));
    assert_eq!(radio.datagram("v", "x").unwrap(), 1);
    let received = with_timeout(dish.recv()).await.unwrap();
    assert!(
        matches!(received, Received::Datagram { segment: 1, .. }),
        "{received:?}"
    );
}

async fn client_can_send_segments_to_any_endpoint(transport: Transport) {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_config(transport, datagram_config(|_| {})).await;
    let puller = fixture.listener.puller("/cam").unwrap();
    let runtime = datagram_runtime();
    let peer = runtime.peer(trust());
    let second = runtime.peer(trust());
    let error = with_timeout(peer.segment("v", SegmentTerms::default())).await;
    assert!(matches!(error.unwrap_err(), Error::NotConnected));
    for peer in [&peer, &second] {
        with_timeout(peer.connect(&fixture.url("/cam")))
            .await
            .unwrap();
    }
    let mut segment = with_timeout(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!(segment.write("base").unwrap(), 1);
    assert_eq!(segment.write_layer(1, "enh").unwrap(), 1);
    assert_eq!(segment.finish(), 1);
    let mut received = Vec::new();
    for _ in 0..2 {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        let meta = transfer.meta();
        assert_eq!((meta.topic.as_deref(), meta.segment), (Some("v"), Some(0)));
        let layer = meta.layer;
        received.push((layer, with_timeout(transfer.collect(64)).await.unwrap()));
    }
    received.sort();
    let expected = [(Some(0), b"base".to_vec()), (Some(1), b"enh".to_vec())];
    assert_eq!(received, expected);
    // Peers that share a connection share one sequence, but each supersedes only its own segments.
    let mut open = with_timeout(second.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!(open.number(), 1);
    open.write("part").unwrap();
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    let later = with_timeout(peer.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!((later.number(), later.finish()), (2, 1));
    assert_eq!(open.write("more").unwrap(), 1);
    let newest = with_timeout(second.segment("v", SegmentTerms::default()))
        .await
        .unwrap();
    assert_eq!((open.write("late").unwrap(), newest.number()), (0, 3));
    with_timeout(async { while let Ok(Some(_)) = incoming.read_chunk(64).await {} }).await;
    let counts = second.segment_drops("v").unwrap();
    assert_eq!((counts.superseded, counts.total()), (1, 1));
    assert_eq!(peer.segment_drops("v"), None);
    let long = "t".repeat(257);
    let error = with_timeout(peer.segment(&long, SegmentTerms::default())).await;
    assert!(matches!(error.unwrap_err(), Error::LimitExceeded(None)));
}
