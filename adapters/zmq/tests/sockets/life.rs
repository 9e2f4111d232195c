//! Connections coming, breaking and ending: reconnect, heartbeats, linger, shutdown. [zmq 10]

use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::Instant;
use weida_testkit::free_address;
use weida_zmq::{
    Context, DealerSocket, DuplicatePolicy, EndpointState, Error, EventKind, Message, PubSocket,
    PullSocket, PushSocket, RepSocket, RouterSocket, SocketOptions, SubSocket,
};

use crate::support::{Raw, event, eventually, soon};

fn fast() -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    options
}

/// libzmq#916, zmq.rs#162: all subscriptions come back after each restart of the publisher.
#[tokio::test]
async fn zmq_19_9_subscriptions_survive_twenty_restarts() {
    let context = Context::new();
    let sub = SubSocket::with_options(&context, fast()).unwrap();
    for prefix in ["a", "b", "c"] {
        sub.subscribe(prefix).unwrap();
    }
    let mut endpoint = format!("tcp://{}", free_address());
    for round in 0..20 {
        let publisher = PubSocket::new(&context).unwrap();
        let bound = publisher.bind(&endpoint).unwrap();
        if round == 0 {
            endpoint = bound.to_string();
            sub.connect(&endpoint).unwrap();
        }
        for prefix in ["a", "b", "c"] {
            soon(publisher.wait_for_subscribers(prefix.as_bytes(), 1))
                .await
                .unwrap();
            publisher.send(format!("{prefix}{round}")).await.unwrap();
            assert_eq!(
                soon(sub.recv()).await.unwrap().first(),
                format!("{prefix}{round}").as_bytes()
            );
        }
        publisher.close(Some(Duration::from_secs(5))).await;
    }
}

#[tokio::test]
async fn zmq_10_2_push_dials_until_somebody_is_there() {
    let context = Context::new();
    let endpoint = format!("tcp://{}", free_address());
    let push = PushSocket::with_options(&context, fast()).unwrap();
    let mut monitor = push.monitor(u32::MAX);
    push.connect(&endpoint).unwrap();
    push.send("early").await.unwrap();
    event(&mut monitor, EventKind::ConnectRetried).await;
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "early");
}

#[tokio::test]
async fn zmq_10_4_an_error_in_the_handshake_stops_the_dialling() {
    let context = Context::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let push = PushSocket::with_options(&context, fast()).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let mut raw = Raw { stream };
    raw.send(&crate::support::GREETING).await;
    raw.send(b"\x04\x09\x05ERROR\x02no").await;
    raw.rest().await;
    let is_failed = |state: &EndpointState| matches!(state, EndpointState::Failed { reason } if reason.contains("no"));
    eventually(|| is_failed(&push.endpoints()[0].state)).await;
    let again = tokio::time::timeout(Duration::from_millis(100), listener.accept()).await;
    assert!(again.is_err(), "the socket reconnected");
}

#[tokio::test]
async fn zmq_10_5_and_zmq_19_24_a_silent_peer_is_found_and_named() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(50);
    options.heartbeat_timeout = Some(Duration::from_millis(100));
    options.heartbeat_ttl = Duration::from_secs(70);
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "PUSH").await;
    let start = Instant::now();
    assert_eq!(raw.frame().await, (4, b"\x04PING\x02\xbc".to_vec()));
    // Any octet counts, also one of an unfinished frame.
    raw.send(b"\x00").await;
    assert_eq!(raw.frame().await.0, 4);
    let lost = event(&mut monitor, EventKind::Disconnected).await;
    assert_eq!(lost.detail, "heartbeat timeout");
    assert!(
        lost.peer.is_some(),
        "the event must name the peer (libzmq#2306)"
    );
    assert!(start.elapsed() >= Duration::from_millis(150));
    assert!(raw.rest().await.is_empty());
}

