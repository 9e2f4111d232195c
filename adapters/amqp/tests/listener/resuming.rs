//! Links that outlive their connections, and links that somebody else takes over. [amqp 8]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use weida_amqp::amqp10::Termini;
use weida_amqp::amqp10::codec::{
    Attach, Condition, DeliveryState, Expiry, Performative, Role, Source, Target, Value,
};
use weida_amqp::amqp10::config::DurableTerminus;
use weida_bridge::memory::EgressProbe;
use weida_bridge::{DropCause, MemoryFabric, MemoryStore, Outcome, Pattern, Refusal, Store};
use weida_testkit::eventually;

use crate::client::{Client, payload};
use crate::reading::envelope;
use crate::world::{PATIENCE, World, config};

/// One run of a gateway over a store, with the route `out`.
pub(crate) async fn run(store: &Arc<MemoryStore>) -> (World, EgressProbe) {
    let store = Arc::clone(store) as Arc<dyn Store>;
    run_with(Termini::load(store).await.unwrap()).await
}

async fn run_with(termini: Arc<Termini>) -> (World, EgressProbe) {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
    config.listener.options.anonymous_sessions = true;
    config.termini = Some(termini);
    (World::start(fabric, config).await, out)
}

pub(crate) fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1000, 1 << 20))
}

/// A link that is to be there for ever; `unsettled` is what its client says of an earlier life.
pub(crate) fn durable(name: &str, unsettled: Option<Value>) -> Attach {
    Attach {
        unsettled,
        source: Some(Source {
            address: Some("out".into()),
            durable: 2,
            expiry: Expiry::Never,
            ..Source::default()
        }),
        target: Some(Target::node(None)),
        ..Attach::new(name, 0, Role::Receiver)
    }
}

fn payloads(came: Vec<(Bytes, bool, Bytes)>) -> Vec<Bytes> {
    came.into_iter().map(|(_, _, payload)| payload).collect()
}

/// Its source is done with a message as soon as the store has it, and a client that comes back after a restart gets what it had not
/// settled: that, and nothing else. [amqp 21 B-11]
#[tokio::test]
async fn amqp_b11_a_reader_goes_on_after_a_restart() {
    let store = store();
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    let answer = client.attach(durable("l", None)).await.unwrap();
    let source = answer.source.unwrap();
    assert_eq!((source.durable, source.expiry), (2, Expiry::Never));
    client.grant(0, 10).await;
    for number in ["1", "2", "3"] {
        let settled = out.push(envelope(number));
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), number.as_bytes());
        if number == "2" {
            client.dispose(id, DeliveryState::Accepted).await;
        }
    }
    // Everything that it said is heard before the end.
    client.detach(0, false).await;
    drop(client);
    assert_eq!(world.stop().await, 0);

    let (world, out) = run(&store).await;
    let mut stranger = Client::connect(world.addr).await;
    stranger.attach(durable("other", None)).await.unwrap();
    assert!(
        stranger.drain(0, 10).await.is_empty(),
        "the messages belong to another link"
    );
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    assert_eq!(payloads(client.drain(0, 10).await), ["1", "3"]);
    client.detach(0, false).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    for number in ["1", "3"] {
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), number.as_bytes());
        client.dispose(id, DeliveryState::Accepted).await;
    }
    client.detach(0, false).await;
    client.attach(durable("l", None)).await.unwrap();
    let settled = out.push(envelope("4"));
    client.grant(0, 10).await;
    assert_eq!(
        payload(&client.receive().await.1),
        b"4",
        "settled messages are not redelivered"
    );
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    world.stop().await;
}

/// Both sides say what they know: what the client has settled it may forget, what it has a part of is resumed, and what it never saw
/// is new. [amqp 8]
#[tokio::test]
async fn amqp_8_both_maps_are_compared() {
    let store = store();
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    let mut settled = Vec::new();
    for payload in ["accepted", "begun", "unseen"] {
        settled.push(out.push(envelope(payload)));
    }
    let came = client.drain(0, 10).await;
    for settled in settled {
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    }
    let tags: Vec<_> = came.into_iter().map(|(tag, ..)| tag).collect();
    assert_eq!(tags.len(), 3);
    client.detach(0, false).await;
    let accepted = Value::Described(Box::new((Value::Ulong(0x24), Value::List(Vec::new()))));
    let known = Value::Map(vec![
        (Value::Binary(tags[0].clone()), accepted),
        (Value::Binary(tags[1].clone()), Value::Null),
        (Value::Binary("ours".into()), Value::Null),
    ]);
    let answer = client.attach(durable("l", Some(known))).await.unwrap();
    let Some(Value::Map(ours)) = answer.unsettled else {
        panic!("{answer:?}");
    };
    let ours: Vec<_> = ours.into_iter().map(|(tag, _)| tag).collect();
    assert_eq!(
        ours,
        tags.iter().cloned().map(Value::Binary).collect::<Vec<_>>()
    );
    let came = client.drain(0, 10).await;
    let expected = [
        (tags[0].clone(), true, Bytes::new()),
        (tags[1].clone(), true, "begun".into()),
        (tags[2].clone(), false, "unseen".into()),
    ];
    assert_eq!(came, expected);
    // An earlier life that never was.
    let mut other = durable("other", Some(Value::Map(Vec::new())));
    other.handle = 1;
    let refused = client.attach(other).await.unwrap_err();
    assert_eq!(&*refused, Condition::NotFound.as_str());
    world.stop().await;
}

