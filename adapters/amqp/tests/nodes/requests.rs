//! Questions and answers through a broker, both ways. [amqp 7]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::client::NodeSource;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_amqp::amqp10::state::Event;
use weida_bridge::{DeliveryClass, DropCause, MemoryFabric, Outcome, Pattern, Reply};

use crate::broker::{Broker, message, payload};
use crate::world::{PATIENCE, World, sink, source};
use crate::writing::envelope;

/// Who asked gets the answer at its own address, and then the request is settled.
#[tokio::test]
async fn amqp_7_a_requester_at_the_broker_gets_its_answer() {
    let fabric = MemoryFabric::new();
    let answer = Reply {
        payload: Bytes::from_static(b"4.2"),
        ..Reply::default()
    };
    let _probe = fabric.add_ingress("in", Outcome::Reply(Box::new(answer)));
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Request)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let mut question = message("price", "?");
    question.properties.reply_to = Some("mine".into());
    question.properties.message_id = Value::Ulong(7);
    for nth in 0..2 {
        let id = peer.send(link, &question).await;
        // The second answer takes the link of the first.
        if nth == 0 {
            let (_, asked) = peer.attached().await;
            assert_eq!(asked.role, Role::Sender);
            assert_eq!(asked.target.unwrap().address(), Some("mine"));
        }
        let (back, delivery, answer) = peer.delivered().await;
        assert_eq!(payload(&answer), b"4.2");
        assert_eq!(answer.properties.correlation_id, Value::Ulong(7));
        peer.settle(back, &delivery, DeliveryState::Accepted).await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    drop(peer);
    world.stop().await;
}

/// A requester that is gone costs its answer and nothing else: the request is not asked again.
#[tokio::test]
async fn amqp_7_an_answer_that_nobody_takes_is_counted() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Reply(Box::default()));
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Request)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let mut question = message("price", "?");
    question.properties.reply_to = Some("gone".into());
    let id = peer.send(link, &question).await;
    let (asked, _) = peer.asked().await;
    let error = ErrorBody::new(Condition::NotFound, "no such queue");
    peer.refuse(asked, error).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(world.metrics.reply_undeliverable.get(), 1);
    assert_eq!(probe.seen(), 1);
    drop(peer);
    world.stop().await;
}

/// Questions of weida peers carry an address that the broker made, and the first answer wins.
#[tokio::test]
async fn amqp_7_a_responder_at_the_broker_is_asked() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![], vec![sink(Pattern::Reply)]);
    let mut peer = broker.accept().await;
    let (answers, asked) = peer.attached().await;
    assert!(asked.role == Role::Receiver && asked.source.unwrap().dynamic);
    peer.attached().await;
    let until = Instant::now() + Duration::from_secs(10);
    let asked = probe.request(envelope("price", "?"), until).await.unwrap();
    let (link, delivery, question) = peer.delivered().await;
    let address = question.properties.reply_to.as_deref();
    assert_eq!(address, Some("made/for-answers"));
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    let mut answer = message("", "4.2");
    answer.properties.correlation_id = question.properties.correlation_id;
    for _ in 0..2 {
        peer.send(answers, &answer).await;
    }
    let Outcome::Reply(reply) = timeout(PATIENCE, asked).await.unwrap() else {
        panic!("no reply");
    };
    assert_eq!(&*reply.payload, b"4.2");
    let orphan = || world.metrics.reply_orphan.get() == 1;
    assert!(weida_testkit::eventually(orphan, PATIENCE).await);
    // Nobody reads there: known at once, and not after the whole wait.
    let asked = probe.request(envelope("price", "?"), until).await.unwrap();
    let (link, delivery, _) = peer.delivered().await;
    peer.settle(link, &delivery, DeliveryState::Released).await;
    let absent = Outcome::Dropped(DropCause::NoSubscriber);
    assert_eq!(timeout(PATIENCE, asked).await.unwrap(), absent);
    drop(peer);
    world.stop().await;
}

