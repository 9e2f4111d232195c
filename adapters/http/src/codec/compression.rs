//! The content codings `gzip` and `deflate` (RFC 9110 §8.4.1).

use std::io::{self, Cursor, Read};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, GzEncoder, MultiGzDecoder, ZlibDecoder};
use http::HeaderMap;
use http::header::CONTENT_ENCODING;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// How much is decompressed before its memory is accounted for.
const CHUNK_BYTES: u64 = 64 << 10;

/// Limits the bodies that the process compresses at once. Each takes a thread and about 300 kB.
static COMPRESSORS: Semaphore = Semaphore::const_new(8);

/// The fields that describe a body as it was sent, and are wrong once it is decompressed.
pub(crate) const ENCODED_BODY_FIELDS: [&str; 5] = [
    "content-encoding",
    "content-digest",
    "content-md5",
    "digest",
    "repr-digest",
];

#[derive(Debug, Clone, Copy)]
pub(crate) enum Coding {
    Gzip,
    Deflate,
}

#[derive(Debug, thiserror::Error)]
#[error("the `Content-Encoding` is not supported; use gzip, deflate or none")]
pub(crate) struct UnsupportedCoding;

impl Coding {
    /// Returns the coding of a compressed body.
    pub(crate) fn of(fields: &HeaderMap) -> Result<Option<Self>, UnsupportedCoding> {
        let mut found = None;
        let lists = fields.get_all(CONTENT_ENCODING).into_iter();
        for name in lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b',')) {
            found = match (&*name.trim_ascii().to_ascii_lowercase(), found) {
                // Some clients put the character set here.
                (b"" | b"identity" | b"utf-8" | b"utf8", _) => found,
                (b"gzip" | b"x-gzip", None) => Some(Self::Gzip),
                (b"deflate", None) => Some(Self::Deflate),
                _ => return Err(UnsupportedCoding),
            };
        }
        Ok(found)
    }
}

/// A body that is decompressed in chunks, outside the runtime's worker threads.
pub(crate) struct Decoder(Box<dyn Read + Send>);

impl Decoder {
    pub(crate) fn new(coding: Coding, body: Bytes) -> Self {
        // `deflate` means the zlib format (RFC 1950 §2.2), but some clients omit its header.
        let header = body.first_chunk().copied().map_or(0, u16::from_be_bytes);
        let is_zlib = header & 0x0f00 == 0x0800 && header.is_multiple_of(31);
        let body = Cursor::new(body);
        Self(match coding {
            Coding::Gzip => Box::new(MultiGzDecoder::new(body)),
            Coding::Deflate if is_zlib => Box::new(ZlibDecoder::new(body)),
            Coding::Deflate => Box::new(DeflateDecoder::new(body)),
        })
    }

    /// Returns the next chunk, and the decoder unless that is the last one.
    pub(crate) async fn next(mut self) -> io::Result<(Vec<u8>, Option<Self>)> {
        spawn_blocking(move || {
            let mut chunk = Vec::new();
            let count = (&mut self.0).take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            Ok((chunk, (count as u64 == CHUNK_BYTES).then_some(self)))
        })
        .await?
    }
}

/// Compresses a body, outside the runtime's worker threads.
pub(crate) async fn gzip(body: Bytes) -> io::Result<Bytes> {
    let permit = COMPRESSORS.acquire().await.map_err(io::Error::other)?;
    spawn_blocking(move || {
        let _permit = permit;
        let mut compressed = Vec::new();
        GzEncoder::new(&*body, Compression::default()).read_to_end(&mut compressed)?;
        Ok(compressed.into())
    })
    .await?
}
