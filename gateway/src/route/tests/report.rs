//! Tests of routes that report by exception.

use std::sync::Arc;

use tokio::time::sleep;
use weida_engine::{AckAction, ConnectionState, GatewayId, Outcome, Resent, Topic, WEIDA};

use super::expressions::message;
use super::{REJECTED, SECOND, SPILL, TestRoute, open_persistence, route_config};
use crate::route::RouteHandle;
use crate::route::rules::Neighbors;
use crate::storage::tests::FaultyStore;

const ON_CHANGE: &str = "report.on_change = 'json'";
const ALERT: &str = "report.on_change = 'json > (last == true ? 28 : 30)'";
const INTERVAL: &str = "report.min_interval = '1m'";

impl TestRoute {
    /// Sends messages such as `a 1`, and returns how many are acknowledged.
    async fn report(&mut self, messages: &[&str]) -> usize {
        for text in messages {
            let (topic, payload) = text.split_once(' ').unwrap();
            let mut envelope = message(payload);
            envelope.topic = Topic::new(&WEIDA, topic);
            self.source.push(Some(0), envelope);
        }
        let acks = self.acks().await;
        acks.iter()
            .filter(|ack| ack.1 == AckAction::Acknowledge)
            .count()
    }

    async fn delivered(&mut self) -> Vec<String> {
        self.receive(Outcome::Receipt).await
    }

    /// Sends payloads on the topic `t`, and returns those that the destination gets.
    async fn passed(&mut self, payloads: &[&str]) -> Vec<String> {
        for payload in payloads {
            self.report(&[&format!("t {payload}")]).await;
        }
        let delivered = self.delivered().await.into_iter();
        delivered.map(|text| text[2..].to_owned()).collect()
    }

