//! Tests of requests from and to clients.

use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Attach, Condition, DeliveryState, Role, Source, Target, Value};
use weida_engine::{DropCause, MemoryRouteTable, Outcome, Pattern, Refusal, Reply};

use crate::listener::client::{Client, message, payload};
use crate::listener::harness::{Harness, TIMEOUT, config};
use crate::listener::receiving::envelope;

#[tokio::test]
async fn reply_arrives_on_the_dynamic_link_with_its_correlation_id() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    let harness = Harness::start(route_table, config(&[("ask", Pattern::Request)])).await;
    let mut client = Client::connect(harness.addr).await;
    let dynamic = Source {
        dynamic: true,
        ..Source::default()
    };
    let attached = client.receiver_of(0, dynamic).await.unwrap();
    let address = attached.source.unwrap().address.unwrap();
    assert!(address.len() > 32, "the address is unguessable");
    client.grant_credit(0, 10).await;
    client.sender(1, "ask").await.unwrap();
    let reply = Reply {
        payload: "4.2".into(),
        ..Reply::default()
    };
    for (outcome, expected, error) in [
        (Outcome::Reply(Box::new(reply)), &b"4.2"[..], None),
        (
            Outcome::Dropped(DropCause::Unroutable),
            b"",
            Some("unknown-endpoint"),
        ),
    ] {
        probe.then(outcome);
        let mut request = message("price", "?");
        request.properties.reply_to = Some(address.clone());
        request.properties.message_id = Value::Ulong(7);
        let id = client.send(1, &request).await;
        let (_, response) = client.receive().await;
        assert_eq!(payload(&response), expected);
        assert_eq!(response.properties.correlation_id, Value::Ulong(7));
        let error_property = response.application_properties.get("x_weida_error");
        assert_eq!(error_property.and_then(Value::as_text), error);
        assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    }
    let received = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!(received.topic.as_str(), "price");
    // Another client cannot attach to the reply address.
    let mut other = Client::connect(harness.addr).await;
    let attached = other.receiver(0, &address, 1).await;
    assert_eq!(&*attached.unwrap_err(), "amqp:not-found");
    harness.stop().await;
}

/// Returns the `attach` of an anonymous relay link.
fn relay_attach(handle: u32) -> Attach {
    Attach {
        source: Some(Source::default()),
        target: Some(Target::node(None)),
        ..Attach::new("anywhere", handle, Role::Sender)
    }
}

/// The reply may arrive on a link to the reply address, or on an anonymous link.
#[tokio::test]
async fn client_replies_to_a_request_from_a_route() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("price", 8);
    let harness = Harness::start(route_table, config(&[("price", Pattern::Reply)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "price", 10).await.unwrap();
    let until = Instant::now() + TIMEOUT;
    for handle in [1, 2] {
        let pending = out.request(envelope("?"), until);
        let (id, request) = client.receive().await;
        let address = request.properties.reply_to.unwrap();
        assert!(address.len() > 32, "the address is unguessable");
        // Accepting the request does not complete it. The reply does.
        client.settle(id, DeliveryState::Accepted).await;
        let mut response = message("", "4.2");
        response.properties.correlation_id = request.properties.correlation_id;
        if handle == 1 {
            client.sender(handle, &address).await.unwrap();
        } else {
            client.attach(relay_attach(handle)).await.unwrap();
            response.properties.to = Some(address);
        }
        for _ in 0..2 {
            let id = client.send(handle, &response).await;
            assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
        }
        let Outcome::Reply(reply) = timeout(TIMEOUT, pending).await.unwrap() else {
            panic!("expected a reply");
        };
        assert_eq!(
            (&*reply.payload, reply.headers.get("amqp.to")),
            (&b"4.2"[..], None)
        );
    }
    assert_eq!(
        harness.metrics.reply_orphan.get(),
        2,
        "only the first reply counts"
    );
    // The route may repeat only a request that the receiver did not process.
    let failed = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: false,
    };
    for (state, expected) in [
        (DeliveryState::Released, Outcome::Unavailable),
        (
            DeliveryState::Rejected(None),
            Outcome::Refused(Refusal::Rejected),
        ),
        (failed, Outcome::Indeterminate),
    ] {
        let pending = out.request(envelope("?"), until);
        let (id, _) = client.receive().await;
        client.settle(id, state).await;
        assert_eq!(timeout(TIMEOUT, pending).await.unwrap(), expected);
    }
    harness.stop().await;
}

