//! Tests that topics and headers cross two gateways unchanged, and of what happens when they do not
//! fit in a weida frame header.
//!
//! A plain peer, which is a weida peer that is not a gateway, does not receive such a message.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use weida::Acknowledgement;
use weida_engine::message::limits::MAX_HEADERS_BYTES;
use weida_engine::{
    DropCause, Envelope, HeaderType, Headers, Outcome, Reply, ReplyQueues, ReplySender, ReplyStream,
};

use crate::common::chain::{assert_received_in_order, hub_route, numbered, site_route};
use crate::common::reports::read_and_report;
use crate::common::routes::{ANY_PEER, Peer, TestSink, TestTopology, message, with_timeout};

fn headers(count: usize, value_bytes: usize) -> Headers {
    let mut headers = Headers::new();
    for number in 0..count {
        let kind = [HeaderType::TEXT, HeaderType::from_code(b'I')][number % 2];
        let value = "7".repeat(value_bytes);
        headers
            .push_typed(format!("h{number}"), value, kind)
            .unwrap();
    }
    headers
}

/// Messages with their weida topics. Only the first fits a frame header.
fn samples() -> [(String, Envelope); 4] {
    let long = format!("plant.{}.temp", "x".repeat(1000));
    let short = || "plant.7.temp".to_owned();
    [
        (short(), headers(2, 1)),
        (long, headers(2, 1)),
        (short(), headers(100, 1)),
        (short(), headers(2, 50_000)),
    ]
    .map(|(topic, headers)| {
        let mut envelope = message(&topic, "21.5");
        envelope.headers = headers;
        envelope.backdate_arrival(Duration::from_secs(3600));
        envelope.content_type = Some("text/plain".into());
        (topic, envelope)
    })
}

fn assert_unchanged(received: &Envelope, (topic, sent): &(String, Envelope)) {
    assert_eq!(received.topic.as_str(), topic);
    assert_eq!(received.payload, sent.payload);
    assert_eq!(received.content_type, sent.content_type);
    assert_eq!(received.arrival_nanos(), sent.arrival_nanos());
    // The route has renamed the topic. Only a weida destination passes this header on.
    let mut headers = received.headers.clone();
    headers.retain(|name, _| name != "gateway.original-topic");
    assert!(headers == sent.headers, "the headers differ");
}

