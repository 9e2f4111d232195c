use serde_json::json;

use super::*;

const FINGERPRINT: [u8; 16] = [1; 16];
const CREATED: u64 = 5_000_000_000;

/// A detector with the filters of its consumer, on a stream with the subjects `a` and `b`.
struct Reader {
    detector: GapDetector,
    filters: Vec<Subject>,
    config: Value,
}

impl Reader {
    fn new(filters: &[&str]) -> Self {
        Self {
            detector: GapDetector::new(FINGERPRINT),
            filters: Vec::from_iter(filters.iter().map(|filter| filter.parse().unwrap())),
            config: json!({ "subjects": ["a", "b"] }),
        }
    }

    fn info(&self, stored: &Range<u64>) -> Value {
        let state = json!({
            "first_seq": stored.start,
            "last_seq": stored.end - 1,
            "messages": stored.end - stored.start,
        });
        json!({ "config": self.config, "state": state })
    }

    /// Starts to pull while the stream has the sequences `stored`, and returns the loss.
    fn start(&mut self, state: ConsumerState, stored: Range<u64>) -> Option<u64> {
        let info = self.info(&stored);
        let jump = self.detector.on_start(&state, &info)?;
        self.detector.confirm(&jump, &info, &self.filters)?.messages
    }

    /// Receives the first of the sequences `stored`, and returns the loss.
    fn receive(&mut self, consumer_seq: u64, pending: u64, stored: Range<u64>) -> Option<u64> {
        let subject = format!("$JS.ACK.S.C.1.{}.{consumer_seq}.1.{pending}", stored.start);
        let delivery = AckSubject::parse(&subject).unwrap();
        let jump = self.detector.on_delivery(&delivery)?;
        let info = self.info(&stored);
        self.detector.confirm(&jump, &info, &self.filters)?.messages
    }
}

fn state(last_stream_seq: u64, last_consumer_seq: u64, undelivered: u64) -> ConsumerState {
    ConsumerState {
        last_stream_seq,
        last_consumer_seq,
        undelivered,
        created: Some(CREATED),
        ..ConsumerState::default()
    }
}

#[test]
fn deliveries_since_the_known_position_are_no_loss() {
    for (consumer_seq, lost) in [(10, Some(10)), (17, Some(3)), (20, None), (25, None)] {
        let mut reader = Reader::new(&[]);
        assert_eq!(reader.start(state(10, 10, 0), 1..11), None);
        assert_eq!(reader.start(state(20, consumer_seq, 0), 21..21), lost);
        assert_eq!(reader.start(state(20, consumer_seq, 0), 21..21), None);
    }
}

#[test]
fn position_of_another_consumer_is_not_used() {
    for (created, lost) in [(CREATED + 1000, Some(10)), (2 * CREATED, None)] {
        let mut reader = Reader::new(&[]);
        assert_eq!(reader.start(state(10, 10, 0), 1..11), None);
        let later = ConsumerState {
            created: Some(created),
            ..state(20, 10, 0)
        };
        assert_eq!(reader.start(later, 21..21), lost);
    }
}

#[test]
fn subjects_that_were_discarded_before_the_route_read_them_are_no_loss() {
    let mut reader = Reader::new(&[]);
    reader
        .detector
        .restore(Position::new([2; 16], &state(10, 5, 0)));
    assert_eq!(reader.start(state(10, 5, 1), 20..21), None);
    assert_eq!(reader.receive(6, 0, 20..21), None);
}

#[test]
fn holes_that_an_earlier_consumer_left_in_a_work_queue_are_no_loss() {
    let mut reader = Reader::new(&[]);
    let info = json!({ "state": { "first_seq": 4, "last_seq": 6, "messages": 2 } });
    assert!(reader.detector.on_start(&state(3, 0, 2), &info).is_none());
    assert_eq!(reader.receive(1, 1, 4..7), None);
    assert_eq!(reader.receive(2, 0, 6..7), None);
    assert_eq!(reader.receive(3, 0, 9..10), Some(2));
}

#[test]
fn jump_is_no_loss_if_the_consumer_may_skip_sequences() {
    for (filters, config) in [
        (&["a"][..], json!({ "subjects": ["a", "b"] })),
        (&["a"], json!({ "subjects": ["a"], "sources": [{}] })),
        (
            &["a"],
            json!({ "subjects": ["a"], "subject_transform": {} }),
        ),
        (&[], json!({ "mirror": {} })),
    ] {
        let mut reader = Reader::new(filters);
        reader.config = config;
        assert_eq!(reader.start(state(10, 10, 1), 15..21), None);
        assert_eq!(reader.receive(11, 0, 20..21), None, "{}", reader.config);
    }
}

#[test]
fn counted_messages_of_a_filter_that_vanish_are_reported_once() {
    let mut reader = Reader::new(&["a"]);
    assert_eq!(reader.start(state(10, 5, 4), 1..30), None);
    reader
        .detector
        .on_backlog(Backlog::new(&state(10, 5, 4), 29));
    assert_eq!(reader.receive(6, 1, 20..30), Some(2));
    assert_eq!(reader.receive(7, 1, 25..31), None);
    assert_eq!(reader.receive(8, 0, 30..31), None);
}

#[test]
fn deliveries_that_a_cluster_has_yet_to_replicate_are_no_loss() {
    for (replicas, consumer_seq, lost) in [(3, 7, None), (3, 5, Some(4)), (1, 7, Some(2))] {
        let mut reader = Reader::new(&["a"]);
        reader.config["num_replicas"] = json!(replicas);
        assert_eq!(reader.start(state(10, 5, 9), 11..30), None);
        assert_eq!(reader.start(state(12, consumer_seq, 5), 13..30), lost);
    }
}

#[test]
fn new_messages_do_not_hide_the_loss_of_a_backlog() {
    for (delivered, lost) in [(1, Some(2)), (3, None)] {
        let mut reader = Reader::new(&["a"]);
        assert_eq!(reader.start(state(10, 5, 3), 1..21), None);
        reader
            .detector
            .on_backlog(Backlog::new(&state(10, 5, 3), 20));
        for count in 1..=delivered {
            assert_eq!(reader.receive(5 + count, 9, 10 + count..40), None);
        }
        assert_eq!(reader.receive(6 + delivered, 9, 21..40), lost);
    }
}

#[test]
fn returned_messages_are_lost_unless_another_client_may_have_them() {
    for (consumer_seq, lost) in [(5, Some(2)), (6, None)] {
        let mut reader = Reader::new(&["a"]);
        assert_eq!(reader.start(state(10, 5, 0), 1..11), None);
        reader.detector.on_returned(8);
        reader.detector.on_returned(10);
        assert_eq!(reader.start(state(10, consumer_seq, 0), 11..11), lost);
    }
}
