//! Who may connect to a listener. [zmq 4] [gateway.md 11]

use std::collections::BTreeSet;

use weida_bridge::auth::AclRule;
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_bridge::{MemoryFabric, Outcome, Pattern};
use weida_zmq::bridge::settings::{Auth, Side};
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{
    Context, CurveKey, CurveSecret, EventKind, PushSocket, Security, SocketOptions, curve_keypair,
    z85,
};

use crate::raw::event;
use crate::world::{Config, World, eventually, ingress, listener, prefixes, principal, soon};

const SENT: Outcome = Outcome::Fanned {
    copies: 1,
    dropped: 0,
};

fn puller(auth: Auth, who: &str) -> Config {
    let mut config = listener(SocketPattern::Pull);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Push, FrameLayout::Single));
    config.socket.side = Side::Listener(auth);
    config.socket.acl = vec![AclRule {
        principals: vec![principal(who)],
        publish: prefixes(&[""]),
        ..AclRule::default()
    }];
    config
}

fn client(security: Security) -> PushSocket {
    let mut options = SocketOptions::default();
    options.security = security;
    PushSocket::with_options(&Context::new(), options).unwrap()
}

async fn is_let_in(world: &World, security: Security) -> bool {
    let push = client(security);
    let mut monitor = push.monitor(u32::MAX);
    push.connect(&world.endpoint).unwrap();
    let mask = [
        EventKind::HandshakeSucceeded,
        EventKind::HandshakeFailedAuth,
    ];
    soon(async {
        loop {
            let event = monitor.next().await.unwrap();
            if mask.contains(&event.kind) {
                return event.kind == EventKind::HandshakeSucceeded;
            }
        }
    })
    .await
}

/// A key has to be on the list, and named by a grant; what it proved is the principal that grants and labels see.
#[tokio::test]
async fn zmq_17_4_a_curve_key_is_the_principal() {
    let (server, server_key) = curve_keypair();
    let keys: Vec<(CurveSecret, CurveKey)> = (0..3).map(|_| curve_keypair()).collect();
    let spelled = |key: &CurveKey| format!("curve-key:{}", z85::encode(&key.0).unwrap());
    let allowed: BTreeSet<CurveKey> = keys[..2].iter().map(|(_, key)| *key).collect();
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", SENT);
    let auth = Auth::Curve {
        secret: server,
        allowed: Some(allowed),
    };
    let world = World::start(puller(auth, &spelled(&keys[0].1)), &fabric).await;
    let as_client = |at: usize| Security::CurveClient {
        secret: keys[at].0.clone(),
        server: server_key,
    };
    let push = client(as_client(0));
    push.connect(&world.endpoint).unwrap();
    push.send("hello").await.unwrap();
    let session = soon(probe.next()).await.session.unwrap();
    assert_eq!(
        session.principal.as_ref().unwrap().as_str(),
        spelled(&keys[0].1)
    );
    assert!(
        !is_let_in(&world, as_client(1)).await,
        "no ACL rule matches the key"
    );
    assert!(
        !is_let_in(&world, as_client(2)).await,
        "the key is not in the allow list"
    );
    for cause in [RefusedCause::NotAuthorized, RefusedCause::NotAuthenticated] {
        assert_eq!(
            world.metrics.refused(RefusedOp::Connect, cause).get(),
            1,
            "{cause:?}"
        );
    }
    // Without the right mechanism nobody gets so far.
    let plain = client(Security::Null);
    let mut monitor = plain.monitor(u32::MAX);
    plain.connect(&world.endpoint).unwrap();
    event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
}

#[tokio::test]
async fn zmq_17_4_a_login_is_the_principal() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", SENT);
    let auth = Auth::Plain;
    let world = World::start(puller(auth, "user:a*"), &fabric).await;
    let login = |user: &'static str, password: &str| Security::PlainClient {
        user: user.into(),
        password: password.as_bytes().to_vec().into(),
    };
    assert!(is_let_in(&world, login("ann", "secret")).await);
    assert!(!is_let_in(&world, login("ann", "wrong")).await);
    assert!(!is_let_in(&world, login("bob", "secret")).await);
}

/// Without a grant nobody hands anything in: denied by default, at the handshake, where libzmq takes it as final.
#[tokio::test]
async fn zmq_17_4_without_a_grant_a_pusher_is_refused_in_the_handshake() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", SENT);
    let mut config = puller(Auth::Anonymous, "anonymous");
    config.socket.acl[0].publish = prefixes(&["only.this."]);
    let world = World::start(config, &fabric).await;
    assert!(!is_let_in(&world, Security::Null).await);
    let refused = world
        .metrics
        .refused(RefusedOp::Connect, RefusedCause::NotAuthorized);
    eventually("counted", || refused.get() == 1).await;
}