/// Starts a gateway that publishes with route "up", and one that subscribes with route "down".
async fn publisher_and_subscriber() -> (TestTopology, TestTopology) {
    let publisher = TestTopology::start(&format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/feed", pattern = "publish" }}
delivery = "at-most-once"
{ANY_PEER}"##
    ))
    .await;
    let subscriber = TestTopology::start(&format!(
        r#"
[[route]]
name = "down"
from = {{ weida = "{}", pattern = "subscribe", topic = "plant.*.#" }}
to = {{ listener = "mqtt" }}
delivery = "at-most-once"
"#,
        publisher.url("/feed")
    ))
    .await;
    publisher.wait_for_subscriptions(1).await;
    (publisher, subscriber)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushed_message_crosses_two_gateways_unchanged() {
    let hub = TestTopology::start(&(hub_route("r", "") + ANY_PEER)).await;
    let mut sink = hub.sink("r");
    let site = TestTopology::start(&site_route(&hub, "r", "")).await;
    for sample in samples() {
        let sent = site.offer("r", [sample.1.clone()]);
        assert_unchanged(&*sink.accept().await, &sample);
        assert_eq!(sent.await, [Outcome::Accepted]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_message_reaches_a_gateway_unchanged_and_a_plain_peer_only_if_it_fits() {
    let (publisher, subscriber) = publisher_and_subscriber().await;
    let mut sink = subscriber.sink("down");
    let peer = Peer::new();
    let plain = peer.runtime.subscriber(peer.client_tls(&publisher));
    plain.subscribe("#").await.unwrap();
    with_timeout("connect", plain.connect(&publisher.url("/feed")))
        .await
        .unwrap();
    publisher.wait_for_subscriptions(2).await;
    for (index, sample) in samples().iter().enumerate().rev() {
        let (copies, dropped) = if index == 0 { (2, 0) } else { (1, 1) };
        let outcome = publisher.send("up", sample.1.clone()).await;
        assert_eq!(outcome, Outcome::Published { copies, dropped });
        assert_unchanged(&*sink.accept().await, sample);
    }
    let copy = with_timeout("the copy", plain.recv()).await.unwrap();
    assert_eq!(copy.collect(1 << 20).await.unwrap(), b"21.5");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_messages_keep_their_order_between_gateways() {
    let (publisher, subscriber) = publisher_and_subscriber().await;
    publisher.offer("up", numbered(200)).await;
    assert_received_in_order(&mut subscriber.sink("down"), 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_and_reply_cross_two_gateways_unchanged() {
    let hub = TestTopology::start(&format!(
        r#"
[[route]]
name = "r"
from = {{ weida = "/r", pattern = "reply" }}
to = {{ listener = "mqtt", reply = "response-topic" }}
delivery = "at-most-once"
{ANY_PEER}"#
    ))
    .await;
    let route = site_route(&hub, "r", "delivery = \"at-most-once\"");
    let site = TestTopology::start(&route.replace("push", "request")).await;
    assert_requests_unchanged(&site, &hub).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_message_stays_one_way_between_two_request_routes() {
    let hub = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ weida = '/r', pattern = 'reply' }}
         to.listener = 'mqtt'{ANY_PEER}"
    ))
    .await;
    let mut sink = hub.sink("r");
    let site = TestTopology::start(&site_route(&hub, "r", "").replace("push", "request")).await;
    let mut event = message("plant.7", "started");
    event.is_one_way = true;
    let (outcome, received) = tokio::join!(site.send("r", event), sink.accept());
    assert!(received.is_one_way);
    assert_eq!(received.headers.get("gateway.one-way"), None);
    assert!(received.is_kept_by_source());
    assert!(outcome.reached().is_some(), "{outcome:?}");

    // Without room for the header that marks it, the hub takes it for a request.
    let mut event = message("plant.7", "started");
    event.is_one_way = true;
    event.headers = headers(1, MAX_HEADERS_BYTES - 20);
    let (outcome, ()) = tokio::join!(site.send("r", event), async {
        let request = with_timeout("the message", sink.next()).await;
        assert!(!request.envelope.is_one_way);
        request.settle(Outcome::Reply(Box::default()));
    });
    assert!(outcome.reached().is_some(), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_sends_requests_over_the_connection_of_a_site() {
    let hub = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = '#' }}
         to = {{ weida = '/r', pattern = 'request' }}{ANY_PEER}"
    ))
    .await;
    let outcome = hub.send("r", samples()[0].1.clone()).await;
    assert_eq!(
        outcome,
        Outcome::Refused(weida_engine::Refusal::UnknownEndpoint)
    );
    let site = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ weida = '{}', pattern = 'reply' }}
         to.listener = 'mqtt'",
        hub.url("/r")
    ))
    .await;
    assert_requests_unchanged(&hub, &site).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_request_does_not_use_up_the_share_of_a_site() {
    let hub = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = '#' }}
         to = {{ weida = '/r', pattern = 'request' }}
         max_in_flight = 1\ntimeout = '5m'{ANY_PEER}"
    ))
    .await;
    let site = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ weida = '{}', pattern = 'reply' }}
         to.listener = 'mqtt'\ntimeout = '5m'",
        hub.url("/r")
    ))
    .await;
    let mut sink = site.sink("r");
    wait_for_first_reply(&hub, &mut sink).await;
    let cancelled = hub.offer("r", [message("plant.1", "open")]);
    let _unanswered = with_timeout("the first request", sink.next()).await;
    drop(cancelled);

    let outcomes = hub.offer("r", [message("plant.2", "open")]);
    let (outcomes, ()) = tokio::join!(outcomes, async {
        let request = with_timeout("the second request", sink.next()).await;
        request.settle(Outcome::Reply(Box::default()));
    });
    assert!(matches!(outcomes[..], [Outcome::Reply(_)]), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_to_another_gateway_keeps_the_reply_to_an_expired_message() {
    let hub = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\ntimeout = '5m'\nto.listener = 'mqtt'
         from = {{ weida = '/r', pattern = 'reply' }}{ANY_PEER}"
    ))
    .await;
    let mut sink = hub.sink("r");
    let route = site_route(
        &hub,
        "r",
        "reply.to.weida = '/replies'\nattempt_timeout = '5m'",
    );
    let site = TestTopology::start(&route.replace("push", "request")).await;
    site.wait_connected("r").await;
    // On a busy machine, a message can expire on its way. The next one then lives longer.
    let mut lifetime = Duration::from_millis(100);
    let (call, outcome) = loop {
        let mut call = message("plant.1", "open");
        call.expires_at = Some(call.received_at + lifetime);
        let mut outcome = Box::pin(site.send("r", call));
        tokio::select! {
            biased;
            call = sink.next() => break (call, outcome),
            _ = &mut outcome => lifetime *= 2,
        }
    };
    tokio::time::sleep(3 * lifetime).await;
    call.settle(Outcome::Reply(Box::new(Reply {
        payload: "opened".into(),
        ..Reply::default()
    })));
    outcome.await;
    assert_eq!(site.counters("r").delivered, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_replies_survive_a_reload_at_either_end() {
    let requests = |address: &str, timeout: u64| {
        format!(
            "[[route]]\nname = 'r'\ntimeout = '{timeout}s'\nfrom = {{ listener = 'mqtt', topic = '#' }}
             to = {{ weida = '{address}', pattern = 'request' }}{ANY_PEER}"
        )
    };
    let replies = |address: &str, timeout: u64| {
        format!(
            "[[route]]\nname = 'r'\ntimeout = '{timeout}s'\nto.listener = 'mqtt'
             from = {{ weida = '{address}', pattern = 'reply' }}{ANY_PEER}"
        )
    };
    for is_hub_asking in [true, false] {
        let (mut requester, mut responder, to, from);
        if is_hub_asking {
            to = "/r".to_owned();
            requester = TestTopology::start(&requests(&to, 100)).await;
            from = requester.url("/r");
            responder = TestTopology::start(&replies(&from, 100)).await;
        } else {
            from = "/r".to_owned();
            responder = TestTopology::start(&replies(&from, 100)).await;
            to = responder.url("/r");
            requester = TestTopology::start(&requests(&to, 100)).await;
        }
        let mut sink = responder.sink("r");
        let mut open = vec![open_request(&requester, &mut sink).await];
        requester.reload(&requests(&to, 101)).await;
        open.push(open_request(&requester, &mut sink).await);
        responder.reload(&replies(&from, 101)).await;
        sink = responder.sink("r");
        open.push(open_request(&requester, &mut sink).await);
        for (index, (sender, replies)) in open.into_iter().enumerate() {
            let is_sent = sender.send(Reply::default());
            drop(sender);
            let count = with_timeout("the later replies", replies.count()).await;
            assert!(
                is_sent && count == 1,
                "request {index}, hub asks: {is_hub_asking}"
            );
        }
    }
}

/// Repeats a request until it has its first reply, and returns both ends of its later replies.
async fn open_request(requester: &TestTopology, sink: &mut TestSink) -> (ReplySender, ReplyStream) {
    let mut request = samples()[0].1.clone();
    request.accepts_several_replies = true;
    let ask = async {
        loop {
            request.received_at = tokio::time::Instant::now();
            if let Outcome::Reply(first) = requester.send("r", request.clone()).await {
                return first.more.take().unwrap();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let answer = async {
        let mut first = Reply::default();
        let sender = ReplyQueues::default().open(&mut first);
        sink.next().await.settle(Outcome::Reply(Box::new(first)));
        sender
    };
    with_timeout("the first reply", async { tokio::join!(answer, ask) }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn program_asks_the_site_that_its_topic_names() {
    let hub_routes = |peer: &str| {
        format!(
            "[[route]]\nname = 'r'\nfrom = {{ weida = '/ask', pattern = 'reply', topic = '*.meter.#' }}
             to = {{ weida = '/ask/{{1}}', pattern = 'request', topic = '{{rest}}' }}\n{peer}{ANY_PEER}"
        )
    };
    let mut hub = TestTopology::start(&hub_routes("")).await;
    let site = TestTopology::start(&format!(
        "[[route]]\nname = 'r'\nfrom = {{ weida = '{}', pattern = 'reply' }}
         to.listener = 'mqtt'",
        hub.url("/ask/s7")
    ))
    .await;
    let mut sink = site.sink("r");
    let entry = format!("[[peer]]\nname = 's7'\nkey = '{}'", site.key);
    hub.reload(&hub_routes(&entry)).await;
    let program = Peer::new();
    let requester = program.runtime.requester(program.client_tls(&hub));
    requester.connect(&hub.url("/ask")).await.unwrap();
    let ask =
        |topic| requester.request_with(weida::TransferMeta::default().with_topic(topic), b"?");
    let asked = async {
        loop {
            match ask("s7.meter.power").await {
                Ok(reply) => return reply.collect(16).await.unwrap(),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let answer = async {
        let request = sink.next().await;
        assert_eq!(request.envelope.topic.as_str(), "power");
        request.settle(Outcome::Reply(Box::new(Reply {
            payload: "22".into(),
            ..Reply::default()
        })));
    };
    let (reply, ()) = with_timeout("the reply", async { tokio::join!(asked, answer) }).await;
    assert_eq!(reply, b"22");
    let unknown = with_timeout("the failure", ask("s8.meter.power")).await;
    assert!(
        matches!(unknown, Err(weida::Error::UnknownEndpoint)),
        "{unknown:?}"
    );
    let excluded = with_timeout("the failure", ask("s7.valve.open")).await;
    assert!(
        matches!(excluded, Err(weida::Error::Rejected)),
        "{excluded:?}"
    );
}

/// Repeats a request, which fails until the site has connected.
async fn wait_for_first_reply(requester: &TestTopology, sink: &mut TestSink) {
    let probe = async {
        while !matches!(
            requester.send("r", samples()[0].1.clone()).await,
            Outcome::Reply(_)
        ) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(probe, async {
        let request = with_timeout("the probe", sink.next()).await;
        request.settle(Outcome::Reply(Box::default()));
    });
}

async fn assert_requests_unchanged(requester: &TestTopology, responder: &TestTopology) {
    let mut sink = responder.sink("r");
    wait_for_first_reply(requester, &mut sink).await;
    for sample in samples() {
        let respond = async {
            let request = with_timeout("the request", sink.next()).await;
            assert_unchanged(&request.envelope, &sample);
            request.settle(Outcome::Reply(Box::new(Reply {
                payload: "22".into(),
                headers: sample.1.headers.clone(),
                ..Reply::default()
            })));
        };
        let (outcome, ()) = tokio::join!(requester.send("r", sample.1.clone()), respond);
        let Outcome::Reply(reply) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(reply.payload, "22");
        assert!(reply.headers == sample.1.headers, "the headers differ");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_that_does_not_fit_is_not_sent_to_a_plain_peer() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{}", pattern = "push" }}
"##,
        peer.url(&binding, "/in")
    ))
    .await;
    let sent = gateway.offer("up", samples().map(|sample| sample.1));
    let transfer = with_timeout("the push", puller.recv()).await.unwrap();
    read_and_report(transfer, Acknowledgement::Accepted, None).await;
    let causes = [
        DropCause::NameTooLong,
        DropCause::HeadersTooLarge,
        DropCause::HeadersTooLarge,
    ];
    let outcomes = sent.await;
    assert_eq!(outcomes[0], Outcome::Accepted);
    assert_eq!(outcomes[1..], causes.map(Outcome::Dropped));
    assert!(gateway.state("up").1.contains("only a current gateway"));
    assert!(puller.recv().now_or_never().is_none());
}
