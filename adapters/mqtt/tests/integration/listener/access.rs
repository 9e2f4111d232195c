//! Tests of authentication and authorization on the MQTT listener.

use std::time::Duration;

use weida_engine::access::acl::{OnExceed, PublishRate};
use weida_engine::config::{PerSecond, Size};
use weida_engine::engine::RouteSettings;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{ConnectionState, MemoryRouteTable, RouteTable};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::{AuthMethod, ClientIdGlob, Config};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, allow, config, filters, password_config, persistent_config,
    persistent_options,
};

#[tokio::test]
async fn wrong_credentials_are_refused() {
    let config = password_config();
    let server = TestServer::with_config(config).await;
    let _valid = Client::connect(server.addr, ConnectOptions::v5("a").login("ann", "ann")).await;
    let wrong = [
        ConnectOptions::v5("b").login("ann", "guess"),
        ConnectOptions::v4("b").login("ann", "guess"),
        ConnectOptions::v5("b").login("absent", "x"),
        ConnectOptions::v5("b"),
    ];
    for options in wrong {
        let refused = Client::try_connect(server.addr, options).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::BadUserNameOrPassword)
        );
    }
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Connect, RefusedCause::NotAuthenticated)
            .get(),
        4
    );
}

#[tokio::test]
async fn connect_without_an_acl_rule_is_refused() {
    let mut config = config();
    config.acl.clear();
    let server = TestServer::with_config(config).await;
    for options in [ConnectOptions::v5("a"), ConnectOptions::v4("a")] {
        let refused = Client::try_connect(server.addr, options).await;
        assert_eq!(refused.connack_reason(), Some(ReasonCode::NotAuthorized));
    }
}

/// QoS 1 gets PUBACK 0x87. QoS 0 is dropped and counted.
#[tokio::test]
async fn unauthorized_publish_is_rejected_per_message() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["ok/#"], &["#"])];
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    let mut observer = server.client("watch").await;
    observer.subscribe("#", QoS::AtMostOnce).await;
    assert_eq!(a.publish_acked("ok/x", b"").await, ReasonCode::Success);
    assert_eq!(
        a.publish_acked("secret", b"").await,
        ReasonCode::NotAuthorized
    );
    a.publish("secret", b"", QoS::AtMostOnce).await;
    a.ping().await;
    assert_eq!(observer.next_message().await.topic.as_str(), "ok/x");
    observer.assert_silent_for(Duration::from_millis(50)).await;
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Publish, RefusedCause::NotAuthorized)
            .get(),
        2
    );
}

#[tokio::test]
async fn overlapping_deny_filter_withholds_messages() {
    let mut config = config();
    let mut reader = allow("anonymous", &["#"], &["s/#"]);
    reader.deny_subscribe = filters(&["s/secret/#"]);
    config.acl = vec![reader];
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    assert_eq!(
        a.subscribe("s/secret/x", QoS::AtMostOnce).await,
        ReasonCode::NotAuthorized
    );
    assert_eq!(
        a.subscribe("s/#", QoS::AtMostOnce).await,
        ReasonCode::Success
    );
    a.publish("s/secret/x", b"hidden", QoS::AtMostOnce).await;
    a.publish("s/open", b"seen", QoS::AtMostOnce).await;
    assert_eq!(&a.next_message().await.payload[..], b"seen");
}

#[tokio::test]
async fn session_resumed_at_another_listener_gets_only_what_that_one_allows() {
    let mut config = persistent_config();
    let mut public = config.listeners[0].clone();
    public.name = "public".into();
    config.listeners.push(public);
    let mut rule = allow("anonymous", &[], &["open/#"]);
    rule.listener = Some("public".into());
    config.acl[0].listener = Some("mqtt".into());
    config.acl.push(rule);
    let server = TestServer::with_config(config).await;
    let mut inside = Client::connect(server.addr, persistent_options("a")).await;
    inside.subscribe("#", QoS::AtLeastOnce).await;
    drop(inside);
    server.wait_offline(1).await;
    let mut publisher = server.client("publisher").await;
    publisher.publish_acked("secret/queued", b"").await;

    let mut outside = Client::connect(server.addrs[1], persistent_options("a")).await;
    assert!(outside.session_present());
    publisher.publish_acked("secret/live", b"").await;
    publisher.publish_acked("open/live", b"").await;
    assert_eq!(outside.next_message().await.topic.as_str(), "open/live");
}

