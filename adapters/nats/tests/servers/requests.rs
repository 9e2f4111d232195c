//! Requests both ways. [nats 6]

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_bridge::metrics::BROKER_CONNECTS;
use weida_bridge::{DropCause, MemoryFabric, Outcome, Refusal, Reply};
use weida_nats::metrics::NO_REPLY_SUBJECT;
use weida_testkit::eventually;

use crate::with_both;
use crate::world::{
    PATIENCE, Server, Table, Version, World, asks, broker_of, client_of, core, envelope, request,
    serves,
};

with_both! {
    nats_19_n13_weida_peers_ask_responders_at_the_broker;
    nats_19_n13_requesters_at_the_broker_ask_weida_peers;
    nats_19_n13_who_comes_late_or_has_gone_disturbs_nobody;
    many_answers_come_as_one;
}

async fn nats_19_n13_weida_peers_ask_responders_at_the_broker(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 64);
    let sink = asks("out", Table::new("reply = 'first'"));
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![sink]);
    world.here("out").await;

    let begun = Instant::now();
    let nobody = request(&out, envelope("price.get", "1")).await;
    assert_eq!(nobody, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(
        begun.elapsed() < Duration::from_secs(1),
        "no responders fails immediately"
    );

    let client = client_of(&server).await;
    let mut asked = client.0.subscribe("price.*").await.unwrap();
    client.subscribed().await;
    let answers = client.0.clone();
    let mut responder = JoinSet::new();
    responder.spawn(async move {
        while let Some(message) = asked.next().await {
            let reply = message.reply.unwrap();
            match &*message.payload {
                b"bad" => {
                    let mut headers = async_nats::HeaderMap::new();
                    headers.insert("Nats-Service-Error-Code", "400");
                    headers.insert("Nats-Service-Error", "no such price");
                    answers
                        .publish_with_headers(reply, headers, Bytes::new())
                        .await
                        .unwrap();
                }
                payload => {
                    let answer = [b"re ", payload].concat();
                    answers.publish(reply, answer.into()).await.unwrap();
                }
            }
        }
    });
    let asked = (0..1000).map(|number| request(&out, envelope("price.get", number.to_string())));
    for (number, outcome) in join_all(asked).await.into_iter().enumerate() {
        let Outcome::Reply(reply) = outcome else {
            panic!("{number}: {outcome:?}")
        };
        assert_eq!(reply.payload, format!("re {number}"));
        assert_eq!(reply.peer, None, "a NATS reply has no weida peer");
    }
    let refused = request(&out, envelope("price.get", "bad")).await;
    assert_eq!(refused, Outcome::Refused(Refusal::Rejected));
    drop(responder);
    world.stop().await;
}

async fn nats_19_n13_requesters_at_the_broker_ask_weida_peers(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let answer = |text: &'static str| {
        Outcome::Reply(Box::new(Reply {
            payload: Bytes::from(text),
            ..Reply::default()
        }))
    };
    let probe = fabric.add_ingress("in", answer("21.5"));
    let source = serves("in", core("temp.get"));
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&server).await;
    let asked = (0..1000).map(|_| client.0.request("temp.get", "now".into()));
    for answered in join_all(asked).await {
        assert_eq!(answered.unwrap().payload, "21.5");
    }
    probe.answer(Outcome::Refused(Refusal::UnknownEndpoint));
    let refused = client.0.request("temp.get", "now".into()).await.unwrap();
    let headers = refused.headers.unwrap();
    assert_eq!(
        headers.get("Nats-Service-Error-Code").unwrap().as_str(),
        "503"
    );
    assert_eq!(
        headers.get("Nats-Service-Error").unwrap().as_str(),
        "unknown-endpoint"
    );
    let seen = probe.seen();
    client.publish("temp.get", "not a request").await;
    let counted = || world.count(&NO_REPLY_SUBJECT) == 1;
    assert!(eventually(counted, PATIENCE).await);
    assert_eq!(probe.seen(), seen);
    world.stop().await;
}

/// A responder that answers when nobody waits any more, and a requester that left before its answer.
async fn nats_19_n13_who_comes_late_or_has_gone_disturbs_nobody(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let answer = Outcome::Reply(Box::new(Reply {
        payload: Bytes::from_static(b"21.5"),
        ..Reply::default()
    }));
    let probe = fabric.add_ingress("in", answer);
    let source = serves("in", core("temp.get"));
    let sink = asks("out", Table::new("reply = 'first'"));
    let world = World::start(&broker_of(&server), fabric, vec![source], vec![sink]);
    world.here("out").await;
    world.here("in").await;
    let client = client_of(&server).await;
    let mut asked = client.0.subscribe("price.get").await.unwrap();
    client.subscribed().await;
    let soon = Instant::now() + Duration::from_millis(100);
    let late = out.request(envelope("price.get", "1"), soon);
    let first = asked.next().await.unwrap();
    assert_eq!(late.await, Outcome::Indeterminate);
    let second = out.request(envelope("price.get", "2"), soon + PATIENCE);
    for message in [first, asked.next().await.unwrap()] {
        let reply = message.reply.unwrap();
        client.0.publish(reply, message.payload).await.unwrap();
    }
    let Outcome::Reply(reply) = second.await else {
        panic!("no reply")
    };
    assert_eq!(reply.payload, "2", "the late reply is ignored");

    probe.hold();
    let gone = client.0.request("temp.get", "now".into());
    assert!(timeout(Duration::from_millis(50), gone).await.is_err());
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    probe.release_all();
    let answered = client.0.request("temp.get", "now".into()).await.unwrap();
    assert_eq!(answered.payload, "21.5");
    assert_eq!(world.count(&BROKER_CONNECTS), 2);
    world.stop().await;
}

async fn many_answers_come_as_one(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 64);
    let to = Table::new("reply = 'many'\nmax_replies = 3\nwindow = '10s'");
    let world = World::start(
        &broker_of(&server),
        fabric,
        Vec::new(),
        vec![asks("out", to)],
    );
    world.here("out").await;
    let nobody = request(&out, envelope("who", "")).await;
    assert_eq!(nobody, Outcome::Dropped(DropCause::NoSubscriber));
    let client = client_of(&server).await;
    let mut responders = JoinSet::new();
    for _ in 0..3 {
        let (mut asked, answers) = (client.0.subscribe("who").await.unwrap(), client.0.clone());
        responders.spawn(async move {
            while let Some(message) = asked.next().await {
                answers
                    .publish(message.reply.unwrap(), "me".into())
                    .await
                    .unwrap();
            }
        });
    }
    client.subscribed().await;
    let Outcome::Reply(reply) = request(&out, envelope("who", "")).await else {
        panic!("no reply")
    };
    assert_eq!(&*reply.payload, b"\x83\x42me\x42me\x42me");
    drop(responders);
    world.stop().await;
}