/// Some brokers end the whole session over an address that is not there. Whoever makes one up takes nobody else's answer.
#[tokio::test]
async fn amqp_7_a_made_up_address_costs_only_its_own_answer() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Reply(Box::default()));
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Request)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let mut question = message("price", "?");
    question.properties.reply_to = Some("honest".into());
    let honest = peer.send(link, &question).await;
    let (back, _) = peer.attached().await;
    let (_, delivery, _) = peer.delivered().await;
    question.properties.reply_to = Some("made-up".into());
    let other = peer.send(link, &question).await;
    let (_, attach) = peer.asked().await;
    assert_eq!(attach.target.unwrap().address(), Some("made-up"));
    // The route's link has the first one, and the honest requester the second.
    peer.machine.leave_session(2);
    peer.flush().await;
    assert_eq!(peer.outcome(other).await, DeliveryState::Accepted);
    assert_eq!(world.metrics.reply_undeliverable.get(), 1);
    peer.settle(back, &delivery, DeliveryState::Accepted).await;
    assert_eq!(peer.outcome(honest).await, DeliveryState::Accepted);
    assert_eq!(world.metrics.reply_undeliverable.get(), 1);
    assert_eq!(probe.seen(), 2);
    drop(peer);
    world.stop().await;
}

/// Asks for answers at these addresses, which grant no credit, and then at one that does. Returns when that has its answer, with the number
/// of those that were given up by then.
async fn ask_behind(
    deaf: Vec<String>,
    delivery: DeliveryClass,
    credit: u16,
    answer_bytes: usize,
) -> u64 {
    let fabric = MemoryFabric::new();
    let answer = Reply {
        payload: vec![0; answer_bytes].into(),
        ..Reply::default()
    };
    let _probe = fabric.add_ingress("in", Outcome::Reply(Box::new(answer)));
    let broker = Broker::start().await;
    let mut config = NodeSource {
        credit,
        ..source(Pattern::Request)
    };
    config.route.delivery = delivery;
    // No answer is given up for its age.
    config.route.timeout = Some(PATIENCE * 10);
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let mut addresses = deaf.into_iter().chain(["honest".to_owned()]);
    let answered = async {
        loop {
            while peer.machine.credit(link) > 0
                && let Some(address) = addresses.next()
            {
                let mut question = message("price", "?");
                question.properties.reply_to = Some(address.into());
                peer.send(link, &question).await;
            }
            match peer.event().await {
                Event::Attached(back, attach) => {
                    let listens = attach.target.as_ref().unwrap().address() == Some("honest");
                    peer.accept_with(back, &attach, listens.into()).await;
                }
                Event::Delivered(..) => break,
                _ => {}
            }
        }
    };
    timeout(PATIENCE, answered).await.expect("an answer");
    let given_up = world.metrics.reply_undeliverable.get();
    drop(peer);
    world.stop().await;
    given_up
}

/// Neither one with many more requests than the route has credit, nor more of them than there are links. [amqp 9]
#[tokio::test]
async fn amqp_9_requesters_that_take_no_answers_hold_up_nobody() {
    for delivery in [DeliveryClass::AtMostOnce, DeliveryClass::AtLeastOnce] {
        let one = vec!["deaf".to_owned(); 100];
        assert_eq!(ask_behind(one, delivery, 2, 1).await, 0);
        let many = (0..40).map(|nth| format!("deaf-{nth}")).collect();
        assert_eq!(ask_behind(many, delivery, 32, 1).await, 0);
    }
}

/// Who asks and does not listen fills no memory: 1024 answers wait, or 8 MiB of them. [amqp 14: N23]
#[tokio::test]
async fn amqp_n23_answers_that_nobody_takes_give_way() {
    for (room, answer_bytes) in [(1024, 1), (16, 512 << 10)] {
        let deaf = vec!["deaf".to_owned(); room + 10];
        let given_up = ask_behind(deaf, DeliveryClass::AtMostOnce, 16, answer_bytes).await;
        assert!((10..=12).contains(&given_up), "{given_up}");
    }
}

#[tokio::test]
async fn amqp_10_so_many_questions_wait_for_answers_and_no_more() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let mut narrow = sink(Pattern::Reply);
    narrow.max_pending_replies = 1;
    let world = World::start(fabric, &broker, vec![], vec![narrow]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    peer.attached().await;
    let until = Instant::now() + PATIENCE;
    let first = probe.request(envelope("price", "1"), until).await.unwrap();
    let mut second = probe.request(envelope("price", "2"), until).await.unwrap();
    let (link, delivery, _) = peer.delivered().await;
    let early = timeout(Duration::from_millis(200), second.taken()).await;
    assert!(early.is_err(), "it stays with its route");
    peer.settle(link, &delivery, DeliveryState::Released).await;
    let (link, delivery, _) = peer.delivered().await;
    peer.settle(link, &delivery, DeliveryState::Released).await;
    for asked in [first, second] {
        assert_eq!(asked.await, Outcome::Dropped(DropCause::NoSubscriber));
    }
    drop(peer);
    world.stop().await;
}
