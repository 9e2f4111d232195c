//! The book's table of contents.

use std::collections::BTreeSet;

use crate::workspace::{files, read};

/// Returns the paths of the pages that `docs/SUMMARY.md` links to.
fn pages(summary: &str) -> impl Iterator<Item = String> {
    let links = summary.split("](").skip(1);
    links.map(|rest| format!("docs/{}", rest.split_once(')').unwrap().0))
}

#[test]
fn summary_lists_every_page() {
    let mut listed = BTreeSet::from_iter(pages(&read("docs/SUMMARY.md")));
    listed.insert("docs/SUMMARY.md".to_owned());
    let mut unlisted = files("docs");
    unlisted.retain(|path| path.ends_with(".md") && !listed.contains(path));
    assert!(unlisted.is_empty(), "not in SUMMARY.md: {unlisted:#?}");
}

#[test]
fn every_page_is_in_one_of_the_four_parts() {
    let parts = ["guides", "operations", "reference", "internals"];
    let mut outside = Vec::from_iter(pages(&read("docs/SUMMARY.md")));
    outside.retain(|path| !parts.contains(&path.split('/').nth(1).unwrap()));
    assert_eq!(outside, ["docs/introduction.md", "docs/cookbook.md"]);
}
