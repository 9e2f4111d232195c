//! Reads the records of one batch, and decompresses it only as far as they are needed.
//!
//! The library decompresses a batch as a whole, so 1 MiB from a broker could take 128 MiB.

use std::fmt;
use std::io::{self, Cursor, Read};

use bytes::buf::Reader;
use bytes::{Buf, Bytes};
use krafka::__private::protocol::{Compression, Record, RecordBatchHeader};
use krafka::__private::util::crc32c;
use krafka::__private::util::varint::{decode_signed_varint, decode_signed_varlong};
use krafka::KrafkaError;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

/// How much is decompressed at once. Most batches end within it.
const CHUNK_BYTES: usize = 1 << 20;
/// The usual memory of a decoder: the window of zstd at its default level.
const DECODER_BYTES: usize = 2 << 20;
/// The most that a batch may have after decompression. It limits the time that skipping takes.
const MAX_BATCH_BYTES: u64 = 1 << 30;
/// The most that one block of Snappy may have after decompression.
const MAX_SNAPPY_BLOCK_BYTES: usize = 128 << 20;
/// The most bytes of a record's length, attributes, timestamp and offset.
const MAX_PREFIX_BYTES: usize = 21;
/// The position of a batch's attributes, from which its checksum is computed.
const CHECKSUM_START: usize = 21;
/// The start of the framing of snappy-java. Two version numbers follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;

type Decoder = Box<dyn Read + Send + Sync>;

/// The unread records of a batch.
pub(super) struct BatchReader {
    pub(super) header: RecordBatchHeader,
    remaining: i32,
    /// Decompressed bytes that start with the next record.
    chunk: Bytes,
    /// The size of the allocation behind `chunk`.
    chunk_bytes: usize,
    /// `None` once all bytes have been in `chunk`.
    decoder: Option<Decoder>,
}

impl BatchReader {
    /// Checks the complete batch `encoded`, which starts with `header`.
    pub(super) fn new(header: RecordBatchHeader, encoded: &Bytes) -> krafka::Result<Self> {
        if crc32c(&encoded[CHECKSUM_START..]) != header.crc {
            return Err(damaged("its checksum is wrong"));
        }
        let mut records = encoded.slice(RecordBatchHeader::SIZE..);
        let decoder = match header.attributes.compression {
            Compression::None => None,
            compression => Some(decoder(compression, std::mem::take(&mut records))?),
        };
        Ok(Self {
            header,
            remaining: header.records_count,
            chunk_bytes: records.len(),
            chunk: records,
            decoder,
        })
    }

    /// Returns about how much memory the reader holds.
    pub(super) fn bytes(&self) -> usize {
        self.chunk_bytes + self.decoder.as_ref().map_or(0, |_| DECODER_BYTES)
    }

    /// Discards the records before this offset, which is relative to the batch.
    pub(super) fn seek(&mut self, offset_delta: i64) -> krafka::Result<()> {
        while self.remaining > 0 {
            let (_, fields) = self.peek()?;
            if i64::from(empty_record(fields)?.offset_delta) >= offset_delta {
                break;
            }
            self.next(0)?;
        }
        Ok(())
    }

    /// Returns the length of the next record, and what `chunk` has after that length.
    fn peek(&mut self) -> krafka::Result<(usize, &[u8])> {
        self.fill(MAX_PREFIX_BYTES)?;
        let mut fields = &self.chunk[..];
        let length = usize::try_from(decode_signed_varint(&mut fields)?)
            .map_err(|_| damaged("a record has a negative length"))?;
        Ok((length, fields))
    }

    /// Returns the next record. If decompressing it would take more than `max_bytes`, it has only
    /// its offset and timestamp, and comes with its size.
    pub(super) fn next(
        &mut self,
        max_bytes: usize,
    ) -> krafka::Result<Option<(Record, Option<usize>)>> {
        if self.remaining <= 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        let (length, fields) = self.peek()?;
        let buffered = fields.len();
        let length_bytes = self.chunk.len() - buffered;
        let size = length_bytes + length;
        if length <= max_bytes || size <= self.chunk.len() {
            self.fill(size)?;
            return Ok(Some((Record::decode(&mut self.chunk)?, None)));
        }
        let record = empty_record(&self.chunk[length_bytes..])?;
        self.skip(size)?;
        Ok(Some((record, Some(length))))
    }

