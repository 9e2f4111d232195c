//! ROUTER and DEALER: requests in both directions. [zmq 17.2 B5, B6]

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_bridge::{DropCause, MemoryFabric, NoAnswer, Outcome, Pattern, Refusal, Reply};
use weida_zmq::bridge::config::OnError;
use weida_zmq::bridge::metrics::Reason;
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{
    Context, DealerSocket, Message, RepSocket, ReqSocket, RouterSocket, SocketOptions,
};

use crate::raw::Raw;
use crate::world::{Config, World, egress, envelope, eventually, ingress, listener, soon};

fn reply(payload: &'static str) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        payload: payload.into(),
        ..Reply::default()
    }))
}

fn router() -> Config {
    let mut config = listener(SocketPattern::Router);
    config
        .routes
        .sources
        .push(ingress("ask", Pattern::Request, FrameLayout::Single));
    config
}

fn dealer() -> Config {
    let mut config = listener(SocketPattern::Dealer);
    config
        .routes
        .sinks
        .push(egress("serve", Pattern::Reply, FrameLayout::Single));
    config
}

/// The way back returns octet for octet, whatever order the answers come in.
#[tokio::test]
async fn zmq_17_2_b5_the_way_back_is_restored() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", reply("done"));
    let world = World::start(router(), &fabric).await;
    let req = &mut ReqSocket::new(&Context::new()).unwrap();
    req.connect(&world.endpoint).unwrap();
    req.send("question").await.unwrap();
    assert_eq!(soon(req.recv()).await.unwrap().first(), "done");
    assert_eq!(soon(probe.next()).await.payload, "question");

    let dealer = DealerSocket::new(&Context::new()).unwrap();
    dealer.connect(&world.endpoint).unwrap();
    for way in [&[&b"a"[..], b"\0\xff"][..], &[], &[b"only one"]] {
        let whole = way.iter().copied().chain([&b""[..], b"q"]);
        dealer
            .send(Message::multipart(whole.map(<[u8]>::to_vec)))
            .await
            .unwrap();
        let answer = soon(dealer.recv()).await.unwrap();
        let wanted: Vec<&[u8]> = way.iter().copied().chain([&b""[..], b"done"]).collect();
        assert_eq!(answer.frames(), wanted);
    }
}

/// Nothing in ZeroMQ says that there is no answer: silence is counted, or frames say it when the route wants that.
#[tokio::test]
async fn zmq_17_3_l9_no_answer_is_silence_or_frames() {
    for on_error in [OnError::Silent, OnError::Frames] {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("ask", reply("late"));
        let mut config = router();
        config.routes.sources[0].on_error = on_error;
        let world = World::start(config, &fabric).await;
        let dealer = DealerSocket::new(&Context::new()).unwrap();
        dealer.connect(&world.endpoint).unwrap();
        probe
            .then(Outcome::Refused(Refusal::UnknownEndpoint))
            .then(Outcome::Indeterminate)
            .then(Outcome::Unavailable);
        for code in ["unknown-endpoint", "indeterminate", "no-reply"] {
            dealer.send(Message::multipart(["", "q"])).await.unwrap();
            if on_error == OnError::Frames {
                let answer = soon(dealer.recv()).await.unwrap();
                let frames = answer.frames();
                assert_eq!(
                    (frames.len(), &frames[1][..], &frames[2][..]),
                    (4, &b"ERR"[..], code.as_bytes())
                );
            }
        }
        let unanswered = if on_error == OnError::Silent { 3 } else { 0 };
        eventually("counted", || world.metrics.unanswered.get() == unanswered).await;
        eventually("nothing is pending", || world.metrics.pending.get() == 0).await;
        dealer.send(Message::multipart(["", "q"])).await.unwrap();
        assert_eq!(soon(dealer.recv()).await.unwrap().frames()[1], "late");
    }
}

