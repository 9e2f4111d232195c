//! Interoperability of socket options with libzmq 4.3.5: authentication failures, queues, routing
//! IDs, REQ options, publishers and proxies.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use weida_testkit::{free_address, wait_until};
use weida_zmq::{
    Context, CurveAuth, DealerSocket, DuplicatePolicy, EndpointState, EventKind, Message,
    PlainAuth, PubSocket, PullSocket, PushSocket, RepSocket, ReqSocket, RouterSocket, Security,
    SocketOptions, XPubEvent, XPubSocket, ZapReply, ZapRequest, proxy,
};

use crate::zmq::peer::{CurveKeys, Library, LibzmqPeer, TIMEOUT};

const ANY_PORT: &str = "tcp://127.0.0.1:*";

fn options_with(change: impl FnOnce(&mut SocketOptions)) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(10));
    change(&mut options);
    options
}

async fn with_timeout<T>(wait: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, wait).await.expect("timed out")
}

/// Builds a job that runs `steps`: `send` or `get` a message, or expect `nothing` for some
/// milliseconds.
fn scripted_job(kind: &str, endpoint: (&str, &str), extra: Value, steps: Value) -> Value {
    let mut job = json!({ "type": kind, "do": "script", "steps": steps });
    job[endpoint.0] = json!(endpoint.1);
    for (key, value) in extra.as_object().into_iter().flatten() {
        job[key] = value.clone();
    }
    job
}

/// A rejected client stops reconnecting, whichever library it uses.
#[tokio::test]
async fn authentication_failure_is_reported_in_both_directions() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let keys = CurveKeys::new();
    // The client's password is wrong, and its key is not listed.
    let users = BTreeMap::from([(b"ann".to_vec(), b"changed".to_vec().into())]);
    let curve = Security::CurveServer {
        secret: keys.server.clone(),
        auth: CurveAuth::Keys([].into()),
    };
    for (mechanism, security, expected_event) in [
        ("NULL", Security::Null, "HANDSHAKE_FAILED_AUTH"),
        ("CURVE", curve, "HANDSHAKE_FAILED_AUTH"),
        // libzmq's PLAIN client expects its own malformed ERROR, and treats the standard one as a
        // protocol error.
        (
            "PLAIN",
            Security::PlainServer(PlainAuth::Users(users)),
            "HANDSHAKE_FAILED_PROTOCOL",
        ),
    ] {
        let context = Context::new();
        context.set_zap_handler(|_: ZapRequest| ZapReply::Deny);
        let server = options_with(|o| {
            o.security = security;
            o.zap_domain = "closed".to_owned();
        });
        let pull = PullSocket::with_options(&context, server).unwrap();
        let mut monitor = pull.monitor(EventKind::HANDSHAKE_FAILED_AUTH);
        let endpoint = pull.bind(ANY_PORT).unwrap();
        let watch = json!({
            "type": "PUSH", "do": "watch", "mechanism": mechanism, "keys": keys.to_json(),
            "watched": endpoint.as_str(), "seconds": 0.4,
        });
        peer.start_job(&watch).await;
        let refused = with_timeout(monitor.next()).await.unwrap();
        assert_eq!(refused.value, 400, "{mechanism}");
        let report = peer.finish_job().await;
        assert_eq!(report["events"][expected_event], 1, "{mechanism}: {report}");
        assert_eq!(
            report["events"]["CONNECTED"], 1,
            "libzmq must not reconnect: {report}"
        );
    }

    let context = Context::new();
    let extra = json!({ "mechanism": "PLAIN", "server": true });
    let job = scripted_job("PULL", ("bind", ANY_PORT), extra, json!([["nothing", 300]]));
    let endpoint = peer.start_job(&job).await;
    let client = options_with(|o| {
        o.security = Security::PlainClient {
            user: "ann".into(),
            password: b"wrong".to_vec().into(),
        };
    });
    let push = PushSocket::with_options(&context, client).unwrap();
    push.connect(&endpoint).unwrap();
    let is_rejected = |state: &EndpointState| match state {
        EndpointState::Failed { reason } => reason.contains("400"),
        _ => false,
    };
    wait_until(|| is_rejected(&push.endpoints()[0].state)).await;
    peer.finish_job().await;
}

