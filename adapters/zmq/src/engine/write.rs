//! The write half of a connection, which coalesces queued messages into few system calls.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BytesMut;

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
    /// The buffer is flushed when it holds this many bytes.
    flush_bytes: usize,
    /// Number of messages that have been dequeued but not completely written.
    in_flight: &'a AtomicU64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        stream: &'a Stream,
        encryptor: Option<CurveEncryptor>,
        flush_bytes: usize,
        in_flight: &'a AtomicU64,
    ) -> Self {
        Self {
            stream,
            encryptor,
            buffer: BytesMut::new(),
            flush_bytes,
            in_flight,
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
                Control::Message(frames) => self.write_message(&frames).await?,
                Control::Remainder(bytes) => self.buffer.extend_from_slice(&bytes),
            }
        }
        for frames in batch.drain(..) {
            self.write_message(&frames).await?;
        }
        self.flush(&[]).await?;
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
        self.flush(&[]).await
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

    async fn write_message(&mut self, frames: &Frames) -> io::Result<()> {
        if self.encryptor.is_none()
            && frames
                .as_slice()
                .iter()
                .any(|frame| frame.len() >= ZERO_COPY_BYTES)
        {
            let last = frames.len() - 1;
            for (index, body) in frames.as_slice().iter().enumerate() {
                let flags = if index == last {
                    FrameFlags::LAST
                } else {
                    FrameFlags::MORE
                };
                if body.len() >= ZERO_COPY_BYTES {
                    encode_header(flags, body.len(), &mut self.buffer);
                    self.flush(body).await?;
                } else {
                    encode_frame(None, flags, body, &mut self.buffer).map_err(io::Error::other)?;
                }
            }
        } else {
            encode_message(self.encryptor.as_mut(), frames, &mut self.buffer)
                .map_err(io::Error::other)?;
        }
        if self.buffer.len() >= self.flush_bytes {
            self.flush(&[]).await?;
        }
        Ok(())
    }

    async fn flush(&mut self, body: &[u8]) -> io::Result<()> {
        let result = self.stream.write_all(&self.buffer, body).await;
        self.buffer.clear();
        result
    }
}