/// Whoever takes a routing id over gets none of the answers to requests of the one before, and none meanwhile.
#[tokio::test]
async fn zmq_8_6_s8_34_a_rogue_with_the_same_id_gets_nothing() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", reply("secret"));
    let world = World::start(router(), &fabric).await;
    let named = || {
        let mut options = SocketOptions::default();
        options.routing_id = Some("victim".into());
        options.reconnect_ivl = Some(Duration::from_millis(20));
        DealerSocket::with_options(&Context::new(), options).unwrap()
    };
    let victim = named();
    victim.connect(&world.endpoint).unwrap();
    probe.hold();
    victim
        .send(Message::multipart(["", "first"]))
        .await
        .unwrap();
    eventually("asked", || probe.held() == 1).await;
    // While the victim is there, the rogue is kept out, and says so in vain again and again.
    let rogue = named();
    rogue.connect(&world.endpoint).unwrap();
    eventually("the impostor is rejected", || {
        world.metrics.duplicate_ids.get() >= 2
    })
    .await;
    assert_eq!(world.metrics.peers.get(), 1);
    probe.release(1);
    assert_eq!(soon(victim.recv()).await.unwrap().frames()[1], "secret");
    // The victim leaves with a question open; the rogue takes its place and id.
    victim
        .send(Message::multipart(["", "second"]))
        .await
        .unwrap();
    eventually("asked", || probe.held() == 1).await;
    drop(victim);
    soon(rogue.wait_for_peers(1)).await.unwrap();
    eventually("the request is cancelled", || {
        world.metrics.unanswered.get() == 1
    })
    .await;
    probe.release_all();
    rogue.send(Message::multipart(["", "mine"])).await.unwrap();
    let answer = soon(rogue.recv()).await.unwrap();
    assert_eq!(answer.frames()[1], "secret", "the reply to its own request");
    assert!(rogue.try_recv().is_err());
}

/// A REQ has one question at a time: one that asks again before the answer is told so and closed.
#[tokio::test]
async fn zmq_17_4_b5_a_req_that_asks_twice_is_closed() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", reply("x"));
    let world = World::start(router(), &fabric).await;
    probe.hold();
    let mut raw = Raw::connect(&world.endpoint, "REQ").await;
    raw.send(b"\x01\x00\x00\x01a").await;
    eventually("asked", || probe.held() == 1).await;
    raw.send(b"\x01\x00\x00\x01b").await;
    assert_eq!(
        raw.rest().await,
        b"\x04\x1c\x05ERROR\x15one request at a time"
    );
    assert_eq!(world.metrics.refused_peers(Reason::OneAtATime).get(), 1);
    // A request without the empty frame is dropped, and the peer may go on; 17 frames of way back are too many.
    let mut raw = Raw::connect(&world.endpoint, "DEALER").await;
    raw.send(b"\x00\x01a").await;
    let lost = || fabric.counters("ask").dropped.of(DropCause::BadPayload);
    eventually("counted", || lost() == 2).await;
    raw.send(&[&b"\x01\x01w".repeat(17)[..], b"\x01\x00\x00\x01a"].concat())
        .await;
    let said = raw.rest().await;
    assert!(said.ends_with(b"bad envelope"), "{}", said.escape_ascii());
}

/// A DEALER with as many questions as it may have is not read until some are answered; others go on meanwhile.
#[tokio::test]
async fn zmq_17_4_b5_a_greedy_dealer_waits_and_others_do_not() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", reply("x"));
    let mut config = router();
    config.routes.sources[0].max_pending_per_peer = 4;
    let world = World::start(config, &fabric).await;
    probe.hold();
    let greedy = DealerSocket::new(&Context::new()).unwrap();
    greedy.connect(&world.endpoint).unwrap();
    for _ in 0..20 {
        greedy.send(Message::multipart(["", "q"])).await.unwrap();
    }
    eventually("the per-peer limit is reached", || probe.held() == 4).await;
    let modest = DealerSocket::new(&Context::new()).unwrap();
    modest.connect(&world.endpoint).unwrap();
    modest.send(Message::multipart(["", "q"])).await.unwrap();
    eventually("the other peer is served", || probe.held() == 5).await;
    assert_eq!(world.metrics.pending.get(), 5);
    probe.release_all();
    soon(modest.recv()).await.unwrap();
    for _ in 0..20 {
        soon(greedy.recv()).await.unwrap();
    }
}

