//! What the documents must say, checked as text.

#![expect(clippy::unwrap_used, reason = "a helper that fails fails its test")]

mod chapters;
mod chart;
mod monitoring;
mod package;
mod snippets;
mod surface;

use std::path::Path;

fn doc(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .join(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
    // Line breaks carry no meaning in prose.
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn says(name: &str, sentences: &[&str]) {
    let text = doc(name);
    for sentence in sentences {
        assert!(text.contains(sentence), "{name} does not say: {sentence}");
    }
}

#[test]
fn s8_36_the_wire_chapter_lists_what_is_left_open() {
    says(
        "docs/runtime/wire.md",
        &[
            "Session state, session identifiers, subscription resumption and sequence resumption do not exist on the wire",
            "They belong to a broker layer",
            "another key is refused",
            "anonymous clients have not even that",
        ],
    );
}

#[test]
fn s8_37_the_patterns_say_what_persists() {
    says(
        "docs/runtime/patterns.md",
        &[
            "What persists is the peer's name and nothing else",
            "it binds the peer's connections and names it as a producer",
            "who proved none has no name beyond one connection",
        ],
    );
    says(
        "docs/runtime/identity.md",
        &[
            "The fingerprint binds a peer's connections",
            "A producer's default name is the fingerprint",
            "two anonymous connections are two peers, never one",
        ],
    );
}

#[test]
fn s8_38_identity_is_per_connection_and_carries_no_session() {
    says(
        "docs/runtime/identity.md",
        &[
            "Identity is per connection",
            "the same for every connection that proves the same key",
            "It carries no session",
        ],
    );
    says(
        "docs/runtime/guarantees.md",
        &[
            "Identity is per connection, stable across connections for the same key, and carries no session",
        ],
    );
}

#[test]
fn s8_39_the_tie_is_the_proved_fingerprint() {
    says(
        "docs/architecture.md",
        &[
            "The tie between a peer's connections is the fingerprint it proved on each of them and nothing else",
        ],
    );
}

#[test]
fn s17_9_no_subscriber_concludes_anything_from_silence() {
    says(
        "docs/runtime/patterns.md",
        &[
            "that a publisher exists, that any message will come, that it is authorized, or that a missing copy was a decision",
        ],
    );
}

/// The wire, the patterns and the guarantees each say all five.
#[test]
fn s17_37_every_chapter_says_that_silence_is_not_an_answer() {
    for chapter in ["wire", "patterns", "guarantees"] {
        says(
            &format!("docs/runtime/{chapter}.md"),
            &[
                "SUBSCRIBE is never acknowledged",
                "hree silences",
                "Silence is not an answer, in either direction",
                "LIMIT_EXCEEDED is overload only",
                "asks on a companion request path",
            ],
        );
    }
}

#[test]
fn s17_38_the_wire_chapter_says_what_would_reopen_it() {
    says(
        "docs/runtime/wire.md",
        &[
            "The seam is open again only if",
            "cannot use a companion path",
            "while no drop is counted",
        ],
    );
}

/// "The transport holds it", wherever a receipt is explained, and never that it was read.
#[test]
fn tx_3_a_receipt_is_the_transports_everywhere() {
    says(
        "docs/runtime/guarantees.md",
        &[
            "A **receipt** means the peer's transport holds every byte. It does not mean read, accepted, stored or processed.",
        ],
    );
    for (name, sentence) in [
        ("README.md", "transport holds"),
        (
            "docs/protocols/mqtt.md",
            "weida's transport holds every byte",
        ),
        ("docs/protocols/mqtt.md", "a receipt is not processing"),
        ("weida/runtime/src/lib.rs", "transport* holds every byte"),
        (
            "weida/runtime/src/transfer/delivery.rs",
            "It does not mean that anybody read",
        ),
    ] {
        says(name, &[sentence]);
    }
    for name in [
        "README.md",
        "docs/runtime/guarantees.md",
        "docs/runtime/failures.md",
        "docs/runtime/patterns.md",
        "docs/architecture.md",
        "docs/protocols/mqtt.md",
        "docs/configuration.md",
    ] {
        let text = doc(name).to_lowercase();
        for wrong in [
            "receipt means the peer read",
            "receipt means it was read",
            "receipt proves that",
            "receipt confirms processing",
        ] {
            assert!(!text.contains(wrong), "{name}: {wrong}");
        }
    }
}

#[test]
fn fc_8_no_application_credit_below_a_queue() {
    says(
        "docs/runtime/guarantees.md",
        &[
            "The stream budget is the only credit",
            "`Subscriber::grant` matters only where a queue serves the path",
        ],
    );
    says(
        "weida/runtime/src/endpoint/subscribe.rs",
        &["It matters only where a *queue* serves the path; a publisher ignores it."],
    );
}

#[test]
fn fc_7_overload_discards_only_in_fan_out_and_by_choice_in_the_outbox() {
    says(
        "docs/runtime/guarantees.md",
        &[
            "Overload discards in two places only: fan-out, and an outbox whose owner chose `OutboxFull::Drop`; both are counted",
        ],
    );
}

#[test]
fn ob_7_the_outbox_is_the_senders_own() {
    says(
        "docs/runtime/guarantees.md",
        &[
            "The outbox is the sender's own: not negotiated, it confirms nothing, and it ends with the process",
        ],
    );
}

#[test]
fn dr_8_a_drain_is_no_acknowledgement() {
    says(
        "docs/runtime/guarantees.md",
        &["A drain is never an acknowledgement"],
    );
    says(
        "weida/runtime/src/runtime.rs",
        &["What was delivered is a count of transport receipts, never an"],
    );
}

#[test]
fn az_3_a_refusal_of_one_way_traffic_may_go_unseen() {
    says(
        "docs/runtime/identity.md",
        &[
            "A refusal of one-way traffic may go unseen",
            "who must hear it uses a request",
        ],
    );
}

#[test]
fn lg_3_a_large_request_reads_its_reply_meanwhile() {
    says(
        "docs/runtime/guarantees.md",
        &["Whoever writes a request larger than the windows in pieces reads the reply meanwhile"],
    );
    says(
        "weida/runtime/examples/large_request.rs",
        &["tokio::join!(write, read)"],
    );
}

#[test]
fn s17_5_a_subscription_that_closes_nothing_was_received_and_not_refused() {
    says(
        "docs/runtime/patterns.md",
        &[
            "A SUBSCRIBE that closes no connection was received and not refused: that is all it tells",
        ],
    );
}

#[test]
fn s17_10_the_companion_path_has_an_example() {
    says("docs/runtime/patterns.md", &["`examples/companion.rs`"]);
    says(
        "weida/runtime/examples/companion.rs",
        &["with_admission", "may-i"],
    );
}

#[test]
fn s8_26_resumption_is_left_to_a_broker_layer() {
    says(
        "docs/runtime/wire.md",
        &[
            "would have to define how a session binds to (fingerprint, application-chosen name), how long it outlives a connection, and what a resumed position means",
        ],
    );
}

/// Every adapter document says where session state lives, its bound, its lifetime and what a restart loses.
#[test]
fn s8_41_every_adapter_document_says_where_session_state_lives() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .join("docs/protocols");
    let mut read = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let section = text.split("## Where session state lives").nth(1);
        let section = section.unwrap_or_else(|| panic!("{}", path.display()));
        let section = section.split("\n## ").next().unwrap();
        for word in ["memory", "Bounds:", "as long as", "restart"] {
            assert!(section.contains(word), "{}: {word}", path.display());
        }
        read += 1;
    }
    assert!(read >= 1);
}

