//! Tests that names chosen by clients are not treated as identities.

use bytes::Bytes;
use tokio::time::timeout;
use weida_amqp::amqp10::codec::DeliveryState;
use weida_engine::{MemoryRouteTable, Outcome, Pattern};

use crate::listener::client::{Client, message};
use crate::listener::harness::{Harness, TIMEOUT, config};

/// Neither the container ID nor `user-id` becomes a peer identity. The container ID becomes a
/// header only if the route enables it.
#[tokio::test]
async fn client_chosen_names_are_not_identities() {
    for add_client_headers in [false, true] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let mut config = config(&[("in", Pattern::Push)]);
        config.ingress[0].route.add_client_headers = add_client_headers;
        let harness = Harness::start(route_table, config).await;
        let mut client = Client::connect(harness.addr).await;
        client.sender(0, "in").await.unwrap();
        let mut sent = message("a", "1");
        sent.properties.user_id = Some(Bytes::from_static(b"root"));
        client.send(0, &sent).await;
        let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
        assert!(arrived.peer.is_none());
        let container_id = arrived.headers.get("amqp.container-id");
        assert_eq!(container_id, add_client_headers.then_some("test"));
        let principal = arrived.headers.get("gateway.principal");
        assert_eq!(principal, add_client_headers.then_some("anonymous"));
        let mut headers = arrived.headers.iter();
        assert!(headers.all(|(_, value)| value != "root"));
        let session = arrived.session.unwrap();
        assert_eq!(session.principal.as_ref().unwrap().as_str(), "anonymous");
        harness.stop().await;
    }
}

#[tokio::test]
async fn anonymous_clients_with_equal_names_are_independent() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut first = Client::connect(harness.addr).await;
    first.sender(0, "in").await.unwrap();
    let mut second = Client::connect(harness.addr).await;
    second.sender(0, "in").await.unwrap();
    for client in [&mut first, &mut second] {
        let id = client.send(0, &message("a", "1")).await;
        assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    }
    harness.stop().await;
}
