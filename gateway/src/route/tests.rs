//! Tests of spools and dead letters, through a route's handles.

mod calls;
mod expressions;
mod moves;
mod replay;
mod report;
mod split;
mod summary;
mod values;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::access::acl::{AclRule, StoredPublish};
use weida_engine::adapter::{
    AnyAdapter, ComponentError, ComponentSpec, DeadLetterOverflow, EndContext, Exchange,
    GatewaySettings, GraphNode, Instance, InstanceCaps, Origin, SinkCaps, SinkTexts, SourceCaps,
    SourceTopics, Task, ValueKeys,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty};
use weida_engine::engine::Unroutable;
use weida_engine::{Adapter, ComponentContext, SourceMode};
use weida_engine::{
    ConnectionState, DropCause, Envelope, GatewayId, Outcome, REMOVED_FILTER, Refusal, Route,
    SinkHandle, SourceHandle, Topic, WEIDA,
};

use super::{NewerValues, RouteHandle};
use crate::config::{ConfigInput, RouteConfig, load_text};
use crate::route::rules::Neighbors;
use crate::storage::Persistence;
use crate::storage::tests::{FaultyStore, list, load_with_small_index};

const SECOND: Duration = Duration::from_secs(1);
const REJECTED: Outcome = Outcome::Refused(Refusal::Rejected);
/// The header of a message that the test broker retains.
const RETAINED: &str = "retained";
const SPILL: &str = "overflow = \"spill\"";

/// A broker adapter that is only used for configuration. The tests drive the route's source and
/// sink handles directly.
pub(crate) struct TestBroker;

#[derive(Debug, Clone, PartialEq, serde::Deserialize, schemars::JsonSchema)]
pub(crate) struct TestSource {
    topic: String,
    /// The default is the route's name.
    queue: Option<String>,
}

#[derive(Debug, Clone, PartialEq, serde::Deserialize, schemars::JsonSchema)]
pub(crate) struct TestSink {
    topic: Option<String>,
    /// Whether the destination takes requests.
    #[serde(default)]
    replies: bool,
    /// Whether the destination keeps one value for each topic.
    #[serde(default)]
    keeps_values: bool,
}

/// The values of a test broker. The key of the topic `keyless` cannot be computed.
#[derive(Debug, PartialEq)]
struct TopicValues;

impl ValueKeys for TopicValues {
    fn key(&self, _: &Route, envelope: &Envelope) -> Option<Vec<String>> {
        (envelope.topic.as_str() != "keyless").then(Vec::new)
    }
}

impl Adapter for TestBroker {
    const PROTOCOL: &'static str = "test";
    const TITLE: &'static str = "test";
    const SCHEMES: &'static [&'static str] = &["test"];

    type Role = BrokerConfig;
    type Options = Empty;
    type Source = TestSource;
    type Sink = TestSink;
    type Component = ();

    fn check_instance(
        _: &mut Instance<Self>,
        _: &GatewaySettings,
        _: &mut Diagnostics,
    ) -> InstanceCaps {
        InstanceCaps::default()
    }

    fn source_caps(
        source: &mut TestSource,
        cx: &EndContext<'_, Self>,
        _: &mut Diagnostics,
    ) -> SourceCaps {
        source
            .queue
            .get_or_insert_with(|| cx.scope.route.to_owned());
        SourceCaps {
            topics: SourceTopics::new(&WEIDA, vec![source.topic.clone()]),
            origin: Origin {
                dead_letter_overflow: DeadLetterOverflow::EvictLargestTopic,
                ..Origin::DEFAULT
            },
            node: GraphNode::Broker("a".into()),
            ..SourceCaps::new(&WEIDA)
        }
    }

    fn may_replay(_: Option<&TestSource>, publish: StoredPublish<'_>) -> bool {
        publish.envelope.topic.as_str() != "denied"
    }

    fn sink_exchange(sink: &TestSink, _: &EndContext<'_, Self>) -> Exchange {
        if sink.replies {
            Exchange::Request
        } else {
            Exchange::OneWay
        }
    }

    fn sink_caps(sink: &mut TestSink, _: &EndContext<'_, Self>, _: &mut Diagnostics) -> SinkCaps {
        SinkCaps {
            template: sink.topic.clone(),
            unroutable: if sink.replies {
                Unroutable::Filter
            } else {
                SinkCaps::new(&WEIDA).unroutable
            },
            texts: SinkTexts::until_connected("not connected"),
            value_keys: sink
                .keeps_values
                .then(|| Arc::new(TopicValues) as Arc<dyn ValueKeys>),
            forgets_unless: Some(&[RETAINED]),
            expects_live_data: true,
            ..SinkCaps::new(&WEIDA)
        }
    }

    async fn build(
        _: &ComponentSpec<Self>,
        _: ComponentContext,
    ) -> Result<((), Task), ComponentError> {
        Err(ComponentError::new("the tests do not run it"))
    }
}

