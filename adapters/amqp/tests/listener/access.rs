//! Who gets in, and to which addresses. [amqp 11]

use std::time::Duration;

use weida_amqp::amqp10::codec::{Attach, Role, SaslCode, Source, Target};
use weida_amqp::amqp10::config::Config;
use weida_amqp::amqp10::{Closed, Refusal, RefusedOp};
use weida_bridge::auth::Logins;
use weida_bridge::config::{AuthMethod, Count};
use weida_bridge::{BoxFuture, MemoryFabric, Outcome, Pattern};
use weida_testkit::eventually;

use crate::client::Client;
use crate::world::{PATIENCE, World, config, rule, time};

/// Knows `ann` with the password `pw`.
#[derive(Debug)]
pub(crate) struct Ann;

impl Logins for Ann {
    fn verify<'a>(&'a self, user: &'a str, password: &'a [u8]) -> BoxFuture<'a, bool> {
        Box::pin(async move { (user, password) == ("ann", b"pw") })
    }

    fn contains(&self, user: &str) -> bool {
        user == "ann"
    }
}

pub(crate) fn guarded() -> Config {
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.auth = vec![AuthMethod::Password];
    config
}

/// [amqp 21 B-8]
#[tokio::test]
async fn amqp_b08_a_login_needs_its_password_and_both_mistakes_sound_alike() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let world = World::start(fabric, guarded()).await;
    let (_client, code) = Client::login(world.addr, b"\0ann\0pw").await;
    assert_eq!(code, Some(SaslCode::Ok));
    for wrong in [&b"\0ann\0px"[..], b"\0bob\0pw", b"pw"] {
        let (mut client, code) = Client::login(world.addr, wrong).await;
        assert_eq!(code, Some(SaslCode::Auth));
        assert!(client.is_thrown_out().await, "the connection stays open");
    }
    let refused = world
        .metrics
        .refused(RefusedOp::Connect, Refusal::NotAuthenticated);
    assert_eq!(refused.get(), 3);
    world.stop().await;
}

/// An address that is not there and one that is not allowed look alike, unless the listener says otherwise. [amqp 21 B-7]
#[tokio::test]
async fn amqp_b07_denied_and_unknown_addresses_look_alike() {
    for disclose in [false, true] {
        let fabric = MemoryFabric::new();
        fabric.add_ingress("open", Outcome::Receipt);
        fabric.add_ingress("secret", Outcome::Receipt);
        let mut config = config(&[("open", Pattern::Push), ("secret", Pattern::Push)]);
        config.listener.options.amqp.reveal_auth_errors = disclose;
        config.acl = vec![rule("principals = ['anonymous']\npublish = ['/open']")];
        let world = World::start(fabric, config).await;
        let mut client = Client::connect(world.addr).await;
        let unknown = client.sender(0, "nowhere").await.unwrap_err();
        let denied = client.sender(1, "secret").await.unwrap_err();
        assert_eq!(&*unknown, "amqp:not-found");
        assert_eq!(unknown != denied, disclose);
        let coordinator = Attach {
            source: Some(Source::default()),
            target: Some(Target::Coordinator),
            ..Attach::new("tx", 2, Role::Sender)
        };
        let refused = client.attach(coordinator).await.unwrap_err();
        assert_eq!(&*refused, "amqp:not-implemented");
        client.sender(3, "open").await.unwrap();
        world.stop().await;
    }
}

#[tokio::test]
async fn amqp_b07_an_address_distributes_in_one_way() {
    for (pattern, own, other) in [
        (Pattern::Pull, "move", "copy"),
        (Pattern::Subscribe, "copy", "move"),
    ] {
        let fabric = MemoryFabric::new();
        let _out = fabric.add_egress("out", 1);
        let world = World::start(fabric, config(&[("out", pattern)])).await;
        let mut client = Client::connect(world.addr).await;
        let source = |mode: &str| Source {
            address: Some("out".into()),
            distribution_mode: Some(mode.into()),
            ..Source::default()
        };
        let refused = client.receiver_of(0, source(other)).await.unwrap_err();
        assert_eq!(&*refused, "amqp:not-implemented");
        client.receiver_of(1, source(own)).await.unwrap();
        world.stop().await;
    }
}

