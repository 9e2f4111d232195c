//! What a good file becomes, what the environment may change, what later versions own. `[gateway.md 2.1]`

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, Pattern};
use weida_gateway::config::valid::{Overflow, Reassign, ReplyMode, WeidaEnd, Who};
use weida_gateway::config::{
    Config, Input, Report, bounds, later_keys, load, load_for, reference, summary,
};

mod across;
mod amqp;
mod defaults;
mod flow;
mod nats;
mod pairs;
mod promises;
mod sockets;

const BASE: &str = r##"
[gateway]
data_dir = "data"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[listen]]
name = "mqtt-tls"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[route]]
name = "in"
from = { listen = "mqtt-tls", filter = "plant/#" }
to = { weida = "/mqtt", pattern = "publish" }
delivery = "at-most-once"
[[grant]]
who = ["anonymous"]
listen = "mqtt-tls"
publish = ["#"]
[[grant]]
who = ["peer:*"]
listen = "weida"
subscribe = ["/mqtt"]
"##;

fn good(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/good")
        .join(name)
}

fn load_with(text: &str, environment: &[(&str, &str)]) -> Result<(Config, Report), Report> {
    let folder = tempfile::tempdir().expect("a folder for the file");
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, text).expect("the file can be written");
    let environment = environment
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    let input = Input {
        file,
        environment,
        // What the machine has decides about a warning only.
        allow_overcommit: true,
    };
    load_for(&input, weida_gateway::adapters::refused)
}

/// Codes of everything that was found.
fn codes(result: Result<(Config, Report), Report>) -> Vec<&'static str> {
    let report = match result {
        Ok((_, report)) | Err(report) => report,
    };
    report
        .findings()
        .iter()
        .map(|finding| finding.code)
        .collect()
}

fn every_key() -> Config {
    let input = Input {
        file: good("every-key.toml"),
        ..Input::default()
    };
    match load(&input) {
        Ok((config, _)) => config,
        Err(report) => panic!("{}", report.to_text(false)),
    }
}

#[test]
fn the_smallest_file_gets_every_default() {
    let (config, report) = load(&Input {
        file: good("smallest.toml"),
        // What the machine has decides about nothing but a warning.
        allow_overcommit: true,
        ..Input::default()
    })
    .unwrap();
    assert!(report.findings().is_empty());
    assert_eq!(config.gateway.drain_timeout, Duration::from_secs(8));
    assert_eq!(
        config.identity.key_file,
        config.gateway.data_dir.join("identity.key")
    );
    assert_eq!(config.admin.bind, SocketAddr::from(([127, 0, 0, 1], 7480)));
    let (_, mqtt) = config.mqtt_listeners().next().unwrap();
    assert_eq!((mqtt.receive_maximum, mqtt.queue_messages), (64, 1000));
    assert!(mqtt.max_sessions <= config.limits.max_sessions.max(10_000));
    let route = &config.routes[0];
    assert_eq!(route.direction(), "ingress");
    assert_eq!(route.pattern, Pattern::Publish);
    assert_eq!(route.route.delivery, DeliveryClass::AtMostOnce);
    assert_eq!(route.route.ack_on, AckOn::Sent);
    assert_eq!(route.route.timeout, Some(Duration::from_secs(10)));
    assert_eq!(route.overflow, Overflow::Block);
    assert!(route.route.topic.is_identity());
}