    /// Extends `chunk` to at least `bytes`, or to the end of the batch.
    fn fill(&mut self, bytes: usize) -> krafka::Result<()> {
        let Some(decoder) = &mut self.decoder else {
            return Ok(());
        };
        if self.chunk.len() >= bytes {
            return Ok(());
        }
        let wanted = bytes.max(CHUNK_BYTES);
        let mut chunk = Vec::with_capacity(bytes);
        chunk.extend_from_slice(&self.chunk);
        let missing = (wanted - chunk.len()) as u64;
        decoder
            .take(missing)
            .read_to_end(&mut chunk)
            .map_err(damaged)?;
        if chunk.len() < wanted {
            self.decoder = None;
        }
        self.chunk_bytes = chunk.len();
        self.chunk = chunk.into();
        Ok(())
    }

    /// Discards `bytes`, which are more than `chunk` has.
    fn skip(&mut self, bytes: usize) -> krafka::Result<()> {
        let missing = (bytes - std::mem::take(&mut self.chunk).len()) as u64;
        let skipped = match &mut self.decoder {
            Some(decoder) => io::copy(&mut decoder.take(missing), &mut io::sink()),
            None => Ok(0),
        };
        if skipped.map_err(damaged)? < missing {
            return Err(damaged("a record is incomplete"));
        }
        Ok(())
    }
}

impl fmt::Debug for BatchReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchReader")
            .field("header", &self.header)
            .field("remaining", &self.remaining)
            .finish_non_exhaustive()
    }
}

/// Returns a record with only the timestamp and the offset from the start of `fields`.
fn empty_record(mut fields: &[u8]) -> krafka::Result<Record> {
    let _attributes: u8 = fields.try_get_u8().map_err(damaged)?;
    Ok(Record::new(None, Some(Bytes::new()))
        .with_timestamp_delta(decode_signed_varlong(&mut fields)?)
        .with_offset_delta(decode_signed_varint(&mut fields)?))
}

fn damaged(detail: impl fmt::Display) -> KrafkaError {
    KrafkaError::compression(format!("cannot read a batch: {detail}"))
}

fn decoder(compression: Compression, data: Bytes) -> krafka::Result<Decoder> {
    let decoder: Decoder = match compression {
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(data.reader())),
        Compression::Lz4 => Box::new(lz4_flex::frame::FrameDecoder::new(data.reader())),
        Compression::Snappy => Box::new(SnappyBlocks::new(data)),
        Compression::Zstd => {
            let first = StreamingDecoder::new(data.reader()).map_err(damaged)?;
            Box::new(ZstdFrames(first))
        }
        other => return Err(damaged(format_args!("{other:?} is not supported"))),
    };
    Ok(Box::new(decoder.take(MAX_BATCH_BYTES)))
}

/// A decoder for consecutive frames of zstd.
struct ZstdFrames(StreamingDecoder<Reader<Bytes>, FrameDecoder>);

impl Read for ZstdFrames {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let size = self.0.read(out)?;
            let rest = self.0.get_ref().get_ref();
            if size > 0 || out.is_empty() || rest.is_empty() {
                return Ok(size);
            }
            self.0 = StreamingDecoder::new(rest.clone().reader()).map_err(io::Error::other)?;
        }
    }
}

/// A decoder for Snappy: one block, or several in the framing of snappy-java.
struct SnappyBlocks {
    encoded: Bytes,
    is_framed: bool,
    block: Cursor<Vec<u8>>,
}

impl SnappyBlocks {
    fn new(mut encoded: Bytes) -> Self {
        let is_framed = encoded.len() > XERIAL_HEADER_BYTES && encoded.starts_with(XERIAL_MAGIC);
        if is_framed {
            encoded.advance(XERIAL_HEADER_BYTES);
        }
        Self {
            encoded,
            is_framed,
            block: Cursor::default(),
        }
    }

