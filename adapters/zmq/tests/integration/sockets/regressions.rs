//! Regression tests for issues that were reported against other ZeroMQ libraries.

use std::time::Duration;

use tokio::time::sleep;
use weida_testkit::{SteppedClock, free_address, wait_until};
use weida_zmq::{
    Context, CurveAuth, DealerSocket, DuplicatePolicy, Error, EventKind, Message, PubSocket,
    PullSocket, PushSocket, RepSocket, ReqSocket, RouterSocket, Security, SocketOptions, SubSocket,
    XPubSocket, curve_keypair,
};

use crate::sockets::support::{GREETING, RawPeer, ready_command, wait_for_event, with_timeout};

fn heartbeat_options() -> SocketOptions {
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(100);
    options.heartbeat_timeout = Some(Duration::from_millis(700));
    options
}

/// zeromq/libzmq#2019: a client with a routing ID freezes, and its replacement takes over after a
/// heartbeat timeout.
#[tokio::test]
async fn restarted_client_replaces_a_frozen_one() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let router = RouterSocket::with_options(&context, heartbeat_options()).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let frozen =
        RawPeer::connect_with(endpoint.as_str(), "DEALER", b"\x08Identity\0\0\0\x03ann", 1).await;
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    router
        .send(Message::multipart(["ann", "for the frozen one"]))
        .await
        .unwrap();
    let mut options = SocketOptions::default();
    options.routing_id = Some("ann".into());
    let restarted = DealerSocket::with_options(&context, options).unwrap();
    restarted.connect(&endpoint).unwrap();
    restarted.send("back again").await.unwrap();
    let message = with_timeout(router.recv()).await.unwrap();
    assert_eq!(message.frames(), ["ann", "back again"]);
    router
        .send(Message::multipart(["ann", "welcome"]))
        .await
        .unwrap();
    assert_eq!(
        with_timeout(restarted.recv()).await.unwrap().first(),
        "welcome"
    );
    drop(frozen);
}

/// zeromq/libzmq#2709: a message that takes several heartbeat timeouts to arrive does not close the
/// connection.
#[tokio::test]
async fn a_slow_large_message_survives_heartbeats() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let pull = PullSocket::with_options(&context, heartbeat_options()).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    raw.send(b"\x02\x00\x00\x00\x00\x00\x00\x13\x88").await;
    for _ in 0..25 {
        raw.send(&[7; 200]).await;
        sleep(Duration::from_millis(10)).await;
        tokio::time::advance(Duration::from_millis(70)).await; // simulates a slow link
    }
    assert_eq!(with_timeout(pull.recv()).await.unwrap().size_bytes(), 5000);
}

/// zeromq/zmq.rs#151, #153: a failed peer does not cause send errors while another peer is
/// connected.
#[tokio::test]
async fn sending_continues_after_a_peer_fails() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind("tcp://127.0.0.1:*").unwrap();
    let broken = RawPeer::connect(endpoint.as_str(), "PULL").await;
    let pull = PullSocket::new(&context).unwrap();
    pull.connect(&endpoint).unwrap();
    with_timeout(push.wait_for_peers(2)).await.unwrap();
    broken.stream.set_zero_linger().unwrap();
    drop(broken);
    wait_until(|| push.peers().len() == 1).await;
    for number in 0..10 {
        push.send(number.to_string()).await.unwrap();
    }
    for number in 0..10 {
        assert_eq!(
            with_timeout(pull.recv()).await.unwrap().first(),
            number.to_string().as_bytes()
        );
    }
}

/// zeromq/zmq.rs#201, #209: every socket type reports which peer disconnected.
#[tokio::test]
async fn every_socket_type_reports_disconnects() {
    let context = Context::new();
    macro_rules! assert_reports_disconnect {
        ($($socket:ident of $peer:literal,)*) => {$(
            let socket = $socket::new(&context).unwrap();
            let mut monitor = socket.monitor(EventKind::DISCONNECTED);
            let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
            let raw = RawPeer::connect(endpoint.as_str(), $peer).await;
            with_timeout(socket.wait_for_peers(1)).await.unwrap();
            drop(raw);
            let disconnected = wait_for_event(&mut monitor, EventKind::DISCONNECTED).await;
            assert!(disconnected.peer.unwrap().remote_address.is_some(), "{}", $peer);
        )*};
    }
    assert_reports_disconnect! {
        PushSocket of "PULL",
        PullSocket of "PUSH",
        PubSocket of "SUB",
        SubSocket of "PUB",
        XPubSocket of "XSUB",
        ReqSocket of "REP",
        RepSocket of "REQ",
        DealerSocket of "ROUTER",
        RouterSocket of "DEALER",
    }
}

