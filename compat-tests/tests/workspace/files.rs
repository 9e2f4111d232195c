//! Attributes that no source file may use.

use crate::rust_sources;

/// Returns the places, as `file:line`, where a line starts with one of `attributes`.
fn find(attributes: &[&str]) -> Vec<String> {
    let mut places = Vec::new();
    for (path, text) in rust_sources() {
        for (line, number) in text.lines().zip(1..) {
            if attributes
                .iter()
                .any(|start| line.trim_start().starts_with(start))
            {
                places.push(format!("{}:{number}", path.display()));
            }
        }
    }
    places
}

#[test]
fn no_test_is_ignored() {
    assert!(!find(&["#[test"]).is_empty());
    assert_eq!(find(&["#[ignore"]), [""; 0]);
}

#[test]
fn lint_exceptions_use_expect_with_a_reason() {
    assert_eq!(find(&["#[allow(", "#![allow("]), [""; 0]);
}
