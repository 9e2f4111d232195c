//! Size limits of the codec.

/// Maximum length of a `MSG` or `HMSG` control line.
pub(super) const MAX_LINE_BYTES: usize = 64 << 10;
/// Maximum length of any other control line. `INFO` can be long, because it lists every server of a
/// cluster.
pub(super) const MAX_INFO_BYTES: usize = 2 << 20;
/// The largest message, including its headers. Servers allow a `max_payload` of up to 64 MiB.
pub(super) const MAX_PAYLOAD_BYTES: usize = 65 << 20;
/// The largest header block that is read or written.
pub(super) const MAX_HEADER_BYTES: usize = 256 << 10;
/// The longest subject or queue group. A server's control line of 4 KiB must hold it.
pub(super) const MAX_NAME_BYTES: usize = (4 << 10) - 64;
