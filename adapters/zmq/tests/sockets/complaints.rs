//! More of what users of other libraries complained about, one test each. [zmq 19]

use std::time::Duration;

use tokio::time::sleep;
use weida_testkit::free_address;
use weida_zmq::{
    Context, CurveAuth, DealerSocket, DuplicatePolicy, Error, EventKind, Message, PubSocket,
    PullSocket, PushSocket, RepSocket, ReqSocket, RouterSocket, Security, SocketOptions, SubSocket,
    XPubSocket, curve_keypair,
};

use crate::support::{GREETING, Raw, event, eventually, ready, soon};

fn heartbeats() -> SocketOptions {
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(100);
    options.heartbeat_timeout = Some(Duration::from_millis(100));
    options
}

/// libzmq#2019: a named client freezes, its restart is served within heartbeat and back-off.
#[tokio::test]
async fn zmq_19_4_the_restart_of_a_frozen_client_is_served() {
    let context = Context::new();
    let router = RouterSocket::with_options(&context, heartbeats()).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let frozen =
        Raw::connect_with(endpoint.as_str(), "DEALER", b"\x08Identity\0\0\0\x03ann", 1).await;
    soon(router.wait_for_peers(1)).await.unwrap();
    router
        .send(Message::multipart(["ann", "for the frozen one"]))
        .await
        .unwrap();
    let mut options = SocketOptions::default();
    options.routing_id = Some("ann".into());
    let restarted = DealerSocket::with_options(&context, options).unwrap();
    restarted.connect(&endpoint).unwrap();
    restarted.send("back again").await.unwrap();
    let message = soon(router.recv()).await.unwrap();
    assert_eq!(message.frames(), ["ann", "back again"]);
    router
        .send(Message::multipart(["ann", "welcome"]))
        .await
        .unwrap();
    assert_eq!(soon(restarted.recv()).await.unwrap().first(), "welcome");
    drop(frozen);
}

/// libzmq#2709: a large message that takes many timeouts to arrive is no silence.
#[tokio::test]
async fn zmq_19_6_a_slow_large_message_survives_heartbeats() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, heartbeats()).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "PUSH").await;
    raw.send(b"\x02\x00\x00\x00\x00\x00\x00\x13\x88").await;
    for _ in 0..25 {
        raw.send(&[7; 200]).await;
        sleep(Duration::from_millis(20)).await; // the pace that is tested
    }
    assert_eq!(soon(pull.recv()).await.unwrap().size_bytes(), 5000);
}

/// zmq.rs#151, #153: a peer that breaks costs the sender nothing while there is another one.
#[tokio::test]
async fn zmq_19_31_sends_go_on_to_the_next_peer() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind("tcp://127.0.0.1:*").unwrap();
    let broken = Raw::connect(endpoint.as_str(), "PULL").await;
    let pull = PullSocket::new(&context).unwrap();
    pull.connect(&endpoint).unwrap();
    soon(push.wait_for_peers(2)).await.unwrap();
    broken.stream.set_zero_linger().unwrap();
    drop(broken);
    eventually(|| push.peers().len() == 1).await;
    for number in 0..10 {
        push.send(number.to_string()).await.unwrap();
    }
    for number in 0..10 {
        assert_eq!(
            soon(pull.recv()).await.unwrap().first(),
            number.to_string().as_bytes()
        );
    }
}

/// zmq.rs#201, #209: every type says that a peer has left, and which.
#[tokio::test]
async fn zmq_19_32_every_type_reports_a_peer_that_left() {
    let context = Context::new();
    macro_rules! left {
        ($($socket:ident of $peer:literal,)*) => {$(
            let socket = $socket::new(&context).unwrap();
            let mut monitor = socket.monitor(EventKind::Disconnected as u32);
            let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
            let raw = Raw::connect(endpoint.as_str(), $peer).await;
            soon(socket.wait_for_peers(1)).await.unwrap();
            drop(raw);
            let left = event(&mut monitor, EventKind::Disconnected).await;
            assert!(left.peer.unwrap().remote_address.is_some(), "{}", $peer);
        )*};
    }
    left! {
        PushSocket of "PULL", PullSocket of "PUSH", PubSocket of "SUB", SubSocket of "PUB", XPubSocket of "XSUB",
        ReqSocket of "REP", RepSocket of "REQ", DealerSocket of "ROUTER", RouterSocket of "DEALER",
    }
}

