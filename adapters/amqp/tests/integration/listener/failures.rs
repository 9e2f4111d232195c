//! Tests of the listener's behaviour under failures.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::TerminusRegistry;
use weida_amqp::amqp10::codec::{Condition, Performative};
use weida_amqp::amqp10::config::listener::DurableTerminus;
use weida_engine::{MemoryRouteTable, MemoryStore, Outcome, Pattern};
use weida_testkit::SteppedClock;

use crate::listener::client::{Client, payload};
use crate::listener::harness::{Harness, TIMEOUT, config, time};
use crate::listener::receiving::envelope;
use crate::listener::resuming::{durable_attach, start_listener, store};

const IDLE: Duration = Duration::from_secs(2);

/// A silent client's unsettled messages return to the route, or stay in the store if its link is
/// durable.
#[tokio::test]
async fn idle_timeout_releases_or_stores_unsettled_messages() {
    let _clock = SteppedClock::start();
    for is_durable in [false, true] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 1);
        let mut config = config(&[("out", Pattern::Pull)]);
        config.listener.options.amqp.idle_timeout = time(IDLE);
        if is_durable {
            config.listener.options.amqp.durable_terminus = DurableTerminus::Store;
        }
        config.listener.options.anonymous_sessions = is_durable;
        config.termini = Some(
            TerminusRegistry::load(store(), Default::default())
                .await
                .unwrap(),
        );
        let harness = Harness::start(route_table, config).await;
        let mut silent = Client::connect(harness.addr).await;
        silent.attach(durable_attach("l", None)).await.unwrap();
        silent.grant_credit(0, 1).await;
        let settled = out.push(envelope("1"));
        silent.receive().await;
        tokio::time::advance(IDLE).await;
        assert!(silent.wait_for_disconnect().await);
        let mut next = Client::connect(harness.addr).await;
        next.attach(durable_attach("other", None)).await.unwrap();
        if is_durable {
            assert!(next.drain(0, 1).await.is_empty());
            next.detach(0, true).await;
            next.attach(durable_attach("l", None)).await.unwrap();
            next.grant_credit(0, 1).await;
            assert_eq!(payload(&next.receive().await.1), b"1");
        }
        let expected = if is_durable {
            Outcome::Stored
        } else {
            Outcome::Indeterminate
        };
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), expected);
        drop(next);
        harness.stop().await;
    }
}

/// Clients reattach the links of a closed connection, but not links that were closed explicitly
/// (`docs/internals/design.md#amqp`).
#[tokio::test]
async fn shutdown_closes_the_connection_but_not_its_links() {
    let (harness, _out) = start_listener(&store()).await;
    let mut client = Client::connect(harness.addr).await;
    client.attach(durable_attach("l", None)).await.unwrap();
    client.receiver(1, "out", 1).await.unwrap();
    harness.begin_stop();
    let end =
        client.wait(|frame| matches!(frame, Performative::Detach(_) | Performative::Close(_)));
    let Some((Performative::Close(Some(error)), _)) = end.await else {
        panic!("no close");
    };
    assert!(error.is(Condition::ConnectionForced));
    assert_eq!(harness.stop().await, 0);
}

#[tokio::test]
async fn full_store_rejects_only_new_durable_links() {
    let (harness, _out) = start_listener(&Arc::new(MemoryStore::new(1000, 1))).await;
    let mut client = Client::connect(harness.addr).await;
    let refused = client.attach(durable_attach("l", None)).await.unwrap_err();
    assert_eq!(&*refused, "amqp:resource-limit-exceeded");
    client.receiver(1, "out", 1).await.unwrap();
    harness.stop().await;
}
