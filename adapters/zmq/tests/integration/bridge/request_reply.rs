//! ROUTER sources and DEALER sinks, which carry requests and replies.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_engine::adapter::ComponentContext;
use weida_engine::engine::RouteSettings;
use weida_engine::{MemoryRouteTable, Outcome, Pattern, Refusal, Reply, RequestFailure};
use weida_testkit::{SteppedClock, TIMEOUT, wait_for};
use weida_zmq::bridge::config::OnError;
use weida_zmq::bridge::metrics::RejectReason;
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{
    Context, DealerSocket, Message, RepSocket, ReqSocket, RouterSocket, SocketOptions,
};

use crate::bridge::pub_sink::ReloadedRouteTable;
use crate::bridge::support::{
    TestAdapter, TestConfig, envelope, sink_listener, source_listener, with_timeout,
};
use crate::sockets::support::RawPeer;

fn reply_outcome(payload: &'static str) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        payload: payload.into(),
        ..Reply::default()
    }))
}

fn router() -> TestConfig {
    source_listener(
        SocketPattern::Router,
        "ask",
        Pattern::Request,
        FrameLayout::Single,
    )
}

fn dealer() -> TestConfig {
    sink_listener(
        SocketPattern::Dealer,
        "serve",
        Pattern::Reply,
        FrameLayout::Single,
    )
}

#[tokio::test]
async fn reply_envelope_is_preserved() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", reply_outcome("done"));
    let adapter = TestAdapter::start(router(), &route_table).await;
    let req = &mut ReqSocket::new(&Context::new()).unwrap();
    req.connect(&adapter.endpoint).unwrap();
    req.send("question").await.unwrap();
    assert_eq!(with_timeout(req.recv()).await.unwrap().first(), "done");
    assert_eq!(with_timeout(probe.next()).await.payload, "question");

    let dealer = DealerSocket::new(&Context::new()).unwrap();
    dealer.connect(&adapter.endpoint).unwrap();
    for envelope in [&[&b"a"[..], b"\0\xff"][..], &[], &[b"only one"]] {
        let frames = envelope.iter().copied().chain([&b""[..], b"q"]);
        dealer
            .send(Message::multipart(frames.map(<[u8]>::to_vec)))
            .await
            .unwrap();
        let response = with_timeout(dealer.recv()).await.unwrap();
        let expected: Vec<&[u8]> = envelope
            .iter()
            .copied()
            .chain([&b""[..], b"done"])
            .collect();
        assert_eq!(response.frames(), expected);
    }
    dealer.send("no delimiter").await.unwrap();
    assert_eq!(
        with_timeout(dealer.recv()).await.unwrap().frames(),
        ["done"]
    );
}

/// ZeroMQ has no error replies, so `on_error` selects between no reply and `ERR` frames.
#[tokio::test]
async fn failed_request_gets_no_reply_or_error_frames() {
    for on_error in [OnError::Silent, OnError::Frames] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("ask", reply_outcome("late"));
        let mut config = router();
        config.routes.sources[0].on_error = on_error;
        let adapter = TestAdapter::start(config, &route_table).await;
        let dealer = DealerSocket::new(&Context::new()).unwrap();
        dealer.connect(&adapter.endpoint).unwrap();
        probe
            .then(Outcome::Refused(Refusal::UnknownEndpoint))
            .then(Outcome::Indeterminate)
            .then(Outcome::Unavailable);
        for code in ["unknown-endpoint", "indeterminate", "no-reply"] {
            dealer.send(Message::multipart(["", "q"])).await.unwrap();
            if on_error == OnError::Frames {
                let response = with_timeout(dealer.recv()).await.unwrap();
                let frames = response.frames();
                assert_eq!(
                    (frames.len(), &frames[1][..], &frames[2][..]),
                    (4, &b"ERR"[..], code.as_bytes())
                );
            }
        }
        let unanswered = if on_error == OnError::Silent { 3 } else { 0 };
        wait_for("counted", || adapter.metrics.unanswered.get() == unanswered).await;
        wait_for("nothing is pending", || adapter.metrics.pending.get() == 0).await;
        dealer.send(Message::multipart(["", "q"])).await.unwrap();
        assert_eq!(
            with_timeout(dealer.recv()).await.unwrap().frames()[1],
            "late"
        );
    }
}

