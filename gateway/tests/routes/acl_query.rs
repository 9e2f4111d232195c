//! The companion path: a yes or no for who wants to subscribe, which the wire never gives. `[weida S17-10, S17-36]`

use weida::Error;

use crate::world::{Gate, Peer, within};

const ASKED: &str = r##"
[[listen]]
name = "asked"
protocol = "weida"
bind = "127.0.0.1:0"
companion = "/may-i"
[[route]]
name = "events"
from = { listen = "mqtt", filter = "events/#" }
to = { weida = "/events", pattern = "publish" }
delivery = "at-most-once"
[[route]]
name = "secrets"
from = { listen = "mqtt", filter = "secrets/#" }
to = { weida = "/secrets", pattern = "publish" }
delivery = "at-most-once"
[[grant]]
who = ["peer:*"]
listen = "asked"
subscribe = ["/events", "/not-there"]
"##;

/// The answer is what would happen to the subscription, and a path that does not exist looks like one that is not allowed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s17_10_who_may_subscribe_is_told_on_request() {
    let gate = Gate::start(ASKED).await;
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client(&gate));
    let url = gate.url_at(1, "/may-i");
    within("connect", requester.connect(&url)).await.unwrap();
    let ask = async |path: &str| {
        let question = format!(r#"{{"path": "{path}", "filter": "plant.*.#"}}"#);
        let reply = within("the answer", requester.request(question.as_bytes())).await;
        let reply = reply.unwrap();
        assert_eq!(
            reply.meta().content_type.as_deref(),
            Some("application/json")
        );
        String::from_utf8(reply.collect(100).await.unwrap()).unwrap()
    };
    assert_eq!(ask("/events").await, r#"{"granted":true}"#);
    for path in ["/secrets", "/not-there", "/may-i", ""] {
        assert_eq!(ask(path).await, r#"{"granted":false}"#, "{path}");
    }
    // Nobody was refused anything: it was only a question.
    let counted = weida_bridge::metrics::RefusedOp::ALL
        .iter()
        .map(|op| gate.refused(1, *op, weida_bridge::metrics::RefusedCause::NotAuthorized));
    assert_eq!(counted.sum::<u64>(), 0);
}

/// What is no question is refused, however long it is, and the next one is answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s17_10_what_is_no_question_is_refused() {
    let gate = Gate::start(ASKED).await;
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client(&gate));
    let url = gate.url_at(1, "/may-i");
    within("connect", requester.connect(&url)).await.unwrap();
    let long = "x".repeat(100_000);
    for question in [
        "",
        "{}",
        r#"{"path": "/events"}"#,
        r#"{"path": "/events", "filter": "a#"}"#,
        r#"{"path": "/events", "filter": "a", "peer": "sha256:00"}"#,
        &long,
    ] {
        let answer = within("the answer", requester.request(question.as_bytes())).await;
        assert!(
            matches!(answer, Err(Error::Rejected)),
            "{question:.40}: {answer:?}"
        );
    }
    let good = br#"{"path": "/events", "filter": "a"}"#;
    within("the answer", requester.request(good)).await.unwrap();
}

/// Whoever begins questions and never ends them holds up nobody but itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_9_unfinished_questions_keep_nobody_else_out() {
    let gate = Gate::start(ASKED).await;
    let (stalls, asks) = (Peer::new(), Peer::new());
    let url = gate.url_at(1, "/may-i");
    let stalling = stalls.runtime.requester(stalls.client(&gate));
    within("connect", stalling.connect(&url)).await.unwrap();
    let mut begun = Vec::new();
    for _ in 0..200 {
        let meta = weida::TransferMeta::default();
        let (mut question, reply) = within("begin", stalling.open(meta)).await.unwrap();
        within("a part", question.write_chunk("{")).await.unwrap();
        begun.push((question, Box::pin(reply.recv())));
    }
    let asking = asks.runtime.requester(asks.client(&gate));
    within("connect", asking.connect(&url)).await.unwrap();
    let question = br#"{"path": "/events", "filter": "a"}"#;
    within("the answer", asking.request(question))
        .await
        .unwrap();
    // Each is given up after a while: had the other peer waited for them, half of them would be over.
    let ended = tokio::time::timeout(std::time::Duration::ZERO, &mut begun[100].1).await;
    assert!(
        ended.is_err(),
        "the query waited behind the unfinished ones"
    );
}
