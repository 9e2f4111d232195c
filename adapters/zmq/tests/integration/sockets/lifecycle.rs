//! Connection lifecycle: reconnects, heartbeats, routing ID takeover, linger and shutdown.

use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::Instant;
use weida_testkit::{SteppedClock, TIMEOUT, free_address, wait_until};
use weida_zmq::{
    Context, DealerSocket, DuplicatePolicy, EndpointState, Error, EventKind, Message, PubSocket,
    PullSocket, PushSocket, RepSocket, RouterSocket, SocketOptions, SubSocket,
};

use crate::sockets::support::{RawPeer, wait_for_event, with_timeout};

fn fast_reconnect() -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    options
}

/// Regression test for zeromq/libzmq#916 and zeromq/zmq.rs#162.
#[tokio::test]
async fn subscriptions_survive_publisher_restarts() {
    let context = Context::new();
    let sub = SubSocket::with_options(&context, fast_reconnect()).unwrap();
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
            with_timeout(publisher.wait_for_subscribers(prefix.as_bytes(), 1))
                .await
                .unwrap();
            publisher.send(format!("{prefix}{round}")).await.unwrap();
            assert_eq!(
                with_timeout(sub.recv()).await.unwrap().first(),
                format!("{prefix}{round}").as_bytes()
            );
        }
        publisher.close_within(TIMEOUT).await;
    }
}

#[tokio::test]
async fn push_retries_until_the_peer_binds() {
    let context = Context::new();
    let endpoint = format!("tcp://{}", free_address());
    let push = PushSocket::with_options(&context, fast_reconnect()).unwrap();
    let mut monitor = push.monitor(EventKind::all());
    push.connect(&endpoint).unwrap();
    push.send("early").await.unwrap();
    wait_for_event(&mut monitor, EventKind::CONNECT_RETRIED).await;
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "early");
}

#[tokio::test]
async fn handshake_error_stops_reconnecting() {
    let context = Context::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let push = PushSocket::with_options(&context, fast_reconnect()).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let mut raw = RawPeer { stream };
    raw.send(&crate::sockets::support::GREETING).await;
    raw.send(b"\x04\x09\x05ERROR\x02no").await;
    raw.read_to_end().await;
    let failed = EndpointState::Failed {
        reason: "no".to_owned(),
    };
    wait_until(|| push.endpoints()[0].state == failed).await;
    let second_attempt = tokio::time::timeout(Duration::from_millis(100), listener.accept()).await;
    assert!(second_attempt.is_err(), "the socket reconnected");
}

#[tokio::test]
async fn heartbeat_timeout_reports_the_peer() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(50);
    options.heartbeat_timeout = Some(Duration::from_secs(1));
    options.heartbeat_ttl = Duration::from_secs(70);
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    let start = Instant::now();
    assert_eq!(raw.read_frame().await, (4, b"\x04PING\x02\xbc".to_vec()));
    // Any byte counts as activity, even part of a frame.
    raw.send(b"\x00").await;
    assert_eq!(raw.read_frame().await.0, 4);
    let lost = wait_for_event(&mut monitor, EventKind::DISCONNECTED).await;
    assert_eq!(lost.detail, "heartbeat timeout");
    assert!(
        lost.peer.is_some(),
        "the event must name the peer (zeromq/libzmq#2306)"
    );
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert!(raw.read_to_end().await.is_empty());
}

/// Regression test for zeromq/libzmq#4226, where a TTL above 65 535 ms overflowed.
#[tokio::test]
async fn peer_ttl_is_enforced() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut long_ttl = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    long_ttl.send(b"\x04\x07\x04PING\x02\xbc").await;
    assert_eq!(long_ttl.read_frame().await, (4, b"\x04PONG".to_vec()));
    let mut short_ttl = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    short_ttl.send(b"\x04\x09\x04PING\x00\x02ab").await;
    assert_eq!(short_ttl.read_frame().await, (4, b"\x04PONGab".to_vec()));
    let lost = wait_for_event(&mut monitor, EventKind::DISCONNECTED).await;
    assert_eq!(lost.detail, "heartbeat TTL expired");
    assert_eq!(
        pull.peers().len(),
        1,
        "the peer with a TTL of 70 s stays connected"
    );
}

