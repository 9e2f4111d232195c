//! Reads the times in messages, for expressions and for the sinks that store a time.
//!
//! A value gives the instant that its sender meant, or an error that names the cause. chrono parses
//! the text. The rules of time zones come from the database that jiff bundles, so a result does not
//! depend on the host.

mod error;
mod format;
mod reading;
#[cfg(test)]
mod tests;
mod zone;

pub use error::{FormatError, TimeError};
pub use format::check_format;
pub use reading::{Reading, from_unix_seconds, is_in_range};
pub use zone::Zone;
