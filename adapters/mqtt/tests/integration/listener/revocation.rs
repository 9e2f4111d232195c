//! Withdrawn credentials and permissions, for connections and for what clients have left behind.

use std::time::Duration;

use weida_engine::access::auth::Ban;
use weida_engine::config::Count;
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::AuthMethod;
use weida_testkit::wait_for;

use crate::listener::common::users::{ann, config, received_topics, subscribed_bob};
use crate::listener::common::{Client, ConnectOptions, Disk, TestServer, advance_clock, allow};

#[tokio::test]
async fn connection_ends_with_its_credential() {
    let ban = |server: &TestServer| {
        let clients = "user:ann".parse().unwrap();
        let until = None;
        server.security.set_bans([Ban { clients, until }]);
    };
    let disconnect = |server: &TestServer| {
        server
            .security
            .disconnect(&"client-id:ann".parse().unwrap());
    };
    type Withdraw = fn(&TestServer);
    let cases: [(Withdraw, _, &[&str]); 4] = [
        (
            |server| server.users.remove("ann"),
            ReasonCode::NotAuthorized,
            &[],
        ),
        (
            |server| server.users.set("ann", "new"),
            ReasonCode::NotAuthorized,
            &[],
        ),
        (ban, ReasonCode::AdministrativeAction, &[]),
        (disconnect, ReasonCode::AdministrativeAction, &["will"]),
    ];
    for (withdraw, code, wills) in cases {
        let server = TestServer::with_config(config("#")).await;
        let mut bob = subscribed_bob(&server).await;
        let mut client = Client::connect(server.addr, ann().will("will", "x", None)).await;
        withdraw(&server);
        server.security.sweep();
        assert_eq!(client.wait_closed().await, Some(code));
        assert_eq!(received_topics(&mut bob).await, wills);
    }
}

#[tokio::test]
async fn banned_client_does_not_take_a_session_over() {
    let server = TestServer::local().await;
    let mut connected = server.client("id").await;
    let clients = "client-id:id".parse().unwrap();
    let until = None;
    server.security.set_bans([Ban { clients, until }]);
    let refused = Client::try_connect(server.addr, ConnectOptions::v5("id")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::Banned));
    connected.ping().await;
}

#[tokio::test]
async fn connection_ends_when_its_method_or_rule_is_removed() {
    let mut open = config("#");
    open.listeners[0].common.auth.push(AuthMethod::Anonymous);
    open.acl.push(allow("anonymous", &["#"], &[]));
    let mut without_method = open.clone();
    let mut without_rule = open.clone();
    without_method.listeners[0].common.auth.pop();
    without_rule.acl.pop();
    for closed in [without_method, without_rule] {
        let server = TestServer::with_config(open.clone()).await;
        let mut bob = subscribed_bob(&server).await;
        let options = ConnectOptions::v5("guest").will("will", "x", None);
        let mut guest = Client::connect(server.addr, options).await;
        server.reload(&closed).await;
        assert_eq!(guest.wait_closed().await, Some(ReasonCode::NotAuthorized));
        assert_eq!(received_topics(&mut bob).await, [""; 0]);
    }
}

#[tokio::test]
async fn reload_stops_only_the_withdrawn_retained_messages_and_wills() {
    for (topics, expected) in [("a/+", &["a/will", "a/retained"][..]), ("b/#", &[])] {
        let server = TestServer::with_config(config("a/#")).await;
        let mut client = Client::connect(server.addr, ann().will("a/will", "x", Some(5))).await;
        client.retain("a/retained", b"x").await;
        let mut bob = subscribed_bob(&server).await;
        bob.next_message().await;
        drop(client);
        server.wait_offline(1).await;
        server.reload(&config(topics)).await;
        advance_clock(Duration::from_secs(6)).await;
        wait_for("the will", || server.metrics.wills_pending.get() == 0).await;
        let mut received = received_topics(&mut bob).await;
        received.extend(received_topics(&mut subscribed_bob(&server).await).await);
        assert_eq!(received, expected);
    }
}

/// Returns the topics of the retained messages that a new subscriber receives.
async fn retained_topics(server: &TestServer) -> Vec<String> {
    received_topics(&mut subscribed_bob(server).await).await
}