#[tokio::test]
async fn no_ping_is_sent_to_a_zmtp_3_0_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(20);
    let push = PushSocket::with_options(&context, options).unwrap();
    let endpoint = push.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect_with(endpoint.as_str(), "PULL", b"", 0).await;
    tokio::time::sleep(Duration::from_millis(100)).await; // five intervals without a PING
    push.send("x").await.unwrap();
    assert_eq!(raw.read_frame().await, (0, b"x".to_vec()));
}

/// Regression test for zeromq/libzmq#4660.
#[tokio::test]
async fn linger_delivers_everything_to_a_slow_reader() {
    let _clock = SteppedClock::start();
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
                with_timeout(pull.recv()).await.unwrap().first(),
                number.to_string().as_bytes(),
                "{transport}"
            );
        }
    }
}

#[tokio::test]
async fn close_reports_discarded_messages() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("tcp://127.0.0.1:1").unwrap();
    for _ in 0..3 {
        push.send("x").await.unwrap();
    }
    let report = push.close_within(Duration::ZERO).await;
    assert_eq!(report.discarded, 3);
}

/// Regression test for zeromq/libzmq#2312 and #2586.
#[tokio::test]
async fn shutdown_returns_by_its_deadline() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("tcp://127.0.0.1:1").unwrap();
    push.connect("inproc://absent").unwrap();
    push.send("x").await.unwrap();
    push.send("y").await.unwrap();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let stalled = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    let receiving = async { pull.recv().await };
    let shutdown = async {
        let start = Instant::now();
        context.shutdown(Duration::from_millis(200)).await;
        start.elapsed()
    };
    let (received, elapsed) = with_timeout(async { tokio::join!(receiving, shutdown) }).await;
    assert_eq!(received, Err(Error::Terminated));
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
    assert!(matches!(PushSocket::new(&context), Err(Error::Terminated)));
    drop(stalled);
}

/// A connection that is aborted at the deadline closes, even though the socket handle still exists.
#[tokio::test]
async fn shutdown_closes_a_connection_in_mid_write() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "REQ").await;
    raw.send(b"\x01\0\0\x01?").await;
    with_timeout(rep.recv()).await.unwrap();
    // Exceed the kernel buffers, so that the write is still in progress at the deadline.
    let reply = vec![0; 32 << 20];
    let reply_len = reply.len();
    rep.send(reply).await.unwrap();
    wait_until(|| rep.peers()[0].send_queue == 0).await;
    // Either the context aborts the task, or the task sees the same deadline first.
    context.shutdown(Duration::ZERO).await;
    assert!(raw.read_to_end().await.len() < reply_len);
    drop(rep);
}

#[tokio::test]
async fn unbind_closes_the_connections_of_the_endpoint() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    with_timeout(pull.wait_for_peers(1)).await.unwrap();
    assert_eq!(
        endpoint.port(),
        Some(raw.stream.peer_addr().unwrap().port())
    );
    pull.unbind(&endpoint).unwrap();
    assert!(raw.read_to_end().await.is_empty());
}

#[tokio::test]
async fn disconnect_flushes_and_unbind_can_keep_peers() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let options = SocketOptions::new().unbind_closes_peers(false);
    let pull = PullSocket::with_options(&context, options).unwrap();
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
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "a");
    wait_until(|| pull.peers().is_empty()).await;

    push.connect(&endpoint).unwrap();
    with_timeout(pull.wait_for_peers(1)).await.unwrap();
    pull.unbind(&endpoint).unwrap();
    push.send("c").await.unwrap();
    assert_eq!(
        with_timeout(pull.recv()).await.unwrap().first(),
        "c",
        "existing connections stay open"
    );
    wait_until(|| {
        std::net::TcpStream::connect(endpoint.as_str().trim_start_matches("tcp://")).is_err()
    })
    .await;
}

