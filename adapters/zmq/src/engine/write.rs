//! The write half of a connection, which coalesces queued messages into few system calls.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};

use super::stream::Stream;
use crate::core::pipe::Control;
use crate::zmtp::curve::CurveEncryptor;
use crate::zmtp::frame::{FrameFlags, encode_header};
use crate::zmtp::traffic::{encode_frame, encode_message};
use crate::zmtp::{Command, Frames};

/// Frames of at least this size are written without being copied into the buffer.
const ZERO_COPY_BYTES: usize = 16 * 1024;

/// Encodes messages into a reusable buffer and writes them to the stream.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    stream: &'a Stream,
    encryptor: Option<CurveEncryptor>,
    buffer: BytesMut,
    /// The frame bodies that are not copied, each with the offset in `buffer` at which it belongs.
    large_bodies: Vec<(usize, Bytes)>,
    /// The buffer is flushed when it holds this many bytes.
    flush_bytes: usize,
    /// Number of messages that have been dequeued but not completely written.
    in_flight: &'a AtomicU64,
    /// Set when the peer makes room for a write that had to wait.
    is_uploading: &'a AtomicBool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        stream: &'a Stream,
        encryptor: Option<CurveEncryptor>,
        flush_bytes: usize,
        in_flight: &'a AtomicU64,
        is_uploading: &'a AtomicBool,
    ) -> Self {
        Self {
            stream,
            encryptor,
            buffer: BytesMut::new(),
            large_bodies: Vec::new(),
            flush_bytes,
            in_flight,
            is_uploading,
        }
    }

    /// Writes the control items and then the messages, in order.
    pub(crate) async fn write(
        &mut self,
        control: &mut Vec<Control>,
        batch: &mut VecDeque<Frames>,
    ) -> io::Result<()> {
        let has_remainder = matches!(control.first(), Some(Control::Remainder(_)));
        let in_flight = batch.len() as u64 + u64::from(has_remainder);
        self.in_flight.store(in_flight, Ordering::Relaxed);
        for item in control.drain(..) {
            match item {
                Control::Command(command) => self.encode_command(&command)?,
                Control::Message(frames) => self.encode_message(&frames)?,
                Control::Remainder(bytes) => self.buffer.extend_from_slice(&bytes),
            }
            if self.buffer.len() >= self.flush_bytes {
                self.flush().await?;
            }
        }
        for frames in &*batch {
            self.encode_message(frames)?;
            if self.buffer.len() >= self.flush_bytes {
                self.flush().await?;
            }
        }
        batch.clear();
        self.flush().await?;
        self.in_flight.store(0, Ordering::Relaxed);
        if self.buffer.capacity() > 4 * self.flush_bytes {
            self.buffer = BytesMut::new();
        }
        Ok(())
    }

    /// Frees the buffer while the connection is idle.
    pub(crate) fn release_buffer(&mut self) {
        self.buffer = BytesMut::new();
    }

    /// Writes one command and flushes it.
    pub(crate) async fn write_command(&mut self, command: &Command) -> io::Result<()> {
        self.encode_command(command)?;
        self.flush().await
    }

    fn encode_command(&mut self, command: &Command) -> io::Result<()> {
        let body = command.encode_body();
        encode_frame(
            self.encryptor.as_mut(),
            FrameFlags::COMMAND,
            &body,
            &mut self.buffer,
        )
        .map_err(io::Error::other)
    }

    fn encode_message(&mut self, frames: &Frames) -> io::Result<()> {
        if self.encryptor.is_some() {
            let encoded = encode_message(self.encryptor.as_mut(), frames, &mut self.buffer);
            return encoded.map_err(io::Error::other);
        }
        for (index, body) in frames.as_slice().iter().enumerate() {
            let flags = if index + 1 == frames.len() {
                FrameFlags::LAST
            } else {
                FrameFlags::MORE
            };
            encode_header(flags, body.len(), &mut self.buffer);
            if body.len() >= ZERO_COPY_BYTES {
                self.large_bodies.push((self.buffer.len(), body.clone()));
            } else {
                self.buffer.extend_from_slice(body);
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let is_uploading = self.is_uploading;
        let on_progress = || is_uploading.store(true, Ordering::Relaxed);
        let result = if self.large_bodies.is_empty() {
            let slices = &mut [IoSlice::new(&self.buffer)];
            self.stream.write_all(slices, on_progress).await
        } else {
            let mut slices = Vec::new();
            let mut start = 0;
            for (offset, body) in &self.large_bodies {
                slices.extend([&self.buffer[start..*offset], &body[..]].map(IoSlice::new));
                start = *offset;
            }
            slices.push(IoSlice::new(&self.buffer[start..]));
            self.stream.write_all(&mut slices, on_progress).await
        };
        self.buffer.clear();
        self.large_bodies.clear();
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::engine::stream::Transport;

    #[tokio::test]
    async fn copied_and_large_frames_keep_their_order_across_partial_writes() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let frame = |(fill, size)| Bytes::from(vec![fill; size]);
        let message = |sizes: &[usize]| {
            Frames::many(
                (1..=u8::MAX)
                    .cycle()
                    .zip(sizes.to_vec())
                    .map(frame)
                    .collect(),
            )
        };
        let mut batch = VecDeque::from([
            message(&[ZERO_COPY_BYTES]),
            message(&[3, 1 << 20, 0, ZERO_COPY_BYTES, ZERO_COPY_BYTES - 1]),
            // More slices than one system call takes.
            message(&[ZERO_COPY_BYTES; 600]),
            message(&[5]),
            message(&[ZERO_COPY_BYTES]),
        ]);
        let mut expected = BytesMut::new();
        let mut received = Vec::new();
        for frames in &batch {
            encode_message(None, frames, &mut expected).unwrap();
        }
        let write = async move {
            let stream = Stream::from(Transport::Unix(ours));
            let in_flight = AtomicU64::new(0);
            let is_uploading = AtomicBool::new(false);
            let mut writer = Writer::new(&stream, None, 1024, &in_flight, &is_uploading);
            writer.write(&mut Vec::new(), &mut batch).await.unwrap();
            assert!(batch.is_empty());
            assert!(is_uploading.load(Ordering::Relaxed));
        };
        let ((), read) = tokio::join!(write, theirs.read_to_end(&mut received));
        assert_eq!(read.unwrap(), expected.len());
        assert!(received == expected);
    }
}
