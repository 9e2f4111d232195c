//! The book's table of contents, and the length of a gateway user's path through it.

use std::collections::BTreeSet;

use crate::{files, read};

/// The most words, including those of examples, in the pages above the summary's first rule.
const MAX_PATH_WORDS: usize = 20_000;

/// Returns the paths of the pages that a part of `docs/SUMMARY.md` links to.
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
fn path_of_a_gateway_user_stays_short() {
    let summary = read("docs/SUMMARY.md");
    let (path, _) = summary.split_once("\n---\n").unwrap();
    let count_words = |page: String| {
        let is_word = |word: &&str| word.contains(char::is_alphanumeric);
        (read(&page).split_whitespace().filter(is_word).count(), page)
    };
    let counts = Vec::from_iter(pages(path).map(count_words));
    let total: usize = counts.iter().map(|(words, _)| words).sum();
    assert!(
        (1..=MAX_PATH_WORDS).contains(&total),
        "{total} words; move rules and limits to a reference page: {counts:?}"
    );
}
