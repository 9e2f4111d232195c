//! The PLAIN and CURVE mechanisms, and ZAP handlers.

use std::collections::{BTreeMap, BTreeSet};

use weida_testkit::wait_until;
use weida_zmq::zmtp::Credentials;
use weida_zmq::{
    Context, CurveAuth, DealerSocket, DuplicatePolicy, EndpointState, Error, EventKind, Message,
    PlainAuth, PullSocket, PushSocket, RouterSocket, Security, SocketOptions, ZapReply, ZapRequest,
    curve_keypair,
};

use crate::sockets::support::{wait_for_event, with_timeout};

fn options(security: Security) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.security = security;
    options
}

fn plain_client_options(user: &'static str, password: &str) -> SocketOptions {
    options(Security::PlainClient {
        user: user.into(),
        password: password.as_bytes().to_vec().into(),
    })
}

fn plain_server_options() -> SocketOptions {
    let users = BTreeMap::from([(b"ann".to_vec(), b"secret".to_vec().into())]);
    options(Security::PlainServer(PlainAuth::Users(users)))
}

#[tokio::test]
async fn plain_accepts_a_valid_password() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, plain_server_options()).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, plain_client_options("ann", "secret")).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("hello").await.unwrap();
    let message = with_timeout(pull.recv()).await.unwrap();
    assert_eq!(message.peer().unwrap().user_id.as_deref(), Some("ann"));
}

#[tokio::test]
async fn plain_rejects_invalid_logins_permanently() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, plain_server_options()).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for (user, password) in [("ann", "wrong"), ("ann", "secret2"), ("eve", ""), ("", "")] {
        let push =
            PushSocket::with_options(&context, plain_client_options(user, password)).unwrap();
        push.connect(&endpoint).unwrap();
        assert_eq!(
            wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_AUTH)
                .await
                .value,
            400
        );
        wait_until(|| matches!(push.endpoints()[0].state, EndpointState::Failed { .. })).await;
    }
}

#[tokio::test]
async fn bind_fails_without_a_zap_handler() {
    let (secret, _) = curve_keypair();
    let context = Context::new();
    let curve = options(Security::CurveServer {
        secret,
        auth: CurveAuth::Zap,
    });
    for options in [curve, options(Security::PlainServer(PlainAuth::Zap))] {
        let pull = PullSocket::with_options(&context, options).unwrap();
        let result = pull.bind("tcp://127.0.0.1:*");
        assert!(
            matches!(
                result,
                Err(Error::InvalidOption {
                    option: "security",
                    ..
                })
            ),
            "{result:?}"
        );
    }
}

fn curve_pair(
    auth: impl FnOnce(weida_zmq::CurveKey) -> CurveAuth,
) -> (SocketOptions, SocketOptions) {
    let (server_secret, server) = curve_keypair();
    let (secret, client) = curve_keypair();
    (
        options(Security::CurveServer {
            secret: server_secret,
            auth: auth(client),
        }),
        options(Security::CurveClient { secret, server }),
    )
}

#[tokio::test]
async fn curve_carries_messages_of_all_sizes() {
    let context = Context::new();
    let (server, client) = curve_pair(|key| CurveAuth::Keys(BTreeSet::from([key])));
    let a = DealerSocket::with_options(&context, server).unwrap();
    let endpoint = a.bind("tcp://127.0.0.1:*").unwrap();
    let b = DealerSocket::with_options(&context, client).unwrap();
    b.connect(&endpoint).unwrap();
    for size in [0, 1, 255, 256, 70_000, 3_000_000] {
        b.send(vec![7; size]).await.unwrap();
        let message = with_timeout(a.recv()).await.unwrap();
        assert_eq!(message.size_bytes(), size);
        assert!(message.peer().unwrap().curve_key.is_some());
        a.send(message).await.unwrap();
        assert_eq!(with_timeout(b.recv()).await.unwrap().size_bytes(), size);
    }
}