/// Covers linger, `disconnect`, conflation and PUB drops.
#[tokio::test]
async fn queue_options_work_with_libzmq() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let receive = |location: (&str, &str), hold: bool| {
        let mut job =
            json!({ "type": "PULL", "do": "receive", "count": 10, "size": 1000, "hold": hold });
        job[location.0] = json!(location.1);
        job["options"] = json!({ "RCVHWM": 1 });
        job
    };
    let numbered = |number: usize| {
        let number = number.to_string().into_bytes();
        Message::multipart([b"topic".to_vec(), number, vec![b'x'; 1000]])
    };
    // The socket is dropped before its peer reads.
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind(ANY_PORT).unwrap();
    peer.start_job(&receive(("connect", endpoint.as_str()), true))
        .await;
    for number in 0..10 {
        push.send(numbered(number)).await.unwrap();
    }
    drop(push);
    peer.resume().await;
    assert_eq!(peer.finish_job().await, json!(10));

    let push = PushSocket::new(&context).unwrap();
    let endpoint = peer.start_job(&receive(("bind", ANY_PORT), false)).await;
    push.connect(&endpoint).unwrap();
    for number in 0..10 {
        push.send(numbered(number)).await.unwrap();
    }
    push.disconnect(&endpoint).unwrap();
    assert!(push.try_send("no peer").is_err());
    assert_eq!(peer.finish_job().await, json!(10));

    let pull = PullSocket::with_options(&context, options_with(|o| o.conflate = true)).unwrap();
    let endpoint = pull.bind(ANY_PORT).unwrap();
    let job = json!({
        "type": "PUSH", "do": "send", "connect": endpoint.as_str(), "count": 100, "size": 1000,
    });
    peer.start_job(&job).await;
    peer.finish_job().await;
    while with_timeout(pull.recv()).await.unwrap() != numbered(99) {}
    assert!(pull.try_recv().is_err());

    let publisher = PubSocket::with_options(&context, options_with(|o| o.send_hwm = 10)).unwrap();
    let endpoint = publisher.bind(ANY_PORT).unwrap();
    let slow = json!({ "subscribe": [""], "hold": true, "options": { "RCVHWM": 1 } });
    let location = ("connect", endpoint.as_str());
    peer.start_job(&scripted_job(
        "SUB",
        location,
        slow,
        json!([["get", ["first"]]]),
    ))
    .await;
    with_timeout(publisher.wait_for_subscribers(b"", 1))
        .await
        .unwrap();
    publisher.send("first").await.unwrap();
    wait_until(|| {
        publisher.try_send(vec![0; 100_000]).unwrap();
        publisher.counters().dropped_hwm > 0
    })
    .await;
    assert_eq!(
        publisher.peers().len(),
        1,
        "a slow subscriber stays connected"
    );
    peer.resume().await;
    peer.finish_job().await;
}

#[tokio::test]
async fn router_addresses_libzmq_dealers_by_routing_id() {
    let mut old = LibzmqPeer::start(Library::Wheel).await;
    let mut new = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let handover = options_with(|o| o.router_duplicate = DuplicatePolicy::Handover);
    let router = RouterSocket::with_options(&context, handover).unwrap();
    let endpoint = router.bind(ANY_PORT).unwrap();
    let location = ("connect", endpoint.as_str());
    let identity = json!({ "identity": "py", "options": { "RECONNECT_IVL": -1 } });
    let steps = json!([["send", ["old"]], ["nothing", 400]]);
    old.start_job(&scripted_job("DEALER", location, identity.clone(), steps))
        .await;
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["py", "old"]
    );
    let steps = json!([["send", ["new"]], ["get", ["for the new one"]]]);
    new.start_job(&scripted_job("DEALER", location, identity.clone(), steps))
        .await;
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["py", "new"]
    );
    let reply = Message::multipart(["py", "for the new one"]);
    router.send(reply).await.unwrap();
    new.finish_job().await;
    old.finish_job().await;

    // Messages for a peer that the ROUTER connected to stay queued while that peer restarts.
    let address = format!("tcp://{}", free_address());
    let mandatory = options_with(|o| o.router_mandatory = true);
    let router = RouterSocket::with_options(&context, mandatory).unwrap();
    router.connect(&address).unwrap();
    let location = ("bind", &address[..]);
    let steps = json!([["send", ["here"]]]);
    new.start_job(&scripted_job("DEALER", location, identity.clone(), steps))
        .await;
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["py", "here"]
    );
    new.finish_job().await;
    wait_until(|| router.peers().is_empty()).await;
    let queued = Message::multipart(["py", "waits"]);
    router.send(queued).await.unwrap();
    let steps = json!([["get", ["waits"]]]);
    new.start_job(&scripted_job("DEALER", location, identity, steps))
        .await;
    new.finish_job().await;
}

