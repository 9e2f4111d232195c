//! Tests of durable links and link stealing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use weida_amqp::amqp10::TerminusRegistry;
use weida_amqp::amqp10::codec::{
    Attach, Condition, DeliveryState, ExpiryPolicy, Performative, Role, Source, Target, Value,
};
use weida_amqp::amqp10::config::listener::DurableTerminus;
use weida_engine::access::account::Resource;
use weida_engine::adapter::memory::EgressProbe;
use weida_engine::{
    DropCause, MemoryRouteTable, MemoryStore, Outcome, Pattern, Principal, Refusal, Store,
};
use weida_testkit::{SteppedClock, eventually};

use crate::listener::client::{Client, payload};
use crate::listener::harness::{Harness, TIMEOUT, config};
use crate::listener::receiving::envelope;

/// Starts a listener on `store`, with the route `out`.
pub(crate) async fn start_listener(store: &Arc<MemoryStore>) -> (Harness, EgressProbe) {
    let store = Arc::clone(store) as Arc<dyn Store>;
    start_listener_with(
        TerminusRegistry::load(store, Default::default())
            .await
            .unwrap(),
    )
    .await
}

async fn start_listener_with(termini: Arc<TerminusRegistry>) -> (Harness, EgressProbe) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
    config.listener.options.anonymous_sessions = true;
    config.termini = Some(termini);
    (Harness::start(route_table, config).await, out)
}

pub(crate) fn store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(1000, 1 << 20))
}

/// Returns the `attach` of a durable link that never expires. `unsettled` is the client's unsettled
/// state.
pub(crate) fn durable_attach(name: &str, unsettled: Option<Value>) -> Attach {
    Attach {
        unsettled,
        source: Some(Source {
            address: Some("out".into()),
            durable: 2,
            expiry: ExpiryPolicy::Never,
            ..Source::default()
        }),
        target: Some(Target::node(None)),
        ..Attach::new(name, 0, Role::Receiver)
    }
}

fn payloads(transfers: Vec<(Bytes, bool, Bytes)>) -> Vec<Bytes> {
    transfers
        .into_iter()
        .map(|(_, _, payload)| payload)
        .collect()
}

/// The source is acknowledged once the message is stored. After a restart the client gets exactly
/// the messages that it had not settled.
#[tokio::test]
async fn durable_link_resumes_after_a_restart() {
    let store = store();
    let (harness, out) = start_listener(&store).await;
    let mut client = Client::connect(harness.addr).await;
    let response = client.attach(durable_attach("l", None)).await.unwrap();
    let source = response.source.unwrap();
    assert_eq!((source.durable, source.expiry), (2, ExpiryPolicy::Never));
    client.grant_credit(0, 10).await;
    for number in ["1", "2", "3"] {
        let settled = out.push(envelope(number));
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), number.as_bytes());
        if number == "2" {
            client.settle(id, DeliveryState::Accepted).await;
        }
    }
    // The detach round trip ensures that the dispositions were processed.
    client.detach(0, false).await;
    drop(client);
    assert_eq!(harness.stop().await, 0);

    let (harness, out) = start_listener(&store).await;
    let mut other = Client::connect(harness.addr).await;
    other.attach(durable_attach("other", None)).await.unwrap();
    assert!(
        other.drain(0, 10).await.is_empty(),
        "the messages belong to another link"
    );
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    assert_eq!(payloads(client.drain(0, 10).await), ["1", "3"]);
    client.detach(0, false).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 10).await;
    for number in ["1", "3"] {
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), number.as_bytes());
        client.settle(id, DeliveryState::Accepted).await;
    }
    client.detach(0, false).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    let settled = out.push(envelope("4"));
    client.grant_credit(0, 10).await;
    assert_eq!(
        payload(&client.receive().await.1),
        b"4",
        "settled messages are not redelivered"
    );
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    harness.stop().await;
}

