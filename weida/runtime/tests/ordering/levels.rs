//! Which guarantees a runtime takes on, and with whom it then agrees.

use std::time::Duration;

use weida::{
    Acknowledgement, Backpressure, Deduplication, DeliveryLevel, Durability, Error, GuaranteeSet,
    Identity, OrderingMode, ProducerNaming, Runtime, Trust, codes,
};

use crate::common::raw::{RawClient, RawServer, close_code, send_uni};
use crate::common::{Server, loopback, soon};
use crate::world::{DETECT, REASSEMBLE, config, deduplicated, hello, message, offering};

const CORE: GuaranteeSet = GuaranteeSet::CORE;
const WINDOW: Duration = Duration::from_secs(60);

/// Neither a bind nor a connect gets anywhere, and both say which level it is.
async fn refused(set: GuaranteeSet, level: &str) {
    let runtime = Runtime::new(config(set)).unwrap();
    let identity = Identity::generate().unwrap();
    let bound = runtime.listener().bind_quic(loopback(), identity).await;
    let silent = RawServer::start("/in");
    let pusher = runtime.pusher(Trust::by_address());
    let dialled = soon(pusher.connect(&silent.url)).await;
    for error in [bound.map(drop).unwrap_err(), dialled.unwrap_err()] {
        let Error::Negotiation(text) = error else {
            panic!("{error}");
        };
        assert_eq!(text, format!("unsupported guarantee: {level}"));
    }
    let nobody = tokio::time::timeout(Duration::from_millis(50), silent.endpoint.accept());
    assert!(nobody.await.is_err(), "a packet was sent");
}

macro_rules! refusals {
    ($($name:ident: $field:ident = $value:expr, $level:literal;)*) => {
        $(
            #[tokio::test]
            async fn $name() {
                refused(GuaranteeSet { $field: $value, ..CORE }, $level).await;
            }
        )*
    };
}

refusals! {
    gs_9_delivery_at_most_once: delivery = DeliveryLevel::AtMostOnce, "delivery at most once";
    gs_9_delivery_at_least_once: delivery = DeliveryLevel::AtLeastOnce, "delivery at least once";
    gs_9_acknowledgement_accepted:
        acknowledgement = Acknowledgement::Accepted, "acknowledgement accepted";
    gs_9_acknowledgement_stored:
        acknowledgement = Acknowledgement::Stored, "acknowledgement stored";
    gs_9_acknowledgement_replicated:
        acknowledgement = Acknowledgement::Replicated, "acknowledgement replicated";
    gs_9_acknowledgement_processed:
        acknowledgement = Acknowledgement::Processed, "acknowledgement processed";
    gs_9_ordering_per_key: ordering = OrderingMode::PerKey, "ordering per key";
    gs_9_ordering_total: ordering = OrderingMode::Total, "total ordering";
    gs_9_deduplication_durable:
        deduplication = Deduplication::Durable, "durable deduplication";
    gs_9_backpressure_reject: backpressure = Backpressure::Reject, "backpressure reject";
    gs_9_backpressure_drop: backpressure = Backpressure::Drop, "backpressure drop";
    gs_9_backpressure_spill: backpressure = Backpressure::Spill, "backpressure spill";
    gs_9_backpressure_coalesce: backpressure = Backpressure::Coalesce, "backpressure coalesce";
    gs_9_stable_names: producer_naming = ProducerNaming::Stable, "stable producer names";
    gs_9_control_isolation: control_isolated = true, "control isolation";
}