#[tokio::test]
async fn relaxed_requests_match_their_replies_with_libzmq() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let relaxed = options_with(|o| {
        o.req_relaxed = true;
        o.req_correlate = true;
    });
    let mut req = ReqSocket::with_options(&context, relaxed).unwrap();
    let echo = json!({ "type": "REP", "do": "echo", "bind": ANY_PORT, "count": 2 });
    req.connect(peer.start_job(&echo).await).unwrap();
    req.send("given up").await.unwrap();
    req.send("asked").await.unwrap();
    assert_eq!(with_timeout(req.recv()).await.unwrap().first(), "asked");
    peer.finish_job().await;

    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind(ANY_PORT).unwrap();
    let extra = json!({ "options": { "REQ_RELAXED": 1, "REQ_CORRELATE": 1 } });
    let steps = json!([
        ["send", ["given up"]],
        ["send", ["asked"]],
        ["get", ["asked"]]
    ]);
    let location = ("connect", endpoint.as_str());
    peer.start_job(&scripted_job("REQ", location, extra, steps))
        .await;
    let replying = async {
        loop {
            let request = rep.recv().await.unwrap();
            rep.send(request).await.unwrap();
        }
    };
    with_timeout(async {
        tokio::select! {
            _ = peer.finish_job() => {}
            () = replying => {}
        }
    })
    .await;
}

#[tokio::test]
async fn publisher_options_work_with_libzmq_subscribers() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let welcome = options_with(|o| o.xpub_welcome_msg = Some("W".into()));
    let xpub = XPubSocket::with_options(&context, welcome).unwrap();
    let endpoint = xpub.bind(ANY_PORT).unwrap();
    let extra = json!({ "subscribe": ["W", "A"] });
    let steps = json!([["get", ["W"]], ["get", ["A1"]]]);
    let location = ("connect", endpoint.as_str());
    peer.start_job(&scripted_job("SUB", location, extra, steps))
        .await;
    with_timeout(xpub.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    xpub.send("A1").await.unwrap();
    peer.finish_job().await;

    let inverted = options_with(|o| o.invert_matching = true);
    let publisher = PubSocket::with_options(&context, inverted).unwrap();
    let endpoint = publisher.bind(ANY_PORT).unwrap();
    let extra = json!({ "subscribe": ["A"], "options": { "INVERT_MATCHING": 1 } });
    let location = ("connect", endpoint.as_str());
    peer.start_job(&scripted_job(
        "SUB",
        location,
        extra,
        json!([["get", ["B1"]]]),
    ))
    .await;
    with_timeout(publisher.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    for topic in ["A1", "B1"] {
        publisher.send(topic).await.unwrap();
    }
    peer.finish_job().await;

    let manual = options_with(|o| o.xpub_manual = true);
    let mut xpub = XPubSocket::with_options(&context, manual).unwrap();
    let endpoint = xpub.bind(ANY_PORT).unwrap();
    let extra = json!({ "subscribe": ["A"] });
    let location = ("connect", endpoint.as_str());
    peer.start_job(&scripted_job(
        "SUB",
        location,
        extra,
        json!([["get", ["AB"]]]),
    ))
    .await;
    let event = with_timeout(xpub.recv()).await.unwrap();
    let XPubEvent::Subscribe { token, .. } = event else {
        panic!("{event:?}");
    };
    xpub.apply_event(token, "AB").unwrap();
    for topic in ["AC", "AB"] {
        xpub.send(topic).await.unwrap();
    }
    peer.finish_job().await;
}

#[tokio::test]
async fn proxy_forwards_between_libzmq_sockets() {
    let mut server = LibzmqPeer::start(Library::Wheel).await;
    let mut client = LibzmqPeer::start(Library::Wheel).await;
    let context = Context::new();
    let front = RouterSocket::new(&context).unwrap();
    let back = DealerSocket::new(&context).unwrap();
    let clients = front.bind(ANY_PORT).unwrap();
    let servers = back.bind(ANY_PORT).unwrap();
    let scenario = async {
        let echo = json!({ "type": "REP", "do": "echo", "connect": servers.as_str(), "count": 10 });
        server.start_job(&echo).await;
        let request_job = json!({
            "type": "REQ", "do": "ask", "connect": clients.as_str(), "count": 10, "size": 300,
        });
        client.start_job(&request_job).await;
        assert_eq!(client.finish_job().await, json!(10));
        assert_eq!(server.finish_job().await, json!(10));
    };
    tokio::select! {
        result = proxy(&front, &back, None) => panic!("{result:?}"),
        () = with_timeout(scenario) => {}
    }
}