/// A subscription at a remote publisher has no verdict; the adapter's document says what a client's SUBACK is worth.
#[test]
fn s17_36_the_lack_of_a_verdict_is_named() {
    says("docs/protocols/amqp.md", &["not that anything will come"]);
    says(
        "docs/protocols/mqtt.md",
        &[
            "SUBACK says that the listener holds the filter, no more",
            "SUBACK does not mean that anything will come",
        ],
    );
    says(
        "docs/protocols/zmq.md",
        &[
            "A subscription that holds says that it was received and not refused, nothing more",
            "asks on a request path beside it",
        ],
    );
    says(
        "docs/protocols/nats.md",
        &[
            "A subscription has no verdict",
            "asks on a request path beside it",
        ],
    );
    says(
        "docs/configuration.md",
        &["A `subscribe` route has no verdict"],
    );
}

/// The bound of anything a peer can grow has a row with its answer. Checked are every field of `Limits`, the fields of `RuntimeConfig` that bound
/// something, and every constant of the runtime that is named as a maximum: one that the code adds and nobody wrote down fails here. Bounds that are
/// no constant of that name are for review.
#[test]
fn inv_15_every_bound_is_named_with_its_answer() {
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
    for (file, constant, row) in NAMED {
        let text = doc(&format!("weida/runtime/src/{file}"));
        let defined = format!("const {constant}");
        assert!(text.contains(&defined), "{file}: {constant}");
        assert!(page.contains(row), "docs/limits.md does not say: {row}");
    }
    for (file, name) in maxima() {
        let is_it = |(at, constant, _): &(&str, &str, &str)| {
            *at == file && constant.split(':').next() == Some(&*name)
        };
        assert!(
            OF_A_STEP.contains(&&*name) || NAMED.iter().any(is_it),
            "{file}: {name} has no row in docs/limits.md, or none is named here"
        );
    }
}