/// A route between two brokers, whose destination is not connected at first.
struct TestRoute {
    handle: Arc<RouteHandle>,
    source: SourceHandle,
    sink: SinkHandle,
    _task: JoinSet<()>,
}

async fn open_persistence(disk: &FaultyStore) -> Persistence {
    load_with_small_index(disk.store()).await
}

/// Returns the routes that one `[[route]]` between two brokers stands for.
fn route_configs(name: &str, filter: &str, keys: &str) -> Vec<RouteConfig> {
    let text = format!(
        r#"
        gateway.data_dir = "data"
        broker = [{{ name = "a", url = "test://a" }}, {{ name = "b", url = "test://b" }}]
        [[route]]
        name = "{name}"
        from = {{ broker = "a", topic = "{filter}" }}
        to.broker = "b"
        {keys}
        "#
    );
    let input = ConfigInput {
        adapters: vec![AnyAdapter::new::<TestBroker>()],
        ..ConfigInput::default()
    };
    load_text(&input, text).unwrap().0.routes
}

fn route_config(name: &str, filter: &str, keys: &str) -> RouteConfig {
    route_configs(name, filter, keys).remove(0)
}

impl TestRoute {
    fn new(persistence: &Persistence, name: &str, keys: &str) -> Self {
        Self::with_filter(persistence, name, "*", keys)
    }

    fn with_filter(persistence: &Persistence, name: &str, filter: &str, keys: &str) -> Self {
        let config = route_config(name, filter, keys);
        let handle = RouteHandle::detached(config, GatewayId([1; 8]), Some(persistence));
        let mut task = JoinSet::new();
        let never = CancellationToken::new();
        task.spawn(Arc::clone(handle.shared()).run(never.clone(), never));
        Self {
            source: handle.ends().source(),
            sink: handle.ends().sink().unwrap(),
            handle,
            _task: task,
        }
    }

    /// Sends messages of 1,000 equal bytes, and returns how many are still unacknowledged.
    async fn send(&mut self, topic: &str, numbers: impl IntoIterator<Item = u8>) -> usize {
        for number in numbers {
            let topic = Topic::new(&WEIDA, topic);
            let payload = vec![number; 1000].into();
            let mut envelope = Envelope::new(topic, payload, Instant::now());
            envelope.source_mode = SourceMode::Redelivers;
            self.source.push(Some(number.into()), envelope);
            self.unacknowledged().await;
        }
        self.unacknowledged().await
    }

    async fn unacknowledged(&mut self) -> usize {
        let mut acks = Vec::new();
        while timeout(SECOND, self.source.acks(&mut acks)).await.is_ok() {}
        self.source.outstanding()
    }

    /// Connects the sink, and completes every message with `outcome` until no more arrive.
    async fn complete_all(&mut self, outcome: Outcome) -> Vec<u8> {
        self.sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        let mut all = Vec::new();
        while timeout(SECOND * 5, self.sink.recv_many(&mut batch, 64))
            .await
            .is_ok()
        {
            for delivery in batch.drain(..) {
                all.push(delivery.envelope.payload[0]);
                self.sink.complete([(delivery.id, outcome.clone())]);
            }
        }
        assert_eq!(self.handle.engine().counters().difference(), 0);
        all
    }

