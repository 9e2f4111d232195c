use weida_engine::message::names::WEIDA;
use weida_engine::{ComponentContext, MemoryRouteTable, Route, Template};

use super::*;
use crate::{Broker, URLS};

const FIRST: Option<Start> = Some(Start::Named("first"));

fn message(offset: i64) -> Option<StreamMessage> {
    Some(StreamMessage::new(offset, b"", &offset.to_be_bytes()))
}

fn subscribe(stream: &mut StreamPosition) -> Option<Start> {
    let start = stream.rewind(UNIX_EPOCH + Duration::from_millis(1_000_300));
    stream.on_subscribed(Instant::now());
    start
}

fn deliver(stream: &mut StreamPosition, offset: i64) -> Verdict {
    stream.on_delivery(offset.unsigned_abs(), message(offset), Instant::now())
}

fn time_out(stream: &mut StreamPosition) -> bool {
    stream.check_time(Instant::now() + CHECK_TIMEOUT)
}

/// Returns a source that has finished the offsets up to 9, and has a new consumer.
fn resumed() -> StreamPosition {
    let mut stream = StreamPosition::new("r".into(), None);
    assert_eq!(subscribe(&mut stream), None);
    deliver(&mut stream, 9);
    stream.on_finished(9);
    assert_eq!(subscribe(&mut stream), Some(Start::Offset(9)));
    stream
}

#[test]
fn consumer_resumes_at_the_oldest_unfinished_message() {
    let mut stream = resumed();
    assert_eq!(deliver(&mut stream, 9), Verdict::Skip);
    for offset in 10..13 {
        assert_eq!(deliver(&mut stream, offset), Verdict::Forward);
    }
    stream.on_finished(10);
    stream.on_finished(12);
    assert_eq!(subscribe(&mut stream), Some(Start::Offset(11)));
    assert_eq!(deliver(&mut stream, 11), Verdict::Forward);
    assert!(!time_out(&mut stream));
}

#[test]
fn unreadable_message_holds_the_position_until_it_is_finished() {
    let mut stream = resumed();
    deliver(&mut stream, 9);
    stream.on_delivery(10, None, Instant::now());
    deliver(&mut stream, 11);
    stream.on_finished(11);
    assert_eq!(subscribe(&mut stream), Some(Start::Offset(9)));
}

#[test]
fn partition_that_ends_before_the_position_is_read_from_its_first_event() {
    let event = |number| Some(message(number)?.into_event(EventOffset::Opaque));
    let mut stream = StreamPosition::new("r".into(), None);
    stream.on_delivery(0, event(9), Instant::now());
    assert_eq!(subscribe(&mut stream), Some(Start::Offset(9)));
    assert!(!time_out(&mut stream));
    assert!(stream.check_time(Instant::now() + EVENT_CHECK_TIMEOUT));
    assert_eq!(subscribe(&mut stream), FIRST);
    let verdict = stream.on_delivery(0, event(0), Instant::now());
    assert_eq!(verdict, Verdict::Skip);
    assert!(stream.check_time(Instant::now() + EVENT_CHECK_TIMEOUT));
    assert_eq!(subscribe(&mut stream), FIRST);
    let verdict = stream.on_delivery(0, event(0), Instant::now());
    assert_eq!(verdict, Verdict::Forward);
}

#[test]
fn truncated_stream_continues_at_its_oldest_message() {
    assert_eq!(deliver(&mut resumed(), 500), Verdict::Forward);
}

#[test]
fn recreated_stream_is_read_from_its_first_message() {
    let other = Some(StreamMessage::new(9, b"", b"other"));
    for delivered in [other, message(3)] {
        let mut stream = resumed();
        assert_eq!(
            stream.on_delivery(1, delivered, Instant::now()),
            Verdict::Restart
        );
        assert_eq!(subscribe(&mut stream), FIRST);
    }

    // The new stream is shorter, and nothing is published to it.
    let mut stream = resumed();
    assert!(time_out(&mut stream));
    assert_eq!(subscribe(&mut stream), Some(Start::Named("last")));
    assert!(!time_out(&mut stream));
    assert_eq!(deliver(&mut stream, 3), Verdict::Skip);
    assert!(time_out(&mut stream));
    assert_eq!(subscribe(&mut stream), FIRST);
}

#[test]
fn slow_broker_does_not_cause_a_replay() {
    let mut stream = resumed();
    assert!(time_out(&mut stream));
    subscribe(&mut stream);
    let verdicts = [8, 9, 10].map(|offset| deliver(&mut stream, offset));
    assert_eq!(verdicts, [Verdict::Skip, Verdict::Skip, Verdict::Forward]);

    let mut stream = resumed();
    assert!(time_out(&mut stream));
    subscribe(&mut stream);
    assert_eq!(deliver(&mut stream, 700), Verdict::Restart);
    assert_eq!(subscribe(&mut stream), Some(Start::Offset(9)));
    assert!(!time_out(&mut stream));
}

#[test]
fn source_without_a_message_resumes_at_the_time_of_its_first_start() {
    for (was_quiet, seconds) in [(false, 1000), (true, 1001)] {
        let mut stream = StreamPosition::new("r".into(), Some(StreamOffset::Next));
        assert_eq!(subscribe(&mut stream), Some(Start::Named("next")));
        assert!(!(was_quiet && time_out(&mut stream)));
        assert_eq!(subscribe(&mut stream), Some(Start::Time(seconds)));
    }
    let mut stream = StreamPosition::new("r".into(), Some(StreamOffset::Next));
    stream.on_missing();
    assert_eq!(subscribe(&mut stream), FIRST);
}

/// Starts a source, lets it read offset 5, and stops it. Returns where it started.
async fn run(
    cx: &ComponentContext,
    (id, hosts, queue): (&str, &str, &str),
    configured: StreamOffset,
) -> Option<Start> {
    let url = |host: &str| URLS.parse(&format!("amqp://{host}")).unwrap();
    let mut broker = Broker::<()>::new("rabbit", url("localhost"));
    broker.urls = hosts.split(' ').map(url).collect();
    let route = Route::new(id.into(), Template::identity(&WEIDA));
    let store = PositionStore::new(cx, &broker, &route, queue);
    let mut stream = StreamPosition::new(route.name, Some(configured));
    let writer = store.restore(&mut stream).await.unwrap();
    let start = subscribe(&mut stream);
    deliver(&mut stream, 5);
    drop(stream);
    writer.run().await;
    start
}

#[tokio::test(start_paused = true)]
async fn stored_position_applies_only_to_its_route_and_source() {
    let cx = MemoryRouteTable::new().context();
    let stored = Some(Start::Offset(5));
    for (source, configured, expected) in [
        (("a", "x", "log"), StreamOffset::First, FIRST),
        (("a", "x", "log"), StreamOffset::First, stored),
        (("b", "x", "log"), StreamOffset::First, FIRST),
        (("a", "x", "other"), StreamOffset::First, FIRST),
        (("a", "y x", "log"), StreamOffset::Next, stored),
        (("a", "y", "log"), StreamOffset::Next, stored),
        (("a", "z", "log"), StreamOffset::Next, FIRST),
        (("a", "z/vhost", "log"), StreamOffset::Next, FIRST),
        (
            ("a", "z/vhost", "log"),
            StreamOffset::At(2),
            Some(Start::Offset(2)),
        ),
    ] {
        assert_eq!(run(&cx, source, configured).await, expected, "{source:?}");
    }
}
