//! Tests with an imitation of an Azure Event Hubs partition, after Microsoft's documentation.

use std::ops::Range;

use bytes::BytesMut;
use weida_amqp::amqp10::codec::{Attach, ErrorBody, Value};
use weida_amqp::amqp10::config::broker::NodeSource;
use weida_amqp::amqp10::state::LinkId;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::eventually;

use crate::nodes::broker::{Broker, Peer, message};
use crate::nodes::harness::{Harness, TIMEOUT, route};

const PARTITION: &str = "hub/ConsumerGroups/$Default/Partitions/0";
const FROM_FIRST: Option<&str> = Some("amqp.annotation.x-opt-offset > '-1'");
const FROM_THIRD: Option<&str> = Some("amqp.annotation.x-opt-offset >= '200'");

fn selector(attach: &Attach) -> Option<&str> {
    let filters = &attach.source.as_ref()?.filter;
    match filters.get("apache.org:selector-filter:string")? {
        Value::Described(described) => described.1.as_text(),
        other => panic!("{other:?}"),
    }
}

/// Sends the events with these sequence numbers, settled. `created` identifies the hub.
async fn send_events(peer: &mut Peer, link: LinkId, created: i64, numbers: Range<i64>) {
    for number in numbers {
        let mut event = message("a", &number.to_string());
        let annotations = [
            (
                "x-opt-offset",
                Value::String((number * 100).to_string().into()),
            ),
            ("x-opt-sequence-number", Value::Long(number)),
            ("x-opt-enqueued-time", Value::Timestamp(created + number)),
        ];
        let annotations = annotations.map(|(name, value)| (Value::Symbol(name.into()), value));
        event.message_annotations = Value::Map(annotations.into());
        let mut encoded = BytesMut::new();
        event.encode(&mut encoded);
        while peer.machine.credit(link) == 0 {
            peer.event().await;
        }
        peer.machine.send(link, encoded.freeze(), true).unwrap();
        peer.flush().await;
    }
}

struct Hub {
    broker: Broker,
    harness: Harness,
    probe: IngressProbe,
}

impl Hub {
    /// Starts a route and lets it deliver the events 0 to 2.
    async fn start(address: &str) -> (Self, Peer, LinkId) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let broker = Broker::start().await;
        let source = NodeSource::new(route("in", Pattern::Push), address);
        let harness = Harness::start(route_table, &broker, vec![source], vec![]);
        let hub = Self {
            broker,
            harness,
            probe,
        };
        let (mut peer, link) = hub.accept(None).await;
        send_events(&mut peer, link, 0, 0..3).await;
        hub.assert_forwarded(0..3).await;
        hub.wait_for_unsettled(0).await;
        (hub, peer, link)
    }

    async fn accept(&self, expected: Option<&str>) -> (Peer, LinkId) {
        let mut peer = self.broker.accept().await;
        let (link, attach) = peer.accept_next_link().await;
        assert_eq!(selector(&attach), expected);
        (peer, link)
    }

    async fn assert_forwarded(&self, numbers: Range<i64>) {
        for number in numbers {
            let event = tokio::time::timeout(TIMEOUT, self.probe.next()).await;
            assert_eq!(event.unwrap().payload, number.to_string());
        }
    }

    async fn wait_for_unsettled(&self, count: i64) {
        let unsettled = &self.harness.metrics.prefetch_used;
        assert!(eventually(|| unsettled.get() == count, TIMEOUT).await);
    }
}

#[tokio::test]
async fn route_resumes_at_the_oldest_undelivered_event() {
    let (mut hub, peer, _) = Hub::start(PARTITION).await;
    drop(peer);
    let (mut peer, link) = hub.accept(FROM_THIRD).await;
    hub.probe.stall();
    send_events(&mut peer, link, 0, 2..5).await;
    hub.wait_for_unsettled(2).await;
    drop(peer);

    // The next connector finds the position in the store.
    let route_table = hub.harness.route_table.clone();
    let from_fourth = Some("amqp.annotation.x-opt-offset >= '300'");
    let (mut peer, _) = hub.accept(from_fourth).await;
    tokio::join!(hub.harness.stop(), async {
        while peer.next().await.is_some() {}
    });
    let source = NodeSource::new(route("in", Pattern::Push), PARTITION);
    hub.harness = Harness::start(route_table, &hub.broker, vec![source], vec![]);
    let (mut peer, link) = hub.accept(from_fourth).await;
    hub.probe.resume();
    send_events(&mut peer, link, 0, 3..6).await;
    hub.assert_forwarded(3..6).await;
}

#[tokio::test]
async fn paused_route_reads_its_returned_events_again() {
    let (hub, mut peer, link) = Hub::start(PARTITION).await;
    hub.probe.stall();
    send_events(&mut peer, link, 0, 3..5).await;
    hub.wait_for_unsettled(2).await;
    hub.probe.pause(true);
    hub.wait_for_unsettled(0).await;
    hub.probe.resume();
    hub.probe.pause(false);
    let (link, attach) = peer.accept_next_link().await;
    let from_fourth = Some("amqp.annotation.x-opt-offset >= '300'");
    assert_eq!(selector(&attach), from_fourth);
    send_events(&mut peer, link, 0, 3..5).await;
    hub.assert_forwarded(3..5).await;
}

#[tokio::test]
async fn only_a_refused_offset_restarts_at_the_first_event() {
    let (hub, peer, _) = Hub::start(PARTITION).await;
    drop(peer);
    for condition in [
        "com.microsoft:server-busy",
        "amqp:internal-error",
        "com.microsoft:argument-out-of-range",
    ] {
        let mut peer = hub.broker.accept().await;
        let (link, attach) = peer.next_attach().await;
        assert_eq!(selector(&attach), FROM_THIRD);
        let error = ErrorBody {
            condition: condition.into(),
            description: Some("cannot read at offset '200'".into()),
        };
        peer.refuse(link, error).await;
        while peer.next().await.is_some() {}
    }
    let (mut peer, link) = hub.accept(FROM_FIRST).await;
    send_events(&mut peer, link, 5000, 0..2).await;
    hub.assert_forwarded(0..2).await;
}

#[tokio::test]
async fn recreated_hub_is_read_from_its_first_event() {
    for first in [2, 7] {
        let (hub, peer, _) = Hub::start(PARTITION).await;
        drop(peer);
        let (mut peer, link) = hub.accept(FROM_THIRD).await;
        send_events(&mut peer, link, 5000, first..first + 1).await;
        let (link, attach) = peer.accept_next_link().await;
        assert_eq!(selector(&attach), FROM_FIRST);
        send_events(&mut peer, link, 5000, 0..8).await;
        hub.assert_forwarded(0..8).await;
    }
}

#[tokio::test]
async fn queue_with_forwarded_events_gets_no_selector() {
    let (hub, peer, _) = Hub::start("orders").await;
    drop(peer);
    hub.accept(None).await;
}
