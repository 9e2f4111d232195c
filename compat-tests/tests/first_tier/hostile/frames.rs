//! Tests of misplaced and unsolicited frames.

use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture, Role, connect_with_capabilities};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{
    assert_stopped, data, error, flow, frame, subscription, text, with_step_timeout,
};
use crate::common::hostile::{test_both_runtimes_and_roles, test_our_runtime};

test_both_runtimes_and_roles! {
    bidirectional_stream_must_start_with_data
    exceeding_max_subscriptions_closes_the_connection
    flow_without_the_capability_is_a_violation
    report_without_the_capability_is_a_violation
    malformed_report_is_a_violation
    cursor_for_an_unknown_id_is_stopped
    credit_without_a_queue_is_ignored
    unknown_unsubscribe_is_ignored
    misrouted_streams_are_rejected
    reset_before_fin_cancels_the_transfer
    datagram_without_a_flow_is_ignored
    datagrams_are_not_advertised_by_default
}

test_our_runtime! {
    flow_with_trailing_byte_or_duplicate_id_is_a_violation
    subscription_limit_close_has_a_reason
    unsubscribe_frees_only_existing_subscriptions
}

async fn bidirectional_stream_must_start_with_data(case: Case) {
    for bad in [
        subscription(3, "/md", ""),
        subscription(4, "/md", ""),
        error(5),
        crate::common::hostile::raw::HELLO.to_vec(),
        frame(6, &[0xA1, 0x00, 0x01]),
        frame(7, &[0xFF]),
        frame(8, &[0xA0]),
    ] {
        let mut fixture = Fixture::connect(case).await;
        let (good, _reply) = fixture.raw.open_bi(&data("/absent")).await;
        assert_stopped(&good, 8).await;
        fixture.assert_alive().await;
        let (_request, _reply) = fixture.raw.open_bi(&bad).await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;

        let fixture = Fixture::without_hello(case, &Tuning::default()).await;
        let (_request, _reply) = fixture.raw.open_bi(&bad).await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

fn few_filters() -> Tuning {
    Tuning {
        max_subscriptions: 4,
        ..Tuning::default()
    }
}

async fn exceeding_max_subscriptions_closes_the_connection(case: Case) {
    let mut fixture = Fixture::connect_with(case, &few_filters()).await;
    // The limit applies across paths, and a duplicate counts once.
    for (path, filter) in [("/md", "a"), ("/md", "b"), ("/x", "a"), ("/y", "a")] {
        fixture
            .raw
            .write_stream(&subscription(3, path, filter))
            .await;
        fixture
            .raw
            .write_stream(&subscription(3, path, filter))
            .await;
    }
    fixture.assert_alive().await;
    fixture.raw.write_stream(&subscription(3, "/z", "a")).await;
    match case.role {
        Role::Server => fixture.raw.assert_closed_with(codes::LIMIT_EXCEEDED).await,
        // A client ignores subscriptions, so the limit does not apply.
        Role::Client => fixture.assert_alive().await,
    }
}

async fn subscription_limit_close_has_a_reason(case: Case) {
    let mut fixture = Fixture::connect_with(case, &few_filters()).await;
    for index in 0..4 {
        fixture
            .raw
            .write_stream(&subscription(3, "/md", &index.to_string()))
            .await;
    }
    fixture.assert_alive().await;
    for index in 4..9 {
        fixture
            .raw
            .write_stream(&subscription(3, "/md", &index.to_string()))
            .await;
    }
    if case.role == Role::Server {
        let (code, reason) = fixture.raw.wait_for_close().await;
        assert_eq!(code, codes::LIMIT_EXCEEDED);
        assert_eq!(reason, "more than 4 subscriptions on one connection");
    } else {
        fixture.assert_alive().await;
    }
}

async fn unsubscribe_frees_only_existing_subscriptions(case: Case) {
    let mut fixture = Fixture::connect_with(case, &few_filters()).await;
    for index in 0..4 {
        fixture
            .raw
            .write_stream(&subscription(3, "/md", &index.to_string()))
            .await;
    }
    fixture.assert_alive().await;
    // None of these subscriptions exists, so no slot is freed.
    for (path, filter) in [("/md", "none"), ("/none", "0"), ("/md", ""), ("/none", "")] {
        fixture
            .raw
            .write_stream(&subscription(4, path, filter))
            .await;
    }
    fixture.assert_alive().await;
    // This one exists.
    fixture.raw.write_stream(&subscription(4, "/md", "0")).await;
    fixture.assert_alive().await;
    fixture
        .raw
        .write_stream(&subscription(3, "/md", "new"))
        .await;
    fixture.assert_alive().await;
    fixture
        .raw
        .write_stream(&subscription(3, "/md", "one more"))
        .await;
    match case.role {
        Role::Server => fixture.raw.assert_closed_with(codes::LIMIT_EXCEEDED).await,
        Role::Client => fixture.assert_alive().await,
    }
}

async fn flow_without_the_capability_is_a_violation(case: Case) {
    let header = [&[0xA2, 0x00][..], &text("/md"), &[0x01, 0x00]].concat();
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    let _flow = fixture.raw.open_uni(&frame(7, &header)).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn report_without_the_capability_is_a_violation(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    fixture.assert_alive().await;
    let _report = fixture.raw.open_uni(&frame(8, &[0xA0])).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn cursor_for_an_unknown_id_is_stopped(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    for (id, records) in [
        (0x00, &[][..]),
        (0x01, &[0x02, 0x03]),
        // Even with a reserved level or a truncated record.
        (0x01, &[0x06, 0x00]),
        (0x17, &[0x02]),
    ] {
        let bytes = [frame(6, &[0xA1, 0x00, id]), records.to_vec()].concat();
        let cursor = fixture.raw.open_uni(&bytes).await;
        assert_stopped(&cursor, 3).await;
    }
    fixture.assert_alive().await;
}

async fn credit_without_a_queue_is_ignored(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    for path in ["/md", "/jobs", "/echo", "/absent"] {
        let header = [&[0xA3, 0x00][..], &text(path), &[0x01, 0x60, 0x02, 0x05]].concat();
        fixture.raw.write_stream(&frame(5, &header)).await;
    }
    fixture.assert_alive().await;
    fixture.raw.assert_idle().await;
}

async fn unknown_unsubscribe_is_ignored(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    fixture.raw.write_stream(&subscription(3, "/md", "a")).await;
    for (path, filter) in [("/md", "b"), ("/absent", "a"), ("/jobs", ""), ("/md", "")] {
        fixture
            .raw
            .write_stream(&subscription(4, path, filter))
            .await;
    }
    fixture.assert_alive().await;
    fixture.raw.assert_idle().await;
}

/// Asserts that a request to `path` gets ERROR `code` on the reply stream and STOP_SENDING `stop`
/// on the request stream.
async fn assert_request_rejected(fixture: &Fixture, path: &str, stop: u32, code: u8) {
    let (request, mut reply) = fixture.raw.open_bi(&data(path)).await;
    let response = with_step_timeout(reply.read_to_end(64)).await.unwrap();
    assert_eq!(response, error(code), "{path}");
    assert_stopped(&request, stop).await;
}

async fn misrouted_streams_are_rejected(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    let (one_way, exchanges): (&[_], &[_]) = match case.role {
        Role::Server => (
            &[
                ("/absent", 8),
                ("", 8),
                ("jobs", 8),
                ("/echo", 9),
                ("/md", 9),
            ],
            &[("/absent", 8, 1), ("/jobs", 9, 3), ("/md", 9, 3)],
        ),
        // A client serves only the path that it subscribed to.
        Role::Client => (
            &[("/absent", 8), ("/echo", 8), ("/md/", 8)],
            &[("/absent", 8, 1), ("/md", 9, 3)],
        ),
    };
    for (path, code) in one_way {
        let stream = fixture.raw.open_uni(&data(path)).await;
        assert_stopped(&stream, *code).await;
    }
    for (path, stop, code) in exchanges {
        assert_request_rejected(&fixture, path, *stop, *code).await;
    }
    fixture.assert_alive().await;
}

async fn reset_before_fin_cancels_the_transfer(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    // A reset inside the header is invisible to the application.
    let mut truncated = fixture.raw.open_uni(&data(fixture.path())[..4]).await;
    truncated.reset(3_u32.into()).unwrap();
    // The payload exceeds the stream window, so the application is reading it when it is reset.
    let transfer = fixture.transfer(&vec![7; 3 << 20]);
    let mut truncated = fixture.raw.open_uni(&transfer).await;
    truncated.reset(3_u32.into()).unwrap();
    assert_eq!(fixture.next_message().await, Err("Canceled".into()));
    fixture.assert_alive().await;
}

/// quinn itself rejects datagrams that were not advertised.
async fn datagrams_are_not_advertised_by_default(case: Case) {
    let mut fixture = Fixture::connect(case).await;
    let sent = fixture
        .raw
        .connection
        .send_datagram(b"\x00hi".to_vec().into());
    assert_eq!(sent, Err(quinn::SendDatagramError::UnsupportedByPeer));
    fixture.assert_alive().await;
}

/// A client has no endpoint for flows, so it rejects well-formed ones and stays connected.
async fn flow_with_trailing_byte_or_duplicate_id_is_a_violation(case: Case) {
    for repeated in [false, true] {
        let mut fixture = connect_with_capabilities(case).await;
        if case.role == Role::Client {
            let first = fixture.raw.open_uni(&flow(0)).await;
            assert_stopped(&first, 8).await;
            fixture.assert_alive().await;
            if repeated {
                let reused = fixture.raw.open_uni(&flow(0)).await;
                assert_stopped(&reused, 8).await;
                fixture.assert_alive().await;
                continue;
            }
            let _long = fixture
                .raw
                .open_uni(&[&flow(1)[..], &[0x00]].concat())
                .await;
            fixture
                .raw
                .assert_closed_with(codes::PROTOCOL_VIOLATION)
                .await;
            continue;
        }
        let mut first = fixture.raw.open_uni(&flow(0)).await;
        // Two open flows with different IDs are accepted.
        let _second = fixture.raw.open_uni(&flow(1)).await;
        fixture.assert_alive().await;
        let _reused;
        if repeated {
            _reused = fixture.raw.open_uni(&flow(0)).await;
        } else {
            drop(first.write_all(&[0x00]).await);
        }
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

/// Only a server accepts flows.
#[tokio::test]
async fn released_server_rejects_invalid_flows() {
    flow_with_trailing_byte_or_duplicate_id_is_a_violation(
        crate::common::hostile::PUBLISHED_SERVER,
    )
    .await;
}

async fn malformed_report_is_a_violation(case: Case) {
    let report_frame = frame(8, &[0xA0]);
    for bad in [
        // 257 bytes, trailing bytes, a duplicate key, and a truncated record.
        [&[0x41, 0x01, 0xA0][..], &[0; 256]].concat(),
        vec![0x03, 0xA0, 0x00, 0x00],
        vec![0x05, 0xA2, 0x00, 0x01, 0x00, 0x01],
        vec![0x03, 0xA1, 0x00],
    ] {
        let mut fixture = connect_with_capabilities(case).await;
        let mut good = fixture.raw.open_uni(&report_frame).await;
        good.write_all(&[0x01, 0xA0, 0x03, 0xA1, 0x00, 0x05])
            .await
            .unwrap();
        fixture.assert_alive().await;
        good.write_all(&bad).await.unwrap();
        good.finish().unwrap();
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
    // A second REPORT stream.
    let fixture = connect_with_capabilities(case).await;
    let _first = fixture.raw.open_uni(&report_frame).await;
    let _second = fixture.raw.open_uni(&report_frame).await;
    fixture
        .raw
        .assert_closed_with(codes::PROTOCOL_VIOLATION)
        .await;
}

async fn datagram_without_a_flow_is_ignored(case: Case) {
    let mut fixture = connect_with_capabilities(case).await;
    for datagram in [&b"\x3Fabsent"[..], b"", b"\x40", b"\xC0\x00"] {
        let sent = fixture
            .raw
            .connection
            .send_datagram(datagram.to_vec().into());
        assert_eq!(sent, Ok(()));
    }
    fixture.assert_alive().await;
}