    fn next_block(&mut self) -> io::Result<Vec<u8>> {
        let length = if self.is_framed {
            self.encoded.try_get_u32()? as usize
        } else {
            self.encoded.len()
        };
        if length > self.encoded.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let block = self.encoded.split_to(length);
        if snap::raw::decompress_len(&block)? > MAX_SNAPPY_BLOCK_BYTES {
            return Err(io::Error::other("a block of Snappy is too large"));
        }
        Ok(snap::raw::Decoder::new().decompress_vec(&block)?)
    }
}

impl Read for SnappyBlocks {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while !self.block.has_remaining() && !self.encoded.is_empty() {
            self.block = Cursor::new(self.next_block()?);
        }
        self.block.read(out)
    }
}

#[cfg(test)]
mod tests {
    use krafka::__private::protocol::RecordBatch;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    const LIMIT: usize = 2 << 20;
    const SIZES: [usize; 9] = [1, 900_000, 0, 900_000, 2 * LIMIT, 7, 1_500_000, 900_000, 3];

    fn encode(compression: Compression) -> Bytes {
        let mut batch = RecordBatch::new().with_compression(compression);
        for (offset, size) in (0..).zip(SIZES) {
            let value = Some(vec![b'x'; size].into());
            batch.add_record(Record::new(None, value).with_offset_delta(offset));
        }
        batch.encode().unwrap()
    }

    fn open(encoded: &Bytes) -> krafka::Result<BatchReader> {
        BatchReader::new(RecordBatchHeader::peek(encoded)?, encoded)
    }

    #[test]
    fn compressed_batch_is_read_in_chunks_and_large_records_are_skipped() {
        let framed = [Compression::Gzip, Compression::Lz4, Compression::Snappy];
        let mut readers = Vec::from(framed.map(|codec| open(&encode(codec)).unwrap()));
        // The library writes neither of these.
        let plain = encode(Compression::None);
        let records = &plain[RecordBatchHeader::SIZE..];
        let frame = |part| compress_to_vec(part, CompressionLevel::Uncompressed);
        let zstd = [frame(&records[..1000]), frame(&records[1000..])].concat();
        let snappy = snap::raw::Encoder::new().compress_vec(records).unwrap();
        for (codec, data) in [(Compression::Zstd, zstd), (Compression::Snappy, snappy)] {
            readers.push(BatchReader {
                chunk: Bytes::new(),
                decoder: Some(decoder(codec, data.into()).unwrap()),
                ..open(&plain).unwrap()
            });
        }
        for mut reader in readers {
            for (offset, size) in (0..).zip(SIZES) {
                let (record, skipped) = reader.next(LIMIT).unwrap().unwrap();
                assert_eq!(record.offset_delta, offset);
                assert_eq!(skipped.is_some(), size > LIMIT);
                let kept = if size > LIMIT { 0 } else { size };
                assert!(record.value.unwrap() == vec![b'x'; kept]);
                assert!(reader.bytes() <= LIMIT + DECODER_BYTES);
            }
            assert!(reader.next(LIMIT).unwrap().is_none());
        }
    }

    #[test]
    fn large_record_is_decompressed_only_when_it_is_read() {
        let mut reader = open(&encode(Compression::Lz4)).unwrap();
        reader.seek(4).unwrap();
        assert!(reader.bytes() <= LIMIT + DECODER_BYTES);
        let (record, skipped) = reader.next(3 * LIMIT).unwrap().unwrap();
        assert_eq!((record.value.unwrap().len(), skipped), (2 * LIMIT, None));
    }

    #[test]
    fn damaged_batch_is_an_error() {
        let encoded = encode(Compression::None);
        let mut flipped = encoded.to_vec();
        flipped[100] ^= 1;
        assert!(open(&flipped.into()).is_err());
        for length in [0, 3, 500_000] {
            for max_bytes in [0, LIMIT] {
                let mut reader = open(&encoded).unwrap();
                reader.chunk.truncate(length);
                let mut results = SIZES.iter().map(|_| reader.next(max_bytes));
                assert!(results.any(|result| result.is_err()));
            }
        }
    }
}