/// Regression test for zeromq/libzmq#2764 and #3204.
#[tokio::test]
async fn ipc_bind_replaces_only_stale_socket_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let endpoint = format!("ipc://{}", path.display());
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    let other = PullSocket::new(&context).unwrap();
    let in_use = Error::AddrInUse {
        endpoint: endpoint.clone(),
    };
    assert_eq!(other.bind(&endpoint), Err(in_use.clone()));
    drop(pull);
    wait_until(|| !path.exists()).await;

    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(
        path.exists(),
        "the stale socket file must remain, as after a crash"
    );
    other.bind(&endpoint).unwrap();
    other.unbind(&endpoint).unwrap();
    wait_until(|| !path.exists()).await;

    std::fs::write(&path, "precious").unwrap();
    assert_eq!(other.bind(&endpoint), Err(in_use));
    assert_eq!(std::fs::read(&path).unwrap(), b"precious");
}

#[tokio::test]
async fn ipc_abstract_names_work() {
    let context = Context::new();
    let name = format!("ipc://@weida-zmq-{}", std::process::id());
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&name).unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&name).unwrap();
    push.send("x").await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
}

fn with_routing_id(name: &'static str) -> SocketOptions {
    let mut options = fast_reconnect();
    options.routing_id = Some(name.into());
    options
}

/// Regression test for zeromq/libzmq#4503.
#[tokio::test]
async fn duplicate_routing_id_is_served_after_the_first_leaves() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let mut monitor = router.monitor(EventKind::all());
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let first = DealerSocket::with_options(&context, with_routing_id("ann")).unwrap();
    first.connect(&endpoint).unwrap();
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    let second = DealerSocket::with_options(&context, with_routing_id("ann")).unwrap();
    second.connect(&endpoint).unwrap();
    second.send("from the second").await.unwrap();
    let refused = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
    assert!(refused.detail.contains("ann"), "{}", refused.detail);
    assert_eq!(router.peers().len(), 1);
    drop(first);
    let message = with_timeout(router.recv()).await.unwrap();
    assert_eq!(message.frames()[1], "from the second");
}

#[tokio::test]
async fn rep_replies_by_connection_not_by_routing_id() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let identity = b"\x08Identity\0\0\0\x03ann";
    let mut victim = RawPeer::connect_with(endpoint.as_str(), "REQ", identity, 1).await;
    let mut impostor = RawPeer::connect_with(endpoint.as_str(), "REQ", identity, 1).await;
    victim.send(b"\x01\x00\x00\x01q").await;
    with_timeout(rep.recv()).await.unwrap();
    rep.send("secret").await.unwrap();
    assert_eq!(victim.read_frame().await, (1, Vec::new()));
    assert_eq!(victim.read_frame().await, (0, b"secret".to_vec()));
    impostor.send(b"\x01\x00\x00\x01q").await;
    with_timeout(rep.recv()).await.unwrap();
    drop(impostor);
    wait_until(|| rep.peers().len() == 1).await;
    rep.send("for the disconnected impostor").await.unwrap();
    assert_eq!(rep.counters().dropped_unroutable, 1);
    victim.send(b"\x01\x00\x00\x01r").await;
    with_timeout(rep.recv()).await.unwrap();
    rep.send("next").await.unwrap();
    assert_eq!(victim.read_frame().await, (1, Vec::new()));
    assert_eq!(victim.read_frame().await, (0, b"next".to_vec()));
}

