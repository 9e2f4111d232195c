//! The adapter's decisions, without I/O.

pub(crate) mod assignor;
pub(crate) mod group;
pub(crate) mod offsets;