/// Many at once over one DEALER, each answered to whoever asked, though the worker answers in its own order.
#[tokio::test]
async fn zmq_17_2_b6_answers_find_their_questions() {
    let fabric = MemoryFabric::new();
    let asking = fabric.add_egress("serve", 16);
    let world = World::start(dealer(), &fabric).await;
    let router = RouterSocket::new(&Context::new()).unwrap();
    router.connect(&world.endpoint).unwrap();
    let deadline = Instant::now() + Duration::from_secs(10);
    let ask = |text: &str| {
        let question = envelope("", text.as_bytes());
        asking.request(question, deadline)
    };
    let (first, second) = (ask("1"), ask("2"));
    let one = soon(router.recv()).await.unwrap().into_frames();
    let two = soon(router.recv()).await.unwrap().into_frames();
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
        // Said again it belongs to nobody.
        router.send(Message::multipart(frames)).await.unwrap();
    }
    for (settled, wanted) in [(second, "re 2"), (first, "re 1")] {
        let Outcome::Reply(reply) = soon(settled).await else {
            panic!("expected a reply");
        };
        assert_eq!(reply.payload, wanted);
    }
    eventually("counted", || world.metrics.late_reply.get() == 2).await;

    let mut rep = RepSocket::new(&Context::new()).unwrap();
    drop(router);
    eventually("left", || world.metrics.peers.get() == 0).await;
    rep.connect(&world.endpoint).unwrap();
    let asked = ask("3");
    assert_eq!(soon(rep.recv()).await.unwrap().frames(), ["3"]);
    rep.send("re 3").await.unwrap();
    assert!(matches!(soon(asked).await, Outcome::Reply(reply) if reply.payload == "re 3"));
}

/// A worker that never answers costs its request the timeout, and the answer that comes after it is counted and dropped.
#[tokio::test]
async fn zmq_17_3_l11_a_late_answer_is_dropped_and_counted() {
    let fabric = MemoryFabric::new();
    let asking = fabric.add_egress("serve", 16);
    let mut config = dealer();
    config.socket.pattern = SocketPattern::Req;
    let world = World::start(config, &fabric).await;
    let mut rep = RepSocket::new(&Context::new()).unwrap();
    rep.connect(&world.endpoint).unwrap();
    let soonish = Instant::now() + Duration::from_millis(200);
    let first = asking.request(envelope("", b"1"), soonish);
    let later = Instant::now() + Duration::from_secs(10);
    let second = asking.request(envelope("", b"2"), later);
    assert_eq!(soon(rep.recv()).await.unwrap().first(), "1");
    // In lock step the second question waits for the end of the first.
    assert_eq!(soon(first).await, Outcome::Indeterminate);
    rep.send("late").await.unwrap();
    assert_eq!(soon(rep.recv()).await.unwrap().first(), "2");
    rep.send("in time").await.unwrap();
    assert!(matches!(soon(second).await, Outcome::Reply(reply) if reply.payload == "in time"));
    assert_eq!(world.metrics.late_reply.get(), 1);
}

/// Nobody there: the request waits for a worker until its time is over, and is known not to have been acted on.
#[tokio::test]
async fn zmq_17_4_b6_without_workers_a_request_ends_at_its_timeout() {
    let fabric = MemoryFabric::new();
    let asking = fabric.add_egress("serve", 16);
    let _world = World::start(dealer(), &fabric).await;
    let soonish = Instant::now() + Duration::from_millis(200);
    let asked = asking.request(envelope("", b"1"), soonish);
    assert_eq!(NoAnswer::of(&soon(asked).await), NoAnswer::NoReply);
}

/// A stop answers who has asked, and takes no further question.
#[tokio::test]
async fn zmq_17_3_l12_a_stop_waits_for_answers() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", reply("x"));
    let world = World::start(router(), &fabric).await;
    let endpoint = world.endpoint.clone();
    probe.hold();
    let dealer = DealerSocket::new(&Context::new()).unwrap();
    dealer.connect(&endpoint).unwrap();
    dealer.send(Message::multipart(["", "q"])).await.unwrap();
    eventually("asked", || probe.held() == 1).await;
    let mut stopping = JoinSet::new();
    stopping.spawn(world.stop());
    eventually("the listener is closed", || {
        std::net::TcpStream::connect(&endpoint[6..]).is_err()
    })
    .await;
    probe.release_all();
    assert_eq!(soon(dealer.recv()).await.unwrap().frames()[1], "x");
    soon(stopping.join_next()).await.unwrap().unwrap();
    assert!(
        timeout(Duration::from_millis(1), dealer.recv())
            .await
            .is_err()
    );
}
