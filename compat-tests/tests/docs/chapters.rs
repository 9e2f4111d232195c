//! Checks the links of the README and the book, and the runtime chapters against the code.

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

fn read(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the Markdown files in and below `folder`, relative to the repository root.
fn pages(folder: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root().join(folder)).unwrap() {
        let entry = entry.unwrap();
        let name = format!("{folder}/{}", entry.file_name().to_str().unwrap());
        if entry.path().is_dir() {
            found.extend(pages(&name));
        } else if entry.path().extension().is_some_and(|end| end == "md") {
            found.push(name);
        }
    }
    found
}

/// Returns the pages that document the runtime.
fn chapters() -> Vec<String> {
    let mut names = pages("docs/runtime");
    names.push("docs/limits.md".into());
    names
}

/// Returns the lines of a page that are outside code blocks.
fn prose(page: &str) -> Vec<&str> {
    let mut in_block = false;
    let lines = page.lines().filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        !in_block && !is_fence
    });
    lines.collect()
}

/// Returns the anchor that GitHub and mdBook generate for a line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let title = title.to_lowercase().replace(' ', "-");
    Some(title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', ""))
}

#[test]
fn rust_examples_of_the_runtime_chapters_run_as_doc_tests() {
    let crate_root = read("weida/runtime/src/lib.rs");
    for name in chapters() {
        let text = read(&name);
        let included = format!("include_str!(\"../../../{name}\")");
        assert!(
            !text.contains("```rust") || crate_root.contains(&included),
            "{name} is not a doc test"
        );
        for fence in text.lines().filter(|line| line.starts_with("```")) {
            let is_skipped = fence.contains("ignore") || fence.contains("no_run");
            assert!(!is_skipped, "{name}: {fence}");
        }
    }
}

#[test]
fn links_point_to_existing_files_and_headings() {
    let mut names = pages("docs");
    names.extend(["README.md".into(), "SECURITY.md".into()]);
    let mut broken = Vec::new();
    for name in names {
        let page = root().join(&name);
        for link in prose(&read(&name)).join("\n").split("](").skip(1) {
            let target = link.split(')').next().unwrap();
            if target.contains("://") {
                continue;
            }
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let path = match file {
                "" => page.clone(),
                _ => page.parent().unwrap().join(file),
            };
            let has_heading = |text: String| {
                let mut anchors = prose(&text).into_iter().filter_map(anchor);
                anchors.any(|anchor| anchor == heading)
            };
            let exists = match heading {
                "" => path.exists(),
                _ => std::fs::read_to_string(path).is_ok_and(has_heading),
            };
            if !exists {
                broken.push(format!("{name}: {target}"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn examples_the_chapters_name_exist() {
    for name in chapters() {
        for part in read(&name).split("`examples/").skip(1) {
            let file = part.split('`').next().unwrap();
            let path = root().join("weida/runtime/examples").join(file);
            assert!(path.is_file(), "{name}: {file}");
        }
    }
}

/// The table in the chapter must agree with `Error::is_definite_failure`.
#[test]
fn every_error_is_in_the_failures_chapter_with_what_it_proves() {
    let source = read("weida/core/src/error.rs");
    let variants = source.split("pub enum Error {").nth(1).unwrap();
    let variants = variants.split("\n}\n").next().unwrap();
    let named = |line: &str| {
        let line = line.strip_prefix("    ")?;
        let name: String = line.chars().take_while(|c| c.is_alphanumeric()).collect();
        let first = name.chars().next()?;
        first.is_ascii_uppercase().then_some(name)
    };
    let variants: Vec<String> = variants.lines().filter_map(named).collect();
    assert!(variants.len() >= 22, "{variants:?}");
    let definite = source.split("const fn is_definite_failure").nth(1).unwrap();
    let definite = definite.split("\n    }\n").next().unwrap();
    let chapter = read("docs/runtime/failures.md");
    for variant in variants {
        let cell = format!("`{variant}`");
        let row = chapter.lines().find(|line| {
            let first = line.strip_prefix('|').and_then(|row| row.split('|').next());
            first.is_some_and(|first| first.contains(&cell))
        });
        let row = row.unwrap_or_else(|| panic!("the chapter does not name {variant}"));
        let proves = row.split('|').nth(3).unwrap().trim();
        let is_definite = definite
            .split(|c: char| !c.is_alphanumeric())
            .any(|word| word == variant);
        assert_eq!(proves == "yes", is_definite, "{variant}: {row}");
    }
}