#[tokio::test]
async fn curve_rejects_unlisted_keys() {
    let context = Context::new();
    let (server, client) = curve_pair(|_| CurveAuth::Keys(BTreeSet::new()));
    let pull = PullSocket::with_options(&context, server).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, client).unwrap();
    push.connect(&endpoint).unwrap();
    wait_until(|| matches!(push.endpoints()[0].state, EndpointState::Failed { .. })).await;
    assert!(pull.peers().is_empty());
}

/// Regression test for zeromq/libzmq#2227.
#[tokio::test]
async fn wrong_server_key_is_reported_on_both_sides() {
    let context = Context::new();
    let (server, _) = curve_pair(|_| CurveAuth::Any);
    let (_, client) = curve_pair(|_| CurveAuth::Any);
    let pull = PullSocket::with_options(&context, server).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, client).unwrap();
    let mut client_monitor = push.monitor(EventKind::all());
    push.connect(&endpoint).unwrap();
    let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
    assert_eq!(
        failed.value,
        weida_zmq::zmtp::ProtocolCode::CRYPTOGRAPHIC.value()
    );
    wait_for_event(&mut client_monitor, EventKind::HANDSHAKE_FAILED_NO_DETAIL).await;
}

#[tokio::test]
async fn zap_handler_receives_credentials_and_sets_the_user_id() {
    let context = Context::new();
    context.set_zap_handler(|request: ZapRequest| match &request.credentials {
        Credentials::Plain { user, password } if user == "ann" && password[..] == *b"pw" => {
            assert_eq!(
                (&request.domain[..], &request.address[..]),
                ("work", "127.0.0.1")
            );
            ZapReply::accept("user of the handler")
        }
        _ => ZapReply::Deny,
    });
    let mut server = options(Security::PlainServer(PlainAuth::Zap));
    server.zap_domain = "work".to_owned();
    let pull = PullSocket::with_options(&context, server).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, plain_client_options("ann", "pw")).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("x").await.unwrap();
    let message = with_timeout(pull.recv()).await.unwrap();
    assert_eq!(
        message.peer().unwrap().user_id.as_deref(),
        Some("user of the handler")
    );
}

#[tokio::test]
async fn null_calls_zap_only_with_a_domain() {
    let context = Context::new();
    context.set_zap_handler(|request: ZapRequest| {
        assert_eq!(request.credentials, Credentials::Null);
        ZapReply::Deny
    });
    for (domain, accepted) in [("", true), ("closed", false)] {
        let mut server = SocketOptions::default();
        server.zap_domain = domain.to_owned();
        let pull = PullSocket::with_options(&context, server).unwrap();
        let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        if accepted {
            with_timeout(pull.wait_for_peers(1)).await.unwrap();
        } else {
            wait_until(|| matches!(push.endpoints()[0].state, EndpointState::Failed { .. })).await;
        }
    }
}

#[tokio::test]
async fn zap_status_300_lets_the_peer_retry() {
    let context = Context::new();
    let tries = std::sync::atomic::AtomicUsize::new(0);
    context.set_zap_handler(move |_: ZapRequest| {
        if tries.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0 {
            ZapReply::TryLater
        } else {
            ZapReply::accept("")
        }
    });
    let mut server = SocketOptions::default();
    server.zap_domain = "busy".to_owned();
    let pull = PullSocket::with_options(&context, server).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("second try").await.unwrap();
    assert_eq!(
        with_timeout(pull.recv()).await.unwrap().first(),
        "second try"
    );
}

