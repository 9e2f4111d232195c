//! Cells of the failure matrix for a listener. [amqp 16]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::Termini;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, Flow, Performative, SaslCode};
use weida_amqp::amqp10::config::DurableTerminus;
use weida_bridge::auth::Logins;
use weida_bridge::body::Length;
use weida_bridge::engine::RouteSettings;
use weida_bridge::{BoxFuture, Fabric, MemoryFabric, MemoryStore, Outcome, Pattern};

use crate::access::guarded;
use crate::client::{Client, message, payload};
use crate::limits::fabric;
use crate::reading::envelope;
use crate::resuming::{durable, run, store};
use crate::world::{PATIENCE, World, config, time};

const IDLE: Duration = Duration::from_secs(2);

/// What a silent client had goes to the next one, or waits for it where its link is kept.
#[tokio::test]
async fn amqp_16_cut_listener_releases_or_keeps_what_was_unsettled() {
    for keeps in [false, true] {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 1);
        let mut config = config(&[("out", Pattern::Pull)]);
        config.listener.options.amqp.idle_timeout = time(IDLE);
        if keeps {
            config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
        }
        config.listener.options.anonymous_sessions = keeps;
        config.termini = Some(Termini::load(store()).await.unwrap());
        let world = World::start(fabric, config).await;
        let mut silent = Client::connect(world.addr).await;
        silent.attach(durable("l", None)).await.unwrap();
        silent.grant(0, 1).await;
        let settled = out.push(envelope("1"));
        silent.receive().await;
        assert!(silent.is_thrown_out().await);
        let mut next = Client::connect(world.addr).await;
        next.attach(durable("other", None)).await.unwrap();
        if keeps {
            assert!(next.drain(0, 1).await.is_empty());
            next.detach(0, true).await;
            next.attach(durable("l", None)).await.unwrap();
            next.grant(0, 1).await;
            assert_eq!(payload(&next.receive().await.1), b"1");
        }
        let expected = if keeps {
            Outcome::Stored
        } else {
            Outcome::Indeterminate
        };
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), expected);
        drop(next);
        world.stop().await;
    }
}

/// Clients attach again what went with a connection, and not what was closed (`docs/decisions/0042-amqp10-engine.md`).
#[tokio::test]
async fn amqp_16_sigterm_listener_closes_no_link() {
    let (world, _out) = run(&store()).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.receiver(1, "out", 1).await.unwrap();
    world.begin_stop();
    let end = client.wait(|it| matches!(it, Performative::Detach(_) | Performative::Close(_)));
    let Some((Performative::Close(close), _)) = end.await else {
        panic!("no close");
    };
    assert!(close.error.unwrap().is(Condition::ConnectionForced));
    assert_eq!(world.stop().await, 0);
}

/// A password that is good once.
#[derive(Debug, Default)]
struct Rotated(AtomicBool);

impl Logins for Rotated {
    fn verify<'a>(&'a self, _user: &'a str, _password: &'a [u8]) -> BoxFuture<'a, bool> {
        Box::pin(async move { !self.0.swap(true, Ordering::Relaxed) })
    }

    fn contains(&self, _user: &str) -> bool {
        true
    }
}

#[tokio::test]
async fn amqp_16_rotated_listener_keeps_who_is_in() {
    let fabric = fabric();
    let mut cx = fabric.context();
    cx.logins = Arc::new(Rotated::default());
    let world = World::start_on(fabric, cx, guarded()).await;
    let mut client = Client::connect_as(world.addr, b"\0ann\0pw").await.unwrap();
    assert_eq!(
        Client::login(world.addr, b"\0ann\0pw").await.1,
        Some(SaslCode::Auth)
    );
    client.sender(0, "in").await.unwrap();
    let id = client.send(0, &message("a", "1")).await;
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    world.stop().await;
}

#[tokio::test]
async fn amqp_16_disk_listener_refuses_new_durable_links_alone() {
    let (world, _out) = run(&Arc::new(MemoryStore::new(1000, 1))).await;
    let mut client = Client::connect(world.addr).await;
    let refused = client.attach(durable("l", None)).await.unwrap_err();
    assert_eq!(&*refused, "amqp:resource-limit-exceeded");
    client.receiver(1, "out", 1).await.unwrap();
    world.stop().await;
}

/// It is there and says so, but its window stays shut. The source is free again, and the reader never has a short message.
#[tokio::test]
async fn a_body_whose_reader_has_no_room_is_aborted() {
    let fabric = MemoryFabric::new();
    let settings = RouteSettings {
        streaming: Some((0, 1)),
        ..RouteSettings::default()
    };
    fabric.add_route("out", settings);
    let mut source = fabric.source(&"out".into()).unwrap();
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.idle_timeout = time(IDLE);
    let world = World::start(fabric, config).await;
    let mut client = Client::connect(world.addr).await;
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
    client.say(window(3)).await;
    let mut large = envelope("");
    let streaming = source.streaming().unwrap().clone();
    let pieces = stream::iter(vec![Ok(Bytes::from_static(&[0; 1000])); 100]);
    let body = streaming
        .place()
        .unwrap()
        .body(Length::Exactly(100_000), pieces);
    body.into_envelope(&mut large);
    let begun = Instant::now();
    source.push(Some(0), large);
    let mut acks = Vec::new();
    while acks.is_empty() {
        assert!(begun.elapsed() < PATIENCE);
        if timeout(IDLE / 20, source.acks(&mut acks)).await.is_err() {
            client.say(window(3)).await;
        }
    }
    assert_eq!(acks[0].outcome, Outcome::Indeterminate);
    assert!(begun.elapsed() >= IDLE);
    client.say(window(1000)).await;
    let last = client.wait(|it| matches!(it, Performative::Transfer(it) if it.aborted || !it.more));
    assert!(matches!(last.await, Some((Performative::Transfer(it), _)) if it.aborted));
    assert_eq!(streaming.under_way(), 0);
    world.stop().await;
}