/// Regression test for zeromq/libzmq#1575.
#[tokio::test]
async fn connecting_router_uses_the_restarted_peers_id() {
    let context = Context::new();
    let mut options = fast_reconnect();
    options.router_mandatory = true;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let first = DealerSocket::with_options(&context, with_routing_id("first")).unwrap();
    let endpoint = first.bind(format!("tcp://{}", free_address())).unwrap();
    router.connect(&endpoint).unwrap();
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    router
        .send(Message::multipart(["first", "x"]))
        .await
        .unwrap();
    with_timeout(first.recv()).await.unwrap();
    first.close_within(Duration::MAX).await;
    let second = DealerSocket::with_options(&context, with_routing_id("second")).unwrap();
    second.bind(&endpoint).unwrap();
    with_timeout(second.wait_for_peers(1)).await.unwrap();
    with_timeout(async {
        while router
            .send(Message::multipart(["second", "x"]))
            .await
            .is_err()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(with_timeout(second.recv()).await.unwrap().first(), "x");
    let result = router.send(Message::multipart(["first", "x"])).await;
    assert_eq!(result, Err(Error::HostUnreachable));
}

/// Regression test for zeromq/libzmq#3771.
#[tokio::test]
async fn repeated_handovers_keep_the_routing_id() {
    let mut limits = weida_zmq::ContextOptions::default();
    limits.max_sockets = 2000;
    let context = Context::with_options(limits);
    let mut options = SocketOptions::default();
    options.router_duplicate = DuplicatePolicy::Handover;
    let router = RouterSocket::with_options(&context, options).unwrap();
    let endpoint = router.bind("inproc://handover").unwrap();
    let mut dealers = Vec::new();
    for round in 0..1000 {
        let mut options = with_routing_id("ann");
        options.reconnect_ivl = None;
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        dealer.send(round.to_string()).await.unwrap();
        let message = with_timeout(router.recv()).await.unwrap();
        assert_eq!(
            message.frames(),
            ["ann".into(), bytes::Bytes::from(round.to_string())]
        );
        dealer.disconnect(&endpoint).unwrap();
        dealers.push(dealer);
    }
}

#[tokio::test]
async fn max_sockets_and_max_peers_are_enforced() {
    let mut limits = weida_zmq::ContextOptions::default();
    limits.max_sockets = 2;
    let context = Context::with_options(limits);
    let mut options = SocketOptions::default();
    options.max_peers = 1;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let other = PullSocket::new(&context).unwrap();
    assert!(matches!(
        PullSocket::new(&context),
        Err(Error::TooManySockets { max: 2 })
    ));
    drop(other);
    PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let first = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    with_timeout(pull.wait_for_peers(1)).await.unwrap();
    let mut second = RawPeer::connect_tcp(endpoint.as_str()).await;
    wait_for_event(&mut monitor, EventKind::ACCEPT_FAILED).await;
    assert!(second.read_to_end().await.is_empty());
    drop(first);
}

#[tokio::test]
async fn monitor_ends_with_its_last_event_and_is_bounded() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(EventKind::empty());
    let mut idle = pull.monitor(EventKind::all());
    for _ in 0..1100 {
        assert!(pull.bind("pgm://x").is_err());
    }
    drop(pull);
    assert_eq!(
        with_timeout(monitor.next()).await.unwrap().kind,
        EventKind::MONITOR_STOPPED
    );
    assert!(with_timeout(monitor.next()).await.is_none());
    assert_eq!(idle.dropped(), 1100 - 1024);
    assert_eq!(
        with_timeout(idle.next()).await.unwrap().kind,
        EventKind::BIND_FAILED
    );
}

/// Unread messages include prefetched ones.
#[tokio::test]
async fn close_reports_unread_messages() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    for number in 0..10 {
        push.send(number.to_string()).await.unwrap();
    }
    wait_until(|| pull.counters().received == 10).await;
    for _ in 0..3 {
        with_timeout(pull.recv()).await.unwrap();
    }
    let report = pull.close_within(TIMEOUT).await;
    assert_eq!((report.unread, report.discarded), (7, 0));
}
