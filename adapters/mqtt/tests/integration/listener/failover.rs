//! Tests of what the listener does for an active/standby cluster. A second server on the same disk
//! stands for the gateway that takes over.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::{MemoryRouteTable, Outcome, Store};
use weida_mqtt::broker::store::keys::Table;
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, Disk, HOUR, TestServer, persistent_config, persistent_options,
    push_route,
};

/// Starts the server of an active gateway, with a route for `filter`.
async fn start(disk: &Disk, filter: &str) -> (TestServer, IngressProbe) {
    let mut config = persistent_config();
    config.stores_all_wills = true;
    config.ingress = vec![push_route("in", filter)];
    let routes = MemoryRouteTable::new();
    let route = routes.add_ingress("in", Outcome::Receipt);
    let server = TestServer::with_disk_and_routes(config, disk, routes).await;
    (server, route)
}

fn rows(disk: &Disk, table: Table) -> usize {
    let scan = disk.0.scan(table.all(), 100);
    scan.now_or_never().unwrap().unwrap().len()
}

#[tokio::test]
async fn fenced_server_neither_acknowledges_nor_routes() {
    let (server, route) = start(&Disk::new(), "t").await;
    let mut device = server.client("device").await;
    device.publish_acked("t", b"in time").await;

    server.fence();
    for topic in ["unused", "t"] {
        device.publish(topic, b"late", QoS::AtLeastOnce).await;
    }
    device.assert_silent_for(Duration::from_millis(100)).await;
    assert_eq!(route.seen(), 1);
}

#[tokio::test]
async fn next_server_publishes_the_wills_of_clean_sessions_that_were_connected() {
    let disk = Disk::new();
    let (mut server, _route) = start(&disk, "t").await;
    let device = |id| ConnectOptions::v5(id).will("t", id, None);
    let mut leaving = Client::connect(server.addr, device("leaves")).await;
    let _staying = Client::connect(server.addr, device("stays")).await;
    wait_for("both are stored", || rows(&disk, Table::Will) == 2).await;
    leaving.disconnect(ReasonCode::Success).await;
    wait_for("one is deleted", || rows(&disk, Table::Will) == 1).await;
    server.kill().await;

    let (_server, route) = start(&disk, "t").await;
    assert_eq!(route.next().await.payload, "stays");
    let is_empty = || rows(&disk, Table::Will) + rows(&disk, Table::Session) == 0;
    wait_for("the rows are deleted", is_empty).await;
    assert_eq!(route.seen(), 1);
}

#[tokio::test]
async fn connected_event_is_followed_by_a_disconnected_one() {
    const EVENTS: &str = "$SYS/gateway/clients/#";
    for (is_killed, expiry) in [(false, 0), (true, 0), (true, HOUR)] {
        let disk = Disk::new();
        let (mut server, events) = start(&disk, EVENTS).await;
        let options = ConnectOptions::v5("device").expiry(expiry);
        let mut client = Client::connect(server.addr, options).await;
        assert!(events.next().await.topic.as_str().ends_with("/connected"));
        wait_for("it is stored", || rows(&disk, Table::Session) == 1).await;
        let event = if is_killed {
            server.kill().await;
            let (_server, events) = start(&disk, EVENTS).await;
            events.next().await
        } else {
            tokio::join!(server.stop(), async move { client.wait_closed().await });
            events.next().await
        };
        assert_eq!(
            event.topic.as_str(),
            "$SYS/gateway/clients/device/disconnected"
        );
    }
}

#[tokio::test]
async fn stopped_server_frees_its_state_and_keeps_its_rows() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut member = Client::connect(server.addr, persistent_options("member")).await;
    member.subscribe("$share/g/t", QoS::AtLeastOnce).await;
    member.disconnect(ReasonCode::Success).await;
    server.wait_offline(1).await;
    let mut publisher = server.client("publisher").await;
    for number in 0..5 {
        publisher.publish_acked("t", &[number]).await;
    }
    drop(publisher);

    let store = Arc::downgrade(server.cx.process.store.as_ref().unwrap());
    server.stop().await;
    wait_for("the store is dropped", || store.strong_count() == 0).await;
    assert_eq!(rows(&disk, Table::Group), 5);
}
