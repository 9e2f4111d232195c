//! Tests that access follows the current credentials and ACL rules.

use weida_amqp::amqp10::codec::{DeliveryState, Performative, SaslCode};
use weida_engine::config::{AuthMethod, Count, Limits};
use weida_engine::{MemoryRouteTable, Outcome, Pattern};

use crate::listener::access::password_config;
use crate::listener::client::{Client, message};
use crate::listener::harness::{Harness, config, rule};
use crate::listener::limits::route_table;

const UNAUTHORIZED: &str = "amqp:unauthorized-access";

async fn assert_can_send(client: &mut Client, handle: u32) {
    let id = client.send(handle, &message("a", "1")).await;
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
}

#[tokio::test]
async fn changed_password_closes_only_the_connections_of_its_user() {
    let harness = Harness::start(route_table(), password_config()).await;
    harness.users.set("bob", "pw");
    let mut ann = Client::connect_as(harness.addr, b"\0ann\0pw")
        .await
        .unwrap();
    let mut bob = Client::connect_as(harness.addr, b"\0bob\0pw")
        .await
        .unwrap();
    harness.users.set("ann", "new");
    harness.security.sweep();
    let close = ann.wait(|frame| matches!(frame, Performative::Close(_)));
    let Some((Performative::Close(Some(error)), _)) = close.await else {
        panic!("no close with an error");
    };
    assert_eq!(&*error.condition, UNAUTHORIZED);
    bob.sender(0, "in").await.unwrap();
    assert_can_send(&mut bob, 0).await;
    harness.stop().await;
}

#[tokio::test]
async fn withdrawn_permission_detaches_only_its_links() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    route_table.add_ingress("old", Outcome::Receipt);
    let _out = route_table.add_egress("out", 1);
    let routes = [
        ("in", Pattern::Push),
        ("old", Pattern::Push),
        ("out", Pattern::Pull),
    ];
    let harness = Harness::start(route_table, config(&routes)).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    client.sender(1, "old").await.unwrap();
    client.receiver(2, "out", 1).await.unwrap();
    let acl = vec![rule("principals = ['anonymous']\npublish = ['in']")];
    harness.access.reload(acl, &Limits::default());
    for handle in [1, 2] {
        let detach = client.wait(|frame| matches!(frame, Performative::Detach(_)));
        let Some((Performative::Detach(detach), _)) = detach.await else {
            panic!("no detach");
        };
        assert_eq!(
            (detach.handle, &*detach.error.unwrap().condition),
            (handle, UNAUTHORIZED)
        );
    }
    assert_can_send(&mut client, 0).await;
    harness.stop().await;
}

#[tokio::test]
async fn clients_without_permissions_take_no_session_and_are_evicted() {
    let mut config = password_config();
    config.listener.common.auth.push(AuthMethod::Anonymous);
    config.listener.common.max_sessions = Some(Count::new(1));
    config.listener.options.amqp.anonymous_relay = true;
    config.acl[0].principals = rule("principals = ['user:*']").principals;
    let harness = Harness::start(route_table(), config).await;
    let mut strangers = Vec::new();
    for _ in 0..40 {
        strangers.push(Client::connect(harness.addr).await);
    }
    assert!(strangers[0].wait_for_disconnect().await);
    let dynamic = weida_amqp::amqp10::codec::Source {
        dynamic: true,
        ..Default::default()
    };
    assert_eq!(
        &*strangers[39].receiver_of(0, dynamic).await.unwrap_err(),
        UNAUTHORIZED
    );
    let mut ann = Client::connect_as(harness.addr, b"\0ann\0pw")
        .await
        .unwrap();
    ann.sender(0, "in").await.unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn guessing_locks_out_one_user_and_not_the_address() {
    let harness = Harness::start(route_table(), password_config()).await;
    // As long as a token with a few claims, and far above the 512 bytes of the specification.
    let token = "t".repeat(4000);
    harness.users.set("bob", &token);
    let login = async |response: String| Client::login(harness.addr, response.as_bytes()).await.1;
    for guess in 0..20 {
        assert_ne!(login(format!("\0ann\0{guess}")).await, Some(SaslCode::Ok));
    }
    assert_eq!(login("\0ann\0pw".into()).await, Some(SaslCode::SysTemp));
    assert_eq!(login(format!("\0bob\0{token}")).await, Some(SaslCode::Ok));
    harness.stop().await;
}
