//! Tests of routes that report by exception.

use tokio::time::sleep;
use weida_engine::{AckAction, Outcome, Resent, Topic, WEIDA};

use super::expressions::message;
use super::{REJECTED, SECOND, SPILL, TestRoute};
use crate::storage::tests::FaultyStore;

const ON_CHANGE: &str = "report.on_change = 'json'";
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
