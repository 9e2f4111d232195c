//! Every crate stays within its number of product lines.

use std::collections::BTreeMap;

use crate::modules::{libraries, product_code};
use crate::{files, read};

const LIMITS: &str = ".config/line-limits.toml";

/// Counts the lines of Rust below `directory`, without comments, blank lines and tests.
fn product_lines(directory: &str) -> usize {
    let is_test = |name: &str| {
        let name = name.trim_end_matches(".rs");
        name.ends_with("tests") || ["testing", "simulation"].contains(&name)
    };
    let is_product = |path: &&String| path.ends_with(".rs") && !path.split('/').any(is_test);
    let count = |path: &String| {
        let code = product_code(path);
        code.lines().filter(|line| !line.trim().is_empty()).count()
    };
    files(directory).iter().filter(is_product).map(count).sum()
}

#[test]
fn crates_stay_within_their_line_limits() {
    let limits: BTreeMap<String, usize> = toml::from_str(&read(LIMITS)).unwrap();
    let mut excesses = Vec::new();
    for directory in libraries() {
        let name = directory.trim_end_matches("/src");
        let (lines, limit) = (product_lines(&directory), limits.get(name).unwrap_or(&0));
        if lines > *limit && !name.starts_with("compat-tests") {
            excesses.push(format!(
                "{name} has {lines} lines, and its limit is {limit}"
            ));
        }
    }
    assert!(excesses.is_empty(), "see {LIMITS}: {excesses:#?}");
}