/// A set that contradicts itself fails at the first bind and the first dial.
#[tokio::test]
async fn gs_3_gs_10_a_contradiction_is_refused_before_any_traffic() {
    let contradictions = [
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
    for set in contradictions {
        let runtime = Runtime::new(config(set)).unwrap();
        let identity = Identity::generate().unwrap();
        let bound = runtime.listener().bind_quic(loopback(), identity).await;
        let pusher = runtime.pusher(Trust::by_address());
        let silent = RawServer::start("/in");
        let dialled = soon(pusher.connect(&silent.url)).await;
        for error in [bound.map(drop).unwrap_err(), dialled.unwrap_err()] {
            assert!(matches!(error, Error::Negotiation(_)), "{set:?}: {error}");
        }
    }
}

/// Two runtimes agree exactly when they are configured alike; otherwise the dial
/// fails and nothing is downgraded.
#[tokio::test]
async fn gs_1_unequal_sides_do_not_agree() {
    let sets = [
        CORE,
        DETECT,
        REASSEMBLE,
        deduplicated(DETECT, WINDOW),
        deduplicated(DETECT, WINDOW / 2),
        deduplicated(CORE, WINDOW),
    ];
    for ours in sets {
        let server = Server::with(config(ours)).await;
        let puller = server.listener.puller("/in").unwrap();
        for theirs in sets {
            let runtime = Runtime::new(config(theirs)).unwrap();
            let pusher = runtime.pusher(Trust::by_address());
            let dialled = soon(pusher.connect(&server.url("/in"))).await;
            if ours == theirs {
                dialled.unwrap();
                soon(pusher.send(b"x")).await.unwrap();
                soon(puller.recv()).await.unwrap();
            } else {
                let error = dialled.unwrap_err();
                let negotiation = matches!(error, Error::Negotiation(_));
                assert!(negotiation, "{ours:?} {theirs:?}: {error}");
            }
        }
    }
}

/// A peer may offer more than it requires; what holds is what is configured
/// here, and a peer below it is closed on.
#[tokio::test]
async fn gs_1_gs_4_an_offer_above_ours_changes_nothing_here() {
    let server = Server::with(config(DETECT)).await;
    let puller = server.listener.puller("/in").unwrap();
    let addr = server.binding.local_addr();
    for (offered, required) in [(REASSEMBLE, DETECT), (REASSEMBLE, CORE), (DETECT, CORE)] {
        let client = soon(RawClient::dial(addr)).await.unwrap();
        send_uni(&client.connection, &offering(offered, required)).await;
        for number in [0, 2] {
            send_uni(&client.connection, &message("/in", None, number)).await;
            let transfer = soon(puller.recv()).await.unwrap();
            assert_eq!(transfer.meta().sequence, Some(number));
            assert_eq!(transfer.meta().gap.is_some(), number == 2, "detect");
        }
    }
    for below in [
        CORE,
        GuaranteeSet {
            ordering: OrderingMode::PerKey,
            ..CORE
        },
    ] {
        let client = soon(RawClient::dial(addr)).await.unwrap();
        send_uni(&client.connection, &hello(below)).await;
        assert_eq!(
            close_code(&client.connection).await,
            codes::NEGOTIATION_FAILED
        );
    }
}

/// Naming and backpressure have no weaker of two.
#[tokio::test]
async fn gs_2_another_naming_or_backpressure_fails() {
    let server = Server::with(config(DETECT)).await;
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
        let client = soon(RawClient::dial(server.binding.local_addr()))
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
    let answer = async {
        let connection = other.accept().await;
        send_uni(&connection, &hello(different[0])).await;
        close_code(&connection).await
    };
    let (dialled, code) = tokio::join!(soon(pusher.connect(&other.url)), answer);
    assert!(matches!(dialled.unwrap_err(), Error::Negotiation(_)));
    assert_eq!(code, codes::NEGOTIATION_FAILED);
}

/// HELLO says the set once as offered and once as required, and core not at all.
#[tokio::test]
async fn gs_1_hello_offers_and_requires_what_is_configured() {
    let sets = [CORE, DETECT, REASSEMBLE, deduplicated(DETECT, WINDOW)];
    for set in sets {
        let server = Server::with(config(set)).await;
        let client = soon(RawClient::dial(server.binding.local_addr()))
            .await
            .unwrap();
        send_uni(&client.connection, &hello(set)).await;
        let mut theirs = soon(client.connection.accept_uni()).await.unwrap();
        let theirs = soon(theirs.read_to_end(1024)).await.unwrap();
        assert_eq!(theirs, hello(set));
    }
}