#[test]
fn every_key_arrives_where_it_belongs() {
    let config = every_key();
    assert_eq!(
        (&*config.gateway.name, config.gateway.worker_threads),
        ("plant-7", 2)
    );
    assert_eq!(config.identity.trust.len(), 1);
    let (_, mqtt) = config.mqtt_listeners().next().unwrap();
    assert_eq!(mqtt.bind, "127.0.0.1:1883".parse().unwrap());
    assert_eq!(
        (&*mqtt.group, mqtt.routes_only, mqtt.max_levels),
        ("fleet", true, 16)
    );
    assert_eq!(mqtt.auth_cache, Duration::ZERO);
    assert_eq!(
        mqtt.proxy_from,
        ["10.0.0.7".parse::<std::net::IpAddr>().unwrap()]
    );
    assert_eq!(
        (mqtt.reassign, mqtt.write_buffer),
        (Reassign::OnDisconnect, 64 << 10)
    );
    let clients = &config.limits.clients;
    assert_eq!(
        (
            clients.new_connections_per_second_per_ip,
            clients.max_handshakes
        ),
        (500, 64)
    );
    let mut grants = config.grants.iter();
    let clients = grants.find(|it| it.listen.as_deref() == Some("mqtt"));
    assert!(clients.unwrap().ordered);
    let websocket = mqtt.websocket.as_ref().unwrap();
    assert_eq!(websocket.paths, ["/mqtt".into(), "/ws".into()]);
    assert_eq!(websocket.origins, ["https://ui.example".into()]);
    let by_name = |name: &str| {
        config
            .routes
            .iter()
            .find(|it| it.route.id.as_str() == name)
            .unwrap_or_else(|| panic!("{name}"))
    };
    let push = by_name("push");
    assert_eq!(push.route.delivery, DeliveryClass::AtLeastOnce);
    assert_eq!(push.route.max_message_bytes, 32 * 1024);
    assert_eq!(
        (push.buffer.messages, push.in_flight, push.max_hops),
        (100, 64, 2)
    );
    assert_eq!(push.conditions.len(), 2);
    assert!(matches!(push.weida(), Some(WeidaEnd::Dial { address, .. }) if address.peer.is_some()));
    let subscribe = by_name("subscribe");
    assert!(
        matches!(subscribe.weida(), Some(WeidaEnd::Dial { filter, .. }) if filter.as_str() == "plant.#")
    );
    let reply = |name: &str| {
        let route = by_name(name);
        (route.to.foreign().unwrap().reply(), route.route.ack_on)
    };
    assert_eq!(reply("rpc"), (Some(ReplyMode::ResponseTopic), AckOn::Reply));
    assert_eq!(reply("tell"), (Some(ReplyMode::None), AckOn::Receipt));
    assert_eq!(by_name("ask").route.ack_on, AckOn::Reply);
    let broker = config.brokers.iter().find(|it| it.mqtt().is_some());
    let (name, client) = broker.map(|it| (&*it.name, it.mqtt().unwrap())).unwrap();
    assert_eq!((name, client.addrs.len()), ("mosquitto", 2));
    assert_eq!(client.client_id.as_str(), "gw-plant-7");
    assert_eq!(by_name("from-broker").from.foreign().unwrap().qos(), 2);
    assert_eq!(config.limits.max_sessions, 200);
    let mut grants = config.grants.iter();
    let peers = grants.find(|it| it.listen.as_deref() == Some("weida"));
    let peers = peers.unwrap();
    assert!(matches!(peers.who[..], [Who::AnyPeer, Who::Peer(_)]));
    assert!(peers.weida_may_publish("/tell") && !peers.weida_may_publish("/x"));
}

/// A bound is a number above 0. Neither 0 nor a word takes it away, and neither means that nothing fits. [mqtt 18 #33]
#[test]
fn mqtt_18_33_no_bound_is_switched_off() {
    let keys = [
        ("queue_messages", "10"),
        ("queue_bytes", "\"1MiB\""),
        ("receive_maximum", "10"),
        ("max_inflight_out", "10"),
        ("max_topic_bytes", "10"),
        ("max_levels", "10"),
    ];
    let with = |key: &str, value: &str| {
        let auth = "auth = [\"anonymous\"]\n";
        let listener = format!("{auth}mqtt = {{ {key} = {value} }}\n");
        load_with(&BASE.replacen(auth, &listener, 1), &[])
    };
    for (key, good) in keys {
        assert!(with(key, good).is_ok(), "{key} = {good}");
        for bad in ["0", "\"unlimited\"", "-1"] {
            assert!(with(key, bad).is_err(), "{key} = {bad}");
        }
    }
}

