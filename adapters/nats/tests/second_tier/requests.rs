//! Tests of request-reply in both directions.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_engine::metrics::BROKER_CONNECTS;
use weida_engine::{
    DropCause, MemoryRouteTable, Outcome, Refusal, Reply, ReplyQueues, RequestFailure,
};
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, Version, broker_config, connect_client, core, envelope,
    request, request_sink, request_source,
};
use crate::with_both;

with_both! {
    weida_peers_get_replies_from_nats_responders;
    nats_requesters_get_replies_from_weida_peers;
    late_reply_and_departed_requester_are_harmless;
    multiple_replies_are_collected_into_one;
    later_replies_outlast_a_restart_of_the_source;
}

async fn weida_peers_get_replies_from_nats_responders(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 64);
    let sink = request_sink("out", Table::new("reply = 'first'"));
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), vec![sink]);
    fixture.wait_connected("out").await;

    let start = Instant::now();
    let no_responders = request(&out, envelope("price.get", "1")).await;
    assert_eq!(no_responders, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(
        start.elapsed() < Duration::from_secs(1),
        "no responders fails immediately"
    );

    let client = connect_client(&server).await;
    let mut requests = client.0.subscribe("price.*").await.unwrap();
    client.sync().await;
    let mut event = envelope("price.changed", "1");
    event.is_one_way = true;
    assert_eq!(request(&out, event).await, Outcome::Receipt);
    assert_eq!(requests.next().await.unwrap().reply, None);

    let publisher = client.0.clone();
    let mut responder = JoinSet::new();
    responder.spawn(async move {
        while let Some(message) = requests.next().await {
            let reply = message.reply.unwrap();
            match &*message.payload {
                b"bad" => {
                    let mut headers = async_nats::HeaderMap::new();
                    headers.insert("Nats-Service-Error-Code", "400");
                    headers.insert("Nats-Service-Error", "no such price");
                    publisher
                        .publish_with_headers(reply, headers, Bytes::new())
                        .await
                        .unwrap();
                }
                payload => {
                    let body = [b"re ", payload].concat();
                    publisher.publish(reply, body.into()).await.unwrap();
                }
            }
        }
    });
    let requests = (0..1000).map(|number| request(&out, envelope("price.get", number.to_string())));
    for (number, outcome) in join_all(requests).await.into_iter().enumerate() {
        let Outcome::Reply(reply) = outcome else {
            panic!("{number}: {outcome:?}")
        };
        assert_eq!(reply.payload, format!("re {number}"));
        assert_eq!(reply.peer, None, "a NATS reply has no weida peer");
    }
    let Outcome::Reply(error) = request(&out, envelope("price.get", "bad")).await else {
        panic!("no reply")
    };
    assert_eq!(error.failure, Some(RequestFailure::Rejected));
    assert_eq!(
        error.headers.get("Nats-Service-Error"),
        Some("no such price")
    );
    drop(responder);
    fixture.stop().await;
}

async fn nats_requesters_get_replies_from_weida_peers(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let reply_with = |text: &'static str| {
        Outcome::Reply(Box::new(Reply {
            payload: Bytes::from(text),
            ..Reply::default()
        }))
    };
    let probe = route_table.add_ingress("in", reply_with("21.5"));
    let source = request_source("in", core("temp.get"));
    let fixture = Fixture::reading(&server, route_table, vec![source]);
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    let requests = (0..1000).map(|_| client.0.request("temp.get", "now".into()));
    for response in join_all(requests).await {
        assert_eq!(response.unwrap().payload, "21.5");
    }
    probe.set_outcome(Outcome::Refused(Refusal::Rejected));
    let refused = client.0.request("temp.get", "now".into()).await.unwrap();
    let headers = refused.headers.unwrap();
    assert_eq!(
        headers.get("Nats-Service-Error-Code").unwrap().as_str(),
        "400"
    );
    assert_eq!(
        headers.get("Nats-Service-Error").unwrap().as_str(),
        "rejected"
    );
    let seen = probe.seen();
    client.publish("temp.get", "not a request").await;
    assert!(eventually(|| probe.seen() == seen + 1, TIMEOUT).await);
    fixture.stop().await;
}