    async fn dead_letters(&self) -> Vec<u8> {
        let dead_letters = list(self.handle.dead_letters().unwrap()).await;
        dead_letters
            .iter()
            .map(|dead_letter| dead_letter.payload[0])
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_row_is_quarantined_and_the_others_are_delivered() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    assert_eq!(route.send("t", 1..=3).await, 0);
    disk.damage_first(b'P').await;
    assert_eq!(route.complete_all(Outcome::Receipt).await, [2, 3]);
    let dropped = route.handle.engine().counters().dropped;
    assert_eq!(dropped.of(DropCause::Internal), 1);
    assert_eq!((disk.rows(b'P').await, disk.rows(b'X').await), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn no_message_passes_an_undecodable_row_which_stays() {
    let disk = FaultyStore::new();
    let store = disk.store();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    assert_eq!(route.send("t", 1..=3).await, 0);
    drop(route);
    let spool = weida_engine::store::Table::Spool.all();
    let (key, original) = store.scan(spool, 1).await.unwrap().remove(0);
    let undecodable = weida_engine::store::record::seal(&key, vec![original[0], 0xff]);
    store
        .put(key.clone(), undecodable)
        .await
        .unwrap()
        .await
        .unwrap();

    let persistence = open_persistence(&disk).await;
    let mut route = TestRoute::new(&persistence, "r", SPILL);
    assert!(route.complete_all(Outcome::Receipt).await.is_empty());
    let mut other = TestRoute::new(&persistence, "other", SPILL);
    assert_eq!(other.send("t", 4..=5).await, 0);
    assert_eq!(other.complete_all(Outcome::Receipt).await, [4, 5]);
    assert_eq!((disk.rows(b'P').await, disk.rows(b'X').await), (3, 0));
    drop((route, other, persistence));

    store.put(key, original).await.unwrap().await.unwrap();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    assert_eq!(route.complete_all(Outcome::Receipt).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn full_disk_delays_acknowledgements_until_it_has_space() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    disk.set_full(true);
    assert_eq!(route.send("t", 1..=3).await, 3);
    disk.set_full(false);
    assert_eq!(route.unacknowledged().await, 0);
    drop(route);

    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    assert_eq!(route.complete_all(Outcome::Receipt).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn rejected_backlog_is_replayed_completely_and_in_order() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    // More than the index of the dead letters holds.
    for _ in 0..3 {
        route.send("t", 0..200).await;
    }
    let denied = Outcome::Dropped(DropCause::NotAuthorized);
    let sent = route.complete_all(denied).await;
    assert_eq!((disk.rows(b'P').await, disk.rows(b'D').await), (0, 600));
    let stored = route.dead_letters().await;
    assert_eq!(stored.len(), sent.len());
    let (numbers, rest) = route.handle.dead_letters().unwrap().select(None);
    assert_eq!(
        route
            .handle
            .replay(numbers, rest, NewerValues::Keep, &[])
            .await
            .queued,
        600
    );
    assert_eq!(route.complete_all(Outcome::Receipt).await, stored);
    assert_eq!(route.handle.dead_letters().unwrap().size(), (0, 0));
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn topic_is_discarded_from_the_backlog_of_a_paused_route() {
    let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", SPILL);
    route.send("good.a", 1..=2).await;
    route.send("flood.x", 3..=7).await;
    route.send("good.b", 8..=9).await;
    assert!(route.handle.open_paused().is_err());
    route.handle.engine().set_paused(true);
    let spool = route.handle.open_paused().unwrap();
    let discarded = spool.discard_spooled(|row| row.matches("flood.*")).await;
    assert_eq!(discarded, Ok(5));
    route.handle.engine().set_paused(false);
    assert_eq!(route.complete_all(Outcome::Receipt).await, [1, 2, 8, 9]);
    assert_eq!(route.handle.engine().counters().dropped.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn full_spool_of_a_paused_route_is_discarded() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    route.send("flood", 1..=5).await;
    disk.set_full(true);
    route.send("flood", [6]).await;
    assert_eq!(route.send("good", [7]).await, 2);
    route.handle.engine().set_paused(true);
    let spool = route.handle.open_paused().unwrap();
    let make_room = async {
        while disk.rows(b'P').await > 0 {
            tokio::time::sleep(SECOND / 10).await;
        }
        disk.set_full(false);
    };
    let (discarded, ()) =
        tokio::join!(spool.discard_spooled(|row| row.matches("flood")), make_room);
    assert_eq!(discarded, Ok(6));
    route.handle.engine().set_paused(false);
    assert_eq!(route.complete_all(Outcome::Receipt).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn expression_and_template_have_a_remedy() {
    use weida_engine::remedy::{CORRECT_EXPRESSION, CORRECT_NAME, CORRECT_TEMPLATE, SEND_JSON};

    for (keys, remedy) in [
        ("transform = 'headers.absent'", CORRECT_EXPRESSION),
        ("transform = 'json.a'", SEND_JSON),
        ("ordering_key = '{meta.absent}'", CORRECT_TEMPLATE),
        ("", CORRECT_NAME),
    ] {
        let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", keys);
        route.send("t", [1]).await;
        route
            .complete_all(Outcome::Dropped(DropCause::BadName))
            .await;
        let failure = route.handle.engine().failure(Instant::now()).unwrap();
        assert_eq!(failure.remedy(), Some(remedy), "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn compressed_payload_at_an_expression_has_its_own_remedy() {
    for keys in ["transform = 'json.a'", "when = 'form.a == \"1\"'"] {
        let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", keys);
        let gzip = vec![0x1f, 0x8b, 8, 0].into();
        let mut envelope = Envelope::new(Topic::new(&WEIDA, "t"), gzip, Instant::now());
        envelope.source_mode = SourceMode::Redelivers;
        route.source.push(Some(1), envelope);
        route.unacknowledged().await;
        let failure = route.handle.engine().failure(Instant::now()).unwrap();
        assert!(failure.contains("compressed with gzip"), "{failure}");
        let remedy = weida_engine::remedy::SEND_UNCOMPRESSED;
        assert_eq!(failure.remedy(), Some(remedy), "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn explicit_timeout_counts_an_outage() {
    let persistence = open_persistence(&FaultyStore::new()).await;
    let mut route = TestRoute::new(&persistence, "r", &format!("{SPILL}\ntimeout = '30s'"));
    route.send("t", [1]).await;
    tokio::time::sleep(SECOND * 30).await;
    route.send("t", [2]).await;
    assert_eq!(route.complete_all(Outcome::Receipt).await, [2]);
    assert_eq!(route.dead_letters().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn at_most_once_message_is_forgotten_after_a_minute_unless_it_is_retained() {
    let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", "");
    for (number, at_most_once, header) in [(1, true, "a"), (2, true, RETAINED), (3, false, "a")] {
        let topic = Topic::new(&WEIDA, "t");
        let mut envelope = Envelope::new(topic, vec![number].into(), Instant::now());
        if at_most_once {
            envelope.source_mode = SourceMode::Unacknowledged;
        }
        envelope.headers.push(header, "1").unwrap();
        route.source.push(None, envelope);
    }
    route.unacknowledged().await;
    tokio::time::sleep(SECOND * 60).await;
    assert_eq!(route.complete_all(Outcome::Receipt).await, [2, 3]);
    assert_eq!(route.handle.engine().counters().expired, 1);
}

#[tokio::test(start_paused = true)]
async fn replayed_dead_letter_is_removed_or_replaced_once() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", SPILL);
    route.send("t", 1..=2).await;
    route.complete_all(REJECTED).await;
    assert_eq!((disk.rows(b'P').await, disk.rows(b'D').await), (0, 2));
    for (outcome, rows) in [(REJECTED, 2), (Outcome::Receipt, 0)] {
        let numbers = route.handle.dead_letters().unwrap().numbers();
        assert_eq!(
            route
                .handle
                .replay(numbers, None, NewerValues::Keep, &[])
                .await
                .queued,
            2
        );
        assert_eq!(route.complete_all(outcome).await, [1, 2]);
        assert_eq!(
            (route.dead_letters().await.len(), disk.rows(b'D').await),
            (rows, rows)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_without_its_payload_is_not_replayed() {
    let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", "");
    let envelope = Envelope::new(Topic::default(), Vec::new().into(), Instant::now());
    route
        .source
        .reject(Some(1), envelope, DropCause::TooLarge, "not kept");
    assert_eq!(route.unacknowledged().await, 0);
    let dead_letters = route.handle.dead_letters().unwrap();
    assert_eq!(
        route
            .handle
            .replay(dead_letters.numbers(), None, NewerValues::Keep, &[])
            .await
            .queued,
        0
    );
    assert_eq!(dead_letters.size().0, 1);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_of_a_removed_filter_is_replayed_through_matching_routes() {
    let disk = FaultyStore::new();
    let persistence = open_persistence(&disk).await;
    let mut dead_letter_route = TestRoute::with_filter(&persistence, "keeper", "other.#", "");
    let mut reader = TestRoute::with_filter(&persistence, "reader", "plant.#", "");
    let mut archive = TestRoute::with_filter(&persistence, "archive", "#", "");
    let filtering =
        TestRoute::with_filter(&persistence, "picky", "#", "when = 'size(payload) <= 1'");
    let orphan = Envelope::new(
        Topic::new(&WEIDA, "plant.1"),
        vec![7, 0].into(),
        Instant::now(),
    );
    dead_letter_route
        .source
        .reject(Some(7), orphan, DropCause::BadName, REMOVED_FILTER);
    assert_eq!(dead_letter_route.unacknowledged().await, 0);
    let numbers = dead_letter_route.handle.dead_letters().unwrap().numbers();
    let all =
        [&dead_letter_route, &reader, &archive, &filtering].map(|route| Arc::clone(&route.handle));
    assert_eq!(
        dead_letter_route
            .handle
            .replay(numbers.clone(), None, NewerValues::Keep, &all[..1])
            .await
            .queued,
        0
    );
    assert_eq!(
        dead_letter_route
            .handle
            .replay(numbers, None, NewerValues::Keep, &all)
            .await
            .queued,
        1
    );
    assert_eq!(archive.complete_all(Outcome::Receipt).await, [7]);
    assert_eq!(disk.rows(b'D').await, 1);
    assert_eq!(reader.complete_all(Outcome::Receipt).await, [7]);
    assert_eq!(disk.rows(b'D').await, 0);
    assert_eq!(dead_letter_route.handle.engine().counters().received, 1);
    assert!(dead_letter_route.dead_letters().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn filter_applies_to_a_message_that_its_adapter_rejects() {
    let keys = "when = 'size(payload) <= 1'";
    let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", keys);
    for payload in [vec![1], vec![2, 2]] {
        let envelope = Envelope::new(Topic::default(), payload.into(), Instant::now());
        route
            .source
            .reject(Some(1), envelope, DropCause::HeadersTooLarge, "");
    }
    assert_eq!(route.unacknowledged().await, 0);
    assert_eq!(route.dead_letters().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn full_dead_letter_queue_follows_on_full() {
    for (on_full, dead_letters, unacknowledged) in [
        // This source's default policy evicts from the topic with the most dead letters.
        ("", [1, 3, 4], 0),
        (", on_full = \"drop-oldest\"", [2, 3, 4], 0),
        (", on_full = \"block\"", [1, 2, 3], 1),
    ] {
        let keys = format!("dead_letter = {{ max_messages = 3{on_full} }}");
        let mut route = TestRoute::new(&open_persistence(&FaultyStore::new()).await, "r", &keys);
        route.send("quiet", [1]).await;
        route.send("noisy", 2..=4).await;
        route.complete_all(REJECTED).await;
        assert_eq!(route.dead_letters().await, dead_letters, "{keys}");
        assert_eq!(route.unacknowledged().await, unacknowledged, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn denied_name_stays_denied_when_no_source_leads_to_the_route() {
    let text = "gateway.data_dir = 'data'
        broker = [{ name = 'b', url = 'test://b' }]
        [[route]]\nname = 'r'\nfrom = { every = '1h' }\nto = { broker = 'b', replies = true }
        reply.to = { broker = 'b', topic = 'out.{topic}' }";
    let input = ConfigInput {
        adapters: vec![AnyAdapter::new::<TestBroker>()],
        ..ConfigInput::default()
    };
    let (config, _) = load_text(&input, text.to_owned()).unwrap();
    let acl = [AclRule {
        deny_publish: vec!["out.denied".to_owned()],
        ..AclRule::default()
    }];
    let gateway_id = GatewayId([1; 8]);
    let route = RouteHandle::detached(config.routes[1].clone(), gateway_id, None);
    route.update_dependent_state(
        &Neighbors::new(&config.routes, gateway_id),
        &acl.into(),
        &input.adapters,
        &Arc::default(),
        None,
    );
    let mut source = route.ends().source();
    for topic in ["denied", "allowed"] {
        let mut envelope = Envelope::new(Topic::new(&WEIDA, topic), "x".into(), Instant::now());
        envelope.session = Some(Arc::new(weida_engine::SessionRef {
            adapter: TestBroker::PROTOCOL,
            listener: "own".into(),
            principal: Some(weida_engine::Principal::anonymous()),
            claims: None,
            client_id: "device".into(),
            address: None,
        }));
        source.push(None, envelope);
    }
    source.acks(&mut Vec::new()).await;
    let counters = route.engine().counters();
    assert_eq!((counters.received, counters.queued), (2, 1));
}
