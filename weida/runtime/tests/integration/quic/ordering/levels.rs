//! Tests of which guarantee sets a runtime supports and how it negotiates them. See
//! `docs/internals/wire-protocol.md#guarantee-sets`.

use std::time::Duration;

use weida::{
    Acknowledgement, Backpressure, Deduplication, DeliveryLevel, Durability, Error, GuaranteeSet,
    Identity, OrderingMode, ProducerNaming, Runtime, Trust, codes,
};

use super::fixture::{DETECT, REASSEMBLE, config, deduplicated, hello, hello_with, message};
use crate::common::raw::{RawClient, RawServer, close_code, send_uni};
use crate::common::{Server, loopback, with_timeout};

const CORE: GuaranteeSet = GuaranteeSet::CORE;
const WINDOW: Duration = Duration::from_secs(60);

/// Asserts that both bind and connect fail with an error that names `level`.
async fn assert_unsupported(set: GuaranteeSet, level: &str) {
    let runtime = Runtime::new(config(set)).unwrap();
    let identity = Identity::generate().unwrap();
    let bound = runtime.listener().bind_quic(loopback(), identity).await;
    let silent = RawServer::start("/in");
    let pusher = runtime.pusher(Trust::by_address());
    let connected = with_timeout(pusher.connect(&silent.url)).await;
    for error in [bound.map(drop).unwrap_err(), connected.unwrap_err()] {
        let Error::Negotiation(text) = error else {
            panic!("{error}");
        };
        assert_eq!(text, format!("unsupported guarantee: {level}"));
    }
    let accepted = tokio::time::timeout(Duration::from_millis(50), silent.endpoint.accept());
    assert!(accepted.await.is_err(), "a packet was sent");
}

macro_rules! unsupported_levels {
    ($($name:ident: $field:ident = $value:expr, $level:literal;)*) => {
        $(
            #[tokio::test]
            async fn $name() {
                assert_unsupported(GuaranteeSet { $field: $value, ..CORE }, $level).await;
            }
        )*
    };
}

unsupported_levels! {
    rejects_delivery_at_most_once: delivery = DeliveryLevel::AtMostOnce, "delivery at most once";
    rejects_delivery_at_least_once: delivery = DeliveryLevel::AtLeastOnce, "delivery at least once";
    rejects_acknowledgement_accepted:
        acknowledgement = Acknowledgement::Accepted, "acknowledgement accepted";
    rejects_acknowledgement_stored:
        acknowledgement = Acknowledgement::Stored, "acknowledgement stored";
    rejects_acknowledgement_replicated:
        acknowledgement = Acknowledgement::Replicated, "acknowledgement replicated";
    rejects_acknowledgement_processed:
        acknowledgement = Acknowledgement::Processed, "acknowledgement processed";
    rejects_ordering_per_key: ordering = OrderingMode::PerKey, "ordering per key";
    rejects_ordering_total: ordering = OrderingMode::Total, "total ordering";
    rejects_deduplication_durable:
        deduplication = Deduplication::Durable, "durable deduplication";
    rejects_backpressure_reject: backpressure = Backpressure::Reject, "backpressure reject";
    rejects_backpressure_drop: backpressure = Backpressure::Drop, "backpressure drop";
    rejects_backpressure_spill: backpressure = Backpressure::Spill, "backpressure spill";
    rejects_backpressure_coalesce: backpressure = Backpressure::Coalesce, "backpressure coalesce";
    rejects_stable_names: producer_naming = ProducerNaming::Stable, "stable producer names";
    rejects_control_isolation: control_isolated = true, "control isolation";
}

#[tokio::test]
async fn invalid_set_fails_bind_and_connect() {
    let invalid_sets = [
        GuaranteeSet {
            durability: Some(Durability::Flushed),
            ..CORE
        },
        GuaranteeSet {
            replicas: Some(2),
            ..CORE
        },
        GuaranteeSet {
            deduplication: Deduplication::Bounded,
            ..DETECT
        },
        GuaranteeSet {
            dedup_window_ms: Some(1),
            ..DETECT
        },
        GuaranteeSet {
            backpressure: Backpressure::Coalesce,
            ..REASSEMBLE
        },
        GuaranteeSet {
            acknowledgement: Acknowledgement::None,
            ..CORE
        },
    ];
    for set in invalid_sets {
        let runtime = Runtime::new(config(set)).unwrap();
        let identity = Identity::generate().unwrap();
        let bound = runtime.listener().bind_quic(loopback(), identity).await;
        let pusher = runtime.pusher(Trust::by_address());
        let silent = RawServer::start("/in");
        let connected = with_timeout(pusher.connect(&silent.url)).await;
        for error in [bound.map(drop).unwrap_err(), connected.unwrap_err()] {
            assert!(matches!(error, Error::Negotiation(_)), "{set:?}: {error}");
        }
    }
}

