//! Tests of sequence numbers under an ordering guarantee.

use weida::{Admission, GuaranteeSet, Limits, OrderingMode, Runtime, RuntimeConfig, TransferMeta};
use weida_testkit::wait_until;

use super::connect_pusher;
use crate::common::{test_config, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport, trust};

on_every_transport! {
    messages_are_numbered_in_order_and_gaps_reported,
    rejected_messages_are_not_awaited,
    reassembly_never_holds_all_streams,
}

/// In both ordering modes, numbering starts at 0. A message that the admission callback declines
/// leaves a gap.
async fn messages_are_numbered_in_order_and_gaps_reported(transport: Transport) {
    for ordering in [
        OrderingMode::PerProducerDetect,
        OrderingMode::PerProducerReassemble,
    ] {
        let config = RuntimeConfig {
            guarantees: GuaranteeSet {
                ordering,
                ..GuaranteeSet::CORE
            },
            ..test_config()
        };
        let fixture = Fixture::with_config(transport, config.clone()).await;
        let runtime = Runtime::new(config).unwrap();
        let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
        let send = async {
            for _ in 0..300 {
                with_timeout(pusher.send(b"x")).await.unwrap();
            }
        };
        let receive = async {
            for number in 0..300 {
                let transfer = with_timeout(puller.recv()).await.unwrap();
                let meta = transfer.meta();
                assert_eq!(
                    (meta.sequence, meta.gap),
                    (Some(number), None),
                    "{transport:?}"
                );
                with_timeout(transfer.collect(4)).await.unwrap();
            }
        };
        tokio::join!(send, receive);

        let publisher = fixture.listener.publisher("/md").unwrap();
        let subscriber = runtime.subscriber(trust());
        with_timeout(subscriber.subscribe("t")).await.unwrap();
        with_timeout(subscriber.connect(&fixture.url("/md")))
            .await
            .unwrap();
        wait_until(|| publisher.filter_count() == 1).await;
        assert_eq!(publisher.publish("t", "0").unwrap(), 1);
        let copy = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(copy.meta().sequence, Some(0));
        let publisher = publisher.with_admission(|_| Admission::DeclineCopies);
        assert_eq!(publisher.publish("t", "1").unwrap(), 0);
        if ordering == OrderingMode::PerProducerReassemble {
            continue; // the next copy would wait for the lost one
        }
        let publisher = publisher.with_admission(|_| Admission::Record);
        assert_eq!(publisher.publish("t", "2").unwrap(), 1);
        let copy = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(
            copy.meta().gap.map(|gap| gap.missed()),
            Some(1),
            "{transport:?}"
        );
    }
}

async fn rejected_messages_are_not_awaited(transport: Transport) {
    let config = RuntimeConfig {
        guarantees: GuaranteeSet {
            ordering: OrderingMode::PerProducerReassemble,
            ..GuaranteeSet::CORE
        },
        ..test_config()
    };
    let fixture = Fixture::with_config(transport, config.clone()).await;
    let runtime = Runtime::new(config).unwrap();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    with_timeout(pusher.send(b"x")).await.unwrap();
    let first = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(first.meta().sequence, Some(0));
    drop((first, puller));
    for _ in 0..2 {
        let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
            .await
            .unwrap();
        // The rejection may arrive before or after the receipt.
        drop(transfer.write_all(b"x").await);
        if let Ok(receipt) = transfer.finish() {
            drop(with_timeout(receipt.delivered()).await);
        }
    }
    let puller = fixture.listener.puller("/jobs").unwrap();
    with_timeout(pusher.send(b"x")).await.unwrap();
    let mut last = 0;
    while last < 3 {
        let next = with_timeout(puller.recv()).await.unwrap();
        let number = next.meta().sequence.unwrap();
        assert!(number > last, "{transport:?}: {number} after {last}");
        last = number;
    }
}

/// Alternating topics leave a gap after every message. Reassembly must release messages before they
/// use up the peer's stream credit.
async fn reassembly_never_holds_all_streams(transport: Transport) {
    const STREAMS: usize = 8;
    const SENT: usize = 60;
    let config = |limits| RuntimeConfig {
        guarantees: GuaranteeSet {
            ordering: OrderingMode::PerProducerReassemble,
            ..GuaranteeSet::CORE
        },
        limits,
        ..test_config()
    };
    let few_streams = Limits {
        max_concurrent_uni_streams: 8,
        max_local_streams: STREAMS,
        ..Limits::default()
    };
    assert!(few_streams.max_reorder_hold > STREAMS);
    let fixture = Fixture::with_config(transport, config(few_streams)).await;
    let runtime = Runtime::new(config(Limits::default())).unwrap();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let send = async {
        for n in 0..SENT {
            let meta = TransferMeta::default().with_topic(["a", "b"][n % 2]);
            with_timeout(pusher.send_with(meta, b"x")).await.unwrap();
        }
    };
    let receive = async {
        for _ in STREAMS - 1..SENT {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            with_timeout(transfer.collect(4)).await.unwrap();
        }
    };
    tokio::join!(send, receive);
}
