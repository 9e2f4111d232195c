//! Tests of taps on a route whose source and sink the test drives, in virtual time.

use std::task::{Context, Waker};

use bytes::Bytes;
use futures_util::FutureExt as _;
use serde_json::{Value, json};
use weida_engine::adapter::{PayloadEncoder, SinkCaps};
use weida_engine::engine::{RouteFilter, RouteSettings};
use weida_engine::{
    Engine, NameRejected, Refusal, Route, SinkHandle, SourceHandle, Template, Topic, WEIDA,
};

use super::record::MAX_PAYLOAD_BYTES;
use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Excludes the topic `skip`, and replaces the payload of the topic `shout`.
#[derive(Debug)]
struct Filter(Arc<RouteTaps>, Arc<Destination>);

impl RouteFilter for Filter {
    fn apply(
        &self,
        envelope: &mut Envelope,
        _: Option<&weida_engine::RouteId>,
    ) -> Result<(), (Outcome, Reason)> {
        match envelope.topic.as_str() {
            "skip" => return Err((Outcome::Filtered, "excluded".into())),
            "shout" => envelope.payload = envelope.payload.to_ascii_uppercase().into(),
            _ => {}
        }
        Ok(())
    }

    fn start_span(&self, envelope: &mut Envelope) -> Option<Box<dyn Span>> {
        self.0.observe(&self.1, envelope, None)
    }
}

struct Fixture {
    taps: Arc<RouteTaps>,
    engine: Engine,
    source: SourceHandle,
    sink: SinkHandle,
}

impl Fixture {
    fn new() -> Self {
        Self::with_sink(SinkCaps::new(&WEIDA))
    }

    fn with_sink(sink: SinkCaps) -> Self {
        let taps = Arc::<RouteTaps>::default();
        let destination = Destination {
            route: Route::new("r".into(), Template::identity(&WEIDA)),
            sink,
            binding: None,
            label: "broker b".to_owned(),
        };
        let engine = Engine::new("r".into(), None);
        engine.set_filter(Arc::new(Filter(Arc::clone(&taps), destination.into())));
        let ends = engine.prepare(RouteSettings::default());
        ends.activate();
        Self {
            taps,
            engine,
            source: ends.source(),
            sink: ends.sink().unwrap(),
        }
    }

    fn send(&mut self, envelope: Envelope) {
        self.source.push(None, envelope);
        let mut cx = Context::from_waker(Waker::noop());
        while self.source.poll_acks(&mut cx, &mut Vec::new()).is_ready() {}
    }

    /// Completes every queued message, and returns how many there were.
    fn complete(&mut self, outcome: &Outcome, reason: &'static str) -> usize {
        let mut cx = Context::from_waker(Waker::noop());
        let mut batch = Vec::new();
        let mut count = 0;
        while self.sink.poll_recv_many(&mut cx, &mut batch, 64).is_ready() {
            for delivery in batch.drain(..) {
                self.sink.fail(delivery.id, outcome.clone(), reason);
                count += 1;
            }
        }
        count
    }
}

fn message(topic: &str, payload: impl Into<Bytes>) -> Envelope {
    Envelope::new(Topic::new(&WEIDA, topic), payload.into(), Instant::now())
}

