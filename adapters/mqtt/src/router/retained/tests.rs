//! The index of retained messages alone: bounds, order, expiry. [mqtt 6]

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::codec::Publish;

fn index(max_messages: usize, max_bytes: usize) -> (Retained, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let quota = RetainedQuota::new(max_messages, max_bytes);
    let journal = Arc::new(crate::session::InMemory);
    let retained = Retained::new(quota, Arc::clone(&metrics), "g".into(), journal);
    (retained, metrics)
}

fn message(topic: &str, payload: &[u8], expiry_secs: Option<u32>, now: Instant) -> Arc<Message> {
    let mut publish = Publish {
        retain: true,
        topic: TopicName::parse(topic).unwrap(),
        payload: Bytes::copy_from_slice(payload),
        ..Publish::default()
    };
    publish.properties.message.message_expiry_secs = expiry_secs;
    Arc::new(Message::new(publish, now))
}

/// Everything a filter selects, taking `at_once` messages at a time.
fn selected(retained: &Retained, filter: &str, now: Instant, at_once: usize) -> Vec<String> {
    let filter = TopicFilter::parse(filter).unwrap();
    let mut cursor = Cursor::new(&filter);
    let mut found = Vec::new();
    loop {
        let mut room = at_once;
        let walked = retained.walk(&filter, &mut cursor, now, |message| {
            let taken = room > 0;
            if taken {
                room -= 1;
                found.push(message.topic().as_str().to_owned());
            }
            taken
        });
        if walked == Walked::End {
            return found;
        }
    }
}

/// However often one topic is updated, nothing grows. [mqtt 18 #13]
#[test]
fn mqtt_18_13_updates_of_one_topic_take_one_place() {
    let (retained, metrics) = index(1, 1000);
    let now = Instant::now();
    for at in 0..200_000u32 {
        let update = message("state", &at.to_be_bytes(), Some(3600), now);
        retained.keep(&update, now).unwrap();
    }
    assert_eq!((retained.len(), metrics.retained_messages.get()), (1, 1));
    assert_eq!(metrics.retained_bytes.get(), 73);
    assert_eq!(retained.lock().ending.len(), 1);
}

/// A topic more, or bytes more, than there may be is refused; a message that is no larger than the old one never is.
#[test]
fn mqtt_6_bounds_refuse_new_topics_and_spare_known_ones() {
    let (retained, metrics) = index(2, 400);
    let now = Instant::now();
    let keep =
        |topic, bytes: usize| retained.keep(&message(topic, &vec![7; bytes], None, now), now);
    assert_eq!(keep("a", 100), Ok(Token::KEPT));
    assert_eq!(keep("b", 100), Ok(Token::KEPT));
    assert_eq!(keep("c", 1), Err(NoPlace));
    assert_eq!(keep("a", 100), Ok(Token::KEPT));
    assert_eq!(keep("a", 200), Err(NoPlace));
    assert_eq!(selected(&retained, "#", now, 9), ["a", "b"]);
    assert_eq!(
        keep("a", 0),
        Ok(Token::KEPT),
        "an empty payload removes the message"
    );
    assert_eq!(keep("c", 1), Ok(Token::KEPT));
    assert_eq!(metrics.retained_messages.get(), 2);
}

/// What expired is neither sent nor in the way of others.
#[test]
fn mqtt_6_an_expired_message_gives_its_place_back() {
    let (retained, metrics) = index(1, 1000);
    let now = Instant::now();
    let short = message("short", b"1", Some(5), now);
    retained.keep(&short, now).unwrap();
    let later = now + Duration::from_secs(5);
    assert_eq!(selected(&retained, "#", now, 9), ["short"]);
    let other = message("other", b"1", None, now);
    assert_eq!(retained.keep(&other, now), Err(NoPlace));
    assert_eq!(retained.keep(&other, later), Ok(Token::KEPT));
    assert_eq!(selected(&retained, "#", later, 9), ["other"]);
    assert_eq!(metrics.retained_expired.get(), 1);
}

fn topic() -> impl Strategy<Value = String> {
    let level = prop_oneof![Just(""), Just("a"), Just("b"), Just("a-"), Just("$x")];
    proptest::collection::vec(level, 1..4).prop_map(|levels| levels.join("/"))
}

proptest! {
    /// A filter is given what the one-filter matcher selects, once and in order, wherever it is interrupted.
    #[test]
    fn mqtt_6_a_walk_gives_every_match_once(
        topics in proptest::collection::btree_set(topic(), 0..40),
        filter in prop_oneof![
            topic(), topic().prop_map(|t| format!("{t}/#")), topic().prop_map(|t| format!("+/{t}")),
            topic().prop_map(|t| format!("{t}/+")), Just("#".to_owned()), Just("+/#".to_owned()),
        ],
        at_once in 1usize..5,
    ) {
        prop_assume!(!filter.is_empty());
        let (retained, _) = index(100, 1 << 20);
        let now = Instant::now();
        let topics: Vec<_> = topics.into_iter().filter(|topic| !topic.is_empty()).collect();
        for topic in &topics {
            retained.keep(&message(topic, b"1", None, now), now).unwrap();
        }
        let matcher = TopicFilter::parse(&filter).unwrap();
        let expected: Vec<_> = topics
            .into_iter()
            .filter(|topic| matcher.matches(&TopicName::parse(topic).unwrap()))
            .collect();
        prop_assert_eq!(selected(&retained, &filter, now, at_once), expected);
    }
}
