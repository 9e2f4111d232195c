//! How much one peer may make us read at once.

/// Bounds of a decoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Longest control line, its end not counted. Default 4 KiB, as servers have it.
    pub max_line_bytes: usize,
    /// Longest INFO line: it lists the whole cluster. Default 64 KiB.
    pub max_info_bytes: usize,
    /// Largest header block and payload together. Default 1 MiB, as servers have it.
    pub max_payload_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_line_bytes: 4 << 10,
            max_info_bytes: 64 << 10,
            max_payload_bytes: 1 << 20,
        }
    }
}

/// Longest header block that is read or written.
pub(super) const MAX_HEADER_BYTES: usize = 256 << 10;
/// Longest subject, queue group or subscription id. A control line holds several.
pub(super) const MAX_WORD_BYTES: usize = (4 << 10) - 64;
