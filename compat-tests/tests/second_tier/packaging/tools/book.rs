//! Builds the book with mdBook, and checks its links, its search and its layout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

use super::{cache, output, tool};

/// Returns the files below `folder`, with their text if they are pages.
fn files_below(folder: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    for entry in folder.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else if path.extension().is_some_and(|ending| ending == "html") {
            let text = std::fs::read_to_string(&path).unwrap();
            files.insert(path, text);
        } else {
            files.insert(path, String::new());
        }
    }
    files
}

/// Returns each link and image of the site in `folder` whose target or anchor is not in the site.
fn dead_links(folder: &Path) -> BTreeSet<String> {
    let folder = folder.canonicalize().unwrap();
    let files = files_below(&folder);
    let link = Regex::new(r#"<(?:a|img) (?:[^>]* )?(?:href|src)="([^"]*)""#).unwrap();
    let id = Regex::new(r#" id="([^"]*)""#).unwrap();
    let anchors = BTreeMap::from_iter(files.iter().map(|(file, text)| {
        let ids = id.captures_iter(text).map(|found| found[1].to_owned());
        (file.clone(), BTreeSet::from_iter(ids))
    }));
    let mut dead = BTreeSet::new();
    for (page, text) in &files {
        for (_, [target]) in link.captures_iter(text).map(|found| found.extract()) {
            let (name, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = match name {
                "" => Some(page.clone()),
                _ => page.with_file_name(name).canonicalize().ok(),
            };
            let ids = file.and_then(|file| anchors.get(&file));
            let exists = ids.is_some_and(|ids| anchor.is_empty() || ids.contains(anchor));
            if !exists && !target.contains("://") {
                let page = page.strip_prefix(&folder).unwrap();
                dead.insert(format!("{}: {target}", page.display()));
            }
        }
    }
    dead
}

#[test]
fn missing_pages_anchors_and_files_outside_the_site_are_dead_links() {
    let folder = tempfile::tempdir().unwrap();
    let site = folder.path().join("site");
    std::fs::create_dir(&site).unwrap();
    std::fs::write(folder.path().join("outside.html"), "").unwrap();
    let dead = ["#b", "../outside.html", "a.html#b", "b.html"];
    let alive = ["#a", "a.html", "a.html#a", "https://example.org/"];
    let links = dead.iter().chain(&alive);
    let links = Vec::from_iter(links.map(|target| format!(r#"<a id="a" href="{target}">"#)));
    std::fs::write(site.join("a.html"), links.concat()).unwrap();
    let expected = dead.map(|target| format!("a.html: {target}"));
    assert_eq!(dead_links(&site), expected.into());
}

#[test]
fn built_book_has_no_dead_link_finds_the_guides_and_fits_the_window() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let book = tempfile::tempdir().unwrap();
    let mut mdbook = Command::new(tool("mdbook"));
    mdbook.arg("build").arg(here.join("../docs"));
    output(mdbook.arg("-d").arg(book.path())).unwrap();

    let dead = dead_links(book.path());
    assert!(
        dead.is_empty(),
        "dead links; name a file outside docs/ without a link: {dead:#?}"
    );

    let mut browser = Command::new("node");
    browser.arg(here.join("clients/book.js")).arg(book.path());
    browser.env("NODE_PATH", cache().join("node/node_modules"));
    output(&mut browser).unwrap_or_else(|report| panic!("{report}"));
}