/// A client that ends its link wants nothing more of it: the next one gets what is left, with the attempt counted. [amqp 8]
#[tokio::test]
async fn amqp_8_a_link_that_is_closed_leaves_its_messages() {
    let (world, out) = run(&store()).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    let settled = out.push(envelope("1"));
    client.receive().await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    client.detach(0, true).await;
    let mut next = Client::connect(world.addr).await;
    next.receiver(0, "out", 10).await.unwrap();
    let (id, message) = next.receive().await;
    assert_eq!(
        (payload(&message), message.header.delivery_count),
        (&b"1"[..], 1)
    );
    next.dispose(id, DeliveryState::Accepted).await;
    world.stop().await;
}

/// Its source is done with a message that its client rejects, so the route's rule for dead letters gets it from us. [amqp 13]
#[tokio::test]
async fn amqp_8_a_rejected_message_is_a_dead_letter() {
    let (world, out) = run(&store()).await;
    world.fabric.keep_letters();
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    let settled = out.push(envelope("bad"));
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    let (id, _) = client.receive().await;
    client.dispose(id, DeliveryState::Rejected(None)).await;
    let buried = || world.fabric.buried().len() == 1;
    assert!(eventually(buried, PATIENCE).await);
    let (letter, cause) = world.fabric.buried().remove(0);
    assert_eq!(
        (&*letter.payload, cause),
        (&b"bad"[..], DropCause::RefusedByDestination)
    );
    client.detach(0, false).await;
    client.attach(durable("l", None)).await.unwrap();
    assert!(
        client.drain(0, 10).await.is_empty(),
        "the message is no longer stored"
    );
    world.stop().await;
}

/// A listener that keeps nothing any more gives others what it had kept. [amqp 8]
#[tokio::test]
async fn amqp_8_another_configuration_loses_nothing() {
    let store = store();
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    let settled = out.push(envelope("1"));
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    client.receive().await;
    drop(client);
    world.stop().await;

    let fabric = MemoryFabric::new();
    let _out = fabric.add_egress("out", 8);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.termini = Some(Termini::load(store).await.unwrap());
    let world = World::start(fabric, config).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(payload(&client.receive().await.1), b"1");
    world.stop().await;
}

/// If the store refuses a message, its link is detached and the route keeps the message.
#[tokio::test]
async fn amqp_16_a_full_store_promises_nothing() {
    let store = Arc::new(MemoryStore::new(1000, 4096));
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    let large = "x".repeat(8000);
    let settled = out.push(envelope(&large));
    let gone = client
        .wait(|it| matches!(it, Performative::Detach(_)))
        .await;
    let Some((Performative::Detach(detach), _)) = gone else {
        panic!("expected detach");
    };
    assert!(detach.error.unwrap().is(Condition::ResourceLimitExceeded));
    assert_eq!(
        timeout(PATIENCE, settled).await.unwrap(),
        Outcome::Unavailable
    );
    world.stop().await;
}

/// A link is attached once: the newer connection has it, with what the older one had not settled. Strangers are independent, whatever
/// they call themselves. [amqp 8] [amqp 21 B-9]
#[tokio::test]
async fn amqp_b09_a_link_is_taken_over_by_its_owner_alone() {
    let (world, out) = run(&store()).await;
    let mut older = Client::connect(world.addr).await;
    older.attach(durable("l", None)).await.unwrap();
    older.grant(0, 10).await;
    let settled = out.push(envelope("1"));
    older.receive().await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    let mut newer = Client::connect(world.addr).await;
    newer.attach(durable("l", None)).await.unwrap();
    let gone = older.wait(|it| matches!(it, Performative::Detach(_))).await;
    let Some((Performative::Detach(detach), _)) = gone else {
        panic!("expected detach");
    };
    assert!(detach.error.unwrap().is(Condition::Stolen));
    assert_eq!(payloads(newer.drain(0, 10).await), ["1"]);
    world.stop().await;

    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    let mut one = Client::connect(world.addr).await;
    one.receiver(0, "out", 1).await.unwrap();
    let mut other = Client::connect(world.addr).await;
    other.receiver(0, "out", 1).await.unwrap();
    let _first = out.push(envelope("1"));
    let _second = out.push(envelope("1"));
    for client in [&mut one, &mut other] {
        let (id, _) = client.receive().await;
        client.dispose(id, DeliveryState::Accepted).await;
    }
    world.stop().await;
}