/// Constants that bound what a peer can make the runtime keep: where they are, and
/// how the page says what they bound.
const NAMED: [(&str, &str, &str); 14] = [
    (
        "handoff.rs",
        "MAX_HELD_DATAGRAMS: usize = 4096;",
        "datagrams of one hand-over | 4096 |",
    ),
    (
        "handoff.rs",
        "MAX_HELD_BYTES: usize = 1500;",
        "one held datagram | 1500 B |",
    ),
    (
        "cursor/orders.rs",
        "MAX_ORDERED_REPORTS: usize = 4096;",
        "reports ordered and not begun | 4096 ",
    ),
    (
        "identity/events.rs",
        "MAX_PENDING_EVENTS: usize = 64;",
        "of a trust | 64 each |",
    ),
    (
        "listener/unix/door.rs",
        "MAX_WAITING: usize = 256;",
        "sockets of a local peer above `max_local_streams` that wait | 256 ",
    ),
    (
        "local/inproc/pipe.rs",
        "MAX_CHUNKS: usize = 1024;",
        "unread chunks of an in-process stream | 1024 |",
    ),
    (
        "pubsub/fanout.rs",
        "MAX_QUEUED_CHUNKS: usize = 1024;",
        "chunks of one streamed copy | 1024 |",
    ),
    (
        "pubsub/lane.rs",
        "MAX_WAITING: usize = 64;",
        "changes of subscriptions not sent yet | 64 ",
    ),
    (
        "radio/cast.rs",
        "MAX_BACKOFF: Duration = Duration::from_secs(30);",
        "100 ms, doubling to 30 s |",
    ),
    (
        "radio/copy.rs",
        "MAX_QUEUED_CHUNKS: usize = 64;",
        "on its way to one receiver | 64,",
    ),
    (
        "tls.rs",
        "MAX_CHAIN_CERTS: usize = 8;",
        "a client's certificates | 8, 32 KiB |",
    ),
    (
        "tls.rs",
        "MAX_CHAIN_BYTES: usize = 32 * 1024;",
        "a client's certificates | 8, 32 KiB |",
    ),
    (
        "tls.rs",
        "MAX_PEER_TEXT_BYTES: usize = 256;",
        "what a peer says in a close | 256 B |",
    ),
    (
        "connection/inbound.rs",
        "DELIVER_AFTER_LOSS: Duration = Duration::from_secs(10);",
        "when its connection is lost | 10 s |",
    ),
];

/// Sizes of steps and of fields, which keep nothing.
const OF_A_STEP: [&str; 5] = [
    "MAX_DATAGRAM_BYTES",
    "MAX_LENGTH_BYTES",
    "MAX_NUMBER_BYTES",
    "MAX_READ_BYTES",
    "MAX_STEP_BYTES",
];

/// The constants of the runtime that are named as a maximum, and their files.
fn maxima() -> Vec<(String, String)> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = package.parent().unwrap().join("weida/runtime/src");
    let mut folders = vec![source.clone()];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // The command line keeps nothing for a peer.
                if !path.ends_with("bin") {
                    folders.push(path);
                }
                continue;
            }
            let file = path.strip_prefix(&source).unwrap();
            let file = file.to_str().unwrap().to_owned();
            for line in std::fs::read_to_string(&path).unwrap().lines() {
                let name = line.trim_start().trim_start_matches("pub(crate) ");
                let name = name.strip_prefix("const MAX_");
                if let Some(name) = name.and_then(|line| line.split(':').next()) {
                    found.push((file.clone(), format!("MAX_{name}")));
                }
            }
        }
    }
    assert!(found.len() >= 12, "{found:?}");
    found
}

#[test]
fn gs_4_what_was_negotiated_is_what_was_configured() {
    says(
        "docs/runtime/guarantees.md",
        &["What two sides agreed on is what this side configured, or there is no connection"],
    );
}

/// The gateway ends its routes before the runtime, each with its own count.
#[test]
fn dr_9_the_routes_are_drained_before_the_runtime() {
    let text = doc("gateway/src/drain.rs");
    let at = |what: &str| text.find(what).unwrap_or_else(|| panic!("{what}"));
    let order = [
        at("sources.finish_by(half)"),
        at("finished(routes, Direction::Egress)"),
        at("finished(routes, Direction::Ingress)"),
        at("state.totals()"),
        at("dials.finish_by(deadline)"),
        at("runtime.drain(left)"),
    ];
    assert!(order.is_sorted(), "{order:?}");
    says(
        "gateway/src/drain.rs",
        &["pub unsettled: u64", "pub weida_outstanding: u64"],
    );
}

#[test]
fn readme_shows_what_to_run_on_its_first_screen() {
    let readme = std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .parent()
            .unwrap()
            .join("README.md"),
    )
    .unwrap();
    let first_screen: Vec<_> = readme.lines().take(40).collect();
    let first_screen = first_screen.join("\n");
    // One way for those who have Rust, one for those who have a container engine, each with what it shows.
    let commands = [
        "cargo run --release -p weida-gateway -- quickstart --demo",
        "compat-tests/run",
        "docker compose -f docker/compose.yaml --profile demo up",
    ];
    let blocks = first_screen.split("```sh\n").skip(1);
    let lines = blocks.filter_map(|it| it.split("\n```").next());
    let lines = lines.flat_map(str::lines);
    // Without what is said about them.
    let shown: Vec<_> = lines
        .filter_map(|it| it.split(" #").next().map(str::trim_end))
        .collect();
    assert_eq!(shown, commands);
    for seen in [
        "MQTT demo/from-mqtt arrived at weida as demo.from-mqtt: 21.5",
        "over-amqp/plant/7/temp 21.5",
    ] {
        assert!(first_screen.contains(seen), "{seen}");
    }
    assert!(readme.contains("`compat-tests/run` runs every test"));
}
