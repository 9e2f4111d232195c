//! Packs frames into blocks. The compressed blocks of a stream form one DEFLATE stream (RFC 1951),
//! so that a message costs little more than its difference from earlier ones.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use tokio::time::Instant;
use zlib_rs::{Deflate, DeflateFlush, Inflate, InflateFlush};

use super::compressors::{Compressors, Slot};
use super::fields::{Fields, MAX_NUMBER_BYTES, Malformed, PutFields};

/// The largest block, before and after inflation.
pub(super) const MAX_BLOCK_BYTES: usize = 80 << 10;

/// The largest block of a peer that has no permission yet. It must not be compressed.
const MAX_RESTRICTED_BYTES: usize = 2 << 10;

/// Every flush ends with these bytes, so they are not sent (as in RFC 7692 §7.2.1).
const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];

const LEVEL: i32 = 6;
const WINDOW_BITS: u8 = 15;

/// If this many bytes shrink by less than 5 %, the next [`SKIP_BYTES`] are not compressed.
const SAMPLE_BYTES: usize = 32 << 10;
const SKIP_BYTES: usize = 256 << 10;

/// A stream without one of these compresses only blocks of at least [`MIN_ALONE_BYTES`], each by
/// itself.
static COMPRESSORS: Compressors<Box<Deflate>> = Compressors::new(64);
const MIN_ALONE_BYTES: usize = 512;

/// The encoder for one direction of a stream.
#[derive(Default)]
pub(super) struct BlockEncoder {
    compressor: Arc<Slot<Box<Deflate>>>,
    sampled: usize,
    sampled_output: usize,
    to_skip: usize,
}

impl BlockEncoder {
    /// Appends a block with `frames` to `out`.
    pub(super) fn encode(&mut self, frames: &[u8], may_compress: bool, out: &mut BytesMut) {
        if may_compress && let Some(compressed) = self.compress(frames) {
            out.put_number((compressed.len() as u64) << 1 | 1);
            out.extend_from_slice(&compressed);
        } else {
            out.put_number((frames.len() as u64) << 1);
            out.extend_from_slice(frames);
        }
    }

    fn compress(&mut self, frames: &[u8]) -> Option<Vec<u8>> {
        if self.to_skip > 0 {
            self.to_skip = self.to_skip.saturating_sub(frames.len());
            return None;
        }
        // A new compressor can continue the stream, because it refers to nothing before it.
        let new = || Box::new(Deflate::new(LEVEL, false, WINDOW_BITS));
        let now = Instant::now();
        if self.compressor.lock().is_none() {
            COMPRESSORS.fill(&self.compressor, now, new);
        }
        let compressed = match &mut *self.compressor.lock() {
            Some((compressor, used_at)) => {
                *used_at = now;
                deflate(compressor, frames)
            }
            None if frames.len() >= MIN_ALONE_BYTES => deflate(&mut new(), frames),
            None => None,
        };
        match &compressed {
            Some(compressed) => self.sample(frames.len(), compressed.len()),
            // The peer does not inflate these frames, so no later block may refer to them.
            None if self.compressor.lock().is_some() => self.compressor = Arc::default(),
            None => {}
        }
        compressed
    }

    const fn sample(&mut self, input: usize, output: usize) {
        self.sampled += input;
        self.sampled_output += output;
        if self.sampled < SAMPLE_BYTES {
            return;
        }
        if self.sampled_output > self.sampled - self.sampled / 20 {
            self.to_skip = SKIP_BYTES;
        }
        self.sampled = 0;
        self.sampled_output = 0;
    }
}

fn deflate(compressor: &mut Deflate, frames: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; zlib_rs::compress_bound(frames.len()) + 16];
    let before = compressor.total_out();
    compressor
        .compress(frames, &mut out, DeflateFlush::SyncFlush)
        .ok()?;
    let written = (compressor.total_out() - before) as usize;
    if written == out.len() {
        return None;
    }
    let length = out[..written].strip_suffix(&FLUSH_MARKER)?.len();
    out.truncate(length);
    Some(out)
}

/// The decoder for one direction of a stream.
#[derive(Default)]
pub(super) struct BlockDecoder {
    inflater: Option<Inflate>,
    pub(super) is_restricted: bool,
}

impl BlockDecoder {
    /// Returns whether the peer has compressed a block.
    pub(super) const fn has_inflated(&self) -> bool {
        self.inflater.is_some()
    }

    /// Removes the first block from `input` if it is complete, and returns its frames.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Bytes>, Malformed> {
        let mut fields = Fields(input);
        let head = match fields.number() {
            Ok(head) => head,
            Err(Malformed) if input.len() < MAX_NUMBER_BYTES => return Ok(None),
            Err(error) => return Err(error),
        };
        let is_compressed = head & 1 == 1;
        let length = usize::try_from(head >> 1).or(Err(Malformed))?;
        let needs_permission = is_compressed || length > MAX_RESTRICTED_BYTES;
        if !(1..=MAX_BLOCK_BYTES).contains(&length) || self.is_restricted && needs_permission {
            return Err(Malformed);
        }
        if fields.0.len() < length {
            return Ok(None);
        }
        let head_bytes = input.len() - fields.0.len();
        input.advance(head_bytes);
        let block = input.split_to(length).freeze();
        if is_compressed {
            self.inflate(&block).map(Some)
        } else {
            Ok(Some(block))
        }
    }

    fn inflate(&mut self, block: &[u8]) -> Result<Bytes, Malformed> {
        let inflater = self
            .inflater
            .get_or_insert_with(|| Inflate::new(false, WINDOW_BITS));
        let input = [block, &FLUSH_MARKER].concat();
        let read_before = inflater.total_in();
        let written_before = inflater.total_out();
        let mut out = Vec::new();
        let mut read = 0;
        let mut written = 0;
        while written == out.len() {
            if written > MAX_BLOCK_BYTES {
                return Err(Malformed);
            }
            // One more byte than the limit reveals a block that exceeds it.
            let size = (2 * written + 8 * input.len()).min(MAX_BLOCK_BYTES + 1);
            out.resize(size, 0);
            inflater
                .decompress(&input[read..], &mut out[written..], InflateFlush::SyncFlush)
                .or(Err(Malformed))?;
            read = (inflater.total_in() - read_before) as usize;
            written = (inflater.total_out() - written_before) as usize;
        }
        if read < input.len() || written == 0 {
            return Err(Malformed);
        }
        out.truncate(written);
        Ok(out.into())
    }
}