/// Routes have no list of their own: who may use one is said by grants. [amqp 15]
#[tokio::test]
async fn amqp_15_anonymous_clients_have_no_address_of_logins() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut config = guarded();
    config.listener.common.auth.push(AuthMethod::Anonymous);
    config.acl[0].principals = rule("principals = ['user:*']").principals;
    let world = World::start(fabric, config).await;
    let mut nobody = Client::connect(world.addr).await;
    assert_eq!(
        &*nobody.sender(0, "in").await.unwrap_err(),
        "amqp:not-found"
    );
    let mut ann = Client::connect_as(world.addr, b"\0ann\0pw").await.unwrap();
    ann.sender(0, "in").await.unwrap();
    world.stop().await;
}

/// Whoever connects and says nothing does not keep a place. [amqp 21 B-14]
#[tokio::test]
async fn amqp_b14_a_silent_stranger_is_thrown_out() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.handshake_timeout = Some(time(Duration::from_secs(1)));
    let world = World::start(fabric, config).await;
    let mut silent = Client::dial(world.addr).await;
    let mut other = Client::dial(world.addr).await;
    assert!(silent.is_thrown_out().await && other.is_thrown_out().await);
    let closed = || world.metrics.closed(Closed::Handshake).get() >= 2;
    assert!(eventually(closed, PATIENCE).await);
    world.stop().await;
}

/// A crowd that says nothing makes room for whoever does. [amqp 10]
#[tokio::test]
async fn silent_connections_lock_nobody_out() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.handshake_timeout = Some(time(Duration::from_secs(600)));
    config.listener.max_handshakes = 2;
    let world = World::start(fabric, config).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(Client::dial(world.addr).await);
    }
    let all = || world.metrics.accepted.get() == 3;
    assert!(eventually(all, PATIENCE).await);
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    assert!(silent[0].is_thrown_out().await);
    world.stop().await;
}

/// Noise throws out whoever makes it, and nobody else. [amqp 21 B-13]
#[tokio::test]
async fn amqp_b13_noise_disturbs_nobody_else() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut good = Client::connect(world.addr).await;
    good.sender(0, "in").await.unwrap();
    for noise in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"AMQP\0\0\x09\x01",
        b"AMQP\0\x01\0\0\x7f\xff\xff\xff\x02\0\0\0",
        b"AMQP\0\x01\0\0\0\0\0\x0a\x02\0\0\0\xff\xff",
    ] {
        let mut bad = Client::dial(world.addr).await;
        bad.write(noise).await;
        assert!(bad.is_gone().await, "{noise:?}");
    }
    let id = good.send(0, &crate::client::message("a", "1")).await;
    let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
    assert_eq!(good.outcome(id).await, accepted);
    world.stop().await;
}

/// Many clients with links of both kinds, half of them idle: everybody is served, and everything is gone with them.
/// [amqp 21 B-14]
#[tokio::test]
async fn amqp_b14_many_clients_with_many_links() {
    // Both ends of 500 are more files than a process may have on many machines.
    let count = std::env::var_os("WEIDA_LONG").map_or(200, |_| 500);
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    fabric.add_egress("out", 1);
    let mut config = config(&[("in", Pattern::Push), ("out", Pattern::Pull)]);
    config.listener.limits.max_connections_per_ip = Count::new(500);
    let world = World::start(fabric, config).await;
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = Client::connect(world.addr).await;
        client.sender(0, "in").await.unwrap();
        client.sender(1, "in").await.unwrap();
        client.receiver(2, "out", 10).await.unwrap();
        client.receiver(3, "out", 10).await.unwrap();
        clients.push(client);
    }
    assert_eq!(world.metrics.sessions.get(), count);
    for client in clients.iter_mut().step_by(2) {
        let id = client.send(1, &crate::client::message("a", "1")).await;
        let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
        assert_eq!(client.outcome(id).await, accepted);
    }
    drop(clients);
    let gone = || world.metrics.sessions.get() == 0;
    assert!(eventually(gone, PATIENCE).await);
    world.stop().await;
}
