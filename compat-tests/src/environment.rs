//! The programs and files that surround a test run.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::path::{Path, PathBuf};

/// Returns the Python interpreter of the test environment.
pub fn python() -> PathBuf {
    let venv = std::env::var_os("WEIDA_VENV").map_or_else(
        || {
            let cache = std::env::var_os("XDG_CACHE_HOME").map_or_else(
                || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache"),
                PathBuf::from,
            );
            cache.join("weida/venv")
        },
        PathBuf::from,
    );
    let python = venv.join("bin/python");
    assert!(
        python.exists(),
        "{} is missing: run compat-tests/install",
        python.display()
    );
    python
}

/// Returns the path of a script in `clients/`.
pub fn script(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("clients")
        .join(name)
        .to_str()
        .unwrap()
        .to_owned()
}

/// Prints a measurement, and appends it as a table row to the file in `WEIDA_REPORT`, if that is
/// set.
#[expect(clippy::print_stdout, reason = "the output of a test")]
pub fn report(label: &str, result: &str) {
    use std::io::Write as _;
    println!("{label}: {result}");
    let Some(rows) = std::env::var_os("WEIDA_REPORT") else {
        return;
    };
    let rows = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(rows);
    writeln!(rows.unwrap(), "| {label} | {result} |").unwrap();
}
