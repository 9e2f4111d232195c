//! Checks that `docs/guides/zmq-library.md#socket-options` matches the option table.

use std::cmp::Reverse;
use std::path::Path;

use weida_zmq::{OPTIONS, OptionSupport};

/// Returns a row for each kind of support, with all the options that have it.
fn render_options_table() -> String {
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for row in OPTIONS {
        let support = match row.support {
            OptionSupport::Set if row.number.is_none() => "yes, and not in libzmq".to_owned(),
            OptionSupport::Set => "yes".to_owned(),
            OptionSupport::Elsewhere(alternative) => format!("use {alternative}"),
            OptionSupport::Unsupported(reason) => format!("no: {reason}"),
            _ => panic!("unhandled variant"),
        };
        let name = format!("`{}`", row.name);
        match groups.iter_mut().find(|(known, _)| *known == support) {
            Some((_, names)) => names.push(name),
            None => groups.push((support, vec![name])),
        }
    }
    // "yes" comes before "use", and that before "no".
    groups.sort_by_key(|(support, _)| Reverse(support.chars().next()));
    let mut page = String::from("| Options | Supported |\n| --- | --- |\n");
    for (support, names) in groups {
        page.push_str(&format!("| {} | {support} |\n", names.join(", ")));
    }
    page
}

#[test]
fn options_page_is_up_to_date() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides/zmq-library.md");
    let text = std::fs::read_to_string(&page).unwrap();
    let marker = "<!-- generated from adapters/zmq/src/options/table.rs; \
                  run its test with BLESS=1 to update -->\n";
    let (introduction, old) = text.split_once(marker).expect("the page has the marker");
    let expected = format!("\n{}", render_options_table());
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&page, format!("{introduction}{marker}{expected}")).unwrap();
    } else {
        assert!(
            old == expected,
            "docs/guides/zmq-library.md differs from the table: run with BLESS=1"
        );
    }
}
