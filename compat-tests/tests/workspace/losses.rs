//! A loss is named, never absorbed: each protocol's page lists what is lost, and by which test
//! everybody can see it.

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// The rows of the table below "Numbered losses": number, what is lost, tests.
fn losses(page: &str) -> Vec<[String; 3]> {
    let Some((_, rest)) = page.split_once("\n## Numbered losses") else {
        return Vec::new();
    };
    let section = rest.split("\n## ").next().unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| N"));
    rows.map(|row| {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [number, lost, tests] = cells[..] else {
            panic!("three cells: {row}")
        };
        [number, lost, tests].map(str::to_owned)
    })
    .collect()
}

#[test]
fn every_numbered_loss_has_a_test_that_shows_it() {
    let pages = ["mqtt", "nats", "amqp"].map(|protocol| {
        let page = root().join(format!("docs/protocols/{protocol}.md"));
        let losses = losses(&std::fs::read_to_string(page).unwrap());
        assert!(losses.len() >= 7, "{losses:?}");
        losses
    });
    let sources = crate::rust_sources();
    for [number, lost, tests] in pages.into_iter().flatten() {
        assert!(!lost.is_empty(), "{number}");
        let names: Vec<&str> = tests
            .split(',')
            .map(|name| name.trim().trim_matches('`'))
            .collect();
        for name in names {
            let signature = format!("fn {name}(");
            let found = sources.iter().any(|(_, text)| text.contains(&signature));
            assert!(found, "{number}: there is no test `{name}`");
        }
    }
}