/// Two requesters may choose the same message ID, and must not get each other's reply. Knowing that
/// ID is not enough to reply.
#[tokio::test]
async fn reply_may_be_correlated_by_message_id() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("price", 8);
    let harness = Harness::start(route_table, config(&[("price", Pattern::Reply)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(0, "price", 10).await.unwrap();
    client.attach(relay_attach(1)).await.unwrap();
    let mut open = Vec::new();
    for message_id in [Some("same"), Some("same"), None] {
        let mut request = envelope("?");
        if let Some(message_id) = message_id {
            request.headers.push("message-id", message_id).unwrap();
        }
        let pending = out.request(request, Instant::now() + TIMEOUT);
        open.push((pending, client.receive().await.1.properties));
    }
    let mut forged = message("", "forged");
    forged.properties.to = open[0].1.reply_to.clone();
    forged.properties.correlation_id = Value::String("same".into());
    client.send(1, &forged).await;
    for (pending, request) in open.into_iter().rev() {
        let mut response = message("", "4.2");
        response.properties.to = request.reply_to;
        response.properties.correlation_id = request.message_id;
        client.send(1, &response).await;
        let outcome = timeout(TIMEOUT, pending).await.unwrap();
        let Outcome::Reply(reply) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(reply.payload, "4.2");
    }
    drop(client);
    harness.stop().await;
}

/// Each message is authorized separately, and a denied one does not close the link.
#[tokio::test]
async fn anonymous_relay_routes_each_message() {
    for relays in [false, true] {
        let route_table = MemoryRouteTable::new();
        let probes =
            ["a", "b", "secret"].map(|name| route_table.add_ingress(name, Outcome::Receipt));
        let routes = ["a", "b", "secret"].map(|name| (name, Pattern::Push));
        let mut config = config(&routes);
        config.listener.options.amqp.anonymous_relay = relays;
        config.acl[0].deny_publish = vec!["secret".into()];
        let harness = Harness::start(route_table, config).await;
        let mut client = Client::connect(harness.addr).await;
        let attached = client.attach(relay_attach(0)).await;
        if !relays {
            assert_eq!(&*attached.unwrap_err(), Condition::NotImplemented.as_str());
            continue;
        }
        for (to, is_accepted) in [("a", true), ("secret", false), ("/b", true), ("c", false)] {
            let mut sent = message("x", to);
            sent.properties.to = Some(to.into());
            let id = client.send(0, &sent).await;
            match client.outcome(id).await {
                DeliveryState::Accepted => assert!(is_accepted, "{to}"),
                DeliveryState::Rejected(Some(error)) => {
                    assert!(!is_accepted && error.is(Condition::NotFound), "{to}");
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(probes.map(|probe| probe.seen()), [1, 1, 0]);
        harness.stop().await;
    }
}

#[tokio::test]
async fn link_name_is_limited_to_1_kib() {
    let route_table = MemoryRouteTable::new();
    let _out = route_table.add_egress("price", 8);
    let harness = Harness::start(route_table, config(&[("price", Pattern::Reply)])).await;
    let mut client = Client::connect(harness.addr).await;
    let named = |handle, bytes| Attach {
        name: "n".repeat(bytes).into(),
        ..relay_attach(handle)
    };
    let refused = client.attach(named(0, 1025)).await.unwrap_err();
    assert_eq!(&*refused, "amqp:resource-limit-exceeded");
    client.attach(named(1, 1024)).await.unwrap();
    harness.stop().await;
}