#[tokio::test]
async fn reused_routing_id_does_not_receive_earlier_replies() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", reply_outcome("secret"));
    let adapter = TestAdapter::start(router(), &route_table).await;
    let dealer_with_id = || {
        let mut options = SocketOptions::default();
        options.routing_id = Some("victim".into());
        options.reconnect_ivl = Some(Duration::from_millis(20));
        DealerSocket::with_options(&Context::new(), options).unwrap()
    };
    let victim = dealer_with_id();
    victim.connect(&adapter.endpoint).unwrap();
    probe.hold();
    victim
        .send(Message::multipart(["", "first"]))
        .await
        .unwrap();
    wait_for("the request is pending", || probe.held() == 1).await;
    // While the victim is connected, every attempt of the impostor is rejected.
    let impostor = dealer_with_id();
    impostor.connect(&adapter.endpoint).unwrap();
    wait_for("the impostor is rejected", || {
        adapter.metrics.duplicate_ids.get() >= 2
    })
    .await;
    assert_eq!(adapter.metrics.peers.get(), 1);
    probe.release(1);
    assert_eq!(
        with_timeout(victim.recv()).await.unwrap().frames()[1],
        "secret"
    );
    // The victim disconnects with a pending request, and the impostor takes its routing ID.
    victim
        .send(Message::multipart(["", "second"]))
        .await
        .unwrap();
    wait_for("the request is pending", || probe.held() == 1).await;
    drop(victim);
    with_timeout(impostor.wait_for_peers(1)).await.unwrap();
    wait_for("the request is cancelled", || {
        adapter.metrics.unanswered.get() == 1
    })
    .await;
    probe.release_all();
    impostor
        .send(Message::multipart(["", "mine"]))
        .await
        .unwrap();
    let response = with_timeout(impostor.recv()).await.unwrap();
    assert_eq!(
        response.frames()[1],
        "secret",
        "the reply to its own request"
    );
    assert!(impostor.try_recv().is_err());
}

#[tokio::test]
async fn pipelining_req_is_disconnected() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", reply_outcome("x"));
    let adapter = TestAdapter::start(router(), &route_table).await;
    probe.hold();
    let mut raw = RawPeer::connect(&adapter.endpoint, "REQ").await;
    raw.send(b"\x01\x00\x00\x01a").await;
    wait_for("the request is pending", || probe.held() == 1).await;
    raw.send(b"\x01\x00\x00\x01b").await;
    assert_eq!(
        raw.read_to_end().await,
        b"\x04\x1c\x05ERROR\x15one request at a time"
    );
    assert_eq!(
        adapter
            .metrics
            .refused_peers(RejectReason::OneAtATime)
            .get(),
        1
    );
}

#[tokio::test]
async fn pending_limit_pauses_only_the_affected_peer() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", reply_outcome("x"));
    let mut config = router();
    config.routes.sources[0].max_pending_per_peer = 4;
    let adapter = TestAdapter::start(config, &route_table).await;
    probe.hold();
    let greedy = DealerSocket::new(&Context::new()).unwrap();
    greedy.connect(&adapter.endpoint).unwrap();
    for _ in 0..20 {
        greedy.send(Message::multipart(["", "q"])).await.unwrap();
    }
    wait_for("the per-peer limit is reached", || probe.held() == 4).await;
    let other = DealerSocket::new(&Context::new()).unwrap();
    other.connect(&adapter.endpoint).unwrap();
    other.send(Message::multipart(["", "q"])).await.unwrap();
    wait_for("the other peer is served", || probe.held() == 5).await;
    assert_eq!(adapter.metrics.pending.get(), 5);
    probe.release_all();
    with_timeout(other.recv()).await.unwrap();
    for _ in 0..20 {
        with_timeout(greedy.recv()).await.unwrap();
    }
}

#[tokio::test]
async fn out_of_order_replies_are_matched_to_requests() {
    let route_table = MemoryRouteTable::new();
    let requester = route_table.add_egress("serve", 16);
    let adapter = TestAdapter::start(dealer(), &route_table).await;
    let router = RouterSocket::new(&Context::new()).unwrap();
    router.connect(&adapter.endpoint).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let send_request = |text: &str| {
        let request = envelope("", text.as_bytes());
        requester.request(request, deadline)
    };
    let first = send_request("1");
    let second = send_request("2");
    let one = with_timeout(router.recv()).await.unwrap().into_frames();
    let two = with_timeout(router.recv()).await.unwrap().into_frames();
    assert_eq!(
        (one.len(), one[1].len(), &one[2][..], &one[3][..]),
        (4, 8, &b""[..], &b"1"[..])
    );
    for mut frames in [two, one] {
        let body = [b"re ", &frames[3][..]].concat();
        frames[3] = body.into();
        router
            .send(Message::multipart(frames.clone()))
            .await
            .unwrap();
        // A duplicate reply matches no pending request.
        router.send(Message::multipart(frames)).await.unwrap();
    }
    for (outcome, expected) in [(second, "re 2"), (first, "re 1")] {
        let Outcome::Reply(reply) = with_timeout(outcome).await else {
            panic!("expected a reply");
        };
        assert_eq!(reply.payload, expected);
    }
    wait_for("counted", || adapter.metrics.late_reply.get() == 2).await;

    let mut rep = RepSocket::new(&Context::new()).unwrap();
    drop(router);
    wait_for("the worker has disconnected", || {
        adapter.metrics.peers.get() == 0
    })
    .await;
    rep.connect(&adapter.endpoint).unwrap();
    let outcome = send_request("3");
    assert_eq!(with_timeout(rep.recv()).await.unwrap().frames(), ["3"]);
    rep.send("re 3").await.unwrap();
    assert!(
        matches!(with_timeout(outcome).await, Outcome::Reply(reply) if reply.payload == "re 3")
    );
}

