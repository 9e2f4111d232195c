//! Helpers for testing configuration tables.

use std::path::Path;

use super::{Context, Diagnostics, Document, Section};

/// Parses TOML into a section that allows inline secrets.
///
/// # Panics
///
/// Panics if the text is not valid TOML.
#[must_use]
pub fn section(toml: &str) -> Section {
    let path = Path::new("test.toml");
    let mut out = Diagnostics::default();
    let mut document = Document::new(path);
    document.add_file(path, toml.as_bytes(), &mut out);
    assert!(out.is_empty(), "{}", out.to_text(false));
    document.root().with_context(Context {
        allow_inline_secrets: true,
        ..Context::default()
    })
}
