//! What libzmq 4.3.5 sees of the options that have two sides: refusals, queues, names, lock step, publishers, proxies. [zmq 18]

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use weida_testkit::free_address;
use weida_zmq::{
    Context, CurveAuth, DealerSocket, DuplicatePolicy, EndpointState, EventKind, Message,
    PlainAuth, PubSocket, PullSocket, PushSocket, RepSocket, ReqSocket, RouterSocket, Security,
    SocketOptions, XPubEvent, XPubSocket, ZapReply, ZapRequest, proxy,
};

use crate::peer::{Keys, LIMIT, Library, Peer};

const ANYWHERE: &str = "tcp://127.0.0.1:*";

fn with(change: impl FnOnce(&mut SocketOptions)) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(10));
    change(&mut options);
    options
}

async fn within<T>(wait: impl Future<Output = T>) -> T {
    timeout(LIMIT, wait).await.expect("timed out")
}

async fn until(mut holds: impl FnMut() -> bool) {
    within(async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// A job that goes step by step: `send` and `get` whole messages, `nothing` for so many milliseconds.
fn play(kind: &str, place: (&str, &str), more: Value, steps: Value) -> Value {
    let mut job = json!({ "type": kind, "do": "play", "steps": steps });
    job[place.0] = json!(place.1);
    for (key, value) in more.as_object().into_iter().flatten() {
        job[key] = value.clone();
    }
    job
}

/// Whoever is refused hears it in a way that ends its tries, on either side.
#[tokio::test]
async fn a_wrong_password_is_told_both_ways() {
    let mut peer = Peer::start(Library::Wheel).await;
    let keys = Keys::new();
    // Its password is another one, and its key is on no list.
    let users = BTreeMap::from([(b"ann".to_vec(), b"changed".to_vec().into())]);
    let curve = Security::CurveServer {
        secret: keys.server.clone(),
        auth: CurveAuth::Keys([].into()),
    };
    for (mechanism, security, heard) in [
        ("NULL", Security::Null, "HANDSHAKE_FAILED_AUTH"),
        ("CURVE", curve, "HANDSHAKE_FAILED_AUTH"),
        // It knows only its own spelling of ERROR there, and takes any other answer for the end.
        (
            "PLAIN",
            Security::PlainServer(PlainAuth::Users(users)),
            "HANDSHAKE_FAILED_PROTOCOL",
        ),
    ] {
        let context = Context::new();
        context.set_zap_handler(|_: ZapRequest| ZapReply::Deny);
        let server = with(|o| {
            o.security = security;
            o.zap_domain = "closed".to_owned();
        });
        let pull = PullSocket::with_options(&context, server).unwrap();
        let mut monitor = pull.monitor(EventKind::HandshakeFailedAuth as u32);
        let endpoint = pull.bind(ANYWHERE).unwrap();
        let watch = json!({
            "type": "PUSH", "do": "watch", "mechanism": mechanism, "keys": keys.to_json(),
            "watched": endpoint.as_str(), "seconds": 0.4,
        });
        peer.job(&watch).await;
        let refused = within(monitor.next()).await.unwrap();
        assert_eq!(refused.value, 400, "{mechanism}");
        let seen = peer.done().await;
        assert_eq!(seen["events"][heard], 1, "{mechanism}: {seen}");
        assert_eq!(
            seen["events"]["CONNECTED"], 1,
            "libzmq must not reconnect: {seen}"
        );
    }

    let context = Context::new();
    let more = json!({ "mechanism": "PLAIN", "server": true });
    let job = play("PULL", ("bind", ANYWHERE), more, json!([["nothing", 300]]));
    let endpoint = peer.job(&job).await;
    let client = with(|o| {
        o.security = Security::PlainClient {
            user: "ann".into(),
            password: b"wrong".to_vec().into(),
        };
    });
    let push = PushSocket::with_options(&context, client).unwrap();
    push.connect(&endpoint).unwrap();
    let is_told = |state: &EndpointState| matches!(state, EndpointState::Failed { reason } if reason.contains("400"));
    until(|| is_told(&push.endpoints()[0].state)).await;
    peer.done().await;
}

/// Linger, `disconnect`, conflate and the drops of PUB, with libzmq at the other end of the queue.
#[tokio::test]
async fn queues_end_and_overflow_as_libzmq_expects() {
    let mut peer = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let receive = |at: (&str, &str), hold: bool| {
        let mut job =
            json!({ "type": "PULL", "do": "receive", "count": 10, "size": 1000, "hold": hold });
        job[at.0] = json!(at.1);
        job["options"] = json!({ "RCVHWM": 1 });
        job
    };
    let numbered = |number: usize| {
        let number = number.to_string().into_bytes();
        Message::multipart([b"topic".to_vec(), number, vec![b'x'; 1000]])
    };
    // The socket is dropped before its peer reads.
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind(ANYWHERE).unwrap();
    peer.job(&receive(("connect", endpoint.as_str()), true))
        .await;
    for number in 0..10 {
        push.send(numbered(number)).await.unwrap();
    }
    drop(push);
    peer.go().await;
    assert_eq!(peer.done().await, json!(10));

    let push = PushSocket::new(&context).unwrap();
    let endpoint = peer.job(&receive(("bind", ANYWHERE), false)).await;
    push.connect(&endpoint).unwrap();
    for number in 0..10 {
        push.send(numbered(number)).await.unwrap();
    }
    push.disconnect(&endpoint).unwrap();
    assert!(push.try_send("no peer").is_err());
    assert_eq!(peer.done().await, json!(10));

    let pull = PullSocket::with_options(&context, with(|o| o.conflate = true)).unwrap();
    let endpoint = pull.bind(ANYWHERE).unwrap();
    let job = json!({ "type": "PUSH", "do": "send", "connect": endpoint.as_str(), "count": 100, "size": 1000 });
    peer.job(&job).await;
    peer.done().await;
    while within(pull.recv()).await.unwrap() != numbered(99) {}
    assert!(pull.try_recv().is_err());

    let publisher = PubSocket::with_options(&context, with(|o| o.send_hwm = 10)).unwrap();
    let endpoint = publisher.bind(ANYWHERE).unwrap();
    let slow = json!({ "subscribe": [""], "hold": true, "options": { "RCVHWM": 1 } });
    let at = ("connect", endpoint.as_str());
    peer.job(&play("SUB", at, slow, json!([["get", ["first"]]])))
        .await;
    within(publisher.wait_for_subscribers(b"", 1))
        .await
        .unwrap();
    publisher.send("first").await.unwrap();
    until(|| {
        publisher.try_send(vec![0; 100_000]).unwrap();
        publisher.counters().dropped_hwm > 0
    })
    .await;
    assert_eq!(
        publisher.peers().len(),
        1,
        "a slow subscriber stays connected"
    );
    peer.go().await;
    peer.done().await;
}

/// Names of ROUTER's peers: taken over, and waited for.
#[tokio::test]
async fn a_router_finds_libzmq_dealers_by_their_names() {
    let mut old = Peer::start(Library::Wheel).await;
    let mut new = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let handover = with(|o| o.router_duplicate = DuplicatePolicy::Handover);
    let router = RouterSocket::with_options(&context, handover).unwrap();
    let endpoint = router.bind(ANYWHERE).unwrap();
    let at = ("connect", endpoint.as_str());
    let named = json!({ "identity": "py", "options": { "RECONNECT_IVL": -1 } });
    let steps = json!([["send", ["old"]], ["nothing", 400]]);
    old.job(&play("DEALER", at, named.clone(), steps)).await;
    assert_eq!(within(router.recv()).await.unwrap().frames(), ["py", "old"]);
    let steps = json!([["send", ["new"]], ["get", ["for the new one"]]]);
    new.job(&play("DEALER", at, named.clone(), steps)).await;
    assert_eq!(within(router.recv()).await.unwrap().frames(), ["py", "new"]);
    let reply = Message::multipart(["py", "for the new one"]);
    router.send(reply).await.unwrap();
    new.done().await;
    old.done().await;

    // A peer that we dial: what is sent while it restarts waits for it.
    let place = format!("tcp://{}", free_address());
    let mandatory = with(|o| o.router_mandatory = true);
    let router = RouterSocket::with_options(&context, mandatory).unwrap();
    router.connect(&place).unwrap();
    let at = ("bind", &place[..]);
    let steps = json!([["send", ["here"]]]);
    new.job(&play("DEALER", at, named.clone(), steps)).await;
    assert_eq!(
        within(router.recv()).await.unwrap().frames(),
        ["py", "here"]
    );
    new.done().await;
    until(|| router.peers().is_empty()).await;
    let waits = Message::multipart(["py", "waits"]);
    router.send(waits).await.unwrap();
    let steps = json!([["get", ["waits"]]]);
    new.job(&play("DEALER", at, named, steps)).await;
    new.done().await;
}

/// A request that is given up, from both sides: the reply is that to the last one.
#[tokio::test]
async fn relaxed_requests_match_their_replies_with_libzmq() {
    let mut peer = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let relaxed = with(|o| {
        o.req_relaxed = true;
        o.req_correlate = true;
    });
    let mut req = ReqSocket::with_options(&context, relaxed).unwrap();
    let echo = json!({ "type": "REP", "do": "echo", "bind": ANYWHERE, "count": 2 });
    req.connect(peer.job(&echo).await).unwrap();
    req.send("given up").await.unwrap();
    req.send("asked").await.unwrap();
    assert_eq!(within(req.recv()).await.unwrap().first(), "asked");
    peer.done().await;

    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind(ANYWHERE).unwrap();
    let more = json!({ "options": { "REQ_RELAXED": 1, "REQ_CORRELATE": 1 } });
    let steps = json!([
        ["send", ["given up"]],
        ["send", ["asked"]],
        ["get", ["asked"]]
    ]);
    let at = ("connect", endpoint.as_str());
    peer.job(&play("REQ", at, more, steps)).await;
    let answering = async {
        loop {
            let question = rep.recv().await.unwrap();
            rep.send(question).await.unwrap();
        }
    };
    within(async {
        tokio::select! {
            _ = peer.done() => {}
            () = answering => {}
        }
    })
    .await;
}

/// What a publisher does with subscriptions, seen by a libzmq subscriber.
#[tokio::test]
async fn options_of_publishers_work_for_libzmq_subscribers() {
    let mut peer = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let welcome = with(|o| o.xpub_welcome_msg = Some("W".into()));
    let xpub = XPubSocket::with_options(&context, welcome).unwrap();
    let endpoint = xpub.bind(ANYWHERE).unwrap();
    let more = json!({ "subscribe": ["W", "A"] });
    let steps = json!([["get", ["W"]], ["get", ["A1"]]]);
    let at = ("connect", endpoint.as_str());
    peer.job(&play("SUB", at, more, steps)).await;
    within(xpub.wait_for_subscribers(b"A", 1)).await.unwrap();
    xpub.send("A1").await.unwrap();
    peer.done().await;

    let inverted = with(|o| o.invert_matching = true);
    let publisher = PubSocket::with_options(&context, inverted).unwrap();
    let endpoint = publisher.bind(ANYWHERE).unwrap();
    let more = json!({ "subscribe": ["A"], "options": { "INVERT_MATCHING": 1 } });
    let at = ("connect", endpoint.as_str());
    peer.job(&play("SUB", at, more, json!([["get", ["B1"]]])))
        .await;
    within(publisher.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    for topic in ["A1", "B1"] {
        publisher.send(topic).await.unwrap();
    }
    peer.done().await;

    let manual = with(|o| o.xpub_manual = true);
    let mut xpub = XPubSocket::with_options(&context, manual).unwrap();
    let endpoint = xpub.bind(ANYWHERE).unwrap();
    let more = json!({ "subscribe": ["A"] });
    let at = ("connect", endpoint.as_str());
    peer.job(&play("SUB", at, more, json!([["get", ["AB"]]])))
        .await;
    let asked = within(xpub.recv()).await.unwrap();
    let XPubEvent::Subscribe { token, .. } = asked else {
        panic!("{asked:?}");
    };
    xpub.apply_event(token, "AB").unwrap();
    for topic in ["AC", "AB"] {
        xpub.send(topic).await.unwrap();
    }
    peer.done().await;
}

/// Our queue between a REQ and a REP of libzmq.
#[tokio::test]
async fn a_proxy_stands_between_two_libzmq_sockets() {
    let mut server = Peer::start(Library::Wheel).await;
    let mut client = Peer::start(Library::Wheel).await;
    let context = Context::new();
    let front = RouterSocket::new(&context).unwrap();
    let back = DealerSocket::new(&context).unwrap();
    let clients = front.bind(ANYWHERE).unwrap();
    let servers = back.bind(ANYWHERE).unwrap();
    let scene = async {
        let echo = json!({ "type": "REP", "do": "echo", "connect": servers.as_str(), "count": 10 });
        server.job(&echo).await;
        let ask = json!({ "type": "REQ", "do": "ask", "connect": clients.as_str(), "count": 10, "size": 300 });
        client.job(&ask).await;
        assert_eq!(client.done().await, json!(10));
        assert_eq!(server.done().await, json!(10));
    };
    tokio::select! {
        ended = proxy(&front, &back, None) => panic!("{ended:?}"),
        () = within(scene) => {}
    }
}
