//! Tests of malformed and invalid headers.

use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture, Role};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{data_with, error, frame, subscription, text};
use crate::common::hostile::test_both_runtimes_and_roles;

test_both_runtimes_and_roles! {
    undecodable_header_is_a_violation
    header_is_decoded_only_after_hello
    data_without_endpoint_is_a_violation
    error_on_a_unidirectional_stream_is_a_violation
    invalid_filter_is_a_violation
    oversized_filter_is_a_violation
    wrong_content_length_and_invalid_trace_are_tolerated
}

/// Asserts that `good` keeps the connection open and that `bad` closes it.
async fn assert_only_bad_closes(case: Case, good: &[u8], bad: &[u8]) {
    let mut fixture = Fixture::connect(case).await;
    fixture.raw.write_stream(good).await;
    fixture.assert_alive().await;
    fixture.raw.write_stream(bad).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn undecodable_header_is_a_violation(case: Case) {
    let endpoint = [&[0x00][..], &text("/absent")].concat();
    // One case per frame kind; the test vectors cover the ways of being malformed.
    for (kind, good, bad) in [
        // DATA: a duplicate key.
        (1, vec![0x01, 0x05], vec![0x00, 0x60]),
        // SUBSCRIBE, UNSUBSCRIBE: the filter as bytes.
        (3, vec![0x01, 0x60], vec![0x01, 0x40]),
        (4, vec![0x01, 0x60], vec![0x01, 0x40]),
    ] {
        let good = frame(kind, &[&[0xA2][..], &endpoint, &good].concat());
        let bad = frame(kind, &[&[0xA2][..], &endpoint, &bad].concat());
        assert_only_bad_closes(case, &good, &bad).await;
    }
    // CREDIT: limit as text. CURSOR: no id.
    let credit = |limit: u8| {
        let filter = [0x01, 0x60, 0x02, limit];
        frame(5, &[&[0xA3][..], &endpoint, &filter].concat())
    };
    assert_only_bad_closes(case, &credit(0x01), &credit(0x60)).await;
    assert_only_bad_closes(case, &frame(6, &[0xA1, 0x00, 0x01]), &frame(6, &[0xA0])).await;
    // An empty header.
    assert_only_bad_closes(case, &data_with("/absent", 0, &[]), &frame(1, &[])).await;
}

async fn header_is_decoded_only_after_hello(case: Case) {
    let fixture = Fixture::without_hello(case, &Tuning::default()).await;
    fixture.raw.write_stream(&frame(1, &[0x80])).await;
    fixture.raw.expect_hello().await;
    fixture.raw.assert_idle().await;
    fixture.raw.assert_open();
    fixture
        .raw
        .write_stream(crate::common::hostile::raw::HELLO)
        .await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn data_without_endpoint_is_a_violation(case: Case) {
    for header in [&[0xA0][..], &[0xA1, 0x01, 0x05]] {
        assert_only_bad_closes(
            case,
            &crate::common::hostile::raw::data("/absent"),
            &frame(1, header),
        )
        .await;
    }
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    let (_request, _reply) = fixture.raw.open_bi(&frame(1, &[0xA0])).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn error_on_a_unidirectional_stream_is_a_violation(case: Case) {
    // The header's content is irrelevant.
    for bad in [error(5), error(99), frame(2, &[0xA0]), frame(2, &[0xFF])] {
        let mut fixture = Fixture::connect(case).await;
        fixture.assert_alive().await;
        fixture.raw.write_stream(&bad).await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
    // The frame's position is checked only after HELLO.
    let fixture = Fixture::without_hello(case, &Tuning::default()).await;
    fixture.raw.write_stream(&error(5)).await;
    fixture.raw.expect_hello().await;
    fixture.raw.assert_idle().await;
    fixture
        .raw
        .write_stream(crate::common::hostile::raw::HELLO)
        .await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

fn credit(filter: &str) -> Vec<u8> {
    let mut header = vec![0xA3, 0x00];
    header.extend(text("/md"));
    header.push(0x01);
    header.extend(text(filter));
    header.extend([0x02, 0x01]);
    frame(5, &header)
}

async fn invalid_filter_is_a_violation(case: Case) {
    let bad = ["a*b", "a.#.b", "a#", "**", "*.#x", "#.a", "x.*y"];
    for (index, bad) in bad.into_iter().enumerate() {
        let mut fixture = Fixture::connect(case).await;
        for good in ["*", "#", "a.*.b", "", "a..#"] {
            fixture
                .raw
                .write_stream(&subscription(3, "/md", good))
                .await;
            fixture
                .raw
                .write_stream(&subscription(4, "/md", good))
                .await;
            fixture.raw.write_stream(&credit(good)).await;
        }
        fixture.assert_alive().await;
        let bad = match index % 3 {
            0 => subscription(3, "/md", bad),
            1 => subscription(4, "/md", bad),
            _ => credit(bad),
        };
        fixture.raw.write_stream(&bad).await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

async fn oversized_filter_is_a_violation(case: Case) {
    let longest = "a".repeat(256);
    let over = "a".repeat(257);
    for kind in [3, 4] {
        let good = subscription(kind, "/md", &longest);
        assert_only_bad_closes(case, &good, &subscription(kind, "/md", &over)).await;
    }
    assert_only_bad_closes(case, &credit(&longest), &credit(&over)).await;
}

async fn wrong_content_length_and_invalid_trace_are_tolerated(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    for claimed in [
        &[0x00][..],
        &[0x1B, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF],
    ] {
        let data_frame = data_with(fixture.path(), 1, &[&[0x01][..], claimed].concat());
        fixture
            .assert_delivers(&[data_frame, b"four".to_vec()].concat(), b"four")
            .await;
    }
    for trace in [
        "",
        "zzz",
        "00-00000000000000000000000000000000-0000000000000000-00",
    ] {
        let data_frame = data_with(fixture.path(), 1, &[&[0x03][..], &text(trace)].concat());
        fixture
            .assert_delivers(&[data_frame, trace.into()].concat(), trace.as_bytes())
            .await;
    }
    if case.role == Role::Server {
        // The same applies to a request.
        let data_frame = data_with("/echo", 1, &[0x01, 0x18, 0x63]);
        let reply = fixture
            .raw
            .request(&[data_frame, b"ping".to_vec()].concat())
            .await;
        assert!(reply.ends_with(b"ping"), "{reply:02X?}");
    }
    fixture.assert_alive().await;
}
