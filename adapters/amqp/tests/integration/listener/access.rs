//! Tests of authentication and authorization.

use std::time::Duration;

use weida_amqp::amqp10::CloseReason;
use weida_amqp::amqp10::codec::{Attach, Role, SaslCode, Source, Target};
use weida_amqp::amqp10::config::listener::Config;
use weida_engine::config::AuthMethod;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::eventually;

use crate::listener::client::Client;
use crate::listener::harness::{Harness, TIMEOUT, config, rule, time};

pub(crate) fn password_config() -> Config {
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.auth = vec![AuthMethod::Password];
    config
}

#[tokio::test]
async fn wrong_password_and_unknown_user_fail_alike() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, password_config()).await;
    let (_client, code) = Client::login(harness.addr, b"\0ann\0pw").await;
    assert_eq!(code, Some(SaslCode::Ok));
    for wrong in [&b"\0ann\0px"[..], b"\0bob\0pw", b"pw"] {
        let (mut client, code) = Client::login(harness.addr, wrong).await;
        assert_eq!(code, Some(SaslCode::Auth));
        assert!(
            client.wait_for_disconnect().await,
            "the connection stays open"
        );
    }
    let rejected = harness
        .metrics
        .refused(RefusedOp::Connect, RefusedCause::NotAuthenticated);
    assert_eq!(rejected.get(), 3);
    harness.stop().await;
}

#[tokio::test]
async fn denied_and_unknown_addresses_get_the_same_error() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("open", Outcome::Receipt);
    route_table.add_ingress("secret", Outcome::Receipt);
    let mut config = config(&[("open", Pattern::Push), ("secret", Pattern::Push)]);
    config.acl = vec![rule("principals = ['anonymous']\npublish = ['/open']")];
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    let unknown = client.sender(0, "nowhere").await.unwrap_err();
    let denied = client.sender(1, "secret").await.unwrap_err();
    assert_eq!(&*unknown, "amqp:not-found");
    assert_eq!(denied, unknown);
    let coordinator = Attach {
        source: Some(Source::default()),
        target: Some(Target::Coordinator),
        ..Attach::new("tx", 2, Role::Sender)
    };
    let rejected = client.attach(coordinator).await.unwrap_err();
    assert_eq!(&*rejected, "amqp:not-implemented");
    client.sender(3, "open").await.unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn address_has_one_distribution_mode() {
    for (pattern, supported, unsupported) in [
        (Pattern::Pull, "move", "copy"),
        (Pattern::Subscribe, "copy", "move"),
    ] {
        let route_table = MemoryRouteTable::new();
        let _out = route_table.add_egress("out", 1);
        let harness = Harness::start(route_table, config(&[("out", pattern)])).await;
        let mut client = Client::connect(harness.addr).await;
        let source = |mode: &str| Source {
            address: Some("out".into()),
            distribution_mode: Some(mode.into()),
            ..Source::default()
        };
        let rejected = client
            .receiver_of(0, source(unsupported))
            .await
            .unwrap_err();
        assert_eq!(&*rejected, "amqp:not-implemented");
        client.receiver_of(1, source(supported)).await.unwrap();
        harness.stop().await;
    }
}

#[tokio::test]
async fn anonymous_client_does_not_match_a_user_rule() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let mut config = password_config();
    config.listener.common.auth.push(AuthMethod::Anonymous);
    config.acl[0].principals = rule("principals = ['user:*']").principals;
    let harness = Harness::start(route_table, config).await;
    let mut anonymous = Client::connect(harness.addr).await;
    assert_eq!(
        &*anonymous.sender(0, "in").await.unwrap_err(),
        "amqp:not-found"
    );
    let mut ann = Client::connect_as(harness.addr, b"\0ann\0pw")
        .await
        .unwrap();
    ann.sender(0, "in").await.unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn silent_connection_times_out() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.handshake_timeout = Some(time(Duration::from_secs(1)));
    let harness = Harness::start(route_table, config).await;
    let mut silent = Client::dial(harness.addr).await;
    let mut other = Client::dial(harness.addr).await;
    assert!(silent.wait_for_disconnect().await && other.wait_for_disconnect().await);
    let closed = || harness.metrics.closed(CloseReason::Handshake).get() >= 2;
    assert!(eventually(closed, TIMEOUT).await);
    harness.stop().await;
}

#[tokio::test]
async fn malformed_input_closes_only_its_own_connection() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut good = Client::connect(harness.addr).await;
    good.sender(0, "in").await.unwrap();
    for noise in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"AMQP\0\0\x09\x01",
        b"AMQP\0\x01\0\0\x7f\xff\xff\xff\x02\0\0\0",
        b"AMQP\0\x01\0\0\0\0\0\x0a\x02\0\0\0\xff\xff",
    ] {
        let mut bad = Client::dial(harness.addr).await;
        bad.write(noise).await;
        assert!(bad.wait_for_eof().await, "{noise:?}");
    }
    let id = good
        .send(0, &crate::listener::client::message("a", "1"))
        .await;
    let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
    assert_eq!(good.outcome(id).await, accepted);
    harness.stop().await;
}

#[tokio::test]
async fn serves_many_clients_with_many_links() {
    // Both ends of 500 connections exceed the file descriptor limit of many machines.
    let count = std::env::var_os("WEIDA_LONG").map_or(200, |_| 500);
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    route_table.add_egress("out", 1);
    let config = config(&[("in", Pattern::Push), ("out", Pattern::Pull)]);
    let harness = Harness::start(route_table, config).await;
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = Client::connect(harness.addr).await;
        client.sender(0, "in").await.unwrap();
        client.sender(1, "in").await.unwrap();
        client.receiver(2, "out", 10).await.unwrap();
        client.receiver(3, "out", 10).await.unwrap();
        clients.push(client);
    }
    assert_eq!(harness.metrics.sessions.get(), count);
    for client in clients.iter_mut().step_by(2) {
        let id = client
            .send(1, &crate::listener::client::message("a", "1"))
            .await;
        let accepted = weida_amqp::amqp10::codec::DeliveryState::Accepted;
        assert_eq!(client.outcome(id).await, accepted);
    }
    drop(clients);
    let all_closed = || harness.metrics.sessions.get() == 0;
    assert!(eventually(all_closed, TIMEOUT).await);
    harness.stop().await;
}
