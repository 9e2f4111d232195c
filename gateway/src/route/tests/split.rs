//! Tests of routes that split messages.

use tokio::time::timeout;
use weida_engine::{
    AckAction, ConnectionState, Delivery, DropCause, GatewayId, Outcome, SourceMode, Via,
};

use super::expressions::message;
use super::{REJECTED, SECOND, SPILL, TestRoute};
use crate::storage::tests::FaultyStore;

const SPLIT: &str = "split = 'json'";

impl TestRoute {
    pub(super) async fn acks(&mut self) -> Vec<(u64, AckAction, Outcome)> {
        let mut acks = Vec::new();
        while timeout(SECOND / 10, self.source.acks(&mut acks))
            .await
            .is_ok()
        {}
        assert_eq!(self.handle.engine().counters().difference(), 0);
        let acks = acks.into_iter();
        acks.map(|ack| (ack.tag, ack.action, ack.outcome)).collect()
    }

    pub(super) async fn take(&mut self) -> Vec<Delivery> {
        self.sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        let _: Result<_, _> = timeout(SECOND / 10, self.sink.recv_many(&mut batch, 1000)).await;
        batch
    }
}

fn numbers(count: usize) -> String {
    format!("{:?}", Vec::from_iter(0..count))
}

#[tokio::test(start_paused = true)]
async fn source_is_acknowledged_when_every_part_has_finished() {
    let keys = "when = 'json.on'\nsplit = 'json.l'\ntransform = 'json.n'\nto.topic = 'a.{json.id}'";
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, keys).await;
    let batch = r#"{"on":true,"l":[{"id":1,"n":10},{"id":2},{"id":3,"n":30}]}"#;
    for (tag, payload) in (0..).zip([batch, r#"{"on":false}"#, r#"{"on":true,"l":[]}"#]) {
        route.source.push(Some(tag), message(payload));
    }
    let filtered = |tag| (tag, AckAction::Acknowledge, Outcome::Filtered);
    assert_eq!(route.acks().await, [filtered(1), filtered(2)]);
    let parts = route.take().await;
    assert_eq!(
        Vec::from_iter(parts.iter().map(|part| &part.envelope.payload)),
        ["10", "30"]
    );
    route.sink.complete([(parts[0].id, Outcome::Receipt)]);
    assert_eq!(route.acks().await, []);
    route.sink.complete([(parts[1].id, Outcome::Receipt)]);
    let dead_lettered = Outcome::DeadLettered(DropCause::BadPayload);
    assert_eq!(
        route.acks().await,
        [(0, AckAction::Acknowledge, dead_lettered)]
    );
    assert_eq!(route.handle.engine().counters().received, 5);
    drop(route);

    // Only the part that failed is sent again. It has no `on` and no `l`.
    let fixed = keys.replace("'json.n'", "'json.?n.orValue(0)'");
    let mut route = TestRoute::restart(&disk, &fixed).await;
    assert_eq!(route.replay_all().await, ["a.2 0"]);
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn message_that_cannot_be_split_is_dead_lettered_whole_and_split_by_its_replay() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, "split = 'json.l'").await;
    route.send_json(&[r#"{"b":2,"a":1}"#]).await;
    assert_eq!(route.dead_letters().await, b"{");
    drop(route);
    let mut route = TestRoute::restart(&disk, SPLIT).await;
    let expected = [r#"t {"key":"a","value":1}"#, r#"t {"key":"b","value":2}"#];
    assert_eq!(route.replay_all().await, expected);
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn spooled_parts_survive_a_restart_and_are_not_split_again() {
    let disk = FaultyStore::new();
    let keys = format!("{SPLIT}\n{SPILL}");
    let mut route = TestRoute::restart(&disk, &keys).await;
    route.source.push(Some(7), message("[[1,2],[3]]"));
    assert_eq!(
        route.acks().await,
        [(7, AckAction::Acknowledge, Outcome::Stored)]
    );
    drop(route);
    let mut route = TestRoute::restart(&disk, &keys).await;
    assert_eq!(route.receive(REJECTED).await, ["t [1,2]", "t [3]"]);
    assert_eq!(route.replay_all().await, ["t [1,2]", "t [3]"]);
}

#[tokio::test(start_paused = true)]
async fn more_parts_than_the_buffer_holds_arrive_in_order() {
    let keys = format!("{SPLIT}\nbuffer.messages = 5\nmax_in_flight = 5");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    route.source.push(Some(0), message(&numbers(200)));
    route.source.push(Some(1), message("[200]"));
    assert_eq!((route.acks().await, route.source.backlog()), (vec![], 2));
    let mut received = Vec::new();
    while let parts @ [_, ..] = &*route.take().await {
        received.extend(parts.iter().map(|part| part.envelope.payload.clone()));
        route
            .sink
            .complete(parts.iter().map(|part| (part.id, Outcome::Receipt)));
        assert_eq!(route.acks().await.is_empty(), received.len() < 200);
    }
    assert_eq!(
        received,
        Vec::from_iter((0..=200).map(|number| number.to_string()))
    );
    assert_eq!(
        (route.source.outstanding(), route.source.backlog_bytes()),
        (0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn recall_returns_each_message_once_and_in_order() {
    let keys = format!("{SPLIT}\nbuffer.messages = 5\nmax_in_flight = 5");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    for (tag, count) in [(0, 2), (1, 200), (2, 1)] {
        route.source.push(Some(tag), message(&numbers(count)));
    }
    assert_eq!(route.acks().await, []);
    route.source.recall();
    let requeued = [0, 1, 2].map(|tag| (tag, AckAction::Requeue, Outcome::Unavailable));
    assert_eq!(route.acks().await, requeued);
    assert_eq!((route.source.backlog(), route.take().await.len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn parts_that_a_source_leaves_behind_are_delivered_or_counted() {
    let keys = format!("{SPLIT}\nbuffer.messages = 5\nmax_in_flight = 5");
    let route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    let mut source = route.source.fork();
    for count in [100, 1, 1] {
        let mut envelope = message(&numbers(count));
        envelope.source_mode = SourceMode::Unacknowledged;
        source.push(None, envelope);
    }
    assert_eq!(source.shed(2), 1);
    drop(source);
    let counters = route.handle.engine().counters();
    assert_eq!(
        (
            counters.queued,
            counters.dropped.total(),
            counters.difference()
        ),
        (10, 92, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn parts_have_their_own_ids_and_times() {
    let keys = "split = 'string(payload).split(\"\\n\")'\ndedup.header = 'id'";
    let mut route = TestRoute::restart(&FaultyStore::new(), keys).await;
    let mut whole = message("a\nb\n");
    for name in ["id", "Message-Id", "gateway.producer-sequence", "site"] {
        whole.headers.push(name, "7").unwrap();
    }
    for _ in 0..2 {
        route.source.push(Some(0), whole.clone());
    }
    route.acks().await;
    let parts = route.take().await;
    let [first, second] = [0, 1].map(|index| &parts[index].envelope);
    let headers = [("site", "7"), ("id", "7#1"), ("Message-Id", "7#1")];
    assert_eq!(Vec::from_iter(second.headers.iter()), headers);
    assert!(first.id != second.id && first.arrival != second.arrival);
    route
        .sink
        .complete(parts.iter().map(|part| (part.id, Outcome::Receipt)));
    // The parts of the duplicate are recognized.
    assert_eq!((parts.len(), route.take().await.len()), (2, 0));
    assert_eq!(route.acks().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn message_over_the_hop_limit_is_dead_lettered_whole() {
    let mut route = TestRoute::restart(&FaultyStore::new(), SPLIT).await;
    let mut looping = message("[1,2]");
    looping.via = Via::from_received([GatewayId([9; 8]); 9]);
    route.source.push(Some(0), looping);
    let outcome = Outcome::DeadLettered(DropCause::Loop);
    assert_eq!(route.acks().await, [(0, AckAction::Acknowledge, outcome)]);
    assert_eq!(route.dead_letters().await, b"[");
}

#[tokio::test(start_paused = true)]
async fn spooled_parts_that_fail_count_as_one_dead_letter() {
    let disk = FaultyStore::new();
    let bounds = "dead_letter = { max_messages = 2, on_full = 'block' }";
    let keys = format!("{SPLIT}\n{SPILL}\n{bounds}");
    // The queue is full after the second message, also if the route has restarted.
    for (parts, stored) in [(300, 300), (200, 500), (1, 500)] {
        let mut route = TestRoute::restart(&disk, &keys).await;
        route.source.push(Some(0), message(&numbers(parts)));
        assert_eq!(route.unacknowledged().await, 0);
        assert_eq!(route.complete_all(REJECTED).await.len(), parts);
        assert_eq!(route.handle.dead_letters().unwrap().size().0, stored);
    }
}
