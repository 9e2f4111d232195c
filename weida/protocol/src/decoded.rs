//! The result type of the incremental decoders.

/// Result of decoding valid but possibly incomplete input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoded<T> {
    /// A complete value.
    Value {
        /// The value.
        value: T,
        /// Number of input bytes consumed.
        consumed: usize,
    },
    /// The input is incomplete; at least this many more bytes are needed.
    NeedMore(usize),
}
