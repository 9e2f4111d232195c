//! The page of the options is the table of the options. [zmq 11, 21]

use std::path::Path;

use weida_zmq::{OPTIONS, Support};

fn reference() -> String {
    let mut page = String::from("| Option | libzmq number | Supported |\n| --- | --- | --- |\n");
    for row in OPTIONS {
        let number = row
            .number
            .map_or_else(String::new, |number| number.to_string());
        let here = match row.support {
            Support::Set => "yes".to_owned(),
            Support::Elsewhere(place) => format!("use {place}"),
            Support::Refused(reason) => format!("no: {reason}"),
            _ => panic!("unhandled variant"),
        };
        page.push_str(&format!("| `{}` | {number} | {here} |\n", row.name));
    }
    page
}

#[test]
fn zmq_21_6_the_page_of_the_options_is_up_to_date() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/zmq-options.md");
    let text = std::fs::read_to_string(&page).unwrap();
    let marker = "<!-- generated from adapters/zmq/src/options/table.rs; run its test with BLESS=1 to update -->\n";
    let (head, old) = text.split_once(marker).expect("the page has the marker");
    let wanted = format!("\n{}", reference());
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&page, format!("{head}{marker}{wanted}")).unwrap();
    } else {
        assert!(
            old == wanted,
            "docs/zmq-options.md differs from the table: run with BLESS=1"
        );
    }
}
