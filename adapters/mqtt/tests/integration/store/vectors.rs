//! Golden rows, produced by an independent encoder from RFC 8949 and the row layout. If these bytes
//! change, existing stores become unreadable.

use std::borrow::Cow;
use std::fmt::Debug;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use weida_mqtt::broker::store::keys::{self, QueueId, StoredKey};
use weida_mqtt::broker::store::rows::{
    FilterRow, MessageRow, PublisherRow, QueueBody, QueueRow, SessionRow, WillRow, decode_row,
    encode_row,
};
use weida_mqtt::codec::{PacketId, QoS, RetainHandling, SubscribeOptions, SubscriptionId};

use super::session;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[track_caller]
fn assert_encoding<T>(key: &Bytes, key_hex: &str, row: &T, row_hex: &str)
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    assert_eq!(hex(key), key_hex);
    let record = encode_row(key, row);
    assert_eq!(hex(&record), row_hex);
    assert_eq!(
        decode_row::<T>(key, &record).expect("the record can be decoded"),
        *row
    );
}

fn message(topic: &'static str, payload: &'static [u8], flags: u8) -> MessageRow<'static> {
    MessageRow {
        topic: Cow::Borrowed(topic),
        payload: Bytes::from_static(payload),
        flags,
        expires_at: None,
        has_timeout: false,
        payload_is_utf8: None,
        content_type: None,
        response_topic: None,
        correlation_data: None,
        user_properties: Vec::new(),
        publisher: None,
    }
}

#[test]
fn session_row_encoding_is_stable() {
    let row = SessionRow {
        group: "fleet".into(),
        principal: "user:ann".into(),
        also: Vec::new(),
        user: Some("ann".into()),
        claims: Vec::new(),
        listener: None,
        client_id: "sensor-7".into(),
        expiry_secs: 3600,
        left_at: Some(1_767_225_600_000),
        sent: Some(258),
        has_lost_subscriptions: false,
        created_at: None,
        was_resumed: false,
        accepted_topics: Vec::new(),
    };
    assert_encoding(
        &keys::session(session()),
        "53727a7aa3f09a7bab25ff40109577dd67",
        &row,
        "01a7616765666c656574617068757365723a616e6e617563616e6e61636873656e736f722d376178\
         190e10616c1b0000019b76daa800616e19010261228882",
    );
}

#[test]
fn filter_row_encoding_is_stable() {
    let options = SubscribeOptions {
        max_qos: QoS::AtLeastOnce,
        no_local: true,
        retain_as_published: true,
        retain_handling: RetainHandling::SendIfNew,
    };
    let row = FilterRow::new("plant/+/temp", options, SubscriptionId::new(7));
    assert_eq!(row.options(), Some(options));
    assert_encoding(
        &keys::filter(session(), b"plant/+/temp"),
        "46727a7aa3f09a7bab25ff40109577dd67894fe6345d14b704d31bd34f864495fc",
        &row,
        "01a361666c706c616e742f2b2f74656d70616f181d61690788750343",
    );
}

