//! Rules for the whole workspace: allowed dependencies, one version of each stack, no ignored
//! tests.

#![expect(clippy::unwrap_used, reason = "a helper that fails fails its test")]

mod conformance;
mod files;
mod graph;
mod headings;
mod losses;
mod modules;

use std::path::{Path, PathBuf};

/// Returns the path and text of every Rust file in the workspace.
fn rust_sources() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths =
        Vec::from(["weida", "adapters", "gateway", "compat-tests"].map(|name| root.join(name)));
    let mut sources = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("target") {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            sources.push((path, text));
        }
    }
    sources
}