/// zeromq/zmq.rs#187: `recv_timeout` applies while the only peer is down, and the socket
/// reconnects.
#[tokio::test]
async fn receiving_survives_the_loss_of_the_only_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.recv_timeout = Some(Duration::from_millis(50));
    options.reconnect_ivl = Some(Duration::from_millis(10));
    let pull = PullSocket::with_options(&context, options).unwrap();
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind(format!("tcp://{}", free_address())).unwrap();
    pull.connect(&endpoint).unwrap();
    push.send("first").await.unwrap();
    wait_until(|| pull.try_recv().is_ok()).await;
    push.close_within(Duration::MAX).await;
    assert_eq!(with_timeout(pull.recv()).await, Err(Error::Again));
    let push = PushSocket::new(&context).unwrap();
    push.bind(&endpoint).unwrap();
    push.send("second").await.unwrap();
    wait_until(|| {
        pull.try_recv()
            .is_ok_and(|message| message.first() == "second")
    })
    .await;
}

#[tokio::test]
async fn duplicate_routing_id_gets_error_before_ready() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.router_duplicate = DuplicatePolicy::RejectNew;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let identity = b"\x08Identity\0\0\0\x03ann";
    let first = RawPeer::connect_with(endpoint.as_str(), "DEALER", identity, 1).await;
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    let mut second = RawPeer::connect_tcp(endpoint.as_str()).await;
    second
        .send(&[&GREETING[..], &ready_command("DEALER", identity)].concat())
        .await;
    let reply = second.read_to_end().await;
    assert_eq!(&reply[64..], b"\x04\x18\x05ERROR\x11routing id in use");
    assert_eq!(router.peers().len(), 1);
    drop(first);
}

/// zeromq/libzmq#3392: a TCP reset loses one contiguous range of messages and duplicates none.
#[tokio::test]
async fn connection_reset_leaves_one_gap_and_no_duplicates() {
    let context = Context::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    options.send_hwm = 0;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let accept = async || {
        let (stream, _) = with_timeout(listener.accept()).await.unwrap();
        let mut raw = RawPeer { stream };
        raw.send(&[&GREETING[..], &ready_command("PULL", b"")].concat())
            .await;
        raw.read_handshake().await;
        raw
    };
    let number = |(_, body): (u8, Vec<u8>)| u32::from_be_bytes(body[..4].try_into().unwrap());
    let total = 2000u32;
    for number in 0..total {
        let mut body = vec![0; 10_000];
        body[..4].copy_from_slice(&number.to_be_bytes());
        push.send(body).await.unwrap();
    }
    let mut raw = accept().await;
    for expected in 0..10 {
        assert_eq!(number(raw.read_frame().await), expected);
    }
    raw.stream.set_zero_linger().unwrap();
    drop(raw);
    let mut raw = accept().await;
    let first = number(raw.read_frame().await);
    assert!(first >= 10, "a message was duplicated");
    for expected in first + 1..total {
        assert_eq!(
            number(raw.read_frame().await),
            expected,
            "there is a second gap"
        );
    }
    let counters = push.counters();
    assert!(
        counters.lost_in_flight <= u64::from(first - 10),
        "{counters:?}"
    );
    assert_eq!(
        (counters.sent, counters.lost_on_disconnect),
        (u64::from(total), 0)
    );
}

/// zeromq/libzmq#4187: peers that send garbage and disconnect at random points do not affect
/// others. Runs 200 rounds, or one hour with `WEIDA_LONG`.
#[tokio::test]
async fn random_resets_do_not_affect_other_peers() {
    use rand::{RngExt as _, SeedableRng};

    let mut rng = rand::rngs::StdRng::seed_from_u64(29);
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let dealer = DealerSocket::new(&context).unwrap();
    dealer.connect(&endpoint).unwrap();
    let valid_input = [
        &GREETING[..],
        &ready_command("DEALER", b""),
        b"\x01\x01a\x00\x05hello\x04\x07\x04PING\x00\x01",
    ]
    .concat();
    let is_long_run = std::env::var_os("WEIDA_LONG").is_some();
    let start = tokio::time::Instant::now();
    let keep_running = |round: &u32| {
        if is_long_run {
            start.elapsed() < Duration::from_secs(3600)
        } else {
            *round < 200
        }
    };
    let mut rounds = 0;
    for round in (0..).take_while(keep_running) {
        if is_long_run {
            // The long run looks for rare races, so it leaves CPU time for other tests.
            sleep(Duration::from_millis(rng.random_range(0..20))).await;
        }
        let mut hostile_peer = RawPeer::connect_tcp(endpoint.as_str()).await;
        let mut bytes = valid_input[..rng.random_range(0..=valid_input.len())].to_vec();
        if let Some(last) = bytes.last_mut()
            && rng.random_bool(0.3)
        {
            *last = rng.random();
        }
        hostile_peer.send(&bytes).await;
        if rng.random_bool(0.5) {
            hostile_peer.stream.set_zero_linger().unwrap();
        }
        drop(hostile_peer);
        dealer.send(round.to_string()).await.unwrap();
        let request = with_timeout(async {
            loop {
                let request = router.recv().await.unwrap();
                if request.frames()[1] == round.to_string() {
                    return request;
                }
            }
        })
        .await;
        router.send(request).await.unwrap();
        assert_eq!(
            with_timeout(dealer.recv()).await.unwrap().first(),
            round.to_string().as_bytes()
        );
        rounds = round + 1;
    }
    println!("ran {rounds} rounds");
}

