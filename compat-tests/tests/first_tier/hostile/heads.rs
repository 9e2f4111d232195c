//! Tests of malformed, truncated and slow frame heads.
//!
//! The head of a frame is everything before its payload: the preamble (magic byte, frame kind and
//! header length) and the CBOR header. See `docs/internals/wire-protocol.md#stream-framing`.

use std::time::Duration;

use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{
    assert_reset, assert_stopped, data, frame, subscription, with_step_timeout,
};
use crate::common::hostile::{test_both_runtimes_and_roles, test_our_runtime};

test_both_runtimes_and_roles! {
    bad_magic_byte_is_a_violation
    unknown_frame_kind_is_a_violation
    oversized_header_is_a_violation
    fin_inside_the_preamble_is_a_violation
    fin_inside_the_header_discards_the_stream
    stalled_head_on_a_unidirectional_stream_is_stopped
    stalled_head_on_a_bidirectional_stream_is_stopped
    head_sent_byte_by_byte_is_accepted
    bytes_after_a_header_only_frame_are_ignored
}

test_our_runtime! {
    stalled_preamble_is_stopped_before_hello
    header_of_maximum_size_is_accepted
}

/// Asserts that `bad` closes the connection, both after and before the HELLO exchange.
async fn assert_closes_before_and_after_hello(case: Case, bad: &[u8], finished: bool) {
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    send_invalid(&fixture, bad, finished).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
    fixture.assert_nothing_delivered();

    let mut fixture = Fixture::without_hello(case, &Tuning::default()).await;
    send_invalid(&fixture, bad, finished).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
    // The client's `connect` fails.
    fixture.assert_connect_failed("Protocol").await;
}

async fn send_invalid(fixture: &Fixture, bytes: &[u8], finished: bool) {
    let mut stream = fixture.raw.open_uni(bytes).await;
    if finished {
        drop(stream.finish());
    } else {
        // Keep the stream open: the violation must be detected without a FIN.
        with_step_timeout(fixture.raw.connection.closed()).await;
    }
}

async fn bad_magic_byte_is_a_violation(case: Case) {
    let mut bad = data("/jobs");
    bad[0] = 0x58;
    assert_closes_before_and_after_hello(case, &bad, false).await;
}

async fn unknown_frame_kind_is_a_violation(case: Case) {
    for kind in [9, 10, 63, 64, 128, 255] {
        assert_closes_before_and_after_hello(case, &frame(kind, &[0xA0]), false).await;
    }
}

async fn oversized_header_is_a_violation(case: Case) {
    // Lengths of 16 385 and more. No header follows, so the length alone must be rejected.
    for length in [
        &[0x80, 0x00, 0x40, 0x01][..],
        &[0xBF, 0xFF, 0xFF, 0xFF],
        &[0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF],
    ] {
        let bad = [&[0x57, 0x01][..], length].concat();
        assert_closes_before_and_after_hello(case, &bad, false).await;
    }
}

/// An unknown key pads the header.
async fn header_of_maximum_size_is_accepted(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    for header_bytes in [16_383, 16_384] {
        let path = crate::common::hostile::raw::text(fixture.path());
        let mut header = [&[0xA2, 0x00][..], &path, &[0x18, 0x40]].concat();
        let filler = header_bytes - header.len() - 3;
        header.push(0x59);
        header.extend(u16::try_from(filler).unwrap().to_be_bytes());
        header.resize(header_bytes, 0);
        let complete = [frame(1, &header), b"long".to_vec()].concat();
        fixture.assert_delivers(&complete, b"long").await;
    }
    fixture.assert_alive().await;
}

async fn fin_inside_the_preamble_is_a_violation(case: Case) {
    // An empty stream consists of only its FIN.
    for bad in [
        &[][..],
        &[0x57],
        &[0x57, 0x01],
        &[0x57, 0x01, 0x80],
        &[0x57, 0x01, 0x80, 0x00, 0x00],
        &[0x57, 0x01, 0xC0, 0, 0, 0, 0, 0, 0],
    ] {
        assert_closes_before_and_after_hello(case, bad, true).await;
    }
}

