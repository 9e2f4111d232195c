use proptest::prelude::*;
use tokio::io::AsyncReadExt;
use weida_engine::message::header_value;

use super::frames::{BODY_FRAME, FRAME_HEADER_SIZE};
use super::*;
use crate::amqp091::client::Pace;
use crate::amqp091::client::read_window::WindowLimits;

fn heartbeat() -> HeartbeatMonitor {
    HeartbeatMonitor::new(std::time::Duration::from_secs(10))
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![kind, 0, 1];
    frame.extend(u32::try_from(payload.len()).unwrap().to_be_bytes());
    frame.extend(payload);
    frame.push(0xce);
    frame
}

fn short(bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![u8::try_from(bytes.len()).unwrap()];
    out.extend(bytes);
    out
}

fn deliver(key: &[u8]) -> Vec<u8> {
    let mut payload = vec![0, 60, 0, 60];
    payload.extend(short(b"tag"));
    payload.extend([0; 9]);
    payload.extend(short(b"exchange"));
    payload.extend(short(key));
    frame(1, &payload)
}

/// Builds a content header with a content type, a nested table and a message ID.
fn header(name: &[u8], id: &[u8]) -> Vec<u8> {
    let mut inner = short(name);
    inner.extend(*b"t\x01");
    let mut table = short(name);
    table.extend(*b"S\0\0\0\x02\xff\xfe");
    table.extend(short(b"n"));
    table.push(b'F');
    table.extend(u32::try_from(inner.len()).unwrap().to_be_bytes());
    table.extend(inner);
    let mut payload = vec![0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5];
    payload.extend((1u16 << 15 | 1 << 13 | 1 << 7).to_be_bytes());
    payload.extend(short(b"text/plain"));
    payload.extend(u32::try_from(table.len()).unwrap().to_be_bytes());
    payload.extend(table);
    payload.extend(short(id));
    frame(2, &payload)
}

async fn sanitize(input: &[u8], max_frame: u32) -> Vec<u8> {
    let mut out = Vec::new();
    let mut stream = SanitizedStream::new(input, max_frame, ReturnTracker::default(), heartbeat());
    stream.read_to_end(&mut out).await.unwrap();
    out
}

/// A routing key, header name or ID that is not UTF-8 must not close the connection.
#[tokio::test]
async fn invalid_utf8_is_replaced_in_place() {
    let invalid = deliver(b"a.\xff\xfe.b");
    let repaired = deliver(b"a.\x1a\x1a.b");
    assert_eq!(sanitize(&invalid, 4096).await, repaired);
    let invalid = header(b"\xc3", b"\xe2\x82");
    let repaired = header(b"\x1a", b"base64url:4oI");
    assert_eq!(
        sanitize(&invalid, 4096).await,
        repaired,
        "header values are unchanged"
    );
    // An oversized frame is left for `lapin` to reject.
    let huge = deliver(&[0xff; 250]);
    assert_eq!(sanitize(&huge, 100).await, huge);
}

