//! Checks that the documentation and the shipped files agree with the code.

#![expect(clippy::unwrap_used, reason = "a helper that fails fails its test")]

mod chapters;
mod monitoring;
mod surface;

use std::path::Path;

/// Reads a file of the repository and collapses its whitespace.
fn doc(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Every field of `Limits`, and every bound in `RuntimeConfig`, has a row in `docs/limits.md`.
#[test]
fn every_bound_is_named_with_its_answer() {
    let page = std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .parent()
            .unwrap()
            .join("docs/limits.md"),
    )
    .unwrap();
    let rows: Vec<Vec<&str>> = page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    // The row that names `field`, whole or in company.
    let row = |field: &str| {
        let name = format!("`{field}`");
        let row = rows.iter().find(|row| row[0].contains(&name));
        row.unwrap_or_else(|| panic!("docs/limits.md does not name {field}"))
    };
    let limits = doc("weida/core/src/limits.rs");
    let body = limits.split("pub struct Limits {").nth(1).unwrap();
    let body = body.split(" } ").next().unwrap();
    let fields: Vec<&str> = body
        .split(" pub ")
        .skip(1)
        .map(|field| field.split(':').next().unwrap())
        .collect();
    assert!(fields.len() >= 25, "{fields:?}");
    let config = doc("weida/runtime/src/config.rs");
    let bounds = [
        "max_connections",
        "max_connections_per_peer",
        "max_handshakes",
        "retry_above_handshakes",
        "endpoint_queue",
        "outbox_messages",
        "outbox_bytes",
        "max_resolved_addresses",
    ];
    for field in bounds {
        assert!(config.contains(&format!("pub {field}: ")), "{field}");
    }
    for field in fields.iter().chain(&bounds) {
        let row = row(field);
        assert_eq!(row.len(), 4, "{field}");
        let says_nothing = ["path_report", "congestion", "keep_alive"].contains(field);
        assert!(says_nothing || !row[3].is_empty(), "{field} has no answer");
    }
}

/// The gateway ends its routes before the runtime, each with its own count.
#[test]
fn the_routes_are_drained_before_the_runtime() {
    let text = doc("gateway/src/topology/drain.rs");
    let at = |what: &str| text.find(what).unwrap_or_else(|| panic!("{what}"));
    let order = [
        at("phases.stop_sources.cancel()"),
        at("finished(&early)"),
        at("finished(&late)"),
        at("state.totals()"),
        at("deadline.max(now) + CLOSE_TIME"),
    ];
    assert!(order.is_sorted(), "{order:?}");
}

/// The image is built with the Rust that everything else is built with.
#[test]
fn the_image_is_built_with_the_pinned_rust() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let pinned = std::fs::read_to_string(root.join("rust-toolchain.toml")).unwrap();
    let pinned = pinned.split('"').nth(1).unwrap();
    let docker = std::fs::read_to_string(root.join("docker/Dockerfile")).unwrap();
    for wanted in [
        format!("rust:{pinned}-slim"),
        format!("RUSTUP_TOOLCHAIN={pinned}\n"),
    ] {
        assert!(docker.contains(&wanted), "{wanted}");
    }
    assert!(doc(".github/workflows/ci.yml").contains(&format!("image: rust:{pinned}-")));
}

/// The image is in no registry, so a pull could only fetch an unrelated image of that name.
#[test]
fn compose_never_pulls_the_gateway_image() {
    let compose = doc("docker/compose.yaml");
    let services = compose.split("image: weida-gateway").skip(1);
    let never = services.map(|service| service.starts_with(":local pull_policy: never"));
    assert_eq!(never.collect::<Vec<_>>(), [true; 2]);
}