/// A client that can never take a message does not get it again, and another one does. [amqp 4]
#[tokio::test]
async fn amqp_4_what_is_undeliverable_here_goes_elsewhere() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(fabric, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    let mut other = Client::connect(world.addr).await;
    other.receiver(0, "out", 0).await.unwrap();
    let settled = out.push(envelope("bad"));
    let (id, _) = client.receive().await;
    let elsewhere = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: true,
    };
    client.dispose(id, elsewhere.clone()).await;
    let good = out.push(envelope("good"));
    let (id, message) = client.receive().await;
    assert_eq!(payload(&message), b"good");
    client.dispose(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, good).await.unwrap(), Outcome::Accepted);
    other.grant(0, 1).await;
    let (id, message) = other.receive().await;
    assert_eq!(
        (payload(&message), message.header.delivery_count),
        (&b"bad"[..], 1)
    );
    // No remaining receiver accepts it.
    other.dispose(id, elsewhere).await;
    let rejected = Outcome::Refused(Refusal::Rejected);
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), rejected);
    world.stop().await;
}

/// Who ends a link without waiting for its answer has ended it: nothing is kept for a client that said it does not come back. [amqp 8]
#[tokio::test]
async fn amqp_8_a_link_can_be_ended_before_it_is_answered() {
    let termini = Termini::load(store()).await.unwrap();
    let (world, out) = run_with(Arc::clone(&termini)).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 10).await;
    let settled = out.push(envelope("1"));
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Stored);
    client.receive().await;
    client.detach(0, false).await;
    client.attach_and_close(durable("l", None)).await;
    client.attach_and_close(durable("other", None)).await;
    assert!(eventually(|| termini.links().is_empty(), PATIENCE).await);
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(
        payload(&client.receive().await.1),
        b"1",
        "any receiver gets it"
    );
    drop(client);
    world.stop().await;
}

/// The same from a client that waits for nothing at all. [amqp 8]
#[tokio::test]
async fn amqp_8_a_link_can_be_ended_with_the_connection() {
    let termini = Termini::load(store()).await.unwrap();
    let (world, _out) = run_with(Arc::clone(&termini)).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.detach(0, false).await;
    assert_eq!(termini.links().len(), 1);
    client.attach_close_and_leave(durable("l", None)).await;
    assert!(eventually(|| termini.links().is_empty(), PATIENCE).await);
    world.stop().await;
}

/// A client that can use nothing for a while gets everything as soon as it can again, however much it gave back meanwhile. [amqp 8]
#[tokio::test]
async fn amqp_8_what_was_given_back_comes_again() {
    const BYTES: usize = 512 << 10;
    /// So many fill what an address may have.
    const FULL: usize = 8;
    const ALL: usize = 10;
    let store = Arc::new(MemoryStore::new(1000, 1 << 30));
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 1000).await;
    let large = "x".repeat(BYTES);
    let feed = async {
        for number in 0..ALL {
            let next = out.push(envelope(&format!("{number}{large}")));
            let settled = timeout(PATIENCE, next).await;
            assert_eq!(settled.unwrap(), Outcome::Stored);
        }
    };
    let read = async {
        let (mut seen, mut taken) = (BTreeSet::new(), BTreeSet::new());
        while taken.len() < ALL {
            let (id, message) = client.receive().await;
            let number = payload(&message)[0];
            // It takes the first one when it has given back as many as there may be.
            let state = match seen.len() < FULL {
                true => DeliveryState::Released,
                false => {
                    assert!(taken.insert(number), "duplicate delivery");
                    DeliveryState::Accepted
                }
            };
            seen.insert(number);
            client.dispose(id, state).await;
        }
    };
    tokio::join!(feed, read);
    world.stop().await;
}

/// A client that gives back everything fills neither our memory nor the store: its address has so much, and gets no more, whatever it
/// calls its next link. [amqp 8]
#[tokio::test]
async fn amqp_8_what_is_given_back_counts() {
    const BYTES: usize = 512 << 10;
    let store = Arc::new(MemoryStore::new(1000, 1 << 30));
    let (world, out) = run(&store).await;
    let mut client = Client::connect(world.addr).await;
    client.attach(durable("l", None)).await.unwrap();
    client.grant(0, 1000).await;
    let large = "x".repeat(BYTES);
    let mut without_credit = Client::connect(world.addr).await;
    without_credit.receiver(0, "out", 0).await.unwrap();
    let mut taken = 0;
    // Each message is left for the other client, which takes none.
    while let Ok(settled) = timeout(Duration::from_millis(500), out.push(envelope(&large))).await {
        assert_eq!(settled, Outcome::Stored);
        let (id, _) = client.receive().await;
        let elsewhere = DeliveryState::Modified {
            delivery_failed: false,
            undeliverable_here: true,
        };
        client.dispose(id, elsewhere).await;
        taken += 1;
    }
    assert!((4..=9).contains(&taken), "{taken}");
    client.detach(0, true).await;
    client.attach(durable("next", None)).await.unwrap();
    client.grant(0, 1000).await;
    let settled = out.push(envelope("more"));
    let more = timeout(Duration::from_millis(200), settled).await;
    assert!(more.is_err(), "{more:?}");
    world.stop().await;
}
