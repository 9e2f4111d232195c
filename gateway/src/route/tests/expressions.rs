//! Tests of expressions on messages that are spooled, dead-lettered and replayed.

use tokio::time::{Instant, timeout};
use weida_engine::{
    ConnectionState, Delivery, DropCause, Envelope, Original, Outcome, REMOVED_FILTER,
    ReservedNames, SourceMode, Topic, WEIDA,
};

use super::{REJECTED, SECOND, SPILL, TestRoute, open_persistence};
use crate::route::NewerValues;
use crate::storage::tests::{FaultyStore, list};

pub(super) fn message(payload: &str) -> Envelope {
    let mut envelope = Envelope::new(
        Topic::new(&WEIDA, "t"),
        payload.to_owned().into(),
        Instant::now(),
    );
    envelope.source_mode = SourceMode::Redelivers;
    envelope
}

impl TestRoute {
    /// Starts the route `r` on what `disk` holds, as after a restart.
    pub(super) async fn restart(disk: &FaultyStore, keys: &str) -> Self {
        Self::new(&open_persistence(disk).await, "r", keys)
    }

    pub(super) async fn send_json(&mut self, payloads: &[&'static str]) {
        for payload in payloads {
            self.source.push(Some(0), message(payload));
        }
        self.unacknowledged().await;
    }

    /// Completes every message with `outcome`, and returns each as `NAME PAYLOAD`.
    pub(super) async fn receive(&mut self, outcome: Outcome) -> Vec<String> {
        self.sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        let mut all = Vec::new();
        while timeout(SECOND * 5, self.sink.recv_many(&mut batch, 64))
            .await
            .is_ok()
        {
            for delivery in batch.drain(..) {
                let route = &self.handle.config().route;
                let envelope = &delivery.envelope;
                let name = route
                    .destination_name(envelope, &ReservedNames::NONE)
                    .unwrap();
                assert!(envelope.headers.is_empty());
                all.push(format!(
                    "{name} {}",
                    String::from_utf8_lossy(&envelope.payload)
                ));
                self.sink.complete([(delivery.id, outcome.clone())]);
            }
        }
        all
    }

    pub(super) async fn replay_all(&mut self) -> Vec<String> {
        let numbers = self.handle.dead_letters().unwrap().numbers();
        assert!(
            self.handle
                .replay(numbers, None, NewerValues::Keep, &[])
                .await
                .queued
                > 0
        );
        self.receive(Outcome::Receipt).await
    }
}

#[tokio::test(start_paused = true)]
async fn spooled_message_keeps_its_name_values_when_the_template_changes() {
    let disk = FaultyStore::new();
    let keys = format!("{SPILL}\ntransform = '{{\"site\": json.site}}'\nto.topic = ");
    let mut route = TestRoute::restart(&disk, &format!("{keys}'a.{{json.id}}'")).await;
    route
        .send_json(&[r#"{"id":1,"site":"x"}"#, r#"{"id":2,"site":"y"}"#])
        .await;
    drop(route);
    let mut route =
        TestRoute::restart(&disk, &format!("{keys}'b.{{json.id}}.{{json.site}}'")).await;
    let expected = [r#"b.1.x {"site":"x"}"#, r#"b.2.y {"site":"y"}"#];
    assert_eq!(route.receive(Outcome::Receipt).await, expected);
}

#[tokio::test(start_paused = true)]
async fn message_that_waited_through_an_edit_goes_where_a_new_one_would() {
    const CONFIGURATIONS: [&str; 7] = [
        "to.topic = 'a.{json.id}'",
        "to.topic = 'a.{json.site}'\ntransform = '{\"id\": json.value}'",
        "to.topic = 'a.{meta.zone}'\nheaders.set.zone = 'set'",
        "to.topic = 'a.{meta.zone}.{json.id}'\ntransform = 'json.value'",
        "to.topic = 'a.{headers.zone}'\nheaders.compute.zone = 'json.site'",
        "to.topic = 'a.{lookup.line[json.id]}'\nlookup.line.pump = 'one'",
        "to.topic = 'a.{lookup.line[json.id]}'\nlookup.line.pump = 'two'\nheaders.remove = ['*']",
    ];
    let names = async |route: &mut TestRoute| {
        route.sink.set_state(ConnectionState::Connected);
        let mut batch = Vec::new();
        while timeout(SECOND, route.sink.recv_many(&mut batch, 64))
            .await
            .is_ok()
        {}
        let route = &route.handle.config().route;
        let name = |sent: &Delivery| route.destination_name(&sent.envelope, &ReservedNames::NONE);
        Vec::from_iter(batch.iter().map(|sent| name(sent).unwrap()))
    };
    let send = async |route: &mut TestRoute| {
        for source_mode in [SourceMode::Unacknowledged, SourceMode::Redelivers] {
            let mut command = message(r#"{"id":"pump","site":"north","value":100}"#);
            command.headers.push("zone", "sent").unwrap();
            command.source_mode = source_mode;
            route.source.push(Some(0), command);
        }
        route.unacknowledged().await;
    };
    for before in CONFIGURATIONS {
        for after in CONFIGURATIONS {
            let disk = FaultyStore::new();
            let mut route = TestRoute::restart(&disk, &format!("{SPILL}\n{before}")).await;
            send(&mut route).await;
            drop(route);
            let mut route = TestRoute::restart(&disk, &format!("{SPILL}\n{after}")).await;
            send(&mut route).await;
            let names = names(&mut route).await;
            assert_eq!(names, vec![names[3].clone(); 4], "{before}\nto\n{after}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn name_is_not_read_from_a_transformed_payload() {
    let keys = "to.topic = 'a.{json.id}'\ntransform = '{\"id\": json.value}'";
    let route = TestRoute::restart(&FaultyStore::new(), keys).await;
    let mut transformed = message(r#"{"id":100}"#);
    transformed.original = Original::Unavailable;
    let route = &route.handle.config().route;
    let name = route.destination_name(&transformed, &ReservedNames::NONE);
    assert_eq!(name.unwrap_err().cause, DropCause::BadName);
}

#[tokio::test(start_paused = true)]
async fn empty_message_is_replayed_after_an_expression_or_the_destination_failed() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, "to.topic = 'a'\ntransform = 'json.v'").await;
    route.send_json(&[""]).await;
    drop(route);
    let mut route = TestRoute::restart(&disk, "to.topic = 'a'").await;
    route.send_json(&[""]).await;
    let malformed = Outcome::Dropped(DropCause::BadPayload);
    assert_eq!(route.receive(malformed).await, ["a "]);
    assert_eq!(route.replay_all().await, ["a ", "a "]);
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn replay_evaluates_the_fixed_expressions_once() {
    let disk = FaultyStore::new();
    let keys = "transform = 'json.n * 2'\nto.topic = 'a.{json.n}'\nwhen = ";
    let mut route = TestRoute::restart(&disk, &format!("{keys}'json.on'")).await;
    route
        .send_json(&[
            r#"{"n":1}"#,
            r#"{"n":2}"#,
            r#"{"n":3,"on":true}"#,
            r#"{"on":false}"#,
        ])
        .await;
    assert_eq!(route.receive(REJECTED).await, ["a.3 6"]);
    assert_eq!(route.unacknowledged().await, 0);
    assert_eq!(route.handle.engine().counters().filtered, 1);
    let dead_letters = list(route.handle.dead_letters().unwrap()).await;
    assert!(
        dead_letters[0]
            .error
            .contains("`json.on` in `when`: the message has no")
    );
    assert!(dead_letters[2].headers.is_empty());
    drop(route);
    let mut route = TestRoute::restart(&disk, &format!("{keys}'json.n == 2'")).await;
    assert_eq!(route.replay_all().await, ["a.2 4"]);
    // The other dead letters were filtered.
    assert_eq!(disk.rows(b'D').await, 0);
}

#[tokio::test(start_paused = true)]
async fn message_for_another_route_is_dead_lettered_without_a_transform() {
    let mut route = TestRoute::restart(&FaultyStore::new(), "transform = 'json + 1'").await;
    route
        .source
        .reject(Some(0), message("1"), DropCause::BadName, REMOVED_FILTER);
    assert_eq!(route.unacknowledged().await, 0);
    assert_eq!(route.dead_letters().await, b"1");
}

#[tokio::test(start_paused = true)]
async fn spooled_message_is_dead_lettered_as_it_arrived() {
    let disk = FaultyStore::new();
    let wrong = format!(
        "{SPILL}\ntransform = 'json.n'\nordering_key = '{{json.id}}'\n\
         headers = {{ remove = ['site'], content_type = 'text/plain' }}"
    );
    let mut route = TestRoute::restart(&disk, &wrong).await;
    let mut sent = message(r#"{"id":7,"n":1}"#);
    sent.headers.push("site", "x").unwrap();
    route.source.push(Some(0), sent.clone());
    assert_eq!(route.unacknowledged().await, 0);
    let both_payloads = sent.payload.len() as u64 + 1;
    assert_eq!(
        route.handle.engine().counters().spooled_bytes,
        both_payloads
    );
    drop(route);

    let mut route = TestRoute::restart(&disk, &wrong).await;
    assert_eq!(
        route.handle.engine().counters().spooled_bytes,
        both_payloads
    );
    assert_eq!(route.receive(REJECTED).await, ["t 1"]);
    let storage = route.handle.storage().unwrap();
    let row = storage.dead_letters().read(0).await.unwrap().unwrap();
    let stored = storage.envelope(row.message);
    let stored = stored.unwrap();
    assert_eq!(
        (stored.payload, stored.headers),
        (sent.payload, sent.headers)
    );
    assert_eq!((stored.content_type, stored.ordering_key), (None, None));
    drop(route);

    let fixed = "transform = 'json.n + json.id'\nto.topic = '{meta.site}.{json.id}'";
    let mut route = TestRoute::restart(&disk, fixed).await;
    let dead_letters = route.handle.dead_letters().unwrap().numbers();
    assert_eq!(
        route
            .handle
            .replay(dead_letters, None, NewerValues::Keep, &[])
            .await
            .queued,
        1
    );
    route.sink.set_state(ConnectionState::Connected);
    let mut batch = Vec::new();
    route.sink.recv_many(&mut batch, 1).await;
    let config = route.handle.config();
    let replayed = &batch[0].envelope;
    let name = config
        .route
        .destination_name(replayed, &ReservedNames::NONE);
    assert_eq!(
        (name.unwrap().as_str(), &*replayed.payload),
        ("x.7", &b"8"[..])
    );
    // One hop, and the place that the route writes to.
    assert_eq!(replayed.via.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn replay_checks_the_size_again() {
    let mut route = TestRoute::restart(&FaultyStore::new(), "max_message_bytes = '2B'").await;
    route.send_json(&["123"]).await;
    assert_eq!(route.replay_all().await, [""; 0]);
    assert_eq!(route.dead_letters().await, b"1");
}

#[tokio::test(start_paused = true)]
async fn sink_that_dead_letters_later_stores_the_original() {
    let keys = "when = 'json == 1'\ntransform = 'json + 1'";
    let mut route = TestRoute::restart(&FaultyStore::new(), keys).await;
    route.sink.set_state(ConnectionState::Connected);
    route.send_json(&["1"]).await;
    let mut batch = Vec::new();
    route.sink.recv_many(&mut batch, 1).await;
    route.sink.complete([(batch[0].id, Outcome::Stored)]);
    let envelope = Envelope::clone(&batch[0].envelope);
    let cause = DropCause::BadName;
    let outcome = route.sink.dead_letter(envelope, cause, "rejected").await;
    assert_eq!(outcome, Outcome::DeadLettered(cause));
    assert_eq!(route.dead_letters().await, b"1");
    assert_eq!(route.replay_all().await, ["t 2"]);
}

/// A queue's dead letters have no original.
#[tokio::test(start_paused = true)]
async fn dead_letter_without_its_original_is_not_transformed_again() {
    let mut route = TestRoute::restart(&FaultyStore::new(), "transform = 'json + 1'").await;
    let mut transformed = message("2");
    transformed.original = Original::Unavailable;
    let stored = route.sink.dead_letter(transformed, DropCause::BadName, "");
    stored.await;
    assert_eq!(route.replay_all().await, ["t 2"]);
}

#[tokio::test(start_paused = true)]
async fn original_counts_toward_the_buffer() {
    let keys = "transform = '0'\nbuffer.bytes = '2KiB'";
    let mut route = TestRoute::restart(&FaultyStore::new(), keys).await;
    route.send("t", 1..=3).await;
    assert_eq!(route.source.backlog(), 2);
}

#[tokio::test(start_paused = true)]
async fn arrival_time_survives_the_spool_a_restart_and_a_replay() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, SPILL).await;
    let derived = message("1");
    let mut pinned = message("2");
    pinned.arrival = 1_767_225_600_123_000_456.try_into().ok();
    let expected = derived.arrival_nanos();
    route.source.push(Some(0), derived);
    route.source.push(Some(1), pinned);
    assert_eq!(route.unacknowledged().await, 0);
    // The store's clock starts an hour later after the restart.
    let tracked = open_persistence(&disk).await;
    let tracking = tracked.track_clock(Vec::new, Default::default());
    let _: Result<(), _> = timeout(SECOND * 3600, tracking).await;
    drop(route);

    let mut route = TestRoute::restart(&disk, SPILL).await;
    assert_eq!(route.receive(REJECTED).await, ["t 1", "t 2"]);
    drop(route);
    let mut route = TestRoute::restart(&disk, "transform = 'received_at.unixNanos()'").await;
    let replayed = route.replay_all().await;
    let time: u64 = replayed[0][2..].parse().unwrap();
    assert!(
        time.abs_diff(expected) < 60_000_000_000,
        "{time} {expected}"
    );
    assert_eq!(replayed[1], "t 1767225600123000456");
}
