//! Authentication and authorization of a listener's peers.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use weida_engine::access::acl::AclRule;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::wait_for;
use weida_zmq::bridge::config::settings::{ListenerAuth, Side};
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{
    Context, CurveKey, CurveSecret, EventKind, PushSocket, Security, SocketOptions, curve_keypair,
    z85,
};

use crate::bridge::support::{
    TestAdapter, TestConfig, plain, prefixes, principal, source_listener, with_timeout,
};
use crate::sockets::support::wait_for_event;

const SENT: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

fn pull_listener(auth: ListenerAuth, allowed_principal: &str) -> TestConfig {
    let mut config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    config.socket.side = Side::Listener(auth);
    config.socket.acl = vec![AclRule {
        principals: vec![principal(allowed_principal)],
        publish: prefixes(&[""]),
        ..AclRule::default()
    }];
    config
}

fn push_client(security: Security) -> PushSocket {
    let mut options = SocketOptions::default();
    options.security = security;
    PushSocket::with_options(&Context::new(), options).unwrap()
}

async fn is_accepted(adapter: &TestAdapter, security: Security) -> bool {
    let push = push_client(security);
    let mut monitor = push.monitor(EventKind::all());
    push.connect(&adapter.endpoint).unwrap();
    let mask = [
        EventKind::HANDSHAKE_SUCCEEDED,
        EventKind::HANDSHAKE_FAILED_AUTH,
    ];
    with_timeout(async {
        loop {
            let event = monitor.next().await.unwrap();
            if mask.contains(&event.kind) {
                return event.kind == EventKind::HANDSHAKE_SUCCEEDED;
            }
        }
    })
    .await
}

/// The key must be in the allow list and match an ACL rule.
#[tokio::test]
async fn curve_key_becomes_the_principal() {
    let (server, server_key) = curve_keypair();
    let keys: Vec<(CurveSecret, CurveKey)> = (0..3).map(|_| curve_keypair()).collect();
    let principal_of = |key: &CurveKey| format!("curve-key:{}", z85::encode(&key.0).unwrap());
    let allowed: BTreeSet<CurveKey> = keys[..2].iter().map(|(_, key)| *key).collect();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    let auth = ListenerAuth::Curve {
        secret: server,
        allowed: Some(allowed),
    };
    let adapter =
        TestAdapter::start(pull_listener(auth, &principal_of(&keys[0].1)), &route_table).await;
    let as_client = |index: usize| Security::CurveClient {
        secret: keys[index].0.clone(),
        server: server_key,
    };
    let push = push_client(as_client(0));
    push.connect(&adapter.endpoint).unwrap();
    push.send("hello").await.unwrap();
    let session = with_timeout(probe.next()).await.session.unwrap();
    assert_eq!(
        session.principal.as_ref().unwrap().as_str(),
        principal_of(&keys[0].1)
    );
    assert!(
        !is_accepted(&adapter, as_client(1)).await,
        "no ACL rule matches the key"
    );
    assert!(
        !is_accepted(&adapter, as_client(2)).await,
        "the key is not in the allow list"
    );
    for cause in [RefusedCause::NotAuthorized, RefusedCause::NotAuthenticated] {
        assert_eq!(
            adapter.metrics.refused(RefusedOp::Connect, cause).get(),
            1,
            "{cause:?}"
        );
    }
    // A peer with the wrong mechanism fails before authentication.
    let null_client = push_client(Security::Null);
    let mut monitor = null_client.monitor(EventKind::all());
    null_client.connect(&adapter.endpoint).unwrap();
    wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
}

#[tokio::test]
async fn plain_user_becomes_the_principal() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", SENT);
    let auth = plain();
    let adapter = TestAdapter::start(pull_listener(auth, "user:a*"), &route_table).await;
    let login = |user: &'static str, password: &str| Security::PlainClient {
        user: user.into(),
        password: password.as_bytes().to_vec().into(),
    };
    assert!(is_accepted(&adapter, login("ann", "secret")).await);
    assert!(!is_accepted(&adapter, login("ann", "wrong")).await);
    assert!(!is_accepted(&adapter, login("bob", "secret")).await);
}

/// The peer is rejected during the handshake, which stops libzmq from reconnecting.
#[tokio::test]
async fn unauthorized_pusher_is_rejected_in_the_handshake() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", SENT);
    let mut config = pull_listener(ListenerAuth::Anonymous, "anonymous");
    config.socket.acl[0].publish = prefixes(&["only.this."]);
    let adapter = TestAdapter::start(config, &route_table).await;
    assert!(!is_accepted(&adapter, Security::Null).await);
    let refused = adapter
        .metrics
        .refused(RefusedOp::Connect, RefusedCause::NotAuthorized);
    wait_for("counted", || refused.get() == 1).await;
}

#[tokio::test]
async fn removed_key_or_permission_disconnects_only_its_peer() {
    let (secret, server) = curve_keypair();
    let keys = [(); 3].map(|()| curve_keypair());
    let allowed = |count| Some(keys.iter().take(count).map(|(_, key)| *key).collect());
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    let config = pull_listener(
        ListenerAuth::Curve {
            secret,
            allowed: allowed(3),
        },
        "curve-key:*",
    );
    let mut acl = config.socket.acl.clone();
    let adapter = TestAdapter::start(config, &route_table).await;
    let mut clients = Vec::new();
    for (secret, _) in keys.clone() {
        let push = push_client(Security::CurveClient { secret, server });
        let monitor = push.monitor(EventKind::all());
        push.connect(&adapter.endpoint).unwrap();
        push.send("hello").await.unwrap();
        with_timeout(probe.next()).await;
        clients.push((push, monitor));
    }
    adapter.socket.set_access(acl.clone(), allowed(2));
    adapter.security.sweep();
    wait_for_event(&mut clients[2].1, EventKind::DISCONNECTED).await;
    let first = format!("curve-key:{}", z85::encode(&keys[0].1.0).unwrap());
    acl[0].principals = vec![principal(&first)];
    adapter.socket.set_access(acl, allowed(2));
    wait_for_event(&mut clients[1].1, EventKind::DISCONNECTED).await;
    clients[0].0.send("still here").await.unwrap();
    with_timeout(probe.next()).await;
    while let Some(event) = clients[0].1.next().now_or_never().flatten() {
        assert_ne!(event.kind, EventKind::DISCONNECTED);
    }
}