/// libzmq#4226: the TTL has more than 16 bits of milliseconds, and the peer is believed.
#[tokio::test]
async fn zmq_19_5_a_peer_that_announces_its_silence_is_held_to_it() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut patient = Raw::connect(endpoint.as_str(), "PUSH").await;
    patient.send(b"\x04\x07\x04PING\x02\xbc").await;
    assert_eq!(patient.frame().await, (4, b"\x04PONG".to_vec()));
    let mut hasty = Raw::connect(endpoint.as_str(), "PUSH").await;
    hasty.send(b"\x04\x09\x04PING\x00\x02ab").await;
    assert_eq!(hasty.frame().await, (4, b"\x04PONGab".to_vec()));
    let lost = event(&mut monitor, EventKind::Disconnected).await;
    assert_eq!(lost.detail, "heartbeat TTL expired");
    assert_eq!(
        pull.peers().len(),
        1,
        "the peer with a TTL of 70 s stays connected"
    );
}

#[tokio::test]
async fn zmq_2_5_no_ping_to_a_3_0_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(20);
    let push = PushSocket::with_options(&context, options).unwrap();
    let endpoint = push.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect_with(endpoint.as_str(), "PULL", b"", 0).await;
    tokio::time::sleep(Duration::from_millis(100)).await; // five intervals without a PING
    push.send("x").await.unwrap();
    assert_eq!(raw.frame().await, (0, b"x".to_vec()));
}

/// libzmq#4660: linger is honoured with the smallest queues, on every transport.
#[tokio::test]
async fn zmq_19_17_linger_delivers_everything_to_a_slow_reader() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://linger"] {
        let context = Context::new();
        let mut small = SocketOptions::default();
        small.recv_hwm = 1;
        let pull = PullSocket::with_options(&context, small).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        for number in 0..10 {
            push.send(number.to_string()).await.unwrap();
        }
        drop(push);
        for number in 0..10 {
            assert_eq!(
                soon(pull.recv()).await.unwrap().first(),
                number.to_string().as_bytes(),
                "{transport}"
            );
        }
    }
}

#[tokio::test]
async fn zmq_10_7_close_says_what_it_threw_away() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("tcp://127.0.0.1:1").unwrap();
    for _ in 0..3 {
        push.send("x").await.unwrap();
    }
    let report = push.close(Some(Duration::ZERO)).await;
    assert_eq!(report.discarded, 3);
}

/// libzmq#2312, #2586: shutdown returns by its deadline whatever is queued or open.
#[tokio::test]
async fn zmq_19_16_shutdown_returns_by_its_deadline() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("tcp://127.0.0.1:1").unwrap();
    push.connect("inproc://nobody").unwrap();
    push.send("x").await.unwrap();
    push.send("y").await.unwrap();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let stalled = Raw::connect(endpoint.as_str(), "PUSH").await;
    let waiting = async { pull.recv().await };
    let shutdown = async {
        let start = Instant::now();
        context.shutdown(Duration::from_millis(200)).await;
        start.elapsed()
    };
    let (received, took) = soon(async { tokio::join!(waiting, shutdown) }).await;
    assert_eq!(received, Err(Error::Terminated));
    assert!(took < Duration::from_millis(400), "{took:?}");
    assert!(matches!(PushSocket::new(&context), Err(Error::Terminated)));
    drop(stalled);
}

/// What is cut at the deadline is closed, also while somebody still has the socket.
#[tokio::test]
async fn a_cut_connection_does_not_outlive_its_context() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "REQ").await;
    raw.send(b"\x01\0\0\x01?").await;
    soon(rep.recv()).await.unwrap();
    // More than the system takes: the connection is in the middle of it when its time is over.
    let reply = vec![0; 32 << 20];
    let whole = reply.len();
    rep.send(reply).await.unwrap();
    eventually(|| rep.peers()[0].send_queue == 0).await;
    assert!(context.shutdown(Duration::ZERO).await > 0);
    assert!(raw.rest().await.len() < whole);
    drop(rep);
}

#[tokio::test]
async fn zmq_10_8_disconnect_and_unbind_leave_what_they_should() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("a").await.unwrap();
    push.disconnect(&endpoint).unwrap();
    assert!(matches!(
        push.disconnect(&endpoint),
        Err(Error::NoSuchEndpoint { .. })
    ));
    assert_eq!(push.try_send("b").unwrap_err().reason, Error::Again);
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "a");
    eventually(|| pull.peers().is_empty()).await;

    push.connect(&endpoint).unwrap();
    soon(pull.wait_for_peers(1)).await.unwrap();
    pull.unbind(&endpoint).unwrap();
    push.send("c").await.unwrap();
    assert_eq!(
        soon(pull.recv()).await.unwrap().first(),
        "c",
        "existing connections stay open"
    );
    eventually(|| {
        std::net::TcpStream::connect(endpoint.as_str().trim_start_matches("tcp://")).is_err()
    })
    .await;
}