    fn reload(&mut self, keys: &str) {
        let shared = Arc::clone(self.handle.shared());
        self.handle = RouteHandle::new(route_config("r", "*", keys), shared);
        let neighbors = Neighbors::new(&[], GatewayId([1; 8]));
        let route = &self.handle;
        route.update_dependent_state(&neighbors, &Arc::default(), &[], &Arc::default(), None);
        route.ends().activate();
        self.sink = route.ends().sink().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn only_changes_are_forwarded() {
    let keys = "report.on_change = 'json[0]'";
    let mut route = TestRoute::restart(&FaultyStore::new(), keys).await;
    let sent = [
        "a [1,0]", "a [1,1]", "b [1,2]", "a [2,3]", "a [1,4]", "b [1,5]",
    ];
    assert_eq!(route.report(&sent).await, 2);
    assert_eq!(
        route.delivered().await,
        ["a [1,0]", "b [1,2]", "a [2,3]", "a [1,4]"]
    );
    assert_eq!(route.handle.engine().counters().filtered, 2);
}

#[tokio::test(start_paused = true)]
async fn value_that_did_not_arrive_is_forwarded_again() {
    let mut route = TestRoute::restart(&FaultyStore::new(), ON_CHANGE).await;
    route.report(&["a 1"]).await;
    route.source.recall();
    route.report(&["a 1"]).await;
    assert_eq!(route.receive(REJECTED).await, ["a 1"]);
    route.report(&["a 1"]).await;
    assert_eq!(route.delivered().await, ["a 1"]);
    assert_eq!(route.replay_all().await, ["a 1"]);
}

#[tokio::test(start_paused = true)]
async fn resent_value_is_forwarded_although_it_is_unchanged() {
    let mut route = TestRoute::restart(&FaultyStore::new(), ON_CHANGE).await;
    let mut resent = message("1");
    Resent::Value.mark(&mut resent);
    route.source.push(None, message("1"));
    route.source.push(None, resent);
    route.report(&["t 1"]).await;
    assert_eq!(route.take().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn interval_ends_with_the_newest_value_and_does_not_delay_acknowledgements() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, INTERVAL).await;
    route.report(&["a 1", "b 1"]).await;
    assert_eq!(route.delivered().await, ["a 1", "b 1"]);
    route.acks().await;
    assert_eq!(route.report(&["a 2", "a 3"]).await, 2);
    assert_eq!(route.report(&["a 4"]).await, 1);
    assert_eq!(
        (route.delivered().await.len(), disk.rows(b'P').await),
        (0, 1)
    );
    assert_eq!(route.handle.engine().oldest(), None);
    sleep(SECOND * 50).await;
    assert_eq!(route.delivered().await, ["a 4"]);
    route.report(&["a 5", "b 2"]).await;
    assert_eq!(route.delivered().await, ["b 2"]);
    sleep(SECOND * 50).await;
    assert_eq!(route.delivered().await, ["a 5"]);
    assert_eq!(disk.rows(b'P').await, 0);
}

#[tokio::test(start_paused = true)]
async fn value_that_returns_within_the_interval_is_not_forwarded() {
    let keys = format!("{ON_CHANGE}\n{INTERVAL}");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    route.report(&["a 1", "a 2", "a 1"]).await;
    sleep(SECOND * 70).await;
    assert_eq!(route.delivered().await, ["a 1"]);
}

#[tokio::test(start_paused = true)]
async fn held_value_arrives_last_after_a_crash() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, INTERVAL).await;
    // The source would otherwise send the first message again, after the spooled last one.
    assert_eq!(route.report(&["a 1", "a 2", "a 3"]).await, 3);
    drop(route);
    let mut route = TestRoute::restart(&disk, INTERVAL).await;
    assert_eq!(route.delivered().await, ["a 1"]);
    sleep(SECOND * 60).await;
    assert_eq!(route.delivered().await, ["a 3"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_forwards_held_values() {
    let keys = format!("{INTERVAL}\ndelivery = 'at-most-once'");
    let disk = FaultyStore::new();
    let mut route = TestRoute::restart(&disk, &keys).await;
    assert_eq!(route.report(&["a 1", "a 2"]).await, 1);
    assert_eq!(
        (route.delivered().await, disk.rows(b'P').await),
        (vec!["a 1".to_owned()], 0)
    );
    // Longer than the route's `timeout`.
    sleep(SECOND * 20).await;
    route.handle.engine().drain();
    assert_eq!(route.delivered().await, ["a 2"]);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_an_outage_keeps_one_message_per_interval() {
    let disk = FaultyStore::new();
    let keys = format!("{INTERVAL}\n{SPILL}");
    let mut route = TestRoute::restart(&disk, &keys).await;
    for number in 0..7 {
        route.report(&[&format!("a {number}")]).await;
        sleep(SECOND * 25).await;
    }
    drop(route);
    let mut route = TestRoute::restart(&disk, &keys).await;
    assert_eq!(route.delivered().await, ["a 0", "a 2", "a 4"]);
    sleep(SECOND * 60).await;
    assert_eq!(route.delivered().await, ["a 6"]);
}

#[tokio::test(start_paused = true)]
async fn held_messages_leave_the_buffer_free_and_are_bounded() {
    for (limit, early) in [
        ("", 0),
        ("report.max_topics = 8", 2),
        ("buffer.bytes = '4KiB'", 3),
    ] {
        let keys = format!("{INTERVAL}\nbuffer.messages = 2\nmax_in_flight = 2\n{limit}");
        let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
        let mut delivered = 0;
        for topic in 0..10 {
            route
                .report(&[&format!("t{topic} 1"), &format!("t{topic} 2")])
                .await;
            delivered += route.delivered().await.len();
        }
        assert_eq!(delivered, 10 + early, "{limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn excluded_message_clears_another_value_but_never_becomes_the_value() {
    let keys = "when = 'json[0] == 1'\nreport.on_change = 'json[1]'";
    for (sent, expected) in [
        (
            ["a [1,7]", "a [0,8]", "a [1,7]", "a [1,7]"],
            ["a [1,7]", "a [1,7]"],
        ),
        (
            ["a [1,7]", "a [0,7]", "a [1,7]", "a [1,8]"],
            ["a [1,7]", "a [1,8]"],
        ),
        (
            ["a [1,7]", "a [0,8]", "a [1,8]", "a [1,8]"],
            ["a [1,7]", "a [1,8]"],
        ),
        (
            ["a [1,7]", "b [0,8]", "a [1,7]", "b [1,8]"],
            ["a [1,7]", "b [1,8]"],
        ),
        (
            ["a [1,7]", "a [0]", "a [1,7]", "a [1,8]"],
            ["a [1,7]", "a [1,8]"],
        ),
    ] {
        // An excluded message overtakes those in the spool.
        for overflow in ["", SPILL] {
            let keys = format!("{keys}\n{overflow}");
            let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
            route.report(&sent).await;
            assert_eq!(route.delivered().await, expected, "{sent:?} {overflow}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn parts_have_their_own_values_also_in_an_excluded_message() {
    let keys = "when = 'json.on'\nsplit = 'json.v'\nordering_key = '{json.key}'\n\
                report.on_change = 'json.value'\ntransform = 'json.key'";
    let mut route = TestRoute::restart(&FaultyStore::new(), keys).await;
    let alarm = r#"t {"on":true,"v":{"a":1,"b":1}}"#;
    route
        .report(&[alarm, r#"t {"on":false,"v":{"a":1,"b":2}}"#, alarm])
        .await;
    assert_eq!(route.delivered().await, ["t a", "t b", "t b"]);
}

#[tokio::test(start_paused = true)]
async fn name_that_shows_the_value_does_not_hide_a_change() {
    const WHEN: &str = "when = 'json.state == \"open\"'";
    let message = |(id, state)| format!(r#"t {{"id":"{id}","state":"{state}"}}"#);
    let sent = [
        ("a", "open"),
        ("b", "shut"),
        ("a", "open"),
        ("a", "shut"),
        ("a", "open"),
        ("a", "open"),
    ]
    .map(message);
    for (names, when, expected) in [
        ("to.topic = '{json.id}.{json.state}'", WHEN, 2),
        ("to.topic = '{json.id}.{json.state}'", "", 4),
        ("to.topic = '{json.id}.{json.state.upperAscii()}'", WHEN, 2),
        ("ordering_key = '{json.id}.{json.state}'", WHEN, 2),
        ("to.topic = '{json.id}'", WHEN, 2),
        ("to.topic = 'alarm.{json.state}'", WHEN, 3),
    ] {
        let keys = format!("{names}\n{when}\nreport.on_change = 'json.state'");
        let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
        route.report(&sent.each_ref().map(String::as_str)).await;
        assert_eq!(route.delivered().await.len(), expected, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn name_that_shows_a_part_of_the_value_does_not_hide_a_change() {
    let message = |(id, level)| format!(r#"t {{"id":"{id}","level":{level}}}"#);
    let sent = [("a", 1), ("b", 1), ("a", 1), ("a", 9), ("a", 1), ("a", 1)].map(message);
    for on_change in ["payload", "json", "json.level * 2"] {
        let keys = format!(
            "to.topic = '{{json.id}}.{{string(json.level > 5)}}'\nordering_key = '{{json.id}}'\n\
             report.on_change = '{on_change}'"
        );
        let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
        route.report(&sent.each_ref().map(String::as_str)).await;
        assert_eq!(route.delivered().await.len(), 4, "{on_change}");
    }
}

#[tokio::test(start_paused = true)]
async fn another_spelling_of_a_number_is_no_change() {
    let mut route = TestRoute::restart(&FaultyStore::new(), ON_CHANGE).await;
    route.report(&["a [1]", "a [1.0]", "a [1.5]"]).await;
    assert_eq!(route.delivered().await, ["a [1]", "a [1.5]"]);
}

#[tokio::test(start_paused = true)]
async fn number_has_changed_if_it_is_beyond_the_deadband_of_the_forwarded_one() {
    let big = ["9007199254740992", "9007199254740993"];
    let nested = [
        r#"{"a":[1,"x"],"b":5}"#,
        r#"{"b":5.5,"a":[0.5,"x"]}"#,
        r#"{"a":[1,"y"],"b":5}"#,
        r#"{"a":[1.75,"y"],"b":5}"#,
        r#"{"a":[1.75,"y"],"c":5}"#,
    ];
    let cases: [(f64, &[&str], &[usize]); 5] = [
        (
            0.5,
            &["20", "20.25", "20.5", "20.75", "20.25", "20"],
            &[0, 3, 5],
        ),
        (0.1, &["20.2", "20.3", "20.1", "20.31"], &[0, 3]),
        (0.5, &["0", "null", "0", "false", "\"0\""], &[0, 1, 2, 3, 4]),
        (0.5, &big, &[0, 1]),
        (0.5, &nested, &[0, 2, 3, 4]),
    ];
    for (deadband, sent, expected) in cases {
        // A message that returns from the spool must still have its numbers.
        for overflow in ["", SPILL] {
            let keys = format!("{ON_CHANGE}\nreport.deadband = {deadband}\n{overflow}");
            let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
            let expected = Vec::from_iter(expected.iter().map(|index| sent[*index]));
            assert_eq!(route.passed(sent).await, expected, "{overflow}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn held_value_is_compared_with_the_forwarded_one() {
    let keys = format!("{ON_CHANGE}\n{INTERVAL}\nreport.deadband = 0.5");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    assert_eq!(route.passed(&["20", "21", "20.4"]).await, ["20"]);
    sleep(SECOND * 60).await;
    assert_eq!(route.passed(&["20.6"]).await, ["20.6"]);
}

#[tokio::test(start_paused = true)]
async fn unchanged_message_passes_after_the_longest_interval_and_is_never_repeated() {
    let keys = format!("{ON_CHANGE}\nreport.deadband = 1\nreport.max_interval = '15m'");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    let mut passed = Vec::new();
    for value in ["1", "1.1", "1.2", "2.1", "2.2", "2.3"] {
        passed.extend(route.passed(&[value]).await);
        sleep(SECOND * 600).await;
    }
    assert_eq!(passed, ["1", "1.2", "2.2"]);
    sleep(SECOND * 3600).await;
    assert!(route.delivered().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn last_follows_each_message_of_its_topic_once() {
    let mut route = TestRoute::restart(&FaultyStore::new(), ALERT).await;
    let sent = ["a 29", "b 31", "a 31", "b 29", "a 29", "a 28", "a 29"];
    route.report(&sent).await;
    assert_eq!(route.delivered().await, ["a 29", "b 31", "a 31", "a 28"]);

    // Only every third message changes the value by enough, whichever way it takes.
    let counter = "report = { on_change = 'last == null ? 0 : last + 1', deadband = 2 }";
    for (keys, sent, expected) in [
        ("", &["1", "2", "3", "4", "5"][..], &["1", "4"][..]),
        ("when = 'json != 2'", &["1", "2", "3", "4"], &["1", "4"]),
        (
            "split = 'json'\nordering_key = '{string(json > 0)}'",
            &["[1,2]", "[3,4,5]"],
            &["1", "4"],
        ),
    ] {
        let keys = format!("{counter}\n{keys}");
        let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
        assert_eq!(route.passed(sent).await, expected, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn replay_does_not_advance_last() {
    let mut route = TestRoute::restart(&FaultyStore::new(), ALERT).await;
    route.report(&["t 31"]).await;
    assert_eq!(route.receive(REJECTED).await, ["t 31"]);
    assert_eq!(route.passed(&["20"]).await, ["20"]);
    assert_eq!(route.replay_all().await, ["t 31"]);
    // This is an all-clear, which corrects what the replay has told the destination.
    assert_eq!(route.passed(&["29", "20"]).await, ["29"]);
}

#[tokio::test(start_paused = true)]
async fn reload_keeps_the_values_unless_the_destination_may_lack_them() {
    for (edit, expected) in [
        ("max_hops = 4", &["20"][..]),
        ("to.topic = 't'", &["29", "20"]),
        ("transform = 'json'", &["29", "20"]),
        ("retain = 'strip'", &["29", "20"]),
        ("lookup.factor = 2", &["29", "20"]),
    ] {
        let mut route = TestRoute::restart(&FaultyStore::new(), ALERT).await;
        assert_eq!(route.passed(&["31"]).await, ["31"]);
        route.reload(&format!("{ALERT}\n{edit}"));
        // The alert is still on, so the first message is no all-clear.
        assert_eq!(route.passed(&["29", "20"]).await, expected, "{edit}");
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_is_undelivered_at_a_stop_is_not_saved() {
    let disk = FaultyStore::new();
    let keys = format!("{ON_CHANGE}\n{SPILL}");
    let mut route = TestRoute::restart(&disk, &keys).await;
    route.report(&["a 1", "b 1"]).await;
    assert_eq!(route.delivered().await.len(), 2);
    route
        .sink
        .set_state(ConnectionState::Reconnecting("down".into()));
    route.report(&["b 2"]).await;
    assert_eq!(disk.rows(b'P').await, 1);
    route.handle.engine().close();
    let values = route.handle.engine().take_reported_values().unwrap();
    drop(route);

    let persistence = open_persistence(&disk).await;
    let mut route = TestRoute::new(&persistence, "r", &keys);
    route.handle.engine().restore_reported_values(values);
    route.report(&["a 1", "b 2"]).await;
    assert_eq!(route.delivered().await, ["b 2"]);
}

#[tokio::test(start_paused = true)]
async fn topics_beyond_the_limit_leave_most_values_in_place() {
    let keys = format!("{ALERT}\nreport.max_topics = 100");
    let mut route = TestRoute::restart(&FaultyStore::new(), &keys).await;
    let mut passed = Vec::new();
    for temperature in [31, 29] {
        let round = Vec::from_iter((0..103).map(|topic| format!("t{topic} {temperature}")));
        let round = Vec::from_iter(round.iter().map(String::as_str));
        route.report(&round).await;
        passed.push(route.delivered().await.len());
    }
    assert!(passed[0] == 103 && passed[1] < 25, "{passed:?}");
}
