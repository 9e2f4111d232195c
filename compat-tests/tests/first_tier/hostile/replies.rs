//! Tests that a malformed reply fails only its own request.

use crate::common::hostile::fixture::{ReplyFixture, reply_frame};
use crate::common::hostile::implementation::{Implementation, Tuning};
use crate::common::hostile::raw::{
    assert_stopped, data, error, frame, subscription, with_step_timeout,
};
use crate::common::hostile::test_both_runtimes;

test_both_runtimes! {
    malformed_reply_fails_only_its_request
    truncated_reply_head_fails_the_request
    unknown_error_code_is_a_transport_error
    reset_reply_cancels_the_request
    reply_stream_carries_exactly_one_frame
    request_to_a_publisher_is_unsupported
}

async fn malformed_reply_fails_only_its_request(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    fixture.assert_alive().await;
    for bad in [
        // Another kind.
        subscription(3, "/echo", ""),
        crate::common::hostile::raw::HELLO.to_vec(),
        frame(6, &[0xA1, 0x00, 0x01]),
        frame(8, &[0xA0]),
        frame(9, &[0xA0]),
        // Bad magic.
        vec![0x58, 0x01, 0x01, 0xA0],
        // An undecodable or oversized header.
        frame(1, &[0x80]),
        frame(1, &[]),
        frame(2, &[0xA0]),
        vec![0x57, 0x01, 0x80, 0x00, 0x40, 0x01],
    ] {
        assert_eq!(
            fixture.reply_with(&bad).await,
            Err("Protocol".into()),
            "{bad:02X?}"
        );
        fixture.assert_alive().await;
    }
}

/// alpha.11 stops the stream with code 0 instead, so only this workspace's runtime is tested.
#[tokio::test]
async fn malformed_reply_is_stopped() {
    let fixture = ReplyFixture::new(Implementation::Ours).await;
    for bad in [
        frame(1, &[0x80]),
        frame(2, &[0xA0]),
        frame(9, &[0xA0]),
        frame(3, &[0xA0]),
        vec![0x58, 0x01, 0x01, 0xA0],
    ] {
        let (pending, mut reply) = fixture.start_request().await;
        reply.write_all(&bad).await.unwrap();
        assert_eq!(
            with_step_timeout(pending).await.unwrap(),
            Err("Protocol".into())
        );
        assert_stopped(&reply, 3).await;
    }
    fixture.assert_alive().await;
}

async fn truncated_reply_head_fails_the_request(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    let complete = reply_frame();
    for cut in 0..complete.len() {
        let outcome = fixture.reply_with(&complete[..cut]).await;
        assert_eq!(outcome, Err("Protocol".into()), "cut at {cut}");
    }
    assert_eq!(fixture.reply_with(&complete).await, Ok(vec![]));
    fixture.assert_alive().await;
}

async fn unknown_error_code_is_a_transport_error(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    for (code, outcome) in [
        (1, "UnknownEndpoint"),
        (2, "Rejected"),
        (3, "Unsupported"),
        (4, "Transport"),
        (5, "NoReply"),
    ] {
        assert_eq!(fixture.reply_with(&error(code)).await, Err(outcome.into()));
    }
    for code in [0, 6, 23] {
        let outcome = fixture.reply_with(&error(code)).await;
        assert_eq!(outcome, Err("Transport".into()), "code {code}");
    }
    fixture.assert_alive().await;
}

async fn reset_reply_cancels_the_request(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    for bytes in [
        vec![],
        reply_frame(),
        [reply_frame(), b"half".to_vec()].concat(),
    ] {
        let (pending, mut reply) = fixture.start_request().await;
        reply.write_all(&bytes).await.unwrap();
        reply.reset(3_u32.into()).unwrap();
        assert_eq!(
            with_step_timeout(pending).await.unwrap(),
            Err("Canceled".into())
        );
    }
    fixture.assert_alive().await;
}

/// Bytes after DATA are payload, and bytes after ERROR are ignored.
async fn reply_stream_carries_exactly_one_frame(implementation: Implementation) {
    let fixture = ReplyFixture::new(implementation).await;
    let twice = [reply_frame(), error(2)].concat();
    assert_eq!(fixture.reply_with(&twice).await, Ok(error(2)));
    let after = [error(2), reply_frame(), b"late".to_vec()].concat();
    assert_eq!(fixture.reply_with(&after).await, Err("Rejected".into()));
    // A path in a reply is ignored.
    assert_eq!(fixture.reply_with(&data("/other")).await, Ok(vec![]));
    fixture.assert_alive().await;
}

async fn request_to_a_publisher_is_unsupported(implementation: Implementation) {
    let server =
        crate::common::hostile::implementation::serve(implementation, &Tuning::default()).await;
    let raw = crate::common::hostile::raw::Raw::dial(server.addr).await;
    let echo = [data("/echo"), b"ping".to_vec()].concat();
    assert!(raw.request(&echo).await.ends_with(b"ping"));
    let (request, mut reply) = raw.open_bi(&data("/md")).await;
    // Only an ERROR frame and the FIN.
    assert_eq!(
        with_step_timeout(reply.read_to_end(64)).await.unwrap(),
        error(3)
    );
    assert_stopped(&request, 9).await;
    assert!(raw.request(&echo).await.ends_with(b"ping"));
    raw.assert_open();
}
