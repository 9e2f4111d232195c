//! The stream below the client library, which itself buffers whatever a server sends.

use std::collections::HashSet;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use weida_net::Stream;

/// The most bytes that a server may send after a request, beside quotations of it.
const MAX_ANSWER_BYTES: usize = 2 << 20;
/// The most run-time parameters, and the size of each. The library keeps them all.
const MAX_PARAMETERS: usize = 256;
const MAX_PARAMETER_BYTES: usize = 16 << 10;

const NOTICE: u8 = b'N';
const PARAMETER_STATUS: u8 = b'S';
const READY_FOR_QUERY: u8 = b'Z';

/// A stream to a server that fails if the server sends too much.
pub(super) struct Transport {
    stream: Stream,
    limit: AnswerLimit,
}

/// Follows the messages of a server, and checks each length before the body is buffered.
#[derive(Debug, Default)]
struct AnswerLimit {
    /// The type and the length of the next message, as far as they have arrived.
    header: Vec<u8>,
    /// The missing bytes of the current message.
    remaining: usize,
    /// The announced bytes since the last request.
    answered: usize,
    /// The bytes written since the last read, and the most that there have been.
    request: usize,
    largest_request: usize,
    has_logged_in: bool,
    /// The hash of a parameter's name, while that is being read.
    name: Option<DefaultHasher>,
    parameters: HashSet<u64>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Excess {
    #[error("the server's answer has more than {0} bytes")]
    Answer(usize),
    #[error("the server reports more than {MAX_PARAMETERS} parameters")]
    Parameters,
}

impl AnswerLimit {
    fn on_write(&mut self, bytes: usize) {
        self.answered = 0;
        self.request += bytes;
        self.largest_request = self.largest_request.max(self.request);
    }

    fn on_read(&mut self, mut bytes: &[u8]) -> Result<(), Excess> {
        self.request = 0;
        while let Some((&first, rest)) = bytes.split_first() {
            if self.remaining > 0 {
                let (body, rest) = bytes.split_at(self.remaining.min(bytes.len()));
                self.remaining -= body.len();
                self.read_name(body)?;
                bytes = rest;
                continue;
            }
            self.header.push(first);
            bytes = rest;
            if let [kind, a, b, c, d] = *self.header {
                self.header.clear();
                self.start_message(kind, u32::from_be_bytes([a, b, c, d]) as usize)?;
            }
        }
        Ok(())
    }

    fn start_message(&mut self, kind: u8, length: usize) -> Result<(), Excess> {
        // An error may quote a value of the request, in its message and in its context.
        let max = MAX_ANSWER_BYTES + 2 * self.largest_request;
        let total = self.answered.saturating_add(length);
        if total > max {
            return Err(Excess::Answer(max));
        }
        if kind == PARAMETER_STATUS && length > MAX_PARAMETER_BYTES {
            return Err(Excess::Answer(MAX_PARAMETER_BYTES));
        }
        // A trigger may raise any number of notices. After the login, the library drops them.
        if kind != NOTICE || !self.has_logged_in {
            self.answered = total;
        }
        self.has_logged_in |= kind == READY_FOR_QUERY;
        self.name = (kind == PARAMETER_STATUS).then(DefaultHasher::new);
        // The length counts itself. The library rejects a smaller one.
        self.remaining = length.saturating_sub(4);
        Ok(())
    }

    fn read_name(&mut self, body: &[u8]) -> Result<(), Excess> {
        for byte in body {
            let Some(name) = &mut self.name else { break };
            name.write_u8(*byte);
            if *byte == 0 {
                self.parameters.insert(name.finish());
                self.name = None;
            }
        }
        if self.parameters.len() > MAX_PARAMETERS {
            return Err(Excess::Parameters);
        }
        Ok(())
    }
}

impl Transport {
    pub(super) fn new(stream: Stream) -> Self {
        Self {
            stream,
            limit: AnswerLimit::default(),
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let checked = self.limit.on_read(&buf.filled()[start..]);
        if checked.is_err() {
            buf.set_filled(start);
        }
        Poll::Ready(checked.map_err(io::Error::other))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.limit.on_write(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl TlsStream for Transport {
    fn channel_binding(&self) -> ChannelBinding {
        let hash = self.stream.server_end_point();
        hash.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// A TLS connector for a stream that already has TLS if it needs it. The library asks only a stream
/// from a connector for its channel binding.
pub(super) struct Established;

impl TlsConnect<Transport> for Established {
    type Stream = Transport;
    type Error = Infallible;
    type Future = Ready<Result<Transport, Infallible>>;

    fn connect(self, stream: Transport) -> Self::Future {
        ready(Ok(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).unwrap();
        [&[kind][..], &length.to_be_bytes(), body].concat()
    }

    /// Returns how many of 10,000 messages pass, if each arrives in two parts.
    fn passed(limit: &mut AnswerLimit, next: impl Fn(usize) -> Vec<u8>) -> usize {
        let passes = |number: &usize| {
            let bytes = next(*number);
            let (first, second) = bytes.split_at(number % bytes.len());
            limit.on_read(first).is_ok() && limit.on_read(second).is_ok()
        };
        (0..10_000).take_while(passes).count()
    }

    #[test]
    fn long_message_is_refused_at_its_header_unless_it_may_quote_the_request() {
        let header = [b'E', 0, 0x50, 0, 0];
        let refused = AnswerLimit::default().on_read(&header);
        assert_eq!(refused, Err(Excess::Answer(MAX_ANSWER_BYTES)));
        let mut limit = AnswerLimit::default();
        limit.on_write(2 << 20);
        assert_eq!(limit.on_read(&header), Ok(()));
    }

    #[test]
    fn only_messages_that_the_library_drops_may_be_endless() {
        for (has_logged_in, kind, expected) in [
            (false, NOTICE, 2048),
            (true, NOTICE, 10_000),
            (true, b'D', 2048),
        ] {
            let mut limit = AnswerLimit {
                has_logged_in,
                ..AnswerLimit::default()
            };
            assert_eq!(passed(&mut limit, |_| message(kind, &[1; 1020])), expected);
        }
        for (names, expected) in [(20, 10_000), (10_000, MAX_PARAMETERS)] {
            let parameter = |number: usize| {
                let body = format!("name{}\0{number}\0", number % names);
                message(PARAMETER_STATUS, body.as_bytes())
            };
            assert_eq!(passed(&mut AnswerLimit::default(), parameter), expected);
        }
    }
}
