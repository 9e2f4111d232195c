//! Tests of late, repeated and invalid HELLOs, and of streams that arrive before HELLO.

use std::time::Duration;

use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture, Role};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{HELLO, assert_stopped, data, frame, subscription};
use crate::common::hostile::{test_both_runtimes_and_roles, test_our_runtime};

test_both_runtimes_and_roles! {
    second_hello_is_a_violation
    no_common_version_fails_negotiation
    unsupported_required_capability_fails_negotiation
    unsupported_required_guarantee_fails_negotiation
    invalid_hello_is_a_violation
    streams_before_hello_are_deferred
}

test_our_runtime! {
    deferred_streams_do_not_block_hello
}

async fn second_hello_is_a_violation(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    fixture.raw.write_stream(HELLO).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
    fixture.assert_nothing_delivered();
}

/// Encodes a HELLO from its variable parts.
fn hello(versions: &[u8], required: &[u8], extra_entries: u8, guarantees: &[u8]) -> Vec<u8> {
    let mut header = vec![0xA5 + extra_entries, 0x00];
    header.extend_from_slice(versions);
    header.extend([0x01, 0x19, 0x40, 0x00, 0x02, 0x01, 0x03, 0x80, 0x04]);
    header.extend_from_slice(required);
    header.extend_from_slice(guarantees);
    frame(0, &header)
}

/// Asserts that `good` negotiates and that `bad` closes the connection with `code`.
async fn assert_only_bad_hello_closes(case: Case, good: &[u8], bad: &[u8], code: u64) {
    let mut fixture = Fixture::without_hello(case, &Tuning::default()).await;
    fixture.raw.write_stream(good).await;
    fixture.raw.expect_hello().await;
    if let Some(outcome) = fixture.connect_result().await {
        assert_eq!(outcome, Ok(()));
    }
    fixture.assert_alive().await;

    let mut fixture = Fixture::without_hello(case, &Tuning::default()).await;
    let transfer = fixture.transfer(b"never taken");
    fixture.raw.write_stream(&transfer).await;
    fixture.raw.write_stream(bad).await;
    fixture.raw.assert_closed_with(code).await;
    fixture.assert_nothing_delivered();
    let expected_error = match code {
        codes::NEGOTIATION_FAILED => "Negotiation",
        _ => "Protocol",
    };
    fixture.assert_connect_failed(expected_error).await;
}

async fn no_common_version_fails_negotiation(case: Case) {
    // The version is checked before the capabilities.
    let good = hello(&[0x82, 0x00, 0x01], &[0x80], 0, &[]);
    for bad in [
        hello(&[0x81, 0x01], &[0x80], 0, &[]),
        hello(&[0x80], &[0x80], 0, &[]),
        hello(&[0x81, 0x01], &[0x81, 0x07], 0, &[]),
    ] {
        assert_only_bad_hello_closes(case, &good, &bad, codes::NEGOTIATION_FAILED).await;
    }
}

async fn unsupported_required_capability_fails_negotiation(case: Case) {
    let v0 = [0x81, 0x00];
    let mut optional = hello(&v0, &[0x80], 0, &[]);
    // An unknown capability that is not required is ignored.
    let index = optional.len() - 3;
    optional[index] = 0x81;
    optional.insert(index + 1, 0x07);
    optional[2] += 1;
    for required in [&[0x81, 0x07][..], &[0x81, 0x01], &[0x81, 0x02]] {
        let bad = hello(&v0, required, 0, &[]);
        assert_only_bad_hello_closes(case, &optional, &bad, codes::NEGOTIATION_FAILED).await;
    }
}