/// libzmq#3204, #2764: the file goes, a stale one is replaced, a live one is not stolen.
#[tokio::test]
async fn zmq_19_26_ipc_files() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let endpoint = format!("ipc://{}", path.display());
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    let thief = PullSocket::new(&context).unwrap();
    let in_use = Error::AddrInUse {
        endpoint: endpoint.clone(),
    };
    assert_eq!(thief.bind(&endpoint), Err(in_use.clone()));
    drop(pull);
    eventually(|| !path.exists()).await;

    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "left behind by a crash");
    thief.bind(&endpoint).unwrap();
    thief.unbind(&endpoint).unwrap();
    eventually(|| !path.exists()).await;

    std::fs::write(&path, "precious").unwrap();
    assert_eq!(thief.bind(&endpoint), Err(in_use));
    assert_eq!(std::fs::read(&path).unwrap(), b"precious");
}

#[tokio::test]
async fn zmq_1_3_ipc_abstract_names_work() {
    let context = Context::new();
    let name = format!("ipc://@weida-zmq-{}", std::process::id());
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&name).unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&name).unwrap();
    push.send("x").await.unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
}

fn named(name: &'static str) -> SocketOptions {
    let mut options = fast();
    options.routing_id = Some(name.into());
    options
}

/// libzmq#4503: the second one is closed, not swallowed, and is served when the first has left.
#[tokio::test]
async fn zmq_19_1_a_second_client_of_a_name_is_closed_and_served_later() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let mut monitor = router.monitor(u32::MAX);
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let first = DealerSocket::with_options(&context, named("ann")).unwrap();
    first.connect(&endpoint).unwrap();
    soon(router.wait_for_peers(1)).await.unwrap();
    let second = DealerSocket::with_options(&context, named("ann")).unwrap();
    second.connect(&endpoint).unwrap();
    second.send("from the second").await.unwrap();
    let refused = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
    assert!(refused.detail.contains("ann"), "{}", refused.detail);
    assert_eq!(router.peers().len(), 1);
    drop(first);
    let message = soon(router.recv()).await.unwrap();
    assert_eq!(message.frames()[1], "from the second");
}

#[tokio::test]
async fn zmq_8_handover_gives_the_name_to_the_newcomer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.router_duplicate = DuplicatePolicy::Handover;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let mut old =
        Raw::connect_with(endpoint.as_str(), "DEALER", b"\x08Identity\0\0\0\x03ann", 1).await;
    soon(router.wait_for_peers(1)).await.unwrap();
    let mut new =
        Raw::connect_with(endpoint.as_str(), "DEALER", b"\x08Identity\0\0\0\x03ann", 1).await;
    assert!(old.rest().await.is_empty(), "closed at once");
    router
        .send(Message::multipart(["ann", "for the new one"]))
        .await
        .unwrap();
    assert_eq!(new.frame().await, (0, b"for the new one".to_vec()));
}

/// Whoever claims the name of a victim gets none of the replies to the victim's requests. [zmq 8.6]
#[tokio::test]
async fn zmq_8_6_a_rogue_of_the_same_name_hears_nothing() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let identity = b"\x08Identity\0\0\0\x03ann";
    let mut victim = Raw::connect_with(endpoint.as_str(), "REQ", identity, 1).await;
    let mut rogue = Raw::connect_with(endpoint.as_str(), "REQ", identity, 1).await;
    victim.send(b"\x01\x00\x00\x01q").await;
    soon(rep.recv()).await.unwrap();
    rep.send("secret").await.unwrap();
    assert_eq!(victim.frame().await, (1, Vec::new()));
    assert_eq!(victim.frame().await, (0, b"secret".to_vec()));
    rogue.send(b"\x01\x00\x00\x01q").await;
    soon(rep.recv()).await.unwrap();
    drop(rogue);
    eventually(|| rep.peers().len() == 1).await;
    rep.send("for the rogue that left").await.unwrap();
    assert_eq!(rep.counters().dropped_unroutable, 1);
    victim.send(b"\x01\x00\x00\x01r").await;
    soon(rep.recv()).await.unwrap();
    rep.send("next").await.unwrap();
    assert_eq!(victim.frame().await, (1, Vec::new()));
    assert_eq!(victim.frame().await, (0, b"next".to_vec()));
}