/// Request and reply routes always have an end. `[reconciled R6]`
#[test]
fn a_request_or_reply_route_never_waits_for_ever() {
    for route in every_key().routes {
        if matches!(route.pattern, Pattern::Request | Pattern::Reply) {
            assert!(route.route.timeout.is_some(), "{}", route.route.id);
        }
    }
}

#[test]
fn the_environment_overrides_by_type_and_by_name() {
    let (config, _) = load_with(
        BASE,
        &[
            ("WEIDA_GATEWAY__LIMITS__MAX_FILTERS_PER_SESSION", "7"),
            ("WEIDA_GATEWAY__LISTEN__MQTT_TLS__BIND", "127.0.0.1:11883"),
            ("WEIDA_GATEWAY__LISTEN__MQTT_TLS__MQTT__ROUTES_ONLY", "true"),
            ("WEIDA_GATEWAY__GATEWAY__DRAIN_TIMEOUT", "30s"),
            ("WEIDA_GATEWAY__TELEMETRY__LOG__LEVEL", "debug"),
            ("WEIDA_GATEWAY_CONFIG", "ignored here"),
            ("UNRELATED", "x"),
        ],
    )
    .unwrap();
    assert_eq!(config.limits.max_filters_per_session, 7);
    let (_, mqtt) = config.mqtt_listeners().next().unwrap();
    assert_eq!(
        (mqtt.bind.to_string(), mqtt.routes_only),
        ("127.0.0.1:11883".to_owned(), true)
    );
    assert_eq!(config.gateway.drain_timeout, Duration::from_secs(30));
    assert_eq!(config.telemetry.level, "debug");
}

#[test]
fn an_override_that_matches_nothing_is_an_error() {
    for (name, value, code) in [
        ("WEIDA_GATEWAY__LIMITS__MAX_SESIONS", "7", "E014"),
        ("WEIDA_GATEWAY__LISTEN__OTHER__BIND", "127.0.0.1:1", "E014"),
        ("WEIDA_GATEWAY__LIMITS", "7", "E014"),
        ("WEIDA_GATEWAY__LISTEN__MQTT_TLS", "7", "E014"),
        ("WEIDA_GATEWAY__GATEWAY__NAME__X", "7", "E014"),
        ("WEIDA_GATEWAY__LIMITS__MAX_SESSIONS", "many", "E005"),
        ("WEIDA_GATEWAY__GATEWAY__DRAIN_TIMEOUT", "8", "E006"),
        (
            "WEIDA_GATEWAY__GATEWAY__DRAIN_TIMEOUT",
            "8s\"\n[limits]",
            "E006",
        ),
        ("WEIDA_GATEWAY__STORE__ENGINE", "jetstream", "E004"),
    ] {
        let result = load_with(BASE, &[(name, value)]);
        let report = result.expect_err(name);
        let finding = &report.findings()[0];
        assert_eq!(
            (finding.code, finding.file.as_str()),
            (code, format!("${name}").as_str())
        );
    }
}

#[test]
fn two_names_that_spell_alike_can_not_be_overridden() {
    let text = BASE.to_owned()
        + "[[listen]]\nname = \"mqtt_tls\"\nprotocol = \"mqtt\"\nbind = \"127.0.0.1:1884\"\nauth = [\"anonymous\"]\nmqtt.group = \"other\"\n";
    assert!(load_with(&text, &[]).is_ok());
    let found = codes(load_with(
        &text,
        &[("WEIDA_GATEWAY__LISTEN__MQTT_TLS__BIND", "127.0.0.1:1")],
    ));
    assert!(found.contains(&"E014"), "{found:?}");
}