/// zmq.rs#187: the timeout holds while the only peer is away, and the peer is found again.
#[tokio::test]
async fn zmq_19_33_receiving_survives_the_loss_of_the_only_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.recv_timeout = Some(Duration::from_millis(50));
    options.reconnect_ivl = Some(Duration::from_millis(10));
    let pull = PullSocket::with_options(&context, options).unwrap();
    let push = PushSocket::new(&context).unwrap();
    let endpoint = push.bind(format!("tcp://{}", free_address())).unwrap();
    pull.connect(&endpoint).unwrap();
    push.send("first").await.unwrap();
    eventually(|| pull.try_recv().is_ok()).await;
    push.close(None).await;
    assert_eq!(soon(pull.recv()).await, Err(Error::Again));
    let push = PushSocket::new(&context).unwrap();
    push.bind(&endpoint).unwrap();
    push.send("second").await.unwrap();
    eventually(|| {
        pull.try_recv()
            .is_ok_and(|message| message.first() == "second")
    })
    .await;
}

#[tokio::test]
async fn zmq_8_5_a_newcomer_can_be_told_before_ready() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.router_duplicate = DuplicatePolicy::RejectNew;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let identity = b"\x08Identity\0\0\0\x03ann";
    let first = Raw::connect_with(endpoint.as_str(), "DEALER", identity, 1).await;
    soon(router.wait_for_peers(1)).await.unwrap();
    let mut second = Raw::silent(endpoint.as_str()).await;
    second
        .send(&[&GREETING[..], &ready("DEALER", identity)].concat())
        .await;
    let answer = second.rest().await;
    assert_eq!(&answer[64..], b"\x04\x18\x05ERROR\x11routing id in use");
    assert_eq!(router.peers().len(), 1);
    drop(first);
}

/// libzmq#3392: a reset costs what was on the wire, in one gap, and nothing comes twice.
#[tokio::test]
async fn zmq_19_28_a_reset_leaves_one_gap_and_no_double() {
    let context = Context::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    options.send_hwm = 0;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let accept = async || {
        let (stream, _) = soon(listener.accept()).await.unwrap();
        let mut raw = Raw { stream };
        raw.send(&[&GREETING[..], &ready("PULL", b"")].concat())
            .await;
        raw.pass_handshake().await;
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
        assert_eq!(number(raw.frame().await), expected);
    }
    raw.stream.set_zero_linger().unwrap();
    drop(raw);
    let mut raw = accept().await;
    let first = number(raw.frame().await);
    assert!(first >= 10, "a message was duplicated");
    for expected in first + 1..total {
        assert_eq!(number(raw.frame().await), expected, "there is a second gap");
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

/// libzmq#4187: whatever strangers write and whenever they leave, the others are served. 200 strangers; an hour of them with
/// `WEIDA_LONG`.
#[tokio::test]
async fn zmq_19_29_resets_at_any_time_end_nobody_else() {
    use rand::{Rng, SeedableRng};

    let mut dice = rand::rngs::StdRng::seed_from_u64(29);
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let dealer = DealerSocket::new(&context).unwrap();
    dealer.connect(&endpoint).unwrap();
    let whole = [
        &GREETING[..],
        &ready("DEALER", b""),
        b"\x01\x01a\x00\x05hello\x04\x07\x04PING\x00\x01",
    ]
    .concat();
    let long = std::env::var_os("WEIDA_LONG").is_some();
    let start = tokio::time::Instant::now();
    let goes_on = |round: &u32| {
        if long {
            start.elapsed() < Duration::from_secs(3600)
        } else {
            *round < 200
        }
    };
    let mut strangers = 0;
    for round in (0..).take_while(goes_on) {
        if long {
            // The hour is for rare moments, not for load: what else runs beside it has its processor.
            sleep(Duration::from_millis(dice.random_range(0..20))).await;
        }
        let mut stranger = Raw::silent(endpoint.as_str()).await;
        let mut octets = whole[..dice.random_range(0..=whole.len())].to_vec();
        if let Some(last) = octets.last_mut()
            && dice.random_bool(0.3)
        {
            *last = dice.random();
        }
        stranger.send(&octets).await;
        if dice.random_bool(0.5) {
            stranger.stream.set_zero_linger().unwrap();
        }
        drop(stranger);
        dealer.send(round.to_string()).await.unwrap();
        let request = soon(async {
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
            soon(dealer.recv()).await.unwrap().first(),
            round.to_string().as_bytes()
        );
        strangers = round + 1;
    }
    println!("ran {strangers} rounds");
}

/// pyzmq#1203, #1085: four senders at full speed, and the receiver is woken to the last message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zmq_19_34_a_flood_never_leaves_the_receiver_asleep() {
    let each = if std::env::var_os("WEIDA_LONG").is_some() {
        250_000
    } else {
        25_000
    };
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        senders.spawn(async move {
            for _ in 0..each {
                push.send("x").await.unwrap();
            }
            push.close(None).await
        });
    }
    for _ in 0..4 * each {
        soon(pull.recv()).await.unwrap();
    }
    while let Some(closed) = soon(senders.join_next()).await {
        assert_eq!(closed.unwrap().discarded, 0);
    }
}

/// zmq.rs#293, #116, #41, #131: what was missing there, in one place.
#[tokio::test]
async fn zmq_19_35_pair_inproc_marks_timeouts_linger_and_disconnect() {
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
            soon(a.recv()).await.unwrap().first(),
            number.to_string().as_bytes()
        );
    }
    assert_eq!(b.close(Some(Duration::from_secs(1))).await.discarded, 0);
}