async fn next(tap: &mut Tap) -> Value {
    let record = tokio::time::timeout(2 * SECOND, tap.next(SECOND)).await;
    serde_json::to_value(record.unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn records_show_input_output_and_outcome() {
    let mut route = Fixture::new();
    let mut tap = route.taps.open(Selector::All, 10);
    route.send(message("shout", "hello"));
    route.complete(&Outcome::Accepted, "");
    let record = next(&mut tap).await;
    assert_eq!(record["input"]["payload"], "hello");
    assert_eq!(record["output"]["payload"], "HELLO");
    assert_eq!(record["outcome"], "delivered");
    assert_eq!(record["level"], "accepted");

    route.send(message("skip", ""));
    let record = next(&mut tap).await;
    assert_eq!(record["outcome"], "filtered");
    assert_eq!(record["reason"], "excluded");
    assert_eq!(record["output"], Value::Null);

    route.send(message("a", ""));
    route.complete(&Outcome::Refused(Refusal::TooLarge), "the limit is 0 bytes");
    let record = next(&mut tap).await;
    assert_eq!(record["outcome"], "rejected");
    assert_eq!(record["cause"], "too_large");
    assert_eq!(record["reason"], "the limit is 0 bytes");
}

#[tokio::test(start_paused = true)]
async fn output_is_in_the_format_of_the_destination() {
    #[derive(Debug, PartialEq)]
    struct Field;

    impl PayloadEncoder for Field {
        fn encode(&self, _: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected> {
            Ok(Some([&b"value="[..], &envelope.payload].concat().into()))
        }
    }

    let mut route = Fixture::with_sink(SinkCaps {
        payload_encoder: Some(Arc::new(Field)),
        ..SinkCaps::new(&WEIDA)
    });
    let mut tap = route.taps.open(Selector::All, 10);
    route.send(message("shout", "on"));
    let record = next(&mut tap).await;
    assert_eq!(record["output"]["payload"], "value=ON");
    assert_eq!(record["output"]["destination"], "broker b");
}

#[tokio::test(start_paused = true)]
async fn slow_message_is_reported_while_it_waits_and_when_it_ends() {
    let mut route = Fixture::new();
    let mut tap = route.taps.open(Selector::All, 10);
    route.send(message("a", "x"));
    let waiting = next(&mut tap).await;
    assert_eq!(waiting["outcome"], "waiting");
    route.complete(&Outcome::Stored, "");
    let ended = next(&mut tap).await;
    assert_eq!(ended["outcome"], "delivered");
    assert_eq!(ended["number"], waiting["number"]);
    assert_eq!(ended["seconds"], 1.0);
}

#[tokio::test(start_paused = true)]
async fn message_that_its_source_withdraws_is_reported() {
    let mut route = Fixture::new();
    let mut tap = route.taps.open(Selector::All, 10);
    route.engine.set_paused(true);
    route.send(message("a", "x"));
    route.source.reset();
    assert_eq!(next(&mut tap).await["outcome"], "not-admitted");
}

#[tokio::test(start_paused = true)]
async fn sampling_follows_the_filter_and_the_budget() {
    let mut route = Fixture::new();
    let mut tap = route.taps.open(Selector::Topic("a.#".into()), 2);
    for topic in ["a.1", "b", "a.2", "a.3"] {
        route.send(message(topic, ""));
    }
    tap.refill(1);
    route.send(message("a.4", ""));
    assert_eq!(route.complete(&Outcome::Accepted, ""), 5);
    for (number, topic) in [(1, "a.1"), (2, "a.2"), (4, "a.4")] {
        let record = next(&mut tap).await;
        assert_eq!(record["number"], number);
        assert_eq!(record["input"]["topic"], topic);
    }
    assert!(tap.next(SECOND).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn tap_that_is_not_read_holds_up_nothing() {
    let mut route = Fixture::new();
    let tap = route.taps.open(Selector::All, u32::MAX);
    for _ in 0..2 * MAX_UPDATES {
        route.send(message("a", "x"));
        assert_eq!(route.complete(&Outcome::Accepted, ""), 1);
    }
    assert_eq!(tap.updates.len(), MAX_UPDATES);
    drop(tap);
    assert_eq!(route.taps.count.load(Relaxed), 0);
    assert!(route.taps.samplers.load().is_empty());
}

#[test]
fn samples_are_bounded_binary_safe_and_hide_credentials() {
    let sample = |envelope: &Envelope| json!(TapRecord::new(1, envelope))["input"].take();
    let binary = sample(&message("a", &b"\xff\x00"[..]));
    assert_eq!(binary["payload_hex"], "ff00");
    assert_eq!(binary["payload"], Value::Null);

    let mut large = message(&"ä".repeat(9000), "€".repeat(MAX_PAYLOAD_BYTES));
    for name in ["Authorization", "X-Api-Key", "site"] {
        large.headers.push(name, "7").unwrap();
    }
    let large = sample(&large);
    assert_eq!(large["payload"], "€".repeat(MAX_PAYLOAD_BYTES / 3));
    assert_eq!(large["payload_bytes"], 3 * MAX_PAYLOAD_BYTES);
    assert_eq!(large["truncated"], true);
    assert_eq!(large["topic"], "ä".repeat(256) + "…");
    let headers = json!([
        ["Authorization", "***"],
        ["X-Api-Key", "***"],
        ["site", "7"]
    ]);
    assert_eq!(large["headers"], headers);
}
