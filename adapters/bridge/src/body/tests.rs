//! Lengths, pace and places of bodies.

use tokio_test::stream_mock::StreamMockBuilder;

use super::*;

fn streaming() -> Streaming {
    Streaming::new(0, 1, Arc::default())
}

/// Reads a body whose pieces of these sizes each come after a pause.
async fn read(length: Length, pause: Duration, sizes: &[usize]) -> Result<usize, DropCause> {
    let mut source = StreamMockBuilder::new();
    for size in sizes {
        source = source.wait(pause).next(Ok(Bytes::from(vec![7; *size])));
    }
    let body = streaming().place().unwrap().body(length, source.build());
    // The source would complain of pieces that nobody read.
    let mut pieces = std::mem::ManuallyDrop::new(body.take().unwrap());
    while pieces.next().await?.is_some() {}
    Ok(body.passed_bytes())
}

#[tokio::test(start_paused = true)]
async fn a_body_of_another_length_than_was_said_is_none() {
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
async fn a_slow_source_is_waited_for_and_one_that_drips_is_not() {
    let (any, pause) = (Length::AtMost(usize::MAX), PACE_TIME * 2 / 3);
    assert_eq!(read(any, pause, &[PACE_BYTES; 4]).await, Ok(4 * PACE_BYTES));
    let began = Instant::now();
    assert_eq!(read(any, pause, &[1; 4]).await, Err(DropCause::Expired));
    assert_eq!(began.elapsed(), PACE_TIME);
}

#[tokio::test]
async fn a_body_is_read_once_and_has_its_place_until_then() {
    let streaming = streaming();
    let place = streaming.place().unwrap();
    let body = place.body(Length::AtMost(1), StreamMockBuilder::new().build());
    let pieces = body.take().unwrap();
    assert!(body.is_taken() && body.take().is_none());
    drop(body);
    assert!(streaming.place().is_none());
    drop(pieces);
    assert!(streaming.place().is_some());
}