/// zeromq/zmq.rs#41, #116, #131, #293: PAIR, `inproc`, high-water marks, timeouts, linger and
/// disconnect work together.
#[tokio::test(start_paused = true)]
async fn inproc_pair_honors_hwm_timeouts_and_linger() {
    use weida_zmq::PairSocket;

    let context = Context::new();
    let mut options = SocketOptions::default();
    options.send_hwm = 1;
    options.recv_hwm = 1;
    options.send_timeout = Some(Duration::from_millis(10));
    options.recv_timeout = Some(Duration::from_millis(10));
    let a = PairSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = a.bind("inproc://all").unwrap();
    let b = PairSocket::with_options(&context, options).unwrap();
    b.connect(&endpoint).unwrap();
    assert_eq!(a.recv().await, Err(Error::Again));
    let mut sent = 0;
    while b.send(sent.to_string()).await.is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 2, "each socket queues one message");
    b.disconnect(&endpoint).unwrap();
    for number in 0..sent {
        assert_eq!(
            with_timeout(a.recv()).await.unwrap().first(),
            number.to_string().as_bytes()
        );
    }
    assert_eq!(b.close_within(Duration::from_secs(1)).await.discarded, 0);
}

/// zeromq/libzmq#1045, #4526: the size limit is exact on every transport.
#[tokio::test]
async fn size_limit_is_exact_on_every_transport() {
    let (server_secret, server) = curve_keypair();
    let (secret, _) = curve_keypair();
    let curve = (
        Security::CurveServer {
            secret: server_secret,
            auth: CurveAuth::Any,
        },
        Security::CurveClient { secret, server },
    );
    let clear = (Security::Null, Security::Null);
    for (endpoint, (server_security, client_security)) in [
        ("tcp://127.0.0.1:*", clear.clone()),
        ("ipc://*", clear.clone()),
        ("tcp://127.0.0.1:*", curve),
        ("inproc://limit", clear),
    ] {
        let context = Context::new();
        let mut options = SocketOptions::default();
        options.max_message_bytes = 1000;
        options.security = server_security;
        let pull = PullSocket::with_options(&context, options).unwrap();
        let mut monitor = pull.monitor(EventKind::PEER_VIOLATION);
        let bound = pull.bind(endpoint).unwrap();
        let mut options = SocketOptions::default();
        options.reconnect_ivl = Some(Duration::from_millis(5));
        options.security = client_security;
        let push = PushSocket::with_options(&context, options).unwrap();
        let mut disconnects = push.monitor(EventKind::DISCONNECTED);
        push.connect(&bound).unwrap();
        let halves = |size: usize| Message::multipart([vec![0; 500], vec![0; size - 500]]);
        push.send(halves(1000)).await.unwrap();
        assert_eq!(with_timeout(pull.recv()).await.unwrap().size_bytes(), 1000);
        let sent = push.send(halves(1001)).await;
        if endpoint.starts_with("inproc") {
            let too_large = Error::MessageTooLarge {
                got_bytes: 1001,
                max_bytes: 1000,
            };
            assert_eq!(sent, Err(too_large));
        } else {
            sent.unwrap();
            let violation = wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
            assert!(violation.detail.contains("too large"), "{endpoint}");
            wait_for_event(&mut disconnects, EventKind::DISCONNECTED).await;
        }
        push.send("next").await.unwrap();
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "next");
    }
}

/// A message that was queued before the peer connected and exceeds its limit closes the connection,
/// as on other transports.
#[tokio::test]
async fn oversized_queued_inproc_message_is_counted_as_lost() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://small").unwrap();
    for size in [10, 1001] {
        push.send(vec![0; size]).await.unwrap();
    }
    let mut options = SocketOptions::default();
    options.max_message_bytes = 1000;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::PEER_VIOLATION);
    pull.bind("inproc://small").unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().size_bytes(), 10);
    wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
    wait_until(|| push.counters().lost_in_flight == 1).await;
    push.send("next").await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "next");
}
