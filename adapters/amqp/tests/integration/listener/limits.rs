//! Tests of the listener's limits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, Performative};
use weida_engine::access::account::Resource;
use weida_engine::config::{AuthMethod, Count, Size};
use weida_engine::{DropCause, MemoryRouteTable, Outcome, Pattern, Principal};
use weida_testkit::eventually_some;

use crate::listener::access::password_config;
use crate::listener::client::{Client, message};
use crate::listener::harness::{Harness, TIMEOUT, config};
use crate::listener::receiving::envelope;

const OVER_LIMIT: Option<&str> = Some("amqp:resource-limit-exceeded");

pub(crate) fn route_table() -> MemoryRouteTable {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    route_table
}

#[tokio::test]
async fn limits_are_announced() {
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.options.amqp = Default::default();
    let harness = Harness::start(route_table(), config).await;
    let mut client = Client::connect(harness.addr).await;
    let Some((Performative::Open(open), _)) = client.wait(|_| true).await else {
        panic!("no open");
    };
    assert_eq!(&*open.container_id, "weida-gateway");
    assert_eq!((open.max_frame_size, open.channel_max), (64 << 10, 31));
    assert_eq!(
        open.idle_timeout_millis,
        Some(15_000),
        "half of the idle timeout"
    );
    let link = client.sender(63, "in").await.unwrap();
    assert_eq!(link.max_message_size, Some((1 << 20) + (64 << 10)));
    let flow =
        client.wait(|frame| matches!(frame, Performative::Flow(frame) if frame.handle.is_some()));
    let Some((Performative::Flow(flow), _)) = flow.await else {
        panic!("no credit");
    };
    assert_eq!(flow.link_credit, Some(128));
    assert!((1..=1024).contains(&flow.incoming_window));
    harness.stop().await;
}

#[tokio::test]
async fn message_above_the_announced_size_is_dead_lettered_and_keeps_its_link() {
    let route_table = route_table();
    route_table.store_dead_letters();
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.max_message_bytes = Some(Size::new(1024));
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    let large = client.send_large(0, 8).await;
    let DeliveryState::Rejected(Some(error)) = client.outcome(large).await else {
        panic!("not rejected");
    };
    assert!(error.is(Condition::MessageSizeExceeded));
    assert_eq!(harness.route_table.dead_letters()[0].1, DropCause::TooLarge);
    let next = client.send(0, &message("a", "1")).await;
    assert_eq!(client.outcome(next).await, DeliveryState::Accepted);
    harness.stop().await;
}

#[tokio::test]
async fn max_sessions_delays_the_next_client() {
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.max_sessions = Some(Count::new(2));
    let harness = Harness::start(route_table(), config).await;
    let first = Client::connect(harness.addr).await;
    let _second = Client::connect(harness.addr).await;
    let mut third = pin!(Client::connect(harness.addr));
    assert!(
        timeout(Duration::from_millis(200), &mut third)
            .await
            .is_err()
    );
    drop(first);
    third.await.sender(0, "in").await.unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn connections_are_limited_per_principal() {
    let mut config = password_config();
    config.listener.limits.max_sessions_per_principal = Some(Count::new(2));
    let harness = Harness::start(route_table(), config).await;
    let ann = || Client::connect_as(harness.addr, b"\0ann\0pw");
    let first = ann().await.unwrap();
    let _second = ann().await.unwrap();
    assert_eq!(ann().await.err().as_deref(), OVER_LIMIT);
    drop(first);
    assert!(
        eventually_some(|| async { ann().await.ok() }, TIMEOUT)
            .await
            .is_some()
    );
    harness.stop().await;
}

#[tokio::test]
async fn anonymous_connections_leave_room_for_logins() {
    let mut config = password_config();
    config.listener.common.auth.push(AuthMethod::Anonymous);
    config.listener.common.max_sessions = Some(Count::new(2));
    let harness = Harness::start(route_table(), config).await;
    let _first = Client::connect(harness.addr).await;
    let refusal = Client::try_connect(harness.addr).await.err();
    assert_eq!(refusal.as_deref(), OVER_LIMIT);
    Client::connect_as(harness.addr, b"\0ann\0pw")
        .await
        .unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn deliveries_wait_while_a_login_without_room_leaves_its_output_unread() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let harness = Harness::start(route_table, config(&[("out", Pattern::Pull)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "out", 9).await.unwrap();
    let accounts = Arc::clone(harness.security.accounts());
    accounts.set_max_memory(0);
    let account = accounts.get(&Principal::anonymous());
    let unread = account.charge(Resource::Output, 1 << 20);

    let outcome = out.push(envelope("1"));
    let early = timeout(Duration::from_millis(200), client.receive()).await;
    assert!(early.is_err(), "the message must wait");
    drop(unread);
    let (id, _) = client.receive().await;
    client.settle(id, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Accepted);
    harness.stop().await;
}

#[tokio::test]
async fn links_and_uploads_of_one_login_leave_memory_for_another() {
    let mut config = password_config();
    config.listener.common.auth.push(AuthMethod::Anonymous);
    let harness = Harness::start(route_table(), config).await;
    let accounts = Arc::clone(harness.security.accounts());
    accounts.set_max_memory(160 << 10);
    let ann = || Client::connect_as(harness.addr, b"\0ann\0pw");
    let mut first = ann().await.unwrap();
    for handle in 0..20 {
        first.sender(handle, "in").await.unwrap();
    }
    let mut second = ann().await.unwrap();
    second.sender(20, "in").await.unwrap();
    assert_eq!(first.sender(21, "in").await.err().as_deref(), OVER_LIMIT);
    let _more = [ann().await.unwrap(), ann().await.unwrap()];
    assert_eq!(ann().await.err().as_deref(), OVER_LIMIT);
    let login = Principal::user("ann");
    assert_eq!(accounts.refusals(), [(login.clone(), Resource::Memory)]);

    let mut other = Client::connect(harness.addr).await;
    other.sender(0, "in").await.unwrap();
    let id = other.send(0, &message("a", "1")).await;
    assert_eq!(other.outcome(id).await, DeliveryState::Accepted);

    accounts.set_max_memory(64 << 10);
    // A login without room can still finish a message.
    let id = second.send_large(20, 12).await;
    // Its zeros are malformed, which shows only at its end.
    let outcome = second.outcome(id).await;
    assert!(matches!(outcome, DeliveryState::Rejected(_)), "{outcome:?}");
    let account = accounts.get(&login);
    harness.stop().await;
    assert_eq!(account.held(Resource::Memory), 0);
}
