//! Typed configuration with source positions and help texts.
//!
//! Each table is one struct in the crate that uses it. Its doc comments are the reference, and the
//! schema and defaults are generated from it. A [`Section`] is the table as it was written: it
//! parses into the struct, and locates keys for [`Diagnostics`].
//!
//! ```
//! use schemars::JsonSchema;
//! use serde::Deserialize;
//! use smart_default::SmartDefault;
//! use weida_engine::config::{Count, Diagnostics, Document};
//!
//! #[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
//! #[serde(default)]
//! struct Consumer {
//!     /// The number of unacknowledged messages.
//!     #[default(Count::new(64))]
//!     prefetch: Count<1, 1000>,
//! }
//!
//! let path = "gateway.toml".as_ref();
//! let mut out = Diagnostics::default();
//! let mut document = Document::new(path);
//! document.add_file(path, b"prefetch = 0", &mut out);
//! let consumer: Consumer = document.root().parse(&mut out).unwrap();
//! assert_eq!((consumer.prefetch.get(), out.entries()[0].code), (64, "E007"));
//! ```
//!
//! Do not use serde's `flatten`, `tag`, `untagged` or `alias`: they hide positions or field names.
//! Use a [`Reader`] for structs that share a table.

mod advice;
pub mod backoff;
mod de;
mod diagnostics;
mod document;
mod expand;
pub mod files;
pub mod hints;
mod key_order;
mod mask;
mod reader;
pub mod schema;
mod secret;
mod section;
mod tables;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tree;
mod units;
mod values;
mod variables;

use std::fmt::Debug;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

pub use self::key_order::ordered_schema;
pub use de::invalid;
pub use diagnostics::{Diagnostic, Diagnostics, Location, Severity, nearest};
pub use document::Document;
pub use mask::{
    is_public_parameter, is_secret, mask_query, mask_urls, outside_placeholders, redact,
};
pub use reader::Reader;
pub use secret::Secret;
pub use section::{Context, Section};
pub use tables::*;
pub use units::{
    DAY, DurationError, GIB, HOUR, KIB, MIB, MINUTE, SECOND, UnitError, YEAR, format_size,
    parse_duration, parse_size,
};
pub use values::{
    Alpn, Count, Empty, FilePath, OneOrMany, Parsed, PerSecond, Ratio, Size, Time, list_help,
};
pub use variables::{StringKind, escape_variables, whole_variable};

/// A configuration table. A reload compares the old and the new value to find what changed.
pub trait Config:
    DeserializeOwned + JsonSchema + PartialEq + Clone + Debug + Send + Sync + 'static
{
}

impl<T> Config for T where
    T: DeserializeOwned + JsonSchema + PartialEq + Clone + Debug + Send + Sync + 'static
{
}

/// Adds an error or a warning to [`Diagnostics`]. The message and the help are format strings.
///
/// ```
/// # use weida_engine::config::{Diagnostics, Section};
/// # let mut diagnostics = Diagnostics::default();
/// # let section = Section::default();
/// # let max = 2;
/// # let out = &mut diagnostics;
/// weida_engine::report!(out, error "E007" at section.value("qos"),
///     "the broker supports at most QoS {max}"; help: "write `qos = {max}`");
/// # assert!(diagnostics.has_errors());
/// ```
#[macro_export]
macro_rules! report {
    ($out:expr, $severity:ident $code:literal at $location:expr,
     $message:literal $(, $argument:expr)*; help: $($help:tt)+) => {
        $out.$severity($code, $location, format!($message $(, $argument)*), format!($($help)+))
    };
}