/// Every key that belongs to a later version is refused by name, wherever it stands.
#[test]
fn keys_of_later_versions_are_refused_never_ignored() {
    let keys = later_keys();
    assert!(keys.len() > 10, "{} keys", keys.len());
    for (path, value) in keys {
        let text = with_key(&path, &value);
        let report = load_with(&text, &[]).expect_err(&path);
        let told = report
            .findings()
            .iter()
            .any(|it| it.code == "E004" && it.message.contains("not available in this version"));
        assert!(told, "{path} = {value}\n{text}\n{}", report.to_text(false));
    }
}

/// Whatever the check lets through, the MQTT listeners take: their own bounds are never narrower. `[mqtt 14]`
#[test]
fn the_check_passes_nothing_that_the_start_refuses() {
    let all = bounds();
    assert!(all.len() > 60, "{} values", all.len());
    for (path, value) in all {
        let value = match (&*path, &*value) {
            // The check itself knows that MQTT has less room than other listeners.
            ("listen.max_message_bytes", "\"1073741824B\"") => "\"255MiB\"".to_owned(),
            _ => value,
        };
        let text = with_key(&path, &value);
        let found = codes(load_with(&text, &[]));
        // What open files and memory allow is the machine's matter.
        let ours = found.iter().find(|code| !matches!(**code, "E070" | "E071"));
        assert!(
            ours.is_none_or(|code| code.starts_with('W')),
            "{path} = {value}: {found:?}"
        );
    }
}

/// [`BASE`] with one more key, put into the table it belongs to.
fn with_key(path: &str, value: &str) -> String {
    let words: Vec<&str> = path.split('.').collect();
    let (key, tables) = words.split_last().expect("a path has a key");
    let line = format!("{key} = {value}\n");
    let after = |marker: &str| {
        let kept: String = BASE
            .lines()
            .filter(|it| !it.starts_with(&format!("{key} =")))
            .fold(String::new(), |text, line| text + line + "\n");
        kept.replacen(marker, &format!("{marker}\n{line}"), 1)
    };
    match tables {
        [] => format!("{line}{BASE}"),
        ["gateway"] => after("[gateway]"),
        ["listen"] => {
            // The second listener is the MQTT one; `shards` belongs to weida.
            let (head, tail) =
                BASE.split_at(BASE.find("name = \"mqtt-tls\"").expect("it is there"));
            let tail: String = tail
                .split_inclusive('\n')
                .enumerate()
                .filter(|(index, it)| *index > 4 || !it.starts_with(&format!("{key} =")))
                .map(|(_, it)| it)
                .collect();
            if *key == "shards" {
                after("protocol = \"weida\"")
            } else {
                format!("{head}{line}{tail}")
            }
        }
        ["route"] => after("name = \"in\""),
        ["route", "from"] => BASE.replace(
            "filter = \"plant/#\" }",
            &format!("filter = \"plant/#\", {key} = {value} }}"),
        ),
        ["route", "to"] => BASE.replace(
            "pattern = \"publish\" }",
            &if *key == "pattern" {
                format!("pattern = {value} }}")
            } else {
                format!("pattern = \"publish\", {key} = {value} }}")
            },
        ),
        [
            "credential" | "grant" | "tenant" | "limits" | "admin" | "identity" | "telemetry"
            | "store",
        ] => {
            let open = if matches!(tables[0], "credential" | "grant" | "tenant") {
                "[["
            } else {
                "["
            };
            let close = if open == "[[" { "]]" } else { "]" };
            format!("{BASE}{open}{}{close}\n{line}", tables[0])
        }
        ["broker"] => {
            let own = match *key {
                "protocol" => String::new(),
                _ => "protocol = \"mqtt\"\n".to_owned(),
            };
            format!("{BASE}[[broker]]\nname = \"b\"\nurl = \"mqtt://localhost\"\n{own}{line}")
        }
        [first, inner @ ..] => {
            let nested = inner.join(".");
            match *first {
                "listen" => BASE.replacen(
                    "auth = [\"anonymous\"]\n",
                    &format!("auth = [\"anonymous\"]\n{nested}.{line}"),
                    1,
                ),
                "route" => after_name(&format!("{nested}.{line}")),
                "broker" => format!(
                    "{BASE}[[broker]]\nname = \"b\"\nprotocol = \"{nested}\"\nurl = \"{nested}://localhost\"\n{nested}.{line}"
                ),
                _ => format!("{BASE}[{first}]\n{nested}.{line}"),
            }
        }
    }
}