/// A delivery that the client completed is settled, one that it has partly is resumed, and one that
/// it has not seen is sent as new.
#[tokio::test]
async fn unsettled_maps_are_reconciled() {
    let store = store();
    let (harness, out) = start_listener(&store).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    let mut settled = Vec::new();
    for payload in ["accepted", "begun", "unseen"] {
        settled.push(out.push(envelope(payload)));
    }
    let transfers = client.drain(0, 10).await;
    for settled in settled {
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    }
    let tags: Vec<_> = transfers.into_iter().map(|(tag, ..)| tag).collect();
    assert_eq!(tags.len(), 3);
    client.detach(0, false).await;
    let accepted = Value::Described(Box::new((Value::Ulong(0x24), Value::List(Vec::new()))));
    let unsettled = Value::Map(vec![
        (Value::Binary(tags[0].clone()), accepted),
        (Value::Binary(tags[1].clone()), Value::Null),
        (Value::Binary("ours".into()), Value::Null),
    ]);
    let response = client
        .attach(durable_attach("l", Some(unsettled)))
        .await
        .unwrap();
    let Some(Value::Map(server_tags)) = response.unsettled else {
        panic!("{response:?}");
    };
    let server_tags: Vec<_> = server_tags.into_iter().map(|(tag, _)| tag).collect();
    assert_eq!(
        server_tags,
        tags.iter().cloned().map(Value::Binary).collect::<Vec<_>>()
    );
    let transfers = client.drain(0, 10).await;
    let expected = [
        (tags[0].clone(), true, Bytes::new()),
        (tags[1].clone(), true, "begun".into()),
        (tags[2].clone(), false, "unseen".into()),
    ];
    assert_eq!(transfers, expected);
    // This link never existed.
    let mut other = durable_attach("other", Some(Value::Map(Vec::new())));
    other.handle = 1;
    let refused = client.attach(other).await.unwrap_err();
    assert_eq!(&*refused, Condition::NotFound.as_str());
    harness.stop().await;
}

/// The next receiver gets the messages, with an incremented delivery count.
#[tokio::test]
async fn closed_link_releases_its_messages() {
    let (harness, out) = start_listener(&store()).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 10).await;
    let settled = out.push(envelope("1"));
    client.receive().await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    client.detach(0, true).await;
    let mut next = Client::connect(harness.addr).await;
    next.receiver(0, "out", 10).await.unwrap();
    let (id, message) = next.receive().await;
    assert_eq!(
        (payload(&message), message.header.delivery_count),
        (&b"1"[..], 1)
    );
    next.settle(id, DeliveryState::Accepted).await;
    harness.stop().await;
}

/// The source was already acknowledged, so the listener itself dead-letters the message.
#[tokio::test]
async fn rejected_stored_message_is_dead_lettered() {
    let (harness, out) = start_listener(&store()).await;
    harness.route_table.store_dead_letters();
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 10).await;
    let settled = out.push(envelope("bad"));
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    let (id, _) = client.receive().await;
    client.settle(id, DeliveryState::Rejected(None)).await;
    let is_dead_lettered = || harness.route_table.dead_letters().len() == 1;
    assert!(eventually(is_dead_lettered, TIMEOUT).await);
    let (dead_letter, cause) = harness.route_table.dead_letters().remove(0);
    assert_eq!(
        (&*dead_letter.payload, cause),
        (&b"bad"[..], DropCause::RefusedByDestination)
    );
    client.detach(0, false).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    assert!(
        client.drain(0, 10).await.is_empty(),
        "the message is no longer stored"
    );
    harness.stop().await;
}

#[tokio::test]
async fn disabling_durable_links_releases_their_messages() {
    let store = store();
    let (harness, out) = start_listener(&store).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 10).await;
    let settled = out.push(envelope("1"));
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    client.receive().await;
    drop(client);
    harness.stop().await;

    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("out", 8);
    let mut config = config(&[("out", Pattern::Pull)]);
    config.termini = Some(
        TerminusRegistry::load(store, Default::default())
            .await
            .unwrap(),
    );
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(payload(&client.receive().await.1), b"1");
    harness.stop().await;
}

