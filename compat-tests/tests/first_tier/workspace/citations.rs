//! Every citation refers to a public standard or to a file in this repository.

use std::collections::BTreeSet;
use std::path::Path;

use regex::Regex;

use crate::workspace::{read, root, text_files};

/// The tags of public standards, as in `[MQTT5 3.1.2]`. `CONTRIBUTING.md` explains them.
const STANDARDS: [&str; 7] = [
    "AMQP091", "AMQP10", "MQTT", "MQTT311", "MQTT5", "RFC", "ZMTP31",
];

/// Returns the lines of a Markdown page that are outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_block = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        !in_block && !is_fence
    })
}

/// Returns the anchor that GitHub and mdBook generate for a line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let title = title.to_lowercase().replace(' ', "-");
    Some(title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', ""))
}

/// Returns whether `file` exists and, unless `heading` is empty, has that anchor.
fn exists(file: &Path, heading: &str) -> bool {
    if heading.is_empty() {
        return file.exists();
    }
    let page = std::fs::read_to_string(file).unwrap_or_default();
    let mut anchors = prose(&page).filter_map(anchor);
    anchors.any(|anchor| anchor == heading)
}

/// Returns the prose of a Markdown page, or the comments of any other file.
fn comments<'a>(path: &str, text: &'a str) -> Vec<&'a str> {
    let marker = match path.rsplit('.').next() {
        Some("md") => return prose(text).collect(),
        Some("rs" | "js" | "c") => "//",
        _ => "# ",
    };
    let comment = |line: &'a str| Some(line.split_once(marker)?.1);
    text.lines().filter_map(comment).collect()
}

/// Returns the first capture group of every match of `pattern` in a comment that is not `valid`.
fn invalid_citations(pattern: &str, valid: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let pattern = Regex::new(pattern).unwrap();
    let mut checked = 0;
    let mut invalid = Vec::new();
    for (path, text) in text_files() {
        let lines = comments(&path, &text).into_iter();
        for citation in lines.flat_map(|line| pattern.captures_iter(line)) {
            checked += 1;
            if !valid(&path, &citation[1]) {
                invalid.push(format!("{path}: {}", &citation[0]));
            }
        }
    }
    assert!(checked > 0, "{pattern} matches nothing");
    invalid
}

#[test]
fn tags_name_a_public_standard() {
    let tag = r"\[([A-Za-z][\w.]*)[ -][A-Z]*-?[1-9][^\]`]*\](?:[^(]|$)";
    let invalid = invalid_citations(tag, |_, name| STANDARDS.contains(&name));
    assert!(invalid.is_empty(), "unknown standards: {invalid:#?}");
}

#[test]
fn cited_files_exist() {
    let files = text_files();
    let is_valid = |_: &str, citation: &str| {
        // An issue of the GitHub project `zeromq/zmq.rs`.
        if citation.starts_with("zeromq/") {
            return true;
        }
        // A path may be relative to any directory, such as the crate's `src`.
        let (file, heading) = citation.split_once('#').unwrap_or((citation, ""));
        let candidates = files.iter().filter(|(path, _)| path.ends_with(file));
        let mut paths = candidates.map(|(path, _)| Path::new(path));
        paths.any(|path| path.ends_with(file) && exists(&root().join(path), heading))
    };
    let path = r"(?:^|[ `])(\w[\w/-]*\.(?:md|rs)\b(?:#[\w-]+)?)";
    let missing = invalid_citations(path, is_valid);
    assert!(missing.is_empty(), "missing files: {missing:#?}");
}

#[test]
fn each_claim_of_the_threat_model_names_a_test() {
    let files = text_files();
    let function = Regex::new(r"fn \w+\(").unwrap();
    let functions = files.iter().flat_map(|(_, text)| function.find_iter(text));
    let functions: BTreeSet<_> = functions.map(|found| found.as_str()).collect();
    let page = std::fs::read_to_string(root().join("docs/reference/threat-model.md")).unwrap();
    let is_claim = |row: &&str| {
        row.starts_with("| ") && !row.starts_with("| Attack") && !row.starts_with("| ---")
    };
    let claims = Vec::from_iter(page.lines().filter(is_claim));
    assert!(!claims.is_empty());
    for claim in claims {
        let tests = claim.rsplit('|').nth(1).unwrap();
        for name in tests.split(',') {
            let definition = format!("fn {}(", name.trim().trim_matches('`'));
            let is_defined = functions.contains(definition.as_str());
            assert!(is_defined, "no test is named {name}: {claim}");
        }
    }
}

#[test]
fn links_point_to_existing_files_and_headings() {
    let is_valid = |page: &str, target: &str| {
        // rustdoc checks the links in Rust files.
        if !page.ends_with(".md") || target.contains("://") {
            return true;
        }
        let page = root().join(page);
        match target.split_once('#').unwrap_or((target, "")) {
            ("", heading) => exists(&page, heading),
            (file, heading) => exists(&page.with_file_name(file), heading),
        }
    };
    let broken = invalid_citations(r"\]\(([^) ]+)\)", is_valid);
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// Prevents a renamed test or function from leaving its old name in a page.
#[test]
fn long_identifiers_in_pages_exist_in_the_code() {
    let word = Regex::new(r"(?-u)\w+(?:_\w+){4}").unwrap();
    let files = text_files();
    let code = files.iter().filter(|(path, _)| path.ends_with(".rs"));
    let words = code.flat_map(|(_, text)| word.find_iter(text));
    let words: BTreeSet<_> = words.map(|word| word.as_str()).collect();
    let is_valid = |path: &str, name: &str| {
        let is_page = path.ends_with(".md") && path != "CHANGELOG.md";
        !is_page || name.starts_with("weida_") || words.contains(name)
    };
    let missing = invalid_citations(r"`([a-z0-9]+(?:_[a-z0-9]+){4,})`", is_valid);
    assert!(missing.is_empty(), "unknown names: {missing:#?}");
}

#[test]
fn rust_examples_of_the_runtime_guide_run_as_doctests() {
    let crate_root = read("weida/runtime/src/lib.rs");
    for (path, text) in text_files() {
        if path.starts_with("docs/guides/runtime/") && text.contains("```rust") {
            assert!(crate_root.contains(&path), "{path} is not included");
        }
    }
}