fn after_name(line: &str) -> String {
    BASE.replacen("name = \"in\"\n", &format!("name = \"in\"\n{line}"), 1)
}

/// Files of `conf.d` are joined in byte order; nothing is ever overridden.
#[test]
fn conf_d_adds_and_never_overrides() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, BASE).unwrap();
    let extra = folder.path().join("conf.d");
    std::fs::create_dir(&extra).unwrap();
    let route = |name: &str| {
        format!(
            "[[route]]\nname = \"{name}\"\nfrom = {{ weida = \"/{name}\", pattern = \"pull\" }}\nto = {{ listen = \"mqtt-tls\", topic = \"{name}/{{topic}}\" }}\n"
        )
    };
    std::fs::write(extra.join("20-b.toml"), route("b")).unwrap();
    std::fs::write(
        extra.join("10-a.toml"),
        route("a") + "[limits]\nmax_levels_typo = 1\n",
    )
    .unwrap();
    std::fs::write(extra.join("notes.txt"), "not toml").unwrap();
    let input = Input {
        file,
        allow_overcommit: true,
        ..Input::default()
    };
    let report = load(&input).unwrap_err();
    assert_eq!(report.counts(), (1, 0));
    assert!(
        report.findings()[0].file.ends_with("10-a.toml"),
        "{:?}",
        report.findings()[0]
    );

    std::fs::write(
        extra.join("10-a.toml"),
        route("a") + "[limits]\nmax_sessions = 9\n",
    )
    .unwrap();
    let (config, _) = load(&input).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    let names: Vec<&str> = config
        .routes
        .iter()
        .map(|it| it.route.id.as_str())
        .collect();
    assert_eq!(
        (names, config.limits.max_sessions),
        (vec!["in", "a", "b"], 9)
    );

    std::fs::write(
        extra.join("30-c.toml"),
        "[gateway]\ndata_dir = \"other\"\n".to_owned() + &route("in"),
    )
    .unwrap();
    let found: Vec<_> = load(&input)
        .unwrap_err()
        .findings()
        .iter()
        .map(|it| it.code)
        .collect();
    assert_eq!(found, ["E010", "E010"]);
}

/// Arbitrary bytes are answered, never panicked on.
#[test]
fn mangled_files_are_answered() {
    let bytes = std::fs::read(good("every-key.toml")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let input = Input {
        file: file.clone(),
        ..Input::default()
    };
    for at in (0..bytes.len()).step_by(37) {
        for replacement in [&b"\xff"[..], b"", b"\"", b"[[", b"= {"] {
            let mangled = [&bytes[..at], replacement, &bytes[at + 1..]].concat();
            std::fs::write(&file, mangled).unwrap();
            if let Err(report) = load(&input) {
                assert!(report.has_errors());
                assert!(!report.to_text(true).is_empty() && report.to_json().starts_with('['));
            }
        }
    }
}

/// A file beyond the bound is refused as a whole, with the bound in the message; the neighbour at the bound is read.
#[test]
fn a_file_over_its_bound_is_refused_unread() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let read = |bytes: usize| {
        let mut text = BASE.to_owned();
        text += &format!("#{}", "x".repeat(bytes - text.len() - 1));
        std::fs::write(&file, text).unwrap();
        load(&Input {
            file: file.clone(),
            allow_overcommit: true,
            ..Input::default()
        })
    };
    let code = |report: &Report| report.findings()[0].code;
    assert!(read(1 << 20).is_ok_and(|(_, report)| report.counts().0 == 0));
    let report = read((1 << 20) + 1).unwrap_err();
    assert_eq!((report.counts(), code(&report)), ((1, 0), "E001"));
    assert!(report.to_text(false).contains("more than 1024 KiB"));
}

