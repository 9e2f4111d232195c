//! Questions and answers through a broker, both ways. [amqp 7]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_amqp::amqp10::state::{Event, LinkId};
use weida_bridge::config::Count;
use weida_bridge::{DeliveryClass, DropCause, MemoryFabric, Outcome, Pattern, Reply};

use crate::broker::{Broker, Peer, message, payload};
use crate::world::{PATIENCE, World, envelope, sink, source};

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
    let asked = probe.request(envelope("price", "?"), until);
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
    let asked = probe.request(envelope("price", "?"), until);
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

/// The scripted broker has 32 channels, and each address needs one. Neither those that were answered keep theirs, nor those whose link
/// the broker never speaks of.
#[tokio::test]
async fn amqp_7_more_requesters_than_channels_get_their_answers() {
    const REQUESTERS: usize = 40;
    for ignored in [0, REQUESTERS] {
        let fabric = MemoryFabric::new();
        let _probe = fabric.add_ingress("in", Outcome::Reply(Box::default()));
        let broker = Broker::start().await;
        let mut config = source(Pattern::Request);
        config.table.credit = Count::new(64);
        config.route.timeout = Some(Duration::from_secs(2));
        let world = World::start(fabric, &broker, vec![config], vec![]);
        let mut peer = broker.accept().await;
        let (link, _) = peer.attached().await;
        let mut ask = async |listens: bool, requesters: usize| {
            let (mut unasked, mut settled, mut answered) = (0..requesters, 0, 0);
            while settled < requesters {
                while peer.machine.credit(link) > 0
                    && let Some(nth) = unasked.next()
                {
                    let mut question = message("price", "?");
                    question.properties.reply_to = Some(format!("{listens}-{nth}").into());
                    peer.send(link, &question).await;
                }
                match peer.event().await {
                    Event::Attached(back, attach) if listens => peer.accept(back, &attach).await,
                    Event::Delivered(back, answer) => {
                        peer.settle(back, &answer, DeliveryState::Accepted).await;
                        answered += 1;
                    }
                    Event::Settled(..) => settled += 1,
                    _ => {}
                }
            }
            answered
        };
        assert_eq!(ask(false, ignored).await, 0);
        assert_eq!(ask(true, REQUESTERS).await, REQUESTERS);
        drop(peer);
        world.stop().await;
    }
}

const QUESTIONS: usize = 10;

/// Asks as often as it may, with another address for each answer.
async fn ask(peer: &mut Peer, link: LinkId, asked: &mut usize) {
    while *asked < QUESTIONS && peer.machine.credit(link) > 0 {
        let mut question = message("price", "?");
        question.properties.reply_to = Some(format!("requester-{asked}").into());
        peer.send(link, &question).await;
        *asked += 1;
    }
}

/// A request that may be lost is settled before its answer is there. Who asks and does not listen fills no memory with answers all the
/// same: the next requests wait at the broker. [amqp 9]
#[tokio::test]
async fn amqp_9_amqp_n23_answers_that_nobody_takes_hold_up_the_next_requests() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Reply(Box::default()));
    let broker = Broker::start().await;
    let mut config = source(Pattern::Request);
    config.table.credit = Count::new(2);
    config.route.delivery = DeliveryClass::AtMostOnce;
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let (mut asked, mut back) = (0, Vec::new());
    // Each answer needs a link, and none is answered.
    let fifth = async {
        while back.len() < 5 {
            ask(&mut peer, link, &mut asked).await;
            if let Event::Attached(link, attach) = peer.event().await {
                back.push((link, attach));
            }
        }
    };
    let fifth = timeout(Duration::from_millis(300), fifth).await;
    assert!(fifth.is_err(), "pending replies are not bounded");
    assert!((1..=4).contains(&probe.seen()), "{}", probe.seen());
    // They listen after all.
    let mut answered = 0;
    while answered < QUESTIONS {
        for (link, attach) in std::mem::take(&mut back) {
            peer.accept(link, &attach).await;
        }
        ask(&mut peer, link, &mut asked).await;
        match peer.event().await {
            Event::Attached(link, attach) => back.push((link, attach)),
            Event::Delivered(link, delivery) => {
                peer.settle(link, &delivery, DeliveryState::Accepted).await;
                answered += 1;
            }
            _ => {}
        }
    }
    assert_eq!(probe.seen(), 10);
    assert_eq!(world.metrics.reply_undeliverable.get(), 0);
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn amqp_10_so_many_questions_wait_for_answers_and_no_more() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 1);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![], vec![sink(Pattern::Reply)]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    peer.attached().await;
    let until = Instant::now() + PATIENCE;
    let first = probe.request(envelope("price", "1"), until);
    let second = probe.request(envelope("price", "2"), until);
    let (link, delivery, _) = peer.delivered().await;
    let early = timeout(Duration::from_millis(200), peer.delivered()).await;
    assert!(early.is_err(), "the second request stays in its route");
    peer.settle(link, &delivery, DeliveryState::Released).await;
    let (link, delivery, _) = peer.delivered().await;
    peer.settle(link, &delivery, DeliveryState::Released).await;
    for asked in [first, second] {
        assert_eq!(asked.await, Outcome::Dropped(DropCause::NoSubscriber));
    }
    drop(peer);
    world.stop().await;
}