/// The route keeps a message that the store has no room for, until the client settles it.
#[tokio::test]
async fn full_store_does_not_stop_the_link() {
    let store = Arc::new(MemoryStore::new(1000, 4096));
    let (harness, out) = start_listener(&store).await;
    let large = "x".repeat(8000);
    for is_settled in [true, false] {
        let mut client = Client::connect(harness.addr).await;
        client.attach(durable_attach("l", None)).await.unwrap();
        client.grant_credit(0, 10).await;
        let settled = out.push(envelope(&large));
        let (id, message) = client.receive().await;
        assert_eq!(payload(&message), large.as_bytes());
        if is_settled {
            client.settle(id, DeliveryState::Accepted).await;
            assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
        } else {
            drop(client);
            let outcome = timeout(TIMEOUT, settled).await.unwrap();
            assert_eq!(outcome, Outcome::Indeterminate);
        }
    }
    harness.stop().await;
}

#[tokio::test]
async fn durable_links_of_one_login_leave_room_also_after_a_restart() {
    let login = Principal::anonymous();
    let large = "x".repeat(50_000);
    for (resource, memory, expected) in [
        (Resource::Store, 1 << 30, 19),
        (Resource::Memory, 1 << 20, 10),
    ] {
        let store = store();
        for (name, expected) in [("first", expected), ("second", 0)] {
            let (harness, out) = start_listener(&store).await;
            let accounts = harness.security.accounts();
            accounts.set_max_memory(memory);
            let mut client = Client::connect(harness.addr).await;
            client.attach(durable_attach(name, None)).await.unwrap();
            client.grant_credit(0, 100).await;
            for _ in 0..expected {
                let settled = out.push(envelope(&large));
                client.receive().await;
                assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
            }
            // The route keeps the next message until the client settles it.
            let settled = out.push(envelope(&large));
            let (id, _) = client.receive().await;
            client.settle(id, DeliveryState::Accepted).await;
            assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
            assert_eq!(accounts.refusals(), [(login.clone(), resource)]);
            drop(client);
            harness.stop().await;
        }
    }
}

/// The newer connection gets the link and its unsettled messages. Anonymous clients that use the
/// same names stay independent.
#[tokio::test]
async fn link_is_stolen_only_by_its_owner() {
    let (harness, out) = start_listener(&store()).await;
    let mut older = Client::connect(harness.addr).await;
    older.attach(durable_attach("l", None)).await.unwrap();
    older.grant_credit(0, 10).await;
    let settled = out.push(envelope("1"));
    older.receive().await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    let mut newer = Client::connect(harness.addr).await;
    newer.attach(durable_attach("l", None)).await.unwrap();
    let detached = older
        .wait(|frame| matches!(frame, Performative::Detach(_)))
        .await;
    let Some((Performative::Detach(detach), _)) = detached else {
        panic!("expected detach");
    };
    assert!(detach.error.unwrap().is(Condition::Stolen));
    assert_eq!(payloads(newer.drain(0, 10).await), ["1"]);
    harness.stop().await;

    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut one = Client::connect(harness.addr).await;
    one.receiver(0, "out", 1).await.unwrap();
    let mut other = Client::connect(harness.addr).await;
    other.receiver(0, "out", 1).await.unwrap();
    let _first = out.push(envelope("1"));
    let _second = out.push(envelope("1"));
    for client in [&mut one, &mut other] {
        let (id, _) = client.receive().await;
        client.settle(id, DeliveryState::Accepted).await;
    }
    harness.stop().await;
}

#[tokio::test]
async fn undeliverable_here_goes_to_another_receiver() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", 10).await.unwrap();
    let mut other = Client::connect(harness.addr).await;
    other.receiver(0, "out", 0).await.unwrap();
    let settled = out.push(envelope("bad"));
    let (id, _) = client.receive().await;
    let undeliverable = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: true,
    };
    client.settle(id, undeliverable.clone()).await;
    let good = out.push(envelope("good"));
    let (id, message) = client.receive().await;
    assert_eq!(payload(&message), b"good");
    client.settle(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, good).await.unwrap(), Outcome::Accepted);
    other.grant_credit(0, 1).await;
    let (id, message) = other.receive().await;
    assert_eq!(
        (payload(&message), message.header.delivery_count),
        (&b"bad"[..], 1)
    );
    // No remaining receiver accepts it.
    other.settle(id, undeliverable).await;
    let rejected = Outcome::Refused(Refusal::Rejected);
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), rejected);
    harness.stop().await;
}