/// The defaults fit a small machine, so a warning means something; what does not fit is said, `allow_overcommit` is silent.
#[test]
fn gateway_10_a_worst_case_above_the_machine_is_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let read = |limits: &str, allow_overcommit| {
        std::fs::write(&file, format!("{BASE}\n{limits}")).unwrap();
        let input = Input {
            file: file.clone(),
            environment: Vec::new(),
            allow_overcommit,
        };
        load(&input).map(|(config, report)| (summary(&config), report))
    };
    let codes = |report: &Report| -> Vec<&'static str> {
        report.findings().iter().map(|it| it.code).collect()
    };
    let (_, report) = read("", false).unwrap();
    assert!(report.findings().is_empty(), "{}", report.to_text(false));
    // 512 sessions with 48 KiB each, what all of them may hold, and 64 MiB of retained messages.
    let small = "[limits]\nmax_sessions = 512\nmax_held_bytes = \"64MiB\"";
    let (line, _) = read(small, false).unwrap();
    assert!(line.contains("at worst 152 MiB for sessions"), "{line}");

    let huge = "[limits]\nmax_held_bytes = \"900GiB\"";
    let report = read(huge, false).map(|it| it.0).unwrap_err();
    assert_eq!(codes(&report), ["E071"]);
    assert!(read(huge, true).is_ok());
}

/// The reference page is the table of keys. `BLESS=1` writes it anew.
#[test]
fn the_reference_page_is_up_to_date() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/configuration.md");
    let text = std::fs::read_to_string(&page).unwrap();
    let marker = "<!-- generated from the table of keys; BLESS=1 writes it anew -->\n";
    let (head, old) = text.split_once(marker).expect("the page has the marker");
    let wanted = reference();
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&page, format!("{head}{marker}{wanted}")).unwrap();
    } else {
        assert!(
            old == wanted,
            "docs/configuration.md differs from the table of keys: run with BLESS=1"
        );
    }
}

/// Every code that a golden shows is explained on the page, and the page explains none that is gone.
#[test]
fn every_error_code_is_explained() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(root.join("../docs/configuration.md")).unwrap();
    let mut source = String::new();
    let mut folders = vec![root.join("src/config"), root.join("src/supervisor")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                source += &std::fs::read_to_string(path).unwrap();
            }
        }
    }
    let is_code = |text: &&str| {
        text.len() == 4
            && text.starts_with(['E', 'W'])
            && text[1..].bytes().all(|it| it.is_ascii_digit())
    };
    let used: std::collections::BTreeSet<&str> = source.split('"').filter(is_code).collect();
    let told: std::collections::BTreeSet<&str> =
        page.split(['`', '|', ' ']).filter(is_code).collect();
    assert!(used.len() > 30, "{used:?}");
    assert_eq!(used, told);
}

/// The file that comes with the image is complete and good, with the secrets that stand beside it.
#[test]
fn the_files_of_the_image_are_good() {
    use std::os::unix::fs::PermissionsExt as _;
    let docker = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker");
    let folder = tempfile::tempdir().unwrap();
    for secret in ["admin_token", "mosquitto_password", "rabbitmq_password"] {
        let copy = folder.path().join(secret);
        std::fs::copy(docker.join("secrets").join(secret), &copy).unwrap();
        // In the container they are files of the engine, which nobody else reaches.
        std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    let here = format!("{}/", folder.path().display());
    for (name, routes) in [("gateway.toml", 8), ("demo.toml", 4)] {
        let text = std::fs::read_to_string(docker.join(name)).unwrap();
        let file = folder.path().join(name);
        std::fs::write(&file, text.replace("/run/secrets/", &here)).unwrap();
        let (config, report) = load(&Input {
            file,
            allow_overcommit: true,
            ..Input::default()
        })
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)));
        assert!(report.findings().is_empty(), "{}", report.to_text(false));
        assert_eq!(config.routes.len(), routes, "{name}");
    }
}
