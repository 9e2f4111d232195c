//! Requests of clients, answered on a link that only they know. [amqp 7] [amqp 21 B-16]

use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Attach, Condition, DeliveryState, Role, Source, Target, Value};
use weida_bridge::{DropCause, MemoryFabric, Outcome, Pattern, Refusal, Reply};

use crate::client::{Client, message, payload};
use crate::reading::envelope;
use crate::world::{PATIENCE, World, config};

#[tokio::test]
async fn amqp_b16_an_answer_comes_on_the_dynamic_link_with_its_correlation() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let world = World::start(fabric, config(&[("ask", Pattern::Request)])).await;
    let mut client = Client::connect(world.addr).await;
    let dynamic = Source {
        dynamic: true,
        ..Source::default()
    };
    let attached = client.receiver_of(0, dynamic).await.unwrap();
    let address = attached.source.unwrap().address.unwrap();
    assert!(address.len() > 32, "the address is unguessable");
    client.grant(0, 10).await;
    client.sender(1, "ask").await.unwrap();
    let reply = Reply {
        payload: "4.2".into(),
        ..Reply::default()
    };
    for (outcome, expected, error) in [
        (Outcome::Reply(Box::new(reply)), &b"4.2"[..], None),
        (
            Outcome::Dropped(DropCause::Unroutable),
            b"",
            Some("unknown-endpoint"),
        ),
    ] {
        probe.then(outcome);
        let mut question = message("price", "?");
        question.properties.reply_to = Some(address.clone());
        question.properties.message_id = Value::Ulong(7);
        let id = client.send(1, &question).await;
        let (_, answer) = client.receive().await;
        assert_eq!(payload(&answer), expected);
        assert_eq!(answer.properties.correlation_id, Value::Ulong(7));
        let word = answer.application_properties.get("x-weida-error");
        assert_eq!(word.and_then(Value::as_text), error);
        assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    }
    let asked = timeout(PATIENCE, probe.next()).await.unwrap();
    assert_eq!(asked.topic.as_str(), "price");
    // Another client cannot be answered there.
    let mut stranger = Client::connect(world.addr).await;
    let there = stranger.receiver(0, &address, 1).await;
    assert_eq!(&*there.unwrap_err(), "amqp:not-found");
    world.stop().await;
}

/// A link that names no address.
fn anywhere(handle: u32) -> Attach {
    Attach {
        source: Some(Source::default()),
        target: Some(Target::node(None)),
        ..Attach::new("anywhere", handle, Role::Sender)
    }
}

/// A weida requester is answered by a client: on a link to the address that the request names, or on one without an address. [amqp 7]
#[tokio::test]
async fn amqp_7_a_client_answers_a_weida_requester() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("price", 8);
    let world = World::start(fabric, config(&[("price", Pattern::Reply)])).await;
    let mut client = Client::connect(world.addr).await;
    client.receiver(0, "price", 10).await.unwrap();
    let until = Instant::now() + PATIENCE;
    for handle in [1, 2] {
        let asked = out.request(envelope("?"), until);
        let (id, question) = client.receive().await;
        let address = question.properties.reply_to.unwrap();
        assert!(address.len() > 32, "the address is unguessable");
        // What it does with it the answer says.
        client.dispose(id, DeliveryState::Accepted).await;
        let mut answer = message("", "4.2");
        answer.properties.correlation_id = question.properties.correlation_id;
        if handle == 1 {
            client.sender(handle, &address).await.unwrap();
        } else {
            client.attach(anywhere(handle)).await.unwrap();
            answer.properties.to = Some(address);
        }
        for _ in 0..2 {
            let id = client.send(handle, &answer).await;
            assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
        }
        let Outcome::Reply(reply) = timeout(PATIENCE, asked).await.unwrap() else {
            panic!("expected a reply");
        };
        assert_eq!((&*reply.payload, reply.meta.len()), (&b"4.2"[..], 0));
    }
    assert_eq!(
        world.metrics.reply_orphan.get(),
        2,
        "only the first reply counts"
    );
    // The route may repeat only a request that the receiver did not touch.
    let failed = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: false,
    };
    for (state, expected) in [
        (DeliveryState::Released, Outcome::Unavailable),
        (
            DeliveryState::Rejected(None),
            Outcome::Refused(Refusal::Rejected),
        ),
        (failed, Outcome::Indeterminate),
    ] {
        let asked = out.request(envelope("?"), until);
        let (id, _) = client.receive().await;
        client.dispose(id, state).await;
        assert_eq!(timeout(PATIENCE, asked).await.unwrap(), expected);
    }
    world.stop().await;
}

/// Each message of a link without an address is allowed by itself, and one that is not ends nothing. [amqp 4]
#[tokio::test]
async fn amqp_4_an_anonymous_relay_sorts_its_messages() {
    for relays in [false, true] {
        let fabric = MemoryFabric::new();
        let probes = ["a", "b", "secret"].map(|it| fabric.add_ingress(it, Outcome::Receipt));
        let routes = ["a", "b", "secret"].map(|it| (it, Pattern::Push));
        let mut config = config(&routes);
        config.listener.options.amqp.anonymous_relay = relays;
        config.acl[0].deny_publish = vec!["secret".into()];
        let world = World::start(fabric, config).await;
        let mut client = Client::connect(world.addr).await;
        let attached = client.attach(anywhere(0)).await;
        if !relays {
            assert_eq!(&*attached.unwrap_err(), Condition::NotImplemented.as_str());
            continue;
        }
        for (to, is_taken) in [("a", true), ("secret", false), ("/b", true), ("c", false)] {
            let mut sent = message("x", to);
            sent.properties.to = Some(to.into());
            let id = client.send(0, &sent).await;
            match client.outcome(id).await {
                DeliveryState::Accepted => assert!(is_taken, "{to}"),
                DeliveryState::Rejected(Some(error)) => {
                    assert!(!is_taken && error.is(Condition::NotFound), "{to}");
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(probes.map(|it| it.seen()), [1, 1, 0]);
        world.stop().await;
    }
}

#[tokio::test]
async fn amqp_10_the_name_of_a_link_has_a_kibibyte() {
    let fabric = MemoryFabric::new();
    let _out = fabric.add_egress("price", 8);
    let world = World::start(fabric, config(&[("price", Pattern::Reply)])).await;
    let mut client = Client::connect(world.addr).await;
    let named = |handle, bytes| Attach {
        name: "n".repeat(bytes).into(),
        ..anywhere(handle)
    };
    let refused = client.attach(named(0, 1025)).await.unwrap_err();
    assert_eq!(&*refused, "amqp:resource-limit-exceeded");
    client.attach(named(1, 1024)).await.unwrap();
    world.stop().await;
}
