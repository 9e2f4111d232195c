//! Checks that `docs/reference/log-codes.md` explains exactly the codes that the source code logs.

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
fn every_log_code_has_one_section_in_alphabetical_order() {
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
    let sections: Vec<_> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`'))
        .collect();
    assert!(sections.is_sorted_by(|first, second| first < second));
    let explained: BTreeSet<_> = sections.into_iter().map(str::to_owned).collect();
    let missing: Vec<_> = logged.difference(&explained).collect();
    let unused: Vec<_> = explained.difference(&logged).collect();
    assert!(
        missing.is_empty() && unused.is_empty(),
        "codes missing from docs/reference/log-codes.md: {missing:?}; \
         documented but never logged: {unused:?}"
    );
}
