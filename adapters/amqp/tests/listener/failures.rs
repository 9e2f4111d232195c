//! Tests of the listener's behaviour under failures.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::TerminusRegistry;
use weida_amqp::amqp10::codec::{Condition, Flow, Performative};
use weida_amqp::amqp10::config::listener::DurableTerminus;
use weida_bridge::engine::RouteSettings;
use weida_bridge::message::body::Length;
use weida_bridge::{MemoryRouteTable, MemoryStore, Outcome, Pattern, RouteTable};

use crate::client::{Client, payload};
use crate::harness::{Harness, TIMEOUT, config, time};
use crate::receiving::envelope;
use crate::resuming::{durable_attach, start_listener, store};

const IDLE: Duration = Duration::from_secs(2);

/// A silent client's unsettled messages return to the route, or stay in the store if its link is
/// durable.
#[tokio::test]
async fn idle_timeout_releases_or_stores_unsettled_messages() {
    for is_durable in [false, true] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 1);
        let mut config = config(&[("out", Pattern::Pull)]);
        config.listener.options.amqp.idle_timeout = time(IDLE);
        if is_durable {
            config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
        }
        config.listener.options.anonymous_sessions = is_durable;
        config.termini = Some(TerminusRegistry::load(store()).await.unwrap());
        let harness = Harness::start(route_table, config).await;
        let mut silent = Client::connect(harness.addr).await;
        silent.attach(durable_attach("l", None)).await.unwrap();
        silent.grant_credit(0, 1).await;
        let settled = out.push(envelope("1"));
        silent.receive().await;
        assert!(silent.wait_for_disconnect().await);
        let mut next = Client::connect(harness.addr).await;
        next.attach(durable_attach("other", None)).await.unwrap();
        if is_durable {
            assert!(next.drain(0, 1).await.is_empty());
            next.detach(0, true).await;
            next.attach(durable_attach("l", None)).await.unwrap();
            next.grant_credit(0, 1).await;
            assert_eq!(payload(&next.receive().await.1), b"1");
        }
        let expected = if is_durable {
            Outcome::Stored
        } else {
            Outcome::Indeterminate
        };
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), expected);
        drop(next);
        harness.stop().await;
    }
}

/// Clients reattach the links of a closed connection, but not links that were closed explicitly
/// (`docs/decisions/0042-amqp10-engine.md`).
#[tokio::test]
async fn shutdown_closes_the_connection_but_not_its_links() {
    let (harness, _out) = start_listener(&store()).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.receiver(1, "out", 1).await.unwrap();
    harness.begin_stop();
    let end =
        client.wait(|frame| matches!(frame, Performative::Detach(_) | Performative::Close(_)));
    let Some((Performative::Close(Some(error)), _)) = end.await else {
        panic!("no close");
    };
    assert!(error.is(Condition::ConnectionForced));
    assert_eq!(harness.stop().await, 0);
}

#[tokio::test]
async fn full_store_rejects_only_new_durable_links() {
    let (harness, _out) = start_listener(&Arc::new(MemoryStore::new(1000, 1))).await;
    let mut client = Client::connect(harness.addr).await;
    let refused = client.attach(durable_attach("l", None)).await.unwrap_err();
    assert_eq!(&*refused, "amqp:resource-limit-exceeded");
    client.receiver(1, "out", 1).await.unwrap();
    harness.stop().await;
}

/// The client stays alive, but keeps its session window closed. The source gets an outcome, and the
/// client never sees a truncated message as complete.
#[tokio::test]
async fn streamed_body_is_aborted_if_the_window_stays_closed() {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        streaming: Some((0, 1)),
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    let mut source = route_table.source(&"out".into()).unwrap();
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.idle_timeout = time(IDLE);
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    let window = |incoming_window| {
        Performative::Flow(Flow {
            next_incoming_id: Some(0),
            incoming_window,
            handle: Some(0),
            delivery_count: Some(0),
            link_credit: Some(1),
            ..Flow::default()
        })
    };
    client.receiver(0, "out", 0).await.unwrap();
    client.send_frame(window(3)).await;
    let mut large = envelope("");
    let streaming = source.streaming().unwrap().clone();
    let chunks = stream::iter(vec![Ok(Bytes::from_static(&[0; 1000])); 100]);
    let body = streaming
        .try_acquire()
        .unwrap()
        .body(Length::Exactly(100_000), chunks);
    large.set_body(body);
    let start = Instant::now();
    source.push(Some(0), large);
    let mut acks = Vec::new();
    while acks.is_empty() {
        assert!(start.elapsed() < TIMEOUT);
        if timeout(IDLE / 20, source.acks(&mut acks)).await.is_err() {
            client.send_frame(window(3)).await;
        }
    }
    assert_eq!(acks[0].outcome, Outcome::Indeterminate);
    assert!(start.elapsed() >= IDLE);
    client.send_frame(window(1000)).await;
    let last = client.wait(
        |frame| matches!(frame, Performative::Transfer(frame) if frame.aborted || !frame.more),
    );
    assert!(matches!(last.await, Some((Performative::Transfer(frame), _)) if frame.aborted));
    assert_eq!(streaming.active_streams(), 0);
    harness.stop().await;
}
