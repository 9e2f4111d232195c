//! Checks that `docs/reference/zmq-options.md` matches the option table.

use std::path::Path;

use weida_zmq::{OPTIONS, OptionSupport};

fn render_options_table() -> String {
    let mut page = String::from("| Option | libzmq number | Supported |\n| --- | --- | --- |\n");
    for row in OPTIONS {
        let number = row
            .number
            .map_or_else(String::new, |number| number.to_string());
        let support = match row.support {
            OptionSupport::Set => "yes".to_owned(),
            OptionSupport::Elsewhere(alternative) => format!("use {alternative}"),
            OptionSupport::Unsupported(reason) => format!("no: {reason}"),
            _ => panic!("unhandled variant"),
        };
        page.push_str(&format!("| `{}` | {number} | {support} |\n", row.name));
    }
    page
}

#[test]
fn options_page_is_up_to_date() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/zmq-options.md");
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
            "docs/reference/zmq-options.md differs from the table: run with BLESS=1"
        );
    }
}
