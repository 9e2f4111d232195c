//! Tests of the length checks, the progress timeout and the permits of streamed bodies.

use tokio_test::stream_mock::StreamMockBuilder;

use super::*;

fn streaming() -> Streaming {
    Streaming::new(0, 1, Arc::default())
}

/// Reads a body with chunks of the given sizes, each of which arrives after `pause`.
async fn read(length: Length, pause: Duration, sizes: &[usize]) -> Result<usize, DropCause> {
    let mut source = StreamMockBuilder::new();
    for size in sizes {
        source = source.wait(pause).next(Ok(Bytes::from(vec![7; *size])));
    }
    let body = streaming()
        .try_acquire()
        .unwrap()
        .body(length, source.build());
    // The mock panics if it is dropped with unread chunks.
    let mut chunks = std::mem::ManuallyDrop::new(body.take().unwrap());
    while chunks.next().await?.is_some() {}
    Ok(body.bytes_read())
}

#[tokio::test(start_paused = true)]
async fn body_must_match_its_declared_length() {
    for (length, expected) in [
        (Length::Exactly(5), Ok(5)),
        (Length::Exactly(4), Err(DropCause::BadPayload)),
        (Length::Exactly(6), Err(DropCause::BadPayload)),
        (Length::AtMost(5), Ok(5)),
        (Length::AtMost(4), Err(DropCause::TooLarge)),
    ] {
        assert_eq!(read(length, Duration::ZERO, &[2, 3]).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_source_succeeds_but_trickling_source_expires() {
    let (any, pause) = (Length::AtMost(usize::MAX), PROGRESS_TIMEOUT * 2 / 3);
    assert_eq!(
        read(any, pause, &[PROGRESS_BYTES; 4]).await,
        Ok(4 * PROGRESS_BYTES)
    );
    let start = Instant::now();
    assert_eq!(read(any, pause, &[1; 4]).await, Err(DropCause::Expired));
    assert_eq!(start.elapsed(), PROGRESS_TIMEOUT);
}

#[tokio::test]
async fn body_is_read_once_and_holds_its_permit_until_dropped() {
    let streaming = streaming();
    let permit = streaming.try_acquire().unwrap();
    let body = permit.body(Length::AtMost(1), StreamMockBuilder::new().build());
    let chunks = body.take().unwrap();
    assert!(body.is_taken() && body.take().is_none());
    drop(body);
    assert!(streaming.try_acquire().is_none());
    drop(chunks);
    assert!(streaming.try_acquire().is_some());
}
