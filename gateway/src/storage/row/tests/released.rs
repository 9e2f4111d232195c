//! Pins the rows of released formats. Do not change an expectation here: raise the format version.

use std::path::Path;

use serde::de::value::Error;
use serde::de::{Error as _, Visitor};

use super::super::source::KindRow;
use super::*;

/// The number of variants that each released format has of the enums in [`variant_counts`].
const RELEASED_VARIANTS: &[(u64, [usize; 7])] = &[
    (3, [3, 6, 4, 4, 3, 3, 3]),
    (4, [3, 8, 4, 4, 3, 3, 3]),
    (5, [3, 9, 4, 4, 3, 3, 3]),
    (6, [3, 9, 4, 4, 3, 3, 3]),
];

fn variant_counts() -> [usize; 7] {
    [
        variants::<Lifetime>(),
        variants::<SourceRow>(),
        variants::<KindRow>(),
        variants::<SenderRow<'_>>(),
        variants::<Original>(),
        variants::<Ordering>(),
        variants::<Unroutable>(),
    ]
}

fn variants<T: DeserializeOwned>() -> usize {
    let mut count = 0;
    assert!(T::deserialize(VariantCounter(&mut count)).is_err());
    count
}

/// A deserializer that only records how many variants an enum has.
struct VariantCounter<'a>(&'a mut usize);

impl<'de> serde::Deserializer<'de> for VariantCounter<'_> {
    type Error = Error;

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = variants.len();
        self.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("there is no input"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

/// Returns the format versions of the data folders that releases have saved.
fn released_formats() -> Vec<u64> {
    let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("../compat-tests/data-folders");
    let folders = saved.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let checkpoints =
        folders.filter_map(|path| std::fs::read(path.join("data/store/index-a")).ok());
    // The version follows the length and the checksum of a checkpoint.
    checkpoints.map(|bytes| bytes[12].into()).collect()
}

#[test]
fn released_format_neither_gains_nor_loses_a_variant() {
    let current = variant_counts();
    let formats = released_formats();
    assert!(formats.contains(&weida_store::OLDEST_FORMAT_VERSION));
    for format in formats {
        let pinned = RELEASED_VARIANTS.iter().find(|pinned| pinned.0 == format);
        let (_, released) = pinned.unwrap_or_else(|| panic!("pin format {format}: {current:?}"));
        if format == FORMAT_VERSION {
            assert_eq!(
                current, *released,
                "a new variant needs a new format version"
            );
        }
        let mut pairs = current.iter().zip(released);
        assert!(pairs.all(|(now, then)| now >= then), "{current:?}");
    }
}

/// Asserts that `value` is read from `bytes` in a row of format 3, and is still written that way.
#[track_caller]
fn assert_encoding<T>(value: &T, bytes: &[u8])
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let row = record::seal(b"key", [&[3], bytes].concat());
    assert_eq!(decode_row::<T>(b"key", &row).unwrap(), *value);
    let written = encode_row(b"key", value);
    assert_eq!(record::check(b"key", &written).unwrap().1, bytes);
}

#[test]
fn variants_of_format_3_keep_their_numbers() {
    assert_encoding(&Lifetime::Unlimited, &[0]);
    assert_encoding(&Lifetime::Expiry(7), &[1, 7]);
    assert_encoding(&Lifetime::Timeout(Some(7), 8), &[2, 1, 7, 8]);
    let sources = [
        SourceRow::AsPlanned,
        SourceRow::Unacknowledged,
        SourceRow::Live,
        SourceRow::Queue,
        SourceRow::Log,
    ];
    assert_encoding(&sources, &[0, 1, 2, 3, 4]);
    let kinds = [
        KindRow::AsPlanned,
        KindRow::Live,
        KindRow::Queue,
        KindRow::Log,
    ];
    assert_encoding(&kinds, &[0, 1, 2, 3]);
    assert_encoding(&[Original::Unchanged, Original::Unavailable], &[0, 2]);
    assert_encoding(
        &[Ordering::None, Ordering::PerKey, Ordering::Total],
        &[0, 1, 2],
    );
    let unroutable = [Unroutable::Retry, Unroutable::DeadLetter, Unroutable::Drop];
    assert_encoding(&unroutable, &[0, 1, 2]);
}

#[test]
fn variants_of_format_4_keep_their_numbers() {
    assert_encoding(&SourceRow::WhileRoom(KindRow::Live, None), &[6, 1, 0]);
    assert_encoding(&SourceRow::PassedOn, &[7]);
}

#[test]
fn dead_letter_of_format_3_is_read_with_every_field() {
    let fields: [&[u8]; 19] = [
        b"\x03",
        b"\x01r\x01tw\x01p\x07",
        b"\x01\x04text",
        b"\x01\x02tp\x01\x02ts",
        b"\x02\x01\x08\x09",
        b"\x01\x01k",
        b"\x01\x01h\x012i",
        b"\x01gateway1",
        // A client, with its session, its claims and its ID.
        b"\x03\x04http\x04edge\x01\x06user:a",
        b"\x01\x01\x01g\x01\x01u\x01\x01c\x01v\x01\x01\x01c",
        b"\x05press",
        b"\x01\x04peer",
        b"\x05\x02\x01\x00\x01\x01\x02",
        b"\x0a\x0b",
        b"\x01\x01\x03old\0\0\0",
        b"\x01\x01n\x013i",
        b"\x01",
        b"\x01\x0c",
        b"\x07expired\x0d\x04late\x0e",
    ];
    let value = record::seal(b"key", fields.concat());
    let DeadLetterRow {
        message,
        cause,
        attempts,
        error,
        at,
    } = decode_row(b"key", &value).unwrap();
    assert_eq!(
        (&*cause, attempts, &*error, at),
        ("expired", 13, "late", 14)
    );
    assert_eq!((&*message.route, &*message.topic), ("r", "t"));
    assert_eq!((&*message.payload, message.received_at), (&b"p"[..], 7));
    assert_eq!(message.content_type.as_deref(), Some("text"));
    assert_eq!(message.trace, Some(("tp".into(), Some("ts".into()))));
    assert_eq!(message.lifetime.limits(), [Some(8), Some(9)]);
    assert_eq!(message.ordering_key.as_deref(), Some(&b"k"[..]));
    assert!(message.headers.iter().eq([("h", "2")]));
    assert_eq!(message.via, [*b"gateway1"]);
    assert_eq!(message.peer.as_deref(), Some("peer"));
    let mut restored = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
    message.source.restore(&mut restored).unwrap();
    assert_eq!(restored.source_kind, SourceKind::Queue);
    assert_eq!(restored.terms.guarantee, Guarantee::AtLeastOnce);
    assert_eq!(restored.terms.dead_letter, DeadLetterTarget::Store);
    let keys = restored.terms.from_writer.unwrap();
    assert_eq!(keys.on_unroutable, Some(Unroutable::DeadLetter));
    assert_eq!(keys.ordering, Ordering::Total);
    assert_eq!(message.id, (10, 11));
    assert_eq!(message.spooled_bytes(), "p".len() + "old".len());
    assert!(message.name_values.iter().eq([("n", "3")]));
    assert_eq!(message.part_of(), Some(10));
    assert_eq!(message.arrival, NonZeroU64::new(12));
    let session = message.session.into_session().unwrap();
    assert_eq!((&*session.listener, &*session.client_id), ("edge", "press"));
    assert_eq!(session.principal, Some(Principal::user("a")));
}
