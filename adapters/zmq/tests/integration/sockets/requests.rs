//! Routing and queueing details of REQ, REP, DEALER, ROUTER, PAIR and PUSH sockets.

use std::time::Duration;

use bytes::Bytes;
use weida_testkit::{SteppedClock, TIMEOUT, wait_until};
use weida_zmq::{
    Context, DealerSocket, Error, Message, PairSocket, PushSocket, RepSocket, ReqSocket,
    RouterSocket,
};

use crate::sockets::support::{RawPeer, options_with, with_timeout};

/// The encoded READY property that announces the routing ID `ann`.
const ANN: &[u8] = b"\x08Identity\0\0\0\x03ann";

#[tokio::test]
async fn req_sends_round_robin_and_drops_unsolicited_replies() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let options = options_with(|o| {
        o.send_timeout = Some(Duration::from_millis(20));
        o.routing_id = Some("ann".into());
    });
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    assert_eq!(req.send("absent").await, Err(Error::Again));
    let routers: Vec<_> = (0..2)
        .map(|number| {
            let router = RouterSocket::new(&context).unwrap();
            router.bind(format!("inproc://req{number}")).unwrap();
            req.connect(format!("inproc://req{number}")).unwrap();
            router
        })
        .collect();
    with_timeout(req.wait_for_peers(2)).await.unwrap();
    for round in 0..6u64 {
        let text = round.to_string();
        req.send(text.clone()).await.unwrap();
        let target = &routers[usize::from(round % 2 != 0)];
        let other = &routers[usize::from(round % 2 == 0)];
        let request = with_timeout(target.recv()).await.unwrap();
        assert_eq!(request.frames(), ["ann", "", &text]);
        other
            .send(Message::multipart(["ann", "", "unasked"]))
            .await
            .unwrap();
        wait_until(|| req.counters().dropped_unwanted == round + 1).await;
        target.send(request).await.unwrap();
        assert_eq!(
            with_timeout(req.recv()).await.unwrap().first(),
            text.as_bytes()
        );
    }
}

/// The unread reply to an abandoned request must not keep the receive queue full.
#[tokio::test]
async fn relaxed_req_discards_the_unread_reply() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let options = options_with(|o| {
        o.req_relaxed = true;
        o.req_correlate = true;
        o.recv_hwm = 1;
    });
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    req.connect(&endpoint).unwrap();
    for text in ["given up", "taken"] {
        req.send(text).await.unwrap();
        assert_eq!(
            with_timeout(rep.recv()).await.unwrap().first(),
            text.as_bytes()
        );
        rep.send(text).await.unwrap();
        wait_until(|| req.peers()[0].recv_queue == 1).await;
    }
    assert_eq!(with_timeout(req.recv()).await.unwrap().first(), "taken");
}

#[tokio::test]
async fn rep_serves_clients_fairly() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("inproc://rep").unwrap();
    let mut clients = Vec::new();
    for number in 0..3 {
        let dealer = DealerSocket::new(&context).unwrap();
        dealer.connect(&endpoint).unwrap();
        for request in 0..2 {
            let text = format!("{number}{request}");
            dealer
                .send(Message::multipart(["hop".to_owned(), String::new(), text]))
                .await
                .unwrap();
        }
        clients.push(dealer);
    }
    wait_until(|| {
        rep.peers()
            .iter()
            .map(|peer| peer.recv_queue)
            .sum::<usize>()
            == 6
    })
    .await;
    let mut first = Vec::new();
    for round in 0..6 {
        let request = with_timeout(rep.recv()).await.unwrap();
        if round < 3 {
            first.push(request.first()[0]);
        }
        rep.send(request).await.unwrap();
    }
    first.sort_unstable();
    assert_eq!(
        first, b"012",
        "each client's first request is served before any second request"
    );
    for (number, dealer) in clients.iter().enumerate() {
        for request in 0..2 {
            let reply = with_timeout(dealer.recv()).await.unwrap();
            assert_eq!(reply.frames(), ["hop", "", &format!("{number}{request}")]);
        }
    }
}

macro_rules! assert_queue_dropped_on_disconnect {
    ($socket:ident, $peer:literal, $head:expr) => {
        let context = Context::new();
        let socket = $socket::new(&context).unwrap();
        let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
        let head: Vec<Bytes> = $head;
        let message = |body: Bytes| Message::multipart([head.clone(), vec![body]].concat());
        let stalled = RawPeer::connect_with(endpoint.as_str(), $peer, ANN, 1).await;
        with_timeout(socket.wait_for_peers(1)).await.unwrap();
        for _ in 0..24 {
            let sent = socket.send(message(vec![0; 1 << 20].into()));
            with_timeout(sent).await.unwrap();
        }
        drop(stalled);
        wait_until(|| socket.peers().is_empty()).await;
        assert!(socket.counters().lost_on_disconnect > 0);
        let mut next = RawPeer::connect_with(endpoint.as_str(), $peer, ANN, 1).await;
        with_timeout(socket.wait_for_peers(1)).await.unwrap();
        socket.send(message("next".into())).await.unwrap();
        assert_eq!(next.read_frame().await, (0, b"next".to_vec()));
    };
}

#[tokio::test]
async fn push_queue_is_dropped_on_disconnect() {
    assert_queue_dropped_on_disconnect!(PushSocket, "PULL", Vec::new());
}

#[tokio::test]
async fn dealer_queue_is_dropped_on_disconnect() {
    assert_queue_dropped_on_disconnect!(DealerSocket, "DEALER", Vec::new());
}

#[tokio::test]
async fn router_queue_is_dropped_on_disconnect() {
    assert_queue_dropped_on_disconnect!(RouterSocket, "DEALER", vec!["ann".into()]);
}