async fn fin_inside_the_header_discards_the_stream(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    let complete = data(fixture.path());
    fixture.assert_delivers(&complete, b"").await;
    for cut in 3..complete.len() {
        fixture.raw.write_stream(&complete[..cut]).await;
        let (mut request, _reply) = fixture.raw.open_bi(&complete[..cut]).await;
        request.finish().unwrap();
    }
    fixture.assert_alive().await;
    fixture.assert_nothing_delivered();
}

fn short_header_timeout() -> Tuning {
    Tuning {
        header_timeout_ms: 150,
        ..Tuning::default()
    }
}

/// Returns prefixes of a frame head that end in the preamble and in the header.
fn partial_heads(fixture: &Fixture) -> [Vec<u8>; 4] {
    let complete = data(fixture.path());
    [
        complete[..1].to_vec(),
        complete[..2].to_vec(),
        complete[..3].to_vec(),
        complete[..complete.len() - 1].to_vec(),
    ]
}

async fn stalled_head_on_a_unidirectional_stream_is_stopped(case: Case) {
    let mut fixture = Fixture::connect_with(case, &short_header_timeout()).await;
    for partial in partial_heads(&fixture) {
        let mut stream = fixture.raw.open_uni(&partial).await;
        assert_stopped(&stream, 3).await;
        // The rest of the head is ignored after the timeout.
        drop(
            stream
                .write_all(&data(fixture.path())[partial.len()..])
                .await,
        );
    }
    fixture.assert_alive().await;
    fixture.assert_nothing_delivered();
}

/// Also uses the longest encoding of the header length.
async fn head_sent_byte_by_byte_is_accepted(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    let complete = fixture.transfer(b"slow");
    let length = [0xC0, 0, 0, 0, 0, 0, 0, complete[2]];
    let complete = [&complete[..2], &length, &complete[3..]].concat();
    let mut stream = fixture.raw.open_uni(&[]).await;
    for byte in complete {
        stream.write_all(&[byte]).await.unwrap();
        // Send each byte in its own packet.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    stream.finish().unwrap();
    assert_eq!(fixture.next_message().await, Ok(b"slow".to_vec()));
    fixture.assert_alive().await;
}

async fn stalled_head_on_a_bidirectional_stream_is_stopped(case: Case) {
    let mut fixture = Fixture::connect_with(case, &short_header_timeout()).await;
    for partial in partial_heads(&fixture) {
        let (request, mut reply) = fixture.raw.open_bi(&partial).await;
        assert_stopped(&request, 3).await;
        assert_reset(&mut reply, 3).await;
    }
    fixture.assert_alive().await;
}

async fn stalled_preamble_is_stopped_before_hello(case: Case) {
    let mut fixture = Fixture::without_hello(case, &short_header_timeout()).await;
    let stream = fixture.raw.open_uni(&[0x57, 0x01]).await;
    assert_stopped(&stream, 3).await;
    // After a complete preamble, the header timeout starts only with HELLO.
    let unknown_path = data("/absent");
    let mut waiting = fixture.raw.open_uni(&unknown_path[..3]).await;
    let twice_the_timeout = Duration::from_millis(300);
    let early = tokio::time::timeout(twice_the_timeout, waiting.stopped()).await;
    assert!(early.is_err(), "{early:?}");
    waiting.write_all(&unknown_path[3..]).await.unwrap();
    fixture.exchange_hello().await;
    assert_stopped(&waiting, 8).await;
    fixture.assert_alive().await;
}

async fn bytes_after_a_header_only_frame_are_ignored(case: Case) {
    let mut fixture = Fixture::connect_with(case, &short_header_timeout()).await;
    for kind in [3, 4] {
        let complete = subscription(kind, "/md", "a");
        fixture.raw.write_stream(&complete).await;
        fixture
            .raw
            .write_stream(&[&complete[..], &[0xFF; 4096]].concat())
            .await;
        let long = [&complete[..], &vec![0; 256 << 10]].concat();
        let mut stream = fixture.raw.open_uni(&long).await;
        drop(stream.finish());
        // A later head could be split or lost among these packets, and run into the timeout.
        with_step_timeout(stream.stopped()).await.unwrap();
    }
    fixture.assert_alive().await;
    // Without a FIN, the stream may be stopped but the connection stays open.
    let unfinished = fixture.raw.open_uni(&subscription(3, "/md", "b")).await;
    let stopping = tokio::time::timeout(Duration::from_millis(400), unfinished.stopped());
    drop(stopping.await);
    fixture.assert_alive().await;
}
