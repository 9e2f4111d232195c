//! Tests of malformed and abusive cursor reports (`docs/internals/wire-protocol.md#cursors`).
//!
//! The runtime under test requests the reports: as a server in its replies, and as a client in its
//! pushes.

use weida_core::codes;

use crate::common::hostile::cursors::{Fixture, REPORT_END, cursor};
use crate::common::hostile::fixture::Case;
use crate::common::hostile::raw::{assert_stopped, with_step_timeout};
use crate::common::hostile::{test_both_runtimes_and_roles, test_our_runtime};

test_both_runtimes_and_roles! {
    reserved_level_closes_the_connection
    truncated_record_closes_the_connection
    unusual_but_valid_records_are_accepted
    reset_ends_a_report_without_error
}

test_our_runtime! {
    second_stream_for_a_report_is_stopped
}

async fn reserved_level_closes_the_connection(case: Case) {
    for level in [6, 15] {
        let mut fixture = Fixture::new(case).await;
        fixture.assert_alive().await;
        let report = fixture.request_report().await;
        let _stream = fixture
            .raw
            .open_uni(&cursor(report, &[2, 1, level, 1]))
            .await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

async fn truncated_record_closes_the_connection(case: Case) {
    // A missing offset, a truncated offset and a truncated level.
    for half in [&[2][..], &[2, 0x40], &[2, 1, 0x80, 0, 0]] {
        let mut fixture = Fixture::new(case).await;
        fixture.assert_alive().await;
        let report = fixture.request_report().await;
        let mut stream = fixture.raw.open_uni(&cursor(report, half)).await;
        fixture.assert_alive().await;
        stream.finish().unwrap();
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

/// Records may be split, repeated, decreasing, non-minimal or for unrequested levels.
async fn unusual_but_valid_records_are_accepted(case: Case) {
    let mut fixture = Fixture::new(case).await;
    let report = fixture.request_report().await;
    let mut stream = fixture.raw.open_uni(&cursor(report, &[])).await;
    let wide = [0xC0, 0, 0, 0, 0, 0, 0, 2, 0xC0, 0, 0, 0, 0, 0, 0, 9];
    for (records, offset) in [
        (&[2, 4, 2, 4, 2, 3, 5, 8][..], 4),
        (&[&wide[..], &[0x41, 0x00, 0x05]].concat(), 9),
    ] {
        for byte in records {
            with_step_timeout(stream.write_all(&[*byte])).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(fixture.next_update(report).await, Some(offset));
    }
    stream.finish().unwrap();
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    // An empty report.
    let report = fixture.request_report().await;
    fixture.raw.write_stream(&cursor(report, &[])).await;
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    fixture.assert_alive().await;
}

async fn reset_ends_a_report_without_error(case: Case) {
    let mut fixture = Fixture::new(case).await;
    for records in [&[][..], &[2, 4], &[2, 4, 2]] {
        let report = fixture.request_report().await;
        let mut stream = fixture.raw.open_uni(&cursor(report, records)).await;
        if !records.is_empty() {
            assert_eq!(fixture.next_update(report).await, Some(4));
        } else {
            // Let the header arrive first, or the reset would discard the report ID.
            fixture.assert_alive().await;
        }
        stream.reset(3_u32.into()).unwrap();
        assert_eq!(fixture.next_update(report).await, REPORT_END);
    }
    fixture.assert_alive().await;
}

async fn second_stream_for_a_report_is_stopped(case: Case) {
    let mut fixture = Fixture::new(case).await;
    let report = fixture.request_report().await;
    let mut first = fixture.raw.open_uni(&cursor(report, &[2, 1])).await;
    assert_eq!(fixture.next_update(report).await, Some(1));
    for _ in 0..100 {
        let second = fixture.raw.open_uni(&cursor(report, &[2, 9, 6, 6])).await;
        assert_stopped(&second, 3).await;
    }
    with_step_timeout(first.write_all(&[2, 2])).await.unwrap();
    assert_eq!(fixture.next_update(report).await, Some(2));
    first.finish().unwrap();
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    fixture.assert_alive().await;
}
