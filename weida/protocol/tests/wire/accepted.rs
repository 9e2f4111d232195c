//! Unusual but valid input that decoders must accept: the vectors in `tests/vectors/accepted.txt`.

use weida_core::{Acknowledgement, GuaranteeSet, ReportMode};
use weida_protocol::{
    CursorRecord, DataHeader, Decoded, FrameKind, Hello, NegotiateError, PathRecord, Preamble,
    decode_cursor_record, decode_preamble, negotiate,
};

use crate::vectors::{ACCEPTED, MAX_HEADER_BYTES, rows};

/// Asserts that the vectors of `id` decode to the `expected` DATA headers, ignoring extensions.
fn assert_data_headers(id: &str, expected: &[DataHeader<'_>]) {
    let rows = rows(ACCEPTED, id);
    assert_eq!(rows.len(), expected.len());
    for (row, expected) in rows.iter().zip(expected) {
        assert_eq!(row.decoder, "DATA");
        let decoded = DataHeader::decode(&row.bytes[0]).unwrap();
        let decoded = DataHeader {
            extensions: Default::default(),
            ..decoded
        };
        assert_eq!(&decoded, expected);
    }
}

fn assert_preamble(id: &str, kind: FrameKind, header_len: u64) {
    for row in rows(ACCEPTED, id) {
        let value = Preamble { kind, header_len };
        let expected = Ok(Decoded::Value {
            value,
            consumed: row.bytes[0].len(),
        });
        assert_eq!(decode_preamble(&row.bytes[0], MAX_HEADER_BYTES), expected);
    }
}

fn decode_hello(id: &str) -> Hello {
    Hello::decode(&rows(ACCEPTED, id)[0].bytes[0]).unwrap()
}

#[test]
fn accepts_eight_byte_header_length() {
    assert_preamble("A1", FrameKind::Error, 5);
}

#[test]
fn accepts_two_byte_header_length() {
    assert_preamble("A2", FrameKind::Data, 1);
}

#[test]
fn accepts_header_length_at_the_limit() {
    assert_preamble("A3", FrameKind::Data, 16_384);
}

#[test]
fn accepts_non_minimal_key() {
    assert_data_headers("A4", &[DataHeader::addressed("/t")]);
}

#[test]
fn accepts_non_minimal_string_length() {
    assert_data_headers("A5", &[DataHeader::addressed("/t")]);
}

#[test]
fn accepts_non_minimal_integer() {
    assert_data_headers(
        "A6",
        &[DataHeader {
            sequence: Some(1),
            ..DataHeader::addressed("/t")
        }],
    );
}

#[test]
fn accepts_non_minimal_map_length() {
    assert_data_headers("A7", &[DataHeader::addressed("/t")]);
}

#[test]
fn accepts_unknown_keys_with_scalar_values() {
    assert_data_headers("A8", &vec![DataHeader::reply(); 6]);
}

#[test]
fn accepts_unknown_key_with_a_map_value() {
    assert_data_headers("A9", &[DataHeader::reply()]);
}

#[test]
fn accepts_nesting_at_the_limit() {
    assert_data_headers("A10", &vec![DataHeader::reply(); 2]);
}

#[test]
fn accepts_explicit_default_values() {
    let with_report = DataHeader {
        report_id: Some(0),
        report: vec![Acknowledgement::Accepted.into()],
        ..DataHeader::reply()
    };
    assert_data_headers(
        "A11",
        &[
            DataHeader {
                segment: Some(5),
                layer: 0,
                ..DataHeader::reply()
            },
            DataHeader {
                report_mode: ReportMode::Progress,
                ..DataHeader::reply()
            },
            DataHeader::reply(),
            with_report,
        ],
    );
}

#[test]
fn accepts_unassigned_key_12() {
    assert_data_headers("A12", &[DataHeader::reply()]);
}

#[test]
fn accepts_explicit_core_guarantee() {
    assert_eq!(decode_hello("A13").offered, GuaranteeSet::CORE);
}

#[test]
fn accepts_unknown_guarantee_dimension() {
    assert_eq!(decode_hello("A14"), Hello::v0(16_384, 1024));
}

#[test]
fn accepts_empty_version_list() {
    let theirs = decode_hello("A15");
    assert_eq!(theirs.versions, []);
    let ours = Hello::v0(16_384, 2048);
    assert_eq!(
        negotiate(&ours, &theirs),
        Err(NegotiateError::NoCommonVersion)
    );
}

#[test]
fn accepts_non_minimal_cursor_record() {
    let bytes = &rows(ACCEPTED, "A16")[0].bytes[0];
    let value = CursorRecord {
        level: Acknowledgement::Accepted.into(),
        offset: 5,
    };
    assert_eq!(
        decode_cursor_record(bytes),
        Ok(Decoded::Value { value, consumed: 4 })
    );
}

#[test]
fn accepts_unknown_key_in_path_record() {
    let bytes = &rows(ACCEPTED, "A17")[0].bytes[0];
    let expected = Decoded::Value {
        value: PathRecord::default(),
        consumed: 5,
    };
    assert_eq!(PathRecord::decode(bytes), Ok(expected));
}

#[test]
fn endpoint_path_is_not_validated() {
    assert_data_headers(
        "A18",
        &[DataHeader::addressed(""), DataHeader::addressed("t")],
    );
}
