use weida_engine::remedy;

use super::*;
use crate::config::{Config, ConfigInput, load_text};

/// A value for each of [`KEYS`].
const SETTINGS: [&str; KEYS.len()] = [
    "overflow = 'spill'",
    "ordering_key = '{meta.id}'",
    "timeout = '1h'",
    "on_unroutable = 'drop'",
    "rate_limit.per_second = 10",
    "when = 'size(payload) > 0'",
    "max_message_bytes = '512KiB'",
];

#[derive(serde::Deserialize)]
struct Routes {
    tables: String,
    sources: Vec<String>,
    sinks: Vec<String>,
}

fn routes() -> Routes {
    toml::from_str(include_str!("../../../tests/data/advised_routes.toml")).unwrap()
}

const VARIANTS: [&str; 4] = [
    "",
    "delivery = 'at-most-once'",
    "ordering = 'total'",
    "dead_letter = { to = 'broker', assume_dlx = true }",
];

/// Returns the configuration and its number of warnings, or its errors.
fn check(text: &str) -> Result<(Config, usize), String> {
    let input = ConfigInput {
        file: "/nonexistent/gateway.toml".into(),
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: crate::registry::adapters(),
    };
    let loaded = load_text(&input, text.to_owned());
    let (config, warnings) = loaded.map_err(|errors| errors.to_text(false))?;
    Ok((config, warnings.entries().len()))
}

#[test]
fn check_accepts_every_key_that_a_route_is_advised_to_set() {
    let Routes {
        tables,
        sources,
        sinks,
    } = routes();
    let mut tested = 0;
    let mut refused = Vec::new();
    for (from, to) in sources
        .iter()
        .flat_map(|from| sinks.iter().map(move |to| (from, to)))
    {
        for variant in VARIANTS {
            let keys = format!("from = {{ {from} }}\nto = {{ {to} }}\n{variant}\n");
            let Ok((config, warnings)) = check(&format!("{tables}{keys}")) else {
                continue;
            };
            tested += 1;
            let route = config.routes.last().unwrap();
            let advised = KEYS.iter().zip(SETTINGS);
            let advised = advised.filter(|(key, _)| (key.is_accepted)(route));
            let advised = Vec::from_iter(advised.map(|(_, setting)| setting)).join("\n");
            match check(&format!("{tables}{keys}{advised}")) {
                Ok((_, after)) if after <= warnings => {}
                Ok(_) => refused.push(format!("{keys}{advised}\nadds a warning")),
                Err(errors) => refused.push(format!("{keys}{errors}")),
            }
        }
    }
    assert!(refused.is_empty(), "{}", refused.join("\n\n"));
    assert!(tested > 150, "{tested}");
}

#[test]
fn route_to_peers_is_not_advised_to_spill() {
    let tables = routes().tables;
    let remedy = "Send less. To keep them, set `overflow = \"spill\"` on the route.";
    for (to, expected) in [
        ("weida = '/published'", "Send less."),
        ("broker = 'http'", remedy),
    ] {
        let text = format!("{tables}from = {{ broker = 'subjects', subject = 'a' }}\nto.{to}");
        let (config, _) = check(&text).unwrap();
        assert_eq!(for_route(remedy, config.routes.last().unwrap()), expected);
    }
}

#[test]
fn only_the_impossible_alternative_is_removed() {
    assert_eq!(
        without(remedy::CORRECT_EXPRESSION, &["`when`"]),
        "Correct the expression. `weida-gateway tap {route}` shows them."
    );
}