#[tokio::test]
async fn retained_message_is_withheld_until_its_publisher_is_authorized_again() {
    let disk = Disk::new();
    let server = TestServer::with_disk(config("a/#"), &disk).await;
    let mut client = Client::connect(server.addr, ann()).await;
    client.retain("a/state", b"x").await;
    server.stop().await;

    let server = TestServer::with_disk(config("typo/#"), &disk).await;
    assert_eq!(retained_topics(&server).await, [""; 0]);
    server.reload(&config("a/#")).await;
    assert_eq!(retained_topics(&server).await, ["a/state"]);
    server.users.remove("ann");
    server.reload(&config("a/#")).await;
    assert_eq!(retained_topics(&server).await, [""; 0]);
}

#[tokio::test]
async fn withheld_retained_messages_give_way_to_new_ones() {
    let mut before = config("a/#");
    let mut after = config("b/#");
    // One login may have two of them.
    before.limits.max_retained = Count::new(3);
    after.limits.max_retained = Count::new(3);
    let server = TestServer::with_config(before).await;
    let mut client = Client::connect(server.addr, ann()).await;
    client.retain("a/1", b"x").await;
    client.retain("a/2", b"x").await;
    server.reload(&after).await;
    let mut bob = Client::connect(server.addr, ConnectOptions::v5("b").login("bob", "bob")).await;
    assert_eq!(bob.retain("a/2", b"y").await, ReasonCode::Success);
    assert_eq!(bob.retain("c", b"y").await, ReasonCode::Success);
    assert_eq!(bob.retain("d", b"y").await, ReasonCode::QuotaExceeded);
    assert_eq!(retained_topics(&server).await, ["a/2", "c"]);
}

#[tokio::test]
async fn delayed_will_of_a_removed_user_is_discarded() {
    let server = TestServer::with_config(config("#")).await;
    let mut bob = subscribed_bob(&server).await;
    drop(Client::connect(server.addr, ann().will("will", "x", Some(5))).await);
    server.wait_offline(1).await;
    server.users.remove("ann");
    advance_clock(Duration::from_secs(6)).await;
    wait_for("the will", || server.metrics.wills_pending.get() == 0).await;
    assert_eq!(received_topics(&mut bob).await, [""; 0]);
    // The user's session does not reserve its client ID either.
    let replacement = Client::connect(server.addr, ann().login("bob", "bob")).await;
    assert!(!replacement.session_present());
}

#[tokio::test]
async fn offline_session_neither_queues_nor_resends_withdrawn_topics() {
    let server = TestServer::with_config(config("#")).await;
    let mut bob = Client::connect(server.addr, ConnectOptions::v5("bob").login("bob", "bob")).await;
    let mut client = Client::connect(server.addr, ann()).await;
    client.subscribe("#", QoS::AtLeastOnce).await;
    bob.publish_acked("secret/in-flight", b"").await;
    client.next_message().await;
    drop(client);
    server.wait_offline(1).await;
    bob.publish_acked("secret/queued", b"").await;
    server.reload(&config("open")).await;
    let code = bob.publish_acked("secret/new", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    bob.publish_acked("open", b"").await;
    let mut client = Client::connect(server.addr, ann()).await;
    assert_eq!(client.next_message().await.topic.as_str(), "open");
}

#[tokio::test]
async fn claims_and_listener_of_a_session_survive_a_restart() {
    let disk = Disk::new();
    let mut config = config("site/{claim.site}/#");
    let mut second = config.listeners[0].clone();
    second.name = "second".into();
    config.listeners.push(second);
    config.acl[1].listener = Some("second".into());
    let server = TestServer::with_disk(config.clone(), &disk).await;
    server.users.set_claim("ann", "site", "7");
    let mut client = Client::connect(server.addrs[1], ann()).await;
    client.retain("site/7/state", b"x").await;
    client.subscribe("site/+/cmd", QoS::AtLeastOnce).await;
    server.stop().await;

    let server = TestServer::with_disk(config, &disk).await;
    let mut bob = subscribed_bob(&server).await;
    assert_eq!(received_topics(&mut bob).await, ["site/7/state"]);
    bob.unsubscribe(&["#"]).await;
    let code = bob.publish_acked("site/7/cmd", b"").await;
    assert_eq!(code, ReasonCode::Success);
    let code = bob.publish_acked("site/8/cmd", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
}