/// A context that ends while everybody is connecting, sending and waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zmq_20_shutdown_stress() {
    for round in 0..20 {
        let context = Context::new();
        let pull = PullSocket::new(&context).unwrap();
        let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
        let mut senders = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let push = PushSocket::new(&context).unwrap();
            push.connect(&endpoint).unwrap();
            senders.spawn(async move { while push.send("x").await.is_ok() {} });
        }
        if round % 2 == 0 {
            soon(pull.recv()).await.unwrap();
        }
        let start = tokio::time::Instant::now();
        soon(context.shutdown(Duration::from_millis(100))).await;
        assert!(start.elapsed() < Duration::from_secs(2));
        while let Some(ended) = soon(senders.join_next()).await {
            ended.unwrap();
        }
        assert_eq!(pull.recv().await, Err(Error::Terminated));
    }
}

/// libzmq#1045, #4526: a limit holds to the octet, whatever carries the message.
#[tokio::test]
async fn zmq_19_20_a_limit_holds_on_every_transport() {
    let (server_secret, server) = curve_keypair();
    let (secret, _) = curve_keypair();
    let sealed = (
        Security::CurveServer {
            secret: server_secret,
            auth: CurveAuth::Any,
        },
        Security::CurveClient { secret, server },
    );
    let clear = (Security::Null, Security::Null);
    for (endpoint, (theirs, ours)) in [
        ("tcp://127.0.0.1:*", clear.clone()),
        ("ipc://*", clear.clone()),
        ("tcp://127.0.0.1:*", sealed),
        ("inproc://limit", clear),
    ] {
        let context = Context::new();
        let mut options = SocketOptions::default();
        options.max_message_bytes = 1000;
        options.security = theirs;
        let pull = PullSocket::with_options(&context, options).unwrap();
        let mut monitor = pull.monitor(EventKind::PeerViolation as u32);
        let bound = pull.bind(endpoint).unwrap();
        let mut options = SocketOptions::default();
        options.reconnect_ivl = Some(Duration::from_millis(5));
        options.security = ours;
        let push = PushSocket::with_options(&context, options).unwrap();
        let mut left = push.monitor(EventKind::Disconnected as u32);
        push.connect(&bound).unwrap();
        let halves = |size: usize| Message::multipart([vec![0; 500], vec![0; size - 500]]);
        push.send(halves(1000)).await.unwrap();
        assert_eq!(soon(pull.recv()).await.unwrap().size_bytes(), 1000);
        let sent = push.send(halves(1001)).await;
        if endpoint.starts_with("inproc") {
            let too_large = Error::MessageTooLarge {
                got_bytes: 1001,
                max_bytes: 1000,
            };
            assert_eq!(sent, Err(too_large));
        } else {
            sent.unwrap();
            let violation = event(&mut monitor, EventKind::PeerViolation).await;
            assert!(violation.detail.contains("too large"), "{endpoint}");
            event(&mut left, EventKind::Disconnected).await;
        }
        push.send("next").await.unwrap();
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "next");
    }
}

/// Queued before anybody was there, a message above the limit ends the connection as it would elsewhere, and is counted.
#[tokio::test]
async fn zmq_19_20_what_was_queued_for_a_smaller_peer_is_lost_and_counted() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://small").unwrap();
    for size in [10, 1001] {
        push.send(vec![0; size]).await.unwrap();
    }
    let mut options = SocketOptions::default();
    options.max_message_bytes = 1000;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::PeerViolation as u32);
    pull.bind("inproc://small").unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().size_bytes(), 10);
    event(&mut monitor, EventKind::PeerViolation).await;
    eventually(|| push.counters().lost_in_flight == 1).await;
    push.send("next").await.unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "next");
}