#[tokio::test]
async fn late_reply_is_dropped_and_counted() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let requester = route_table.add_egress("serve", 16);
    let mut config = dealer();
    config.socket.pattern = SocketPattern::Req;
    let adapter = TestAdapter::start(config, &route_table).await;
    let mut rep = RepSocket::new(&Context::new()).unwrap();
    rep.connect(&adapter.endpoint).unwrap();
    wait_for("connected", || adapter.metrics.peers.get() == 1).await;
    let deadline = Instant::now() + Duration::from_secs(1);
    let first = requester.request(envelope("", b"1"), deadline);
    let later = Instant::now() + TIMEOUT;
    let second = requester.request(envelope("", b"2"), later);
    assert_eq!(with_timeout(rep.recv()).await.unwrap().first(), "1");
    // A REQ socket sends the second request only after the first has ended.
    assert_eq!(with_timeout(first).await, Outcome::Indeterminate);
    rep.send("late").await.unwrap();
    assert_eq!(with_timeout(rep.recv()).await.unwrap().first(), "2");
    rep.send("in time").await.unwrap();
    assert!(
        matches!(with_timeout(second).await, Outcome::Reply(reply) if reply.payload == "in time")
    );
    assert_eq!(adapter.metrics.late_reply.get(), 1);
}

#[tokio::test]
async fn request_without_workers_times_out() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let requester = route_table.add_egress("serve", 16);
    let _adapter = TestAdapter::start(dealer(), &route_table).await;
    let deadline = Instant::now() + Duration::from_millis(200);
    let outcome = requester.request(envelope("", b"1"), deadline);
    assert_eq!(
        RequestFailure::of(&with_timeout(outcome).await),
        RequestFailure::NoReply
    );
}

#[tokio::test]
async fn shutdown_waits_for_pending_replies() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", reply_outcome("x"));
    let adapter = TestAdapter::start(router(), &route_table).await;
    let endpoint = adapter.endpoint.clone();
    probe.hold();
    let dealer = DealerSocket::new(&Context::new()).unwrap();
    dealer.connect(&endpoint).unwrap();
    dealer.send(Message::multipart(["", "q"])).await.unwrap();
    wait_for("the request is pending", || probe.held() == 1).await;
    let mut stopping = JoinSet::new();
    stopping.spawn(adapter.stop());
    wait_for("the listener is closed", || {
        std::net::TcpStream::connect(&endpoint[6..]).is_err()
    })
    .await;
    probe.release_all();
    assert_eq!(with_timeout(dealer.recv()).await.unwrap().frames()[1], "x");
    with_timeout(stopping.join_next()).await.unwrap().unwrap();
    assert!(
        timeout(Duration::from_millis(1), dealer.recv())
            .await
            .is_err()
    );
}

/// With one pending request at most, the socket does not take the new handles meanwhile.
#[tokio::test]
async fn open_request_survives_several_reloads() {
    let _clock = SteppedClock::start();
    for max_pending in [1, 16] {
        let route_table = MemoryRouteTable::new();
        let requester = route_table.add_egress("serve", 16);
        let mut config = dealer();
        config.routes.sinks[0].max_pending = max_pending;
        let routes = config.routes.clone();
        let adapter = TestAdapter::start(config, &route_table).await;
        let worker = RouterSocket::new(&Context::new()).unwrap();
        worker.connect(&adapter.endpoint).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let outcome = requester.request(envelope("", b"1"), deadline);
        let request = with_timeout(worker.recv()).await.unwrap();
        for _ in 0..4 {
            let ends = requester.route().prepare(RouteSettings {
                pass_through: true,
                ..RouteSettings::default()
            });
            let cx = ComponentContext::new(std::sync::Arc::new(ReloadedRouteTable(ends.clone())));
            let mut reload = adapter.socket.reattach(&routes, cx).unwrap().unwrap();
            reload.before_routes().await;
            ends.activate();
            reload.commit().await;
            tokio::task::yield_now().await;
        }
        worker.send(request).await.unwrap();
        let outcome = with_timeout(outcome).await;
        assert!(
            matches!(outcome, Outcome::Reply(_)),
            "{max_pending}: {outcome:?}"
        );
    }
}
