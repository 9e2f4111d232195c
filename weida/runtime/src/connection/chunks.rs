//! Splits a complete transfer (encoded frame head and body) into chunks for writing.

use bytes::Bytes;

use super::head::EncodedHead;

/// Returns the head and body of a transfer as one or two chunks.
///
/// A small transfer becomes one chunk, so that it needs one STREAM frame and one lock acquisition.
/// A large body is copied once into its own chunk.
pub(crate) fn whole_transfer(head: &[u8], body: &[u8]) -> [Bytes; 2] {
    if head.len() + body.len() <= ONE_CHUNK_BYTES {
        let mut chunk = Vec::with_capacity(head.len() + body.len());
        chunk.extend_from_slice(head);
        chunk.extend_from_slice(body);
        [chunk.into(), Bytes::new()]
    } else {
        [Bytes::copy_from_slice(head), Bytes::copy_from_slice(body)]
    }
}

/// Like [`whole_transfer`], but shares a large body between peers instead of copying it.
pub(crate) fn shared_transfer(head: EncodedHead, body: &Bytes) -> [Bytes; 2] {
    if body.is_empty() || head.as_bytes().len() + body.len() > ONE_CHUNK_BYTES {
        [head.into_bytes(), body.clone()]
    } else {
        whole_transfer(head.as_bytes(), body)
    }
}

/// Maximum combined size at which head and body are merged into one chunk.
const ONE_CHUNK_BYTES: usize = 16 << 10;
