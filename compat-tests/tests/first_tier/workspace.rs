//! Checks on the repository as a whole: dependencies, module layers, citations and shipped files.

mod book;
mod citations;
mod deployment;
mod graph;
mod modules;
mod sources;

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Reads a file, given its path from the repository root.
fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the paths of all files below `directory`, without build output.
fn files(directory: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in root().join(directory).read_dir().unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{directory}/{name}");
        if !entry.path().is_dir() {
            paths.push(path);
        } else if !["target", "node_modules", "corpus"].contains(&name.as_str()) {
            paths.extend(files(&path));
        }
    }
    paths
}

/// Returns the path and contents of every text file in the project's directories.
fn text_files() -> Vec<(String, String)> {
    let directories = "weida adapters gateway compat-tests docs docker .ci .config .github";
    let top_level = "README.md CONTRIBUTING.md SECURITY.md CHANGELOG.md Cargo.toml deny.toml";
    let paths = directories.split(' ').flat_map(files);
    let paths = paths.chain(top_level.split(' ').map(String::from));
    let load = |path: String| {
        let text = std::fs::read_to_string(root().join(&path)).ok()?;
        Some((path, text))
    };
    paths.filter_map(load).collect()
}