#[tokio::test]
async fn pair_over_every_transport() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://pair"] {
        let context = Context::new();
        let a = PairSocket::new(&context).unwrap();
        let endpoint = a.bind(transport).unwrap();
        let b = PairSocket::new(&context).unwrap();
        b.connect(&endpoint).unwrap();
        b.send(Message::multipart(["", "1"])).await.unwrap();
        let message = with_timeout(a.recv()).await.unwrap();
        assert_eq!(message.frames(), ["", "1"], "{transport}");
        a.send(message).await.unwrap();
        assert_eq!(with_timeout(b.recv()).await.unwrap().frames().len(), 2);
    }
}

#[tokio::test]
async fn req_correlate_drops_other_request_ids() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("inproc://correlate").unwrap();
    let mut req =
        ReqSocket::with_options(&context, options_with(|o| o.req_correlate = true)).unwrap();
    req.connect(&endpoint).unwrap();
    req.send("q").await.unwrap();
    let request = with_timeout(router.recv()).await.unwrap();
    let [id, number, delimiter, body] = request.frames() else {
        panic!("{request:?}");
    };
    assert_eq!(
        (number.len(), &delimiter[..], &body[..]),
        (4, &b""[..], &b"q"[..])
    );
    let reply = |number: &Bytes, text: &'static str| {
        Message::multipart([id.clone(), number.clone(), Bytes::new(), text.into()])
    };
    router
        .send(reply(&Bytes::from_static(b"\xff\xff\xff\xff"), "wrong"))
        .await
        .unwrap();
    router.send(reply(number, "right")).await.unwrap();
    assert_eq!(with_timeout(req.recv()).await.unwrap().first(), "right");
    assert_eq!(req.counters().dropped_unwanted, 1);
}

#[tokio::test]
async fn router_mandatory_hwm_waits_for_a_full_peer() {
    let context = Context::new();
    let options = options_with(|o| {
        o.router_mandatory = true;
        o.send_hwm = 2;
    });
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect_with(endpoint.as_str(), "DEALER", ANN, 1).await;
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    let big = Message::multipart([Bytes::from_static(b"ann"), vec![0; 1 << 20].into()]);
    let mut failures = 0;
    with_timeout(async {
        // After 100 consecutive failures, the kernel buffers are full too.
        while failures < 100 {
            match router.try_send(big.clone()) {
                Ok(()) => failures = 0,
                Err(error) => {
                    assert_eq!(error.reason, Error::Again);
                    failures += 1;
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await; // lets the driver write
        }
    })
    .await;
    let reading = async {
        loop {
            raw.read_frame().await;
        }
    };
    tokio::select! {
        sent = with_timeout(router.send(big)) => sent.unwrap(),
        never = reading => never,
    }
    assert_eq!(router.counters().dropped_hwm, 0);
}

#[tokio::test]
async fn probe_router_sends_an_empty_message() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let options = options_with(|o| {
        o.probe_router = true;
        o.routing_id = Some("ann".into());
    });
    let dealer = DealerSocket::with_options(&context, options).unwrap();
    dealer.connect(&endpoint).unwrap();
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["ann", ""]
    );
    router
        .send(Message::multipart(["ann", "known"]))
        .await
        .unwrap();
    assert_eq!(with_timeout(dealer.recv()).await.unwrap().first(), "known");
}

#[tokio::test]
async fn connect_as_assigns_the_routing_id() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let dealer = DealerSocket::new(&context).unwrap();
    let endpoint = dealer.bind("tcp://127.0.0.1:*").unwrap();
    router.connect_as(&endpoint, "server").unwrap();
    let duplicate = router.connect_as(&endpoint, "server");
    assert!(matches!(
        duplicate,
        Err(Error::InvalidOption {
            option: "connect_routing_id",
            ..
        })
    ));
    // The routing ID is usable before the connection is established.
    router
        .send(Message::multipart(["server", "hello"]))
        .await
        .unwrap();
    let message = with_timeout(dealer.recv()).await.unwrap();
    assert_eq!(message.first(), "hello");
    dealer.send(message).await.unwrap();
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["server", "hello"]
    );
}

/// Regression test for zeromq/libzmq#566.
#[tokio::test]
async fn routing_id_can_be_reused_sequentially() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    for round in 0..100 {
        let options = options_with(|o| o.routing_id = Some("ann".into()));
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        dealer.send(round.to_string()).await.unwrap();
        let request = with_timeout(router.recv()).await.unwrap();
        assert_eq!(request.frames(), ["ann", &round.to_string()]);
        router.send(request).await.unwrap();
        assert_eq!(
            with_timeout(dealer.recv()).await.unwrap().first(),
            round.to_string().as_bytes()
        );
        dealer.close_within(TIMEOUT).await;
    }
}

/// Senders write requests and replies directly while drivers write heartbeats. The two must not
/// interleave.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn heartbeats_do_not_corrupt_direct_writes() {
    let context = Context::new();
    let options = options_with(|o| {
        o.heartbeat_ivl = Duration::from_millis(1);
        o.heartbeat_timeout = Some(TIMEOUT);
    });
    let mut rep = RepSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    req.connect(&endpoint).unwrap();
    let requesting = async {
        for number in 0..1000usize {
            let size = [1, 300, 9000, 16_000, 40_000][number % 5];
            let request = vec![u8::try_from(number % 251).unwrap(); size];
            with_timeout(req.send(request.clone())).await.unwrap();
            let reply = with_timeout(req.recv()).await.unwrap();
            assert_eq!(reply.first(), &request[..]);
        }
    };
    let replying = async {
        loop {
            let request = rep.recv().await.unwrap();
            rep.send(request).await.unwrap();
        }
    };
    tokio::select! {
        () = requesting => {}
        () = replying => {}
    }
    assert_eq!(req.counters().sent, 1000);
}