async fn late_reply_and_departed_requester_are_harmless(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let outcome = Outcome::Reply(Box::new(Reply {
        payload: Bytes::from_static(b"21.5"),
        ..Reply::default()
    }));
    let probe = route_table.add_ingress("in", outcome);
    let source = request_source("in", core("temp.get"));
    let sink = request_sink("out", Table::new("reply = 'first'"));
    let fixture = Fixture::start(
        &broker_config(&server),
        route_table,
        vec![source],
        vec![sink],
    );
    fixture.wait_connected("out").await;
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    let mut requests = client.0.subscribe("price.get").await.unwrap();
    client.sync().await;
    let deadline = Instant::now() + Duration::from_millis(100);
    let late = out.request(envelope("price.get", "1"), deadline);
    let first = requests.next().await.unwrap();
    assert_eq!(late.await, Outcome::Indeterminate);
    let second = out.request(envelope("price.get", "2"), deadline + TIMEOUT);
    for message in [first, requests.next().await.unwrap()] {
        let reply = message.reply.unwrap();
        client.0.publish(reply, message.payload).await.unwrap();
    }
    let Outcome::Reply(reply) = second.await else {
        panic!("no reply")
    };
    assert_eq!(reply.payload, "2", "the late reply is ignored");

    probe.hold();
    let abandoned = client.0.request("temp.get", "now".into());
    assert!(timeout(Duration::from_millis(50), abandoned).await.is_err());
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    probe.release_all();
    let response = client.0.request("temp.get", "now".into()).await.unwrap();
    assert_eq!(response.payload, "21.5");
    assert_eq!(fixture.count(&BROKER_CONNECTS), 2);
    fixture.stop().await;
}

async fn multiple_replies_are_collected_into_one(version: Version) {
    let server = Server::start(version).await;
    let to = Table::new("reply = 'many'\nmax_replies = 3\nwindow = '10s'");
    let (fixture, out) = Fixture::with_sink(&broker_config(&server), request_sink("out", to));
    fixture.wait_connected("out").await;
    let no_responders = request(&out, envelope("who", "")).await;
    assert_eq!(no_responders, Outcome::Dropped(DropCause::NoSubscriber));
    let client = connect_client(&server).await;
    let mut responders = JoinSet::new();
    for _ in 0..3 {
        let mut requests = client.0.subscribe("who").await.unwrap();
        let publisher = client.0.clone();
        responders.spawn(async move {
            while let Some(message) = requests.next().await {
                publisher
                    .publish(message.reply.unwrap(), "me".into())
                    .await
                    .unwrap();
            }
        });
    }
    client.sync().await;
    let Outcome::Reply(reply) = request(&out, envelope("who", "")).await else {
        panic!("no reply")
    };
    assert_eq!(&*reply.payload, b"\x83\x42me\x42me\x42me");
    drop(responders);
    fixture.stop().await;
}

async fn later_replies_outlast_a_restart_of_the_source(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let mut first = Reply::default();
    let more = ReplyQueues::default().open(&mut first);
    let _probe = route_table.add_ingress("in", Outcome::Reply(Box::new(first)));
    let sources = vec![request_source("in", core("who"))];
    let old = Fixture::reading(&server, route_table.clone(), sources.clone());
    old.wait_connected("in").await;
    let client = connect_client(&server).await;
    let mut replies = client.0.subscribe("_INBOX.mine").await.unwrap();
    let request = client.0.publish_with_reply("who", "_INBOX.mine", "".into());
    request.await.unwrap();
    timeout(TIMEOUT, replies.next()).await.unwrap().unwrap();

    let new = Fixture::reading(&server, route_table, sources);
    old.stop().await;
    assert!(more.send(Reply {
        payload: Bytes::from_static(b"later"),
        ..Reply::default()
    }));
    // Unlike in a gateway, both sources ran at once, so only the old one may have been waiting for
    // the reply. A request wakes the new one.
    let answered = async { while client.0.request("who", "".into()).await.is_err() {} };
    timeout(TIMEOUT, answered).await.unwrap();
    let later = timeout(TIMEOUT, replies.next()).await.unwrap().unwrap();
    assert_eq!(later.payload, "later");
    new.stop().await;
}