/// Guarantees are never downgraded silently.
#[tokio::test]
async fn runtimes_connect_only_with_equal_guarantees() {
    let sets = [
        CORE,
        DETECT,
        REASSEMBLE,
        deduplicated(DETECT, WINDOW),
        deduplicated(DETECT, WINDOW / 2),
        deduplicated(CORE, WINDOW),
    ];
    for ours in sets {
        let server = Server::with_config(config(ours)).await;
        let puller = server.listener.puller("/in").unwrap();
        for theirs in sets {
            let runtime = Runtime::new(config(theirs)).unwrap();
            let pusher = runtime.pusher(Trust::by_address());
            let connected = with_timeout(pusher.connect(&server.url("/in"))).await;
            if ours == theirs {
                connected.unwrap();
                with_timeout(pusher.send(b"x")).await.unwrap();
                with_timeout(puller.recv()).await.unwrap();
            } else {
                let error = connected.unwrap_err();
                let negotiation = matches!(error, Error::Negotiation(_));
                assert!(negotiation, "{ours:?} {theirs:?}: {error}");
            }
        }
    }
}

/// A peer may offer more than is configured locally, but not less.
#[tokio::test]
async fn stronger_offer_keeps_the_local_guarantees() {
    let server = Server::with_config(config(DETECT)).await;
    let puller = server.listener.puller("/in").unwrap();
    let addr = server.binding.local_addr();
    for (offered, required) in [(REASSEMBLE, DETECT), (REASSEMBLE, CORE), (DETECT, CORE)] {
        let client = with_timeout(RawClient::dial(addr)).await.unwrap();
        send_uni(&client.connection, &hello_with(offered, required)).await;
        for number in [0, 2] {
            send_uni(&client.connection, &message("/in", None, number)).await;
            let transfer = with_timeout(puller.recv()).await.unwrap();
            assert_eq!(transfer.meta().sequence, Some(number));
            assert_eq!(transfer.meta().gap.is_some(), number == 2, "detect");
        }
    }
    for weaker in [
        CORE,
        GuaranteeSet {
            ordering: OrderingMode::PerKey,
            ..CORE
        },
    ] {
        let client = with_timeout(RawClient::dial(addr)).await.unwrap();
        send_uni(&client.connection, &hello(weaker)).await;
        assert_eq!(
            close_code(&client.connection).await,
            codes::NEGOTIATION_FAILED
        );
    }
}

#[tokio::test]
async fn different_naming_or_backpressure_fails_negotiation() {
    let server = Server::with_config(config(DETECT)).await;
    let different = [
        GuaranteeSet {
            producer_naming: ProducerNaming::Stable,
            ..DETECT
        },
        GuaranteeSet {
            backpressure: Backpressure::Drop,
            ..DETECT
        },
    ];
    for theirs in different {
        let client = with_timeout(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        send_uni(&client.connection, &hello(theirs)).await;
        assert_eq!(
            close_code(&client.connection).await,
            codes::NEGOTIATION_FAILED
        );
    }
    let other = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let serve = async {
        let connection = other.accept().await;
        send_uni(&connection, &hello(different[0])).await;
        close_code(&connection).await
    };
    let (connected, code) = tokio::join!(with_timeout(pusher.connect(&other.url)), serve);
    assert!(matches!(connected.unwrap_err(), Error::Negotiation(_)));
    assert_eq!(code, codes::NEGOTIATION_FAILED);
}

#[tokio::test]
async fn hello_offers_and_requires_the_configured_set() {
    let sets = [CORE, DETECT, REASSEMBLE, deduplicated(DETECT, WINDOW)];
    for set in sets {
        let server = Server::with_config(config(set)).await;
        let client = with_timeout(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        send_uni(&client.connection, &hello(set)).await;
        let mut theirs = with_timeout(client.connection.accept_uni()).await.unwrap();
        let theirs = with_timeout(theirs.read_to_end(1024)).await.unwrap();
        assert_eq!(theirs, hello(set));
    }
}
