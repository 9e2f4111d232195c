//! The state of a sink that needs no I/O.

pub(crate) mod batch_size;
pub(crate) mod duplicates;
pub(crate) mod filled_columns;