#[test]
fn queue_row_encoding_is_stable() {
    let queue_id = QueueId::Session(session());
    let inline_body = QueueRow {
        qos: 1,
        retain: false,
        subscription_ids: Vec::new(),
        share: None,
        body: QueueBody::Own(Box::new(message("plant/7/temp", b"21.5", 2))),
    };
    assert_encoding(
        &keys::queued(queue_id, 258),
        "51727a7aa3f09a7bab25ff40109577dd670000000000000102",
        &inline_body,
        "01a26171016162a1616da361746c706c616e742f372f74656d7061704432312e35616602e2083b41",
    );
    let shared = QueueRow {
        qos: 2,
        retain: true,
        subscription_ids: vec![7, 300],
        share: None,
        body: QueueBody::Shared(9),
    };
    assert_encoding(
        &keys::queued(queue_id, 259),
        "51727a7aa3f09a7bab25ff40109577dd670000000000000103",
        &shared,
        "01a46171026172f56169820719012c6162a16173094951ab26",
    );
    let released = QueueRow {
        qos: 2,
        retain: false,
        subscription_ids: Vec::new(),
        share: None,
        body: QueueBody::Released,
    };
    assert_encoding(
        &keys::queued(queue_id, 260),
        "51727a7aa3f09a7bab25ff40109577dd670000000000000104",
        &released,
        "01a261710261626172e93b7291",
    );
    let from_shared_group = QueueRow {
        qos: 1,
        retain: false,
        share: Some(Bytes::from_static(&[7; 16])),
        body: QueueBody::Shared(9),
        ..released
    };
    assert_encoding(
        &keys::queued(queue_id, 261),
        "51727a7aa3f09a7bab25ff40109577dd670000000000000105",
        &from_shared_group,
        "01a3617101616750070707070707070707070707070707076162a16173097db04f83",
    );
    assert_eq!(keys::number_of(&keys::queued(queue_id, 260)), Some(260));
    assert_eq!(
        keys::owner_of(&keys::queued(queue_id, 260)),
        Some(session())
    );
    let workers = QueueId::Shared(StoredKey::shared("fleet", b"$share/workers/jobs/#"));
    assert_eq!(
        hex(&keys::queued(workers, 1)),
        "47003879cf19d1eadd9b404760f92599670000000000000001"
    );
}

#[test]
fn body_row_encoding_is_stable() {
    let row = MessageRow {
        expires_at: Some(1_767_225_600_000),
        payload_is_utf8: Some(false),
        content_type: Some("text/plain".into()),
        response_topic: Some("b".into()),
        correlation_data: Some(Bytes::from_static(&[1])),
        user_properties: vec![("k".into(), "v".into()), ("k".into(), "w".into())],
        ..message("a", &[0], 5)
    };
    assert_encoding(
        &keys::body(9),
        "420000000000000009",
        &row,
        "01a9617461616170410061660561781b0000019b76daa8006175f461636a746578742f706c61696e\
         616161626164410161688282616b617682616b6177d20b2949",
    );
}

#[test]
fn will_retained_and_packet_id_row_encodings_are_stable() {
    let will = WillRow {
        delay_secs: 30,
        lifetime_secs: Some(60),
        message: message("gone", b"x", 3),
    };
    assert_encoding(
        &keys::will(session()),
        "57727a7aa3f09a7bab25ff40109577dd67",
        &will,
        "01a36177181e616c183c616da3617464676f6e656170417861660377fe1c7e",
    );
    assert_encoding(
        &keys::retained("fleet", b"plant/7/temp"),
        "52396c7330319b94343652cc784862eb21706c616e742f372f74656d70",
        &message("plant/7/temp", b"21.5", 3),
        "01a361746c706c616e742f372f74656d7061704432312e35616603415d7e59",
    );
    let published = MessageRow {
        publisher: Some(Box::new(PublisherRow {
            listener: "mqtt".into(),
            principal: "user:ann".into(),
            also: Vec::new(),
            user: Some("ann".into()),
            claims: Vec::new(),
            client_id: "sensor-7".into(),
        })),
        ..message("plant/7/temp", b"21.5", 3)
    };
    assert_encoding(
        &keys::retained("fleet", b"plant/7/temp"),
        "52396c7330319b94343652cc784862eb21706c616e742f372f74656d70",
        &published,
        "01a461746c706c616e742f372f74656d7061704432312e356166036177a4616c646d717474617068\
         757365723a616e6e617563616e6e61636873656e736f722d37167dacf1",
    );
    let id = PacketId::new(513).unwrap();
    let received = keys::received(session(), id);
    assert_encoding(
        &received,
        "49727a7aa3f09a7bab25ff40109577dd670201",
        &(),
        "01f6ec8092a0",
    );
    assert_eq!(keys::packet_id_of(&received), Some(id));
}
