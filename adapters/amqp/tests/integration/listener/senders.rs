//! Tests of senders that request a durable terminus.

use weida_amqp::amqp10::TerminusRegistry;
use weida_amqp::amqp10::codec::{Attach, DeliveryState, ExpiryPolicy, Role, Source, Target, Value};
use weida_amqp::amqp10::config::listener::DurableTerminus;
use weida_engine::Pattern;

use crate::listener::client::{Client, message};
use crate::listener::harness::{Harness, config};
use crate::listener::limits::route_table;
use crate::listener::resuming::store;

async fn start(is_durable: bool) -> Harness {
    let mut config = config(&[("in", Pattern::Push)]);
    if is_durable {
        config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
    }
    config.listener.options.anonymous_sessions = is_durable;
    config.termini = Some(
        TerminusRegistry::load(store(), Default::default())
            .await
            .unwrap(),
    );
    Harness::start(route_table(), config).await
}

fn durable_target(durable: u32) -> Target {
    Target::Node {
        address: Some("in".into()),
        durable,
        expiry: ExpiryPolicy::Never,
        timeout_secs: 0,
        dynamic: false,
        capabilities: Vec::new(),
    }
}

fn sender(durable: u32, unsettled: Option<Value>) -> Attach {
    Attach {
        source: Some(Source::default()),
        target: Some(durable_target(durable)),
        unsettled,
        ..Attach::new("s", 0, Role::Sender)
    }
}

#[tokio::test]
async fn sender_durability_is_downgraded() {
    for (is_durable, requested, expected) in [
        (false, 2, Target::node(Some("in"))),
        (true, 1, durable_target(1)),
        (true, 2, durable_target(1)),
    ] {
        let harness = start(is_durable).await;
        let mut client = Client::connect(harness.addr).await;
        let response = client.attach(sender(requested, None)).await;
        assert_eq!(
            response.unwrap().target.unwrap(),
            expected,
            "{is_durable} {requested}"
        );
        harness.stop().await;
    }
}

/// The listener has just started, so it has no state for the link.
#[tokio::test]
async fn resuming_sender_resends_its_unsettled_messages() {
    for is_durable in [true, false] {
        let harness = start(is_durable).await;
        let mut client = Client::connect(harness.addr).await;
        let unsettled = Value::Map(vec![(Value::Binary(vec![0; 4].into()), Value::Null)]);
        let response = client.attach(sender(1, Some(unsettled))).await;
        if is_durable {
            assert_eq!(response.unwrap().unsettled, Some(Value::Map(Vec::new())));
            let id = client.send(0, &message("a", "1")).await;
            assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
        } else {
            assert_eq!(&*response.unwrap_err(), "amqp:not-found");
        }
        harness.stop().await;
    }
}
