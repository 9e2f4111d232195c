//! Property tests of keys and rows.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use proptest::prelude::*;
use weida_engine::SessionKey;
use weida_engine::store::KeyRange;
use weida_engine::store::MemoryStore;
use weida_mqtt::broker::store::keys::{self, QueueId, StoredKey, Table};
use weida_mqtt::broker::store::rows::{MessageRow, decode_row, encode_row};
use weida_mqtt::codec::{
    MessageProperties, Publish, PublishProperties, QoS, TopicName, UserProperties, Utf8Bytes,
};

fn text() -> impl Strategy<Value = Utf8Bytes> {
    "[^\u{0}]{0,12}".prop_map(|text| Utf8Bytes::parse(&text).expect("the text contains no NUL"))
}

fn topic() -> impl Strategy<Value = TopicName> {
    "[^\u{0}+#]{1,20}".prop_map(|text| TopicName::parse(&text).expect("it is not empty"))
}

fn data() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

prop_compose! {
    fn properties()(
        payload_is_utf8 in any::<Option<bool>>(),
        content_type in prop::option::of(text()),
        response_topic in prop::option::of(topic()),
        correlation_data in prop::option::of(data()),
        pairs in prop::collection::vec((text(), text()), 0..4),
    ) -> PublishProperties {
        let mut user_properties = UserProperties::default();
        for (name, value) in &pairs {
            user_properties.push(name, value);
        }
        PublishProperties {
            message: MessageProperties {
                payload_is_utf8,
                content_type,
                response_topic,
                correlation_data,
                user_properties,
                ..MessageProperties::default()
            }.into(),
            ..PublishProperties::default()
        }
    }
}

prop_compose! {
    fn publish()(
        qos in 0u8..3,
        retain in any::<bool>(),
        topic in topic(),
        payload in data(),
        properties in properties(),
    ) -> Publish {
        let qos = QoS::from_bits(qos).expect("the generated QoS is below 3");
        Publish { qos, retain, topic, payload, properties, ..Publish::default() }
    }
}

fn stored(name: &str) -> StoredKey {
    let ann = weida_engine::Principal::user("ann");
    StoredKey::of(&SessionKey::new("fleet", ann, name))
}

proptest! {
    #[test]
    fn message_rows_round_trip(publish in publish(), expires in prop::option::of(0u64..1 << 40)) {
        let expires_at = expires.map(|millis| UNIX_EPOCH + Duration::from_millis(millis));
        let record = encode_row(b"key", &MessageRow::new(&publish, expires_at));
        let row: MessageRow<'_> = decode_row(b"key", &record).unwrap();
        prop_assert_eq!(row.into_publish(), Some((publish, expires_at)));
    }

    #[test]
    fn queue_keys_form_one_ordered_range(
        a in "[a-z]{1,4}",
        b in "[a-z]{1,4}",
        mut numbers in prop::collection::btree_set(any::<u64>(), 1..20),
    ) {
        let a = stored(&a);
        let b = stored(&b);
        let range = KeyRange::prefix(keys::queued(QueueId::Session(a), 0).slice(..17));
        let keys: Vec<Bytes> =
            numbers.iter().map(|number| keys::queued(QueueId::Session(a), *number)).collect();
        prop_assert!(keys.is_sorted());
        for key in &keys {
            prop_assert!(range.contains(key) && Table::Queue.all().contains(key));
            prop_assert_eq!(keys::number_of(key), numbers.pop_first());
        }
        prop_assert_eq!(range.contains(&keys::queued(QueueId::Session(b), 7)), a == b);
        prop_assert!(!range.contains(&keys::session(a)));
    }

    #[test]
    fn retained_keys_are_distinct_and_bounded(
        a in "[ab]{1,3}",
        b in "[ab]{1,3}",
        long in 0usize..3,
    ) {
        let long = ["", &"x".repeat(955), &"x".repeat(3000)][long].to_owned();
        let one = long.clone() + &a;
        let two = long + &b;
        let keys = [&one, &two].map(|topic| keys::retained("fleet", topic.as_bytes()));
        prop_assert_eq!(keys[0] == keys[1], one == two);
        for key in keys {
            prop_assert!(key.len() <= MemoryStore::MAX_KEY_BYTES);
            prop_assert!(KeyRange::prefix(keys::retained("fleet", b"")).contains(&key));
            prop_assert!(!KeyRange::prefix(keys::retained("lab", b"")).contains(&key));
        }
    }
}