#[tokio::test]
async fn binary_property_of_any_length_is_encoded() {
    use lapin::protocol::basic::parse_properties;

    use crate::amqp091::client::convert::from_properties;

    let mut without_table = vec![0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    without_table.extend((1u16 << 15 | 1 << 7).to_be_bytes());
    without_table.extend(short(&[0xfe; 255]));
    for size in [1, 183, 184, 255] {
        let id = vec![0xff; size];
        let payload = [&*without_table, &*short(&id)].concat();
        for (wire, content_type, headers) in [
            (header(b"h", &id), "text/plain".to_owned(), 2),
            (frame(2, &payload), header_value::encode(&[0xfe; 255]), 0),
        ] {
            let wire = sanitize(&wire, 4096).await;
            let payload = &wire[FRAME_HEADER_SIZE..wire.len() - 1];
            assert_eq!(frame(2, payload), wire);
            let (rest, parsed) = parse_properties(&payload[12..]).unwrap();
            assert!(rest.is_empty());
            let properties = from_properties(&parsed);
            assert_eq!(properties.id(), header_value::encode(&id));
            assert_eq!(properties.content_type, Some(content_type.into()));
            assert_eq!(properties.headers.len(), headers);
        }
    }
}

#[tokio::test]
async fn returned_message_is_recorded_before_its_confirm() {
    let mut payload = vec![0, 60, 0, 50, 1, 56];
    for text in [&b"NO_ROUTE"[..], b"exchange", b"us.new"] {
        payload.extend(short(text));
    }
    let wire = [
        frame(1, &payload),
        header(b"h", b"id-1"),
        header(b"h", b"id-2"),
    ]
    .concat();
    let returns = ReturnTracker::default();
    let mut stream = SanitizedStream::new(&*wire, 4096, returns.clone(), heartbeat());
    stream.read_u8().await.unwrap();
    assert!(returns.take(1, "us.new", "id-1"));
    assert!(
        !returns.take(1, "us.new", "id-2"),
        "the second header belongs to a delivery, not to a return"
    );
}

#[tokio::test]
async fn body_that_does_not_fit_is_skipped() {
    let sized = |bytes: usize| {
        let mut header = header(b"h", b"id");
        header[FRAME_HEADER_SIZE + 11] = u8::try_from(bytes).unwrap();
        [deliver(b"key"), header].concat()
    };
    let mut other_channel = frame(BODY_FRAME, b"other");
    other_channel[2] = 2;
    let like_amqp10 = frame(BODY_FRAME, b"AMQP\0\x01\0\0");
    let small = [sized(2), frame(BODY_FRAME, b"ok")].concat();
    let wire = [
        &*sized(16),
        &like_amqp10,
        &other_channel,
        &like_amqp10,
        &small,
    ]
    .concat();
    let expected = [sized(0), other_channel, small].concat();
    for chunk in 1..=wire.len() {
        let reader = ChunkedReader { rest: &wire, chunk };
        let mut stream = SanitizedStream::new(reader, 4096, ReturnTracker::default(), heartbeat());
        let limits = WindowLimits {
            total: 10,
            body: 10,
        };
        let _window = stream.windows().open(1, limits);
        let mut out = Vec::new();
        stream.read_to_end(&mut out).await.unwrap();
        assert_eq!(out, expected, "{chunk}");
    }
}

#[tokio::test]
async fn only_a_slow_connection_ignores_the_proposed_heartbeat() {
    let tune = |seconds: u8| {
        let mut tune = frame(1, &[0, 10, 0, 30, 7, 255, 0, 2, 0, 0, 0, seconds]);
        tune[2] = 0;
        tune
    };
    let wire = tune(60);
    for (pace, seconds) in [(Pace::Normal, 60), (Pace::Slow, 0)] {
        let mut heartbeat = heartbeat();
        heartbeat.pace = pace;
        let mut stream = SanitizedStream::new(&*wire, 4096, ReturnTracker::default(), heartbeat);
        let mut out = Vec::new();
        stream.read_to_end(&mut out).await.unwrap();
        assert_eq!(out, tune(seconds));
    }
}

/// `lapin` must need each repair of a table, and accept its result.
#[tokio::test]
async fn table_with_an_unknown_type_or_deep_nesting_becomes_parsable() {
    use lapin::protocol::basic::parse_properties;

    let sized = |bytes: &[u8]| [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat();
    let nest = |inner: Vec<u8>, _| [&b"\x01nF"[..], &sized(&inner)].concat();
    for table in [b"\x01n?".to_vec(), (0..200).fold(Vec::new(), nest)] {
        let properties = [&[0x20, 0][..], &sized(&table)].concat();
        assert!(parse_properties(&*properties).is_err());
        let wire = frame(2, &[&[0, 60][..], &[0; 10], &properties].concat());
        let repaired = sanitize(&wire, 4096).await;
        assert_eq!(repaired.len(), wire.len());
        parse_properties(&repaired[FRAME_HEADER_SIZE + 12..wire.len() - 1]).unwrap();
    }
}

#[tokio::test]
async fn truncated_frame_passes_through() {
    let complete = deliver(b"\xff");
    let cut = &complete[..complete.len() - 3];
    assert_eq!(sanitize(cut, 4096).await, cut);
}

proptest! {
    /// For any split of reads and any input, the length is preserved and valid frames are
    /// unchanged.
    #[test]
    fn no_bytes_are_lost_or_added(
        parts in proptest::collection::vec(
            prop_oneof![
                "\\PC{0,40}".prop_map(|key| deliver(key.as_bytes())),
                "\\PC{0,40}".prop_map(|name| header(name.as_bytes(), b"id")),
                proptest::collection::vec(any::<u8>(), 0..300).prop_map(|body| frame(3, &body)),
            ],
            0..20,
        ),
        noise in proptest::collection::vec(any::<u8>(), 0..50),
        chunk in 1usize..70,
    ) {
        let clean: Vec<u8> = parts.concat();
        let mut noisy = clean.clone();
        noisy.extend(&noise);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (out, length) = runtime.block_on(async {
            let mut output = Vec::new();
            let trickle = ChunkedReader { rest: &clean, chunk };
            let returns = ReturnTracker::default();
            let mut stream = SanitizedStream::new(trickle, 4096, returns, heartbeat());
            stream.read_to_end(&mut output).await.unwrap();
            (output, sanitize(&noisy, 4096).await.len())
        });
        prop_assert_eq!(out, clean);
        prop_assert_eq!(length, noisy.len());
    }
}

struct ChunkedReader<'a> {
    rest: &'a [u8],
    chunk: usize,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let size = self.rest.len().min(self.chunk).min(out.remaining());
        let (now, later) = self.rest.split_at(size);
        out.put_slice(now);
        self.rest = later;
        Poll::Ready(Ok(()))
    }
}