#[tokio::test]
async fn link_can_be_closed_before_the_attach_completes() {
    let termini = TerminusRegistry::load(store(), Default::default())
        .await
        .unwrap();
    let (harness, out) = start_listener_with(Arc::clone(&termini)).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 10).await;
    let settled = out.push(envelope("1"));
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Stored);
    client.receive().await;
    client.detach(0, false).await;
    client.attach_and_close(durable_attach("l", None)).await;
    client.attach_and_close(durable_attach("other", None)).await;
    assert!(eventually(|| termini.links().is_empty(), TIMEOUT).await);
    client.receiver(0, "out", 10).await.unwrap();
    assert_eq!(
        payload(&client.receive().await.1),
        b"1",
        "any receiver gets it"
    );
    drop(client);
    harness.stop().await;
}

#[tokio::test]
async fn pipelined_attach_detach_and_close_deletes_the_link() {
    let termini = TerminusRegistry::load(store(), Default::default())
        .await
        .unwrap();
    let (harness, _out) = start_listener_with(Arc::clone(&termini)).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.detach(0, false).await;
    assert_eq!(termini.links().len(), 1);
    client
        .attach_close_and_disconnect(durable_attach("l", None))
        .await;
    assert!(eventually(|| termini.links().is_empty(), TIMEOUT).await);
    harness.stop().await;
}

#[tokio::test]
async fn released_messages_are_redelivered() {
    const BYTES: usize = 512 << 10;
    /// The number of messages that fill the address's limit for returned bytes.
    const MESSAGES_AT_LIMIT: usize = 8;
    const TOTAL_MESSAGES: usize = 10;
    let store = Arc::new(MemoryStore::new(1000, 1 << 30));
    let (harness, out) = start_listener(&store).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 1000).await;
    let large = "x".repeat(BYTES);
    let feed = async {
        for number in 0..TOTAL_MESSAGES {
            let next = out.push(envelope(&format!("{number}{large}")));
            let settled = timeout(TIMEOUT, next).await;
            assert_eq!(settled.unwrap(), Outcome::Stored);
        }
    };
    let read = async {
        let mut seen = BTreeSet::new();
        let mut accepted = BTreeSet::new();
        while accepted.len() < TOTAL_MESSAGES {
            let (id, message) = client.receive().await;
            let number = payload(&message)[0];
            // The client starts to accept once it has returned as many as the limit allows.
            let state = if seen.len() < MESSAGES_AT_LIMIT {
                DeliveryState::Released
            } else {
                assert!(accepted.insert(number), "duplicate delivery");
                DeliveryState::Accepted
            };
            seen.insert(number);
            client.settle(id, state).await;
        }
    };
    tokio::join!(feed, read);
    harness.stop().await;
}

/// A client that returns everything fills neither memory nor the store. The limit is per address,
/// so a new link name does not reset it.
#[tokio::test]
async fn returned_messages_apply_backpressure() {
    let _clock = SteppedClock::start();
    const BYTES: usize = 512 << 10;
    let store = Arc::new(MemoryStore::new(1000, 1 << 30));
    let (harness, out) = start_listener(&store).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.grant_credit(0, 1000).await;
    let large = "x".repeat(BYTES);
    let mut without_credit = Client::connect(harness.addr).await;
    without_credit.receiver(0, "out", 0).await.unwrap();
    let mut stored = 0;
    // Each message is left for the other client, which has no credit.
    while let Ok(settled) = timeout(Duration::from_millis(500), out.push(envelope(&large))).await {
        assert_eq!(settled, Outcome::Stored);
        let (id, _) = client.receive().await;
        let undeliverable = DeliveryState::Modified {
            delivery_failed: false,
            undeliverable_here: true,
        };
        client.settle(id, undeliverable).await;
        stored += 1;
    }
    // Eight fill the limit, and further ones pass while their settlements are on the way.
    assert!((4..=16).contains(&stored), "{stored}");
    client.detach(0, true).await;
    client.attach(durable_attach("next", None)).await.unwrap();
    client.grant_credit(0, 1000).await;
    let settled = out.push(envelope("more"));
    let more = timeout(Duration::from_millis(200), settled).await;
    assert!(more.is_err(), "{more:?}");
    harness.stop().await;
}