async fn unsupported_required_guarantee_fails_negotiation(case: Case) {
    let v0 = [0x81, 0x00];
    // Offering ordering to a peer with the default guarantees succeeds; requiring it fails.
    let offered = [0x05, 0xA1, 0x04, 0x01];
    let good = hello(&v0, &[0x80], 1, &offered);
    let both = [&offered[..], &[0x06, 0xA1, 0x04, 0x01]].concat();
    let bad = hello(&v0, &[0x80], 2, &both);
    assert_only_bad_hello_closes(case, &good, &bad, codes::NEGOTIATION_FAILED).await;
    // A different backpressure behaviour, both offered and required.
    let drops = [0x05, 0xA1, 0x07, 0x02, 0x06, 0xA1, 0x07, 0x02];
    let bad = hello(&v0, &[0x80], 2, &drops);
    assert_only_bad_hello_closes(case, &good, &bad, codes::NEGOTIATION_FAILED).await;
}

async fn invalid_hello_is_a_violation(case: Case) {
    let v0 = [0x81, 0x00];
    let good = hello(&v0, &[0x80], 1, &[0x05, 0xA2, 0x05, 0x01, 0x06, 0x18, 0x64]);
    for (more, guarantees) in [
        // Requires more than it offers.
        (1, &[0x06, 0xA1, 0x04, 0x01][..]),
        // An undefined level.
        (1, &[0x05, 0xA1, 0x04, 0x09]),
        // A deduplication window without deduplication, and the reverse.
        (1, &[0x05, 0xA1, 0x06, 0x01]),
        (1, &[0x05, 0xA1, 0x05, 0x01]),
    ] {
        let bad = hello(&v0, &[0x80], more, guarantees);
        assert_only_bad_hello_closes(case, &good, &bad, codes::PROTOCOL_VIOLATION).await;
    }
    // A key is missing.
    let bad = frame(
        0,
        &[0xA4, 0x00, 0x81, 0x00, 0x01, 0x01, 0x02, 0x01, 0x03, 0x80],
    );
    assert_only_bad_hello_closes(case, &good, &bad, codes::PROTOCOL_VIOLATION).await;
}

async fn streams_before_hello_are_deferred(case: Case) {
    let mut fixture = Fixture::without_hello(case, &Tuning::default()).await;
    let deferred = fixture.raw.open_uni(&data("/absent")).await;
    if case.role == Role::Server {
        // A client registers its path only once it is connected.
        for body in [b"one", b"two"] {
            let transfer = fixture.transfer(body);
            fixture.raw.write_stream(&transfer).await;
        }
    }
    fixture.raw.expect_hello().await;
    fixture.raw.assert_idle().await;
    fixture.assert_nothing_delivered();
    let early = tokio::time::timeout(Duration::from_millis(100), deferred.stopped()).await;
    assert!(early.is_err(), "{early:?}");
    fixture.raw.write_stream(HELLO).await;
    assert_stopped(&deferred, 8).await;
    if case.role == Role::Server {
        let mut bodies = [
            fixture.next_message().await.unwrap(),
            fixture.next_message().await.unwrap(),
        ];
        bodies.sort();
        assert_eq!(bodies, [b"one".to_vec(), b"two".to_vec()]);
    }
    if let Some(outcome) = fixture.connect_result().await {
        assert_eq!(outcome, Ok(()));
    }
    fixture.assert_alive().await;
}

/// A peer opens more streams before its HELLO than `max_header_streams` allows to be read at once.
/// The HELLO must still be read.
async fn deferred_streams_do_not_block_hello(case: Case) {
    let tuning = Tuning {
        max_header_streams: 4,
        ..Tuning::default()
    };
    let mut fixture = Fixture::without_hello(case, &tuning).await;
    let mut deferred = Vec::new();
    for index in 0..40_u8 {
        match index % 4 {
            0 => fixture.raw.write_stream(&subscription(3, "/md", "a")).await,
            1 => fixture.raw.write_stream(&subscription(4, "/md", "a")).await,
            2 => deferred.push((fixture.raw.open_uni(&data("/absent")).await, 8)),
            _ => deferred.push((
                fixture.raw.open_uni(&frame(6, &[0xA1, 0x00, 0x01])).await,
                3,
            )),
        }
    }
    fixture.exchange_hello().await;
    for (stream, code) in &deferred {
        assert_stopped(stream, *code).await;
    }
    fixture.assert_alive().await;
}
