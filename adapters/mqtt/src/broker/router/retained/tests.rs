//! Tests of retained message limits, ordering and expiry.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::codec::Publish;

fn retained_messages(
    max_messages: usize,
    max_bytes: usize,
) -> (RetainedMessages, Arc<ListenerMetrics>) {
    let metrics = Arc::new(ListenerMetrics::default());
    let quota = RetainedQuota::new(max_messages, max_bytes);
    let journal = Arc::new(crate::broker::session::NoopJournal);
    let retained = RetainedMessages::new(quota, Arc::clone(&metrics), "g".into(), journal);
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

/// Returns the topics that match `filter`, walking `batch` messages at a time.
fn matching_topics(
    retained: &RetainedMessages,
    filter: &str,
    now: Instant,
    batch: usize,
) -> Vec<String> {
    let filter = TopicFilter::parse(filter).unwrap();
    let mut cursor = Cursor::new(&filter);
    let mut found = Vec::new();
    loop {
        let mut remaining = batch;
        let status = retained.walk(&filter, &mut cursor, now, |message, _| {
            let taken = remaining > 0;
            if taken {
                remaining -= 1;
                found.push(message.topic().as_str().to_owned());
            }
            taken
        });
        if status == WalkStatus::End {
            return found;
        }
    }
}

#[test]
fn repeated_updates_of_one_topic_use_constant_memory() {
    let (retained, metrics) = retained_messages(1, 1000);
    let now = Instant::now();
    for at in 0..200_000u32 {
        let update = message("state", &at.to_be_bytes(), Some(3600), now);
        retained.set(&update, now).unwrap();
    }
    assert_eq!((retained.len(), metrics.retained_messages.get()), (1, 1));
    assert_eq!(metrics.retained_bytes.get(), 73);
    assert_eq!(retained.index.lock().expiries.len(), 1);
}

#[test]
fn quota_rejects_growth_but_allows_replacement() {
    let (retained, metrics) = retained_messages(2, 400);
    let now = Instant::now();
    let set = |topic, bytes: usize| retained.set(&message(topic, &vec![7; bytes], None, now), now);
    assert_eq!(set("a", 100), Ok(JournalToken::COMMITTED));
    assert_eq!(set("b", 100), Ok(JournalToken::COMMITTED));
    assert_eq!(set("c", 1), Err(RetainedQuotaExceeded));
    assert_eq!(set("a", 100), Ok(JournalToken::COMMITTED));
    assert_eq!(set("a", 200), Err(RetainedQuotaExceeded));
    assert_eq!(matching_topics(&retained, "#", now, 9), ["a", "b"]);
    assert_eq!(
        set("a", 0),
        Ok(JournalToken::COMMITTED),
        "an empty payload removes the message"
    );
    assert_eq!(set("c", 1), Ok(JournalToken::COMMITTED));
    assert_eq!(metrics.retained_messages.get(), 2);
}

#[test]
fn expired_message_frees_its_quota() {
    let (retained, metrics) = retained_messages(1, 1000);
    let now = Instant::now();
    let short = message("short", b"1", Some(5), now);
    retained.set(&short, now).unwrap();
    let later = now + Duration::from_secs(5);
    assert_eq!(matching_topics(&retained, "#", now, 9), ["short"]);
    let other = message("other", b"1", None, now);
    assert_eq!(retained.set(&other, now), Err(RetainedQuotaExceeded));
    assert_eq!(retained.set(&other, later), Ok(JournalToken::COMMITTED));
    assert_eq!(matching_topics(&retained, "#", later, 9), ["other"]);
    assert_eq!(metrics.retained_expired.get(), 1);
}

#[test]
fn walk_skips_the_branches_that_cannot_match() {
    let (retained, _) = retained_messages(usize::MAX, usize::MAX);
    let now = Instant::now();
    for root in ["$SYS", "north", "south"] {
        for device in 0..2 * MAX_SCANNED {
            let value = message(&format!("{root}/hall/1{device}/t"), b"1", None, now);
            retained.set(&value, now).unwrap();
        }
    }
    for (filter, expected) in [
        ("+/hall/177/#", 2),
        ("+/+/177/t", 2),
        ("north/+/177/+", 1),
        ("+/yard/#", 0),
        ("+/+", 0),
        ("north/hall/1", 0),
        ("north/hall/1/#", 0),
    ] {
        let filter = TopicFilter::parse(filter).unwrap();
        let mut found = 0;
        let status = retained.walk(&filter, &mut Cursor::new(&filter), now, |_, _| {
            found += 1;
            true
        });
        assert_eq!((status, found), (WalkStatus::End, expected), "{filter}");
    }
}

#[test]
fn seek_moves_forward_and_passes_no_match() {
    let paths = |levels: &[&str]| {
        let mut paths = Vec::from_iter(levels.iter().map(|level| (*level).to_owned()));
        for parent in 0..levels.len() * (1 + levels.len()) {
            let parent = paths[parent].clone();
            paths.extend(levels.iter().map(|level| format!("{parent}/{level}")));
        }
        paths
    };
    let topics = paths(&["", "a", "a-", "a0", "b", "$x"]);
    let topics = BTreeSet::from_iter(topics.iter().flat_map(|text| TopicName::parse(text)));
    let filters = paths(&["", "a", "a-", "$x", "+", "#"]);
    for filter in filters.iter().flat_map(|text| TopicFilter::parse(text)) {
        let mut next_match = None::<&TopicName>;
        for topic in topics.iter().rev() {
            if filter.matches(topic) {
                next_match = Some(topic);
            } else if let Some(key) = next_candidate(filter.pattern(), topic.as_bytes()) {
                assert!(topic.as_bytes() < &key[..], "{filter} {topic}");
                let is_safe = next_match.is_none_or(|next| &key[..] <= next.as_bytes());
                assert!(is_safe, "{filter} {topic}");
            }
        }
    }
}

fn topic() -> impl Strategy<Value = String> {
    let level = prop_oneof![Just(""), Just("a"), Just("b"), Just("a-"), Just("$x")];
    proptest::collection::vec(level, 1..4).prop_map(|levels| levels.join("/"))
}

proptest! {
    #[test]
    fn interrupted_walk_returns_every_match_once_in_order(
        topics in proptest::collection::btree_set(topic(), 0..40),
        filter in prop_oneof![
            topic(), topic().prop_map(|t| format!("{t}/#")), topic().prop_map(|t| format!("+/{t}")),
            topic().prop_map(|t| format!("{t}/+")), Just("#".to_owned()), Just("+/#".to_owned()),
        ],
        batch in 1usize..5,
    ) {
        prop_assume!(!filter.is_empty());
        let (retained, _) = retained_messages(100, 1 << 20);
        let now = Instant::now();
        let topics: Vec<_> = topics.into_iter().filter(|topic| !topic.is_empty()).collect();
        for topic in &topics {
            retained.set(&message(topic, b"1", None, now), now).unwrap();
        }
        let matcher = TopicFilter::parse(&filter).unwrap();
        let expected: Vec<_> = topics
            .into_iter()
            .filter(|topic| matcher.matches(&TopicName::parse(topic).unwrap()))
            .collect();
        prop_assert_eq!(matching_topics(&retained, &filter, now, batch), expected);
    }
}