#[tokio::test]
async fn filter_wider_than_the_acl_gets_only_allowed_messages() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#"], &["plant/#"])];
    let server = TestServer::with_config(config).await;
    let mut reader = server.client("reader").await;
    let mut writer = server.client("writer").await;
    for retain in [true, false] {
        for topic in ["office/1", "plant/1"] {
            let mut publish = weida_mqtt::testing::message(topic, b"x", QoS::AtLeastOnce);
            publish.retain = retain;
            writer.publish_with(publish).await;
            writer.puback().await;
        }
        if retain {
            assert_eq!(
                reader.subscribe("#", QoS::AtMostOnce).await,
                ReasonCode::Success
            );
        }
        let received = reader.next_message().await;
        assert_eq!(
            (received.topic.as_str(), received.retain),
            ("plant/1", retain)
        );
    }
}

/// Guards against bugs like CVE-2017-7650.
#[tokio::test]
async fn wildcard_in_a_user_name_grants_nothing() {
    let mut config = password_config();
    config.acl = vec![allow("user:*", &["own/{user}/#"], &["own/{user}/#"])];
    let server = TestServer::with_config(config).await;
    let mut ann = Client::connect(server.addr, ConnectOptions::v5("a").login("ann", "ann")).await;
    assert_eq!(
        ann.subscribe("own/ann/#", QoS::AtMostOnce).await,
        ReasonCode::Success
    );
    for hostile in ["ann/#", "+"] {
        server.users.set(hostile, hostile);
        let options = ConnectOptions::v5("b").login(hostile, hostile);
        let mut client = Client::connect(server.addr, options).await;
        for filter in ["own/#", "own/+/#", "own/ann/#"] {
            assert_eq!(
                client.subscribe(filter, QoS::AtMostOnce).await,
                ReasonCode::NotAuthorized
            );
        }
        assert_eq!(
            client.publish_acked("own/ann/x", b"").await,
            ReasonCode::NotAuthorized
        );
        client.disconnect(ReasonCode::Success).await;
        client.wait_closed().await;
    }
}

#[tokio::test]
async fn acl_rule_can_bind_the_client_id_to_the_user() {
    let mut config = password_config();
    config.acl[0].client_id = Some(vec![
        ClientIdGlob::new("{user}"),
        ClientIdGlob::new("{user}-*"),
    ]);
    let server = TestServer::with_config(config).await;
    for id in ["ann", "ann-7"] {
        let _accepted =
            Client::connect(server.addr, ConnectOptions::v5(id).login("ann", "ann")).await;
    }
    for id in ["bob", "annx", ""] {
        let refused =
            Client::try_connect(server.addr, ConnectOptions::v5(id).login("ann", "ann")).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::ClientIdentifierNotValid),
            "{id:?}"
        );
    }
}

#[tokio::test]
async fn guessed_passwords_ban_only_that_user_at_that_address() {
    let server = TestServer::with_config(password_config()).await;
    for guess in 0..5 {
        let options = ConnectOptions::v5("x").login("ann", &guess.to_string());
        let refused = Client::try_connect(server.addr, options).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::BadUserNameOrPassword)
        );
    }
    let right = Client::try_connect(server.addr, ConnectOptions::v5("x").login("ann", "ann")).await;
    assert_eq!(right.connack_reason(), Some(ReasonCode::Banned));
    let _bob = Client::connect(server.addr, ConnectOptions::v5("y").login("bob", "bob")).await;
}

#[tokio::test]
async fn anonymous_is_never_a_fallback() {
    let mut config = password_config();
    config.listeners[0].common.auth = vec![AuthMethod::Password, AuthMethod::Anonymous];
    config.acl.push(allow("anonymous", &[], &["#"]));
    let server = TestServer::with_config(config).await;
    let mut anonymous = server.client("n").await;
    assert_eq!(
        anonymous.publish_acked("x", b"").await,
        ReasonCode::NotAuthorized
    );
    let mut attempts = [(); 3].map(|()| ConnectOptions::v5("w").login("ann", "no"));
    attempts[1].connect.password = None;
    attempts[2].connect.user_name = None;
    for options in attempts {
        let wrong = Client::try_connect(server.addr, options).await;
        assert_eq!(
            wrong.connack_reason(),
            Some(ReasonCode::BadUserNameOrPassword)
        );
    }
}

