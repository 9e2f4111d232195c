//! The frames in front of a request's body, which its reply repeats.
//!
//! A request route does not treat them as payload. Unless they are the single empty frame of a REQ
//! socket, they travel in a header, so that a ZeroMQ service still receives every frame.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use weida_engine::Headers;

/// Holds each frame in hexadecimal, followed by a comma.
const HEADER: &str = "zmq.envelope";
/// Maximum number of frames before the empty delimiter frame.
const MAX_FRAMES: usize = 16;
/// Maximum size of such a frame, which is that of a routing ID.
const MAX_FRAME_BYTES: usize = 255;

/// Splits a request into its envelope, including the delimiter, and its body. A DEALER does not
/// have to send an envelope.
pub(crate) fn split(frames: &[Bytes]) -> (&[Bytes], &[Bytes]) {
    let candidates = frames.iter().take(MAX_FRAMES + 1);
    let delimiter = candidates
        .take_while(|frame| frame.len() <= MAX_FRAME_BYTES)
        .position(Bytes::is_empty);
    let end = delimiter.map(|index| index + 1);
    frames.split_at(end.filter(|end| *end < frames.len()).unwrap_or(0))
}

/// Returns whether `envelope` is that of a REQ socket.
pub(crate) fn is_plain(envelope: &[Bytes]) -> bool {
    envelope.len() == 1
}

/// Records an envelope in `headers`.
pub(crate) fn write(envelope: &[Bytes], headers: &mut Headers) {
    let frames = envelope.iter().map(|frame| HEXLOWER.encode(frame) + ",");
    // The headers of a message from ZeroMQ are far below their limit.
    let _: Result<(), _> = headers.push(HEADER, frames.collect::<String>());
}

/// Returns the envelope that is recorded in `headers`.
pub(crate) fn read(headers: &Headers) -> Option<Vec<Bytes>> {
    let frames = headers.get(HEADER)?.split_terminator(',');
    let decode = |frame: &str| HEXLOWER.decode(frame.as_bytes()).ok().map(Bytes::from);
    frames.take(MAX_FRAMES + 1).map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelope_ends_at_the_first_empty_frame_that_has_a_body() {
        for (message, expected) in [
            (&["", "a"][..], 1),
            (&["id", "", "", "a"], 2),
            (&["a", "b"], 0),
            (&["a", ""], 0),
            (&[""], 0),
        ] {
            let frames: Vec<Bytes> = message.iter().copied().map(Bytes::from).collect();
            let (envelope, _) = split(&frames);
            assert_eq!(envelope.len(), expected, "{message:?}");
            let mut headers = Headers::new();
            write(envelope, &mut headers);
            assert_eq!(read(&headers).unwrap(), envelope);
        }
    }
}