/// libzmq#1575: a connecting ROUTER reaches the restarted peer under its new name, and not under the old one.
#[tokio::test]
async fn zmq_19_2_a_connecting_router_adopts_the_new_name() {
    let context = Context::new();
    let mut options = fast();
    options.router_mandatory = true;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let first = DealerSocket::with_options(&context, named("first")).unwrap();
    let endpoint = first.bind(format!("tcp://{}", free_address())).unwrap();
    router.connect(&endpoint).unwrap();
    soon(router.wait_for_peers(1)).await.unwrap();
    router
        .send(Message::multipart(["first", "x"]))
        .await
        .unwrap();
    soon(first.recv()).await.unwrap();
    first.close(None).await;
    let second = DealerSocket::with_options(&context, named("second")).unwrap();
    second.bind(&endpoint).unwrap();
    soon(second.wait_for_peers(1)).await.unwrap();
    soon(async {
        while router
            .send(Message::multipart(["second", "x"]))
            .await
            .is_err()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(soon(second.recv()).await.unwrap().first(), "x");
    let result = router.send(Message::multipart(["first", "x"])).await;
    assert_eq!(result, Err(Error::HostUnreachable));
}

/// libzmq#3771: under handover the id frame is always the client's own.
#[tokio::test]
async fn zmq_19_3_a_thousand_handovers_keep_the_name() {
    let mut many = weida_zmq::ContextOptions::default();
    many.max_sockets = 2000;
    let context = Context::with_options(many);
    let mut options = SocketOptions::default();
    options.router_duplicate = DuplicatePolicy::Handover;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("inproc://handover").unwrap();
    let mut kept = Vec::new();
    for round in 0..1000 {
        let mut options = named("ann");
        options.reconnect_ivl = None;
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        dealer.send(round.to_string()).await.unwrap();
        let message = soon(router.recv()).await.unwrap();
        assert_eq!(
            message.frames(),
            ["ann".into(), bytes::Bytes::from(round.to_string())]
        );
        dealer.disconnect(&endpoint).unwrap();
        kept.push(dealer);
    }
}

#[tokio::test]
async fn max_sockets_and_max_peers_are_limits() {
    let mut limits = weida_zmq::ContextOptions::default();
    limits.max_sockets = 2;
    let context = Context::with_options(limits);
    let mut options = SocketOptions::default();
    options.max_peers = 1;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let other = PullSocket::new(&context).unwrap();
    assert!(matches!(
        PullSocket::new(&context),
        Err(Error::TooManySockets { max: 2 })
    ));
    drop(other);
    PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let first = Raw::connect(endpoint.as_str(), "PUSH").await;
    soon(pull.wait_for_peers(1)).await.unwrap();
    let mut second = Raw::silent(endpoint.as_str()).await;
    event(&mut monitor, EventKind::AcceptFailed).await;
    assert!(second.rest().await.is_empty());
    drop(first);
}

#[tokio::test]
async fn monitor_ends_with_its_last_event_and_is_bounded() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(0);
    let mut idle = pull.monitor(u32::MAX);
    for _ in 0..1100 {
        assert!(pull.bind("pgm://x").is_err());
    }
    drop(pull);
    assert_eq!(
        soon(monitor.next()).await.unwrap().kind,
        EventKind::MonitorStopped
    );
    assert!(soon(monitor.next()).await.is_none());
    assert_eq!(idle.dropped(), 1100 - 1024);
    assert_eq!(soon(idle.next()).await.unwrap().kind, EventKind::BindFailed);
}

/// What somebody sent and nobody took is counted, in the queue and in hand.
#[tokio::test]
async fn zmq_10_closing_says_how_much_was_never_taken() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    for number in 0..10 {
        push.send(number.to_string()).await.unwrap();
    }
    eventually(|| pull.counters().received == 10).await;
    for _ in 0..3 {
        soon(pull.recv()).await.unwrap();
    }
    let report = pull.close(Some(Duration::from_secs(1))).await;
    assert_eq!((report.unread, report.discarded), (7, 0));
}