#[tokio::test]
async fn publish_rate_limit_throttles_without_loss() {
    let mut config = config();
    config.acl[0].rate = Some(PublishRate {
        messages_per_second: Some(PerSecond::new(50.0)),
        ..PublishRate::default()
    });
    let server = TestServer::with_config(config).await;
    let mut a = server.client("a").await;
    let started = tokio::time::Instant::now();
    for _ in 0..80 {
        a.publish("x", b"", QoS::AtMostOnce).await;
    }
    a.ping().await;
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(500), "{elapsed:?}");
    let result = weida_mqtt::metrics::PublishResult::NoSubscriber;
    wait_for("all messages are processed", || {
        server.metrics.published_in(QoS::AtMostOnce, result).get() == 80
    })
    .await;
}

/// A login takes no virtual time. A runtime with workers keeps the real clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn login_duration_is_recorded() {
    let config = password_config();
    let cx = MemoryRouteTable::new().context();
    let server = TestServer::serve(&config, &cx, None).await;
    Client::connect(server.addr, ConnectOptions::v5("a").login("ann", "ann")).await;
    Client::try_connect(server.addr, ConnectOptions::v5("a").login("ann", "no")).await;
    let mut text = String::new();
    cx.metrics.encode(&mut text).unwrap();
    assert!(
        text.contains("mqtt_auth_seconds_count{listener=\"mqtt\"} 2\n"),
        "{text}"
    );
    assert!(
        !text.contains("mqtt_auth_seconds_sum{listener=\"mqtt\"} 0.0\n"),
        "{text}"
    );
}

#[tokio::test]
async fn exceeding_the_rate_limit_disconnects_if_configured() {
    let mut config = config();
    config.acl[0].rate = Some(PublishRate {
        messages_per_second: None,
        bytes_per_second: Some(Size::new(100)),
        on_exceed: OnExceed::Disconnect,
    });
    let server = TestServer::with_config(config).await;
    for options in [ConnectOptions::v5("a"), ConnectOptions::v4("b")] {
        let v5 = options.connect.version.is_v5();
        let mut client = Client::connect(server.addr, options).await;
        client.publish_acked("x", &[0; 100]).await;
        client.publish("x", &[0; 100], QoS::AtLeastOnce).await;
        let expected = v5.then_some(ReasonCode::MessageRateTooHigh);
        assert_eq!(client.wait_closed().await, expected);
    }
}

/// Denies `cmd/#`, and has the route `up`, which removes the first level of `up/#`.
fn renaming_config() -> Config {
    let mut ingress = crate::listener::common::push_route("up", "up/#");
    let syntax = &weida_engine::message::names::syntax::MQTT;
    ingress.route.source_syntax = syntax;
    ingress.route.filters = vec!["up/#".into()];
    ingress.route.topic = weida_engine::Template::parse("{rest}", syntax).unwrap();
    let mut config = config();
    config.ingress = vec![ingress];
    config.acl[0].deny_publish = filters(&["cmd/#"]);
    config
}

#[tokio::test]
async fn resent_retained_message_keeps_its_publisher_and_its_deny_rules() {
    let mut config = renaming_config();
    let ingress = std::mem::take(&mut config.ingress);
    let route_table = MemoryRouteTable::new();
    route_table.add_route("up", RouteSettings::default());
    let mut sink = route_table.sink(&"up".into()).unwrap();
    sink.set_state(ConnectionState::Connected);
    let server = TestServer::start(config.clone(), route_table).await;
    let mut client = server.client("c").await;
    for topic in ["up/cmd/open", "up/temp"] {
        client.retain(topic, b"1").await;
    }
    config.ingress = ingress;
    server.reload(&config).await;

    // Messages are resent in topic order, so the denied one would be the first.
    sink.request_resync();
    let mut resent = Vec::new();
    let received = tokio::time::timeout(Duration::from_secs(10), sink.recv_many(&mut resent, 1));
    received.await.unwrap();
    let envelope = &resent[0].envelope;
    assert_eq!(envelope.topic.as_str(), "up/temp");
    assert_eq!(&*envelope.session.as_ref().unwrap().client_id, "c");
}

#[tokio::test]
async fn publish_is_refused_if_its_route_would_map_it_to_a_denied_topic() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("up", weida_engine::Outcome::Receipt);
    let server = TestServer::start(renaming_config(), route_table).await;
    let mut client = server.client("c").await;
    let denied = client.publish_acked("up/cmd/open", b"").await;
    assert_eq!(denied, ReasonCode::NotAuthorized);
    assert_eq!(
        client.publish_acked("up/temp", b"").await,
        ReasonCode::Success
    );
    assert_eq!(probe.next().await.topic.as_str(), "up/temp");
}
