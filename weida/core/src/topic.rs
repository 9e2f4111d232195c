//! Topics: strings of `.`-separated segments.

// See `docs/internals/wire-protocol.md#topics-and-filters`.

/// Maximum length of a topic, in bytes.
///
/// Any UTF-8 string within the limit is a valid topic, including the empty string. `*` and `#` have
/// no special meaning.
pub const MAX_TOPIC_BYTES: usize = 256;
