//! The destination side of routes. The adapter has no source.

pub(crate) mod sink;