#[tokio::test]
async fn zap_handler_can_be_a_socket() {
    let context = Context::new();
    let mut handler = weida_zmq::RepSocket::new(&context).unwrap();
    handler.bind(weida_zmq::ZAP_ENDPOINT).unwrap();
    let second = weida_zmq::RepSocket::new(&context).unwrap();
    assert!(matches!(
        second.bind(weida_zmq::ZAP_ENDPOINT),
        Err(Error::AddrInUse { .. })
    ));
    let pull =
        PullSocket::with_options(&context, options(Security::PlainServer(PlainAuth::Zap))).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, plain_client_options("ann", "pw")).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("x").await.unwrap();
    // A reply with the wrong request ID does not authenticate the peer.
    let request = with_timeout(handler.recv()).await.unwrap().into_frames();
    assert_eq!(request[0], "1.0");
    assert_eq!(&request[2..], ["", "127.0.0.1", "", "PLAIN", "ann", "pw"]);
    handler
        .send(Message::multipart(["1.0", "other", "200", "OK", "eve", ""]))
        .await
        .unwrap();
    let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
    assert_eq!(failed.value, 0x2000_0002);
    let request = with_timeout(handler.recv()).await.unwrap().into_frames();
    let id = request[1].clone();
    let reply = [
        "1.0".into(),
        id,
        "200".into(),
        "OK".into(),
        "ann of work".into(),
        bytes::Bytes::from_static(b"\x04Team\0\0\0\x01A"),
    ];
    handler.send(Message::multipart(reply)).await.unwrap();
    let message = with_timeout(pull.recv()).await.unwrap();
    assert_eq!(
        message.peer().unwrap().user_id.as_deref(),
        Some("ann of work")
    );
    assert_eq!(message.peer().unwrap().metadata.get("team").unwrap(), "A");
}

#[tokio::test]
async fn zap_request_has_the_pid_of_an_ipc_peer() {
    use std::sync::{Arc, Mutex};

    let context = Context::new();
    let seen_address = Arc::new(Mutex::new(String::new()));
    let handler_address = Arc::clone(&seen_address);
    context.set_zap_handler(move |request: ZapRequest| {
        *handler_address.lock().unwrap() = request.address;
        ZapReply::accept("somebody")
    });
    let mut options = SocketOptions::default();
    options.zap_domain = "d".to_owned();
    let pull = PullSocket::with_options(&context, options).unwrap();
    let endpoint = pull.bind("ipc://*").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    push.send("x").await.unwrap();
    with_timeout(pull.recv()).await.unwrap();
    let address = seen_address.lock().unwrap().clone();
    let pid = format!(":{}", std::process::id());
    assert!(address.ends_with(&pid), "{address}");
}

#[tokio::test]
async fn routing_id_is_handed_over_only_to_the_same_user() {
    let context = Context::new();
    let users = ["ann", "eve"].map(|user| (user.as_bytes().to_vec(), b"secret".to_vec().into()));
    let mut server = options(Security::PlainServer(PlainAuth::Users(BTreeMap::from(
        users,
    ))));
    server.router_duplicate = DuplicatePolicy::HandoverIfSameKey;
    let router = RouterSocket::with_options(&context, server).unwrap();
    let mut monitor = router.monitor(EventKind::HANDSHAKE_FAILED_PROTOCOL);
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let dealer = |user: &'static str| {
        let mut options = plain_client_options(user, "secret");
        options.routing_id = Some("name".into());
        options.reconnect_ivl = None;
        let dealer = DealerSocket::with_options(&context, options).unwrap();
        dealer.connect(&endpoint).unwrap();
        dealer
    };
    let _first = dealer("ann");
    with_timeout(router.wait_for_peers(1)).await.unwrap();
    let _impostor = dealer("eve");
    let refused = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
    assert!(refused.detail.contains("name"), "{}", refused.detail);
    let reconnected = dealer("ann");
    reconnected.send("back").await.unwrap();
    assert_eq!(
        with_timeout(router.recv()).await.unwrap().frames(),
        ["name", "back"]
    );
    wait_until(|| router.peers().len() == 1).await;
    let reply = Message::multipart(["name", "for ann"]);
    router.send(reply).await.unwrap();
    assert_eq!(
        with_timeout(reconnected.recv()).await.unwrap().first(),
        "for ann"
    );
}
