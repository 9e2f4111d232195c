//! Converts messages to rows, and rows to SQL statements, without I/O.

pub(crate) mod comparison;
mod merge;
pub(crate) mod row;
pub(crate) mod statement;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod time_text;
pub(crate) mod value;
