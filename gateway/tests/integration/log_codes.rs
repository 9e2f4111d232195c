//! Checks that `docs/reference/log-codes.md` explains only codes that the source code logs.

use std::collections::BTreeSet;
use std::path::Path;

fn is_code(word: &str) -> bool {
    let bytes = word.as_bytes();
    bytes.len() == 6
        && bytes[..3].iter().all(u8::is_ascii_uppercase)
        && bytes[3..].iter().all(u8::is_ascii_digit)
        && word != "SHA256"
}

fn collect_codes(folder: &Path, codes: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_codes(&path, codes);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(path).unwrap();
            let literals = source.split('"').filter(|word| is_code(word));
            codes.extend(literals.map(str::to_owned));
        }
    }
}

#[test]
fn every_explained_code_is_logged() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut logged = BTreeSet::new();
    for folder in [
        "gateway/src",
        "gateway/login/src",
        "gateway/cluster/src",
        "adapters",
        "weida",
    ] {
        collect_codes(&root.join(folder), &mut logged);
    }
    let page = std::fs::read_to_string(root.join("docs/reference/log-codes.md")).unwrap();
    let first_cells = page.lines().filter_map(|line| line.split('|').nth(1));
    let words = first_cells.flat_map(|cell| cell.split('`'));
    let explained = BTreeSet::from_iter(words.filter(|word| is_code(word)).map(str::to_owned));
    assert!(!explained.is_empty());
    let unused = Vec::from_iter(explained.difference(&logged));
    assert!(unused.is_empty(), "documented but never logged: {unused:?}");
}
