//! Tests of loading a configuration: files, `conf.d`, environment overrides, and the process-wide
//! tables such as `[gateway]` and `[limits]`.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use weida_engine::engine::Overflow;
use weida_engine::{AckOn, DeliveryClass, Pattern};
use weida_gateway::config::settings::{REDACTED, Settings};
use weida_gateway::config::{
    Config, ConfigInput, check_series, defaults, load, load_text, needs_restart, summary,
};

use crate::common::config::{BASE, assert_valid, codes, input, load_with, repository_path};

fn load_valid_file(name: &str) -> Config {
    assert_valid(load(&input(
        repository_path("gateway/tests/good").join(name),
    )))
}

#[test]
fn smallest_file_gets_every_default() {
    let config = load_valid_file("smallest.toml");
    assert_eq!(config.gateway.drain_timeout.get(), Duration::from_secs(8));
    assert_eq!(
        config.settings.identity.key_file,
        config.gateway.data_dir.join("identity.key")
    );
    assert_eq!(config.admin.bind, SocketAddr::from(([127, 0, 0, 1], 7480)));
    let route = &config.routes[0];
    assert_eq!(
        (route.direction(), route.pattern()),
        ("ingress", Pattern::Publish)
    );
    assert_eq!(
        (route.route.delivery(), route.route.ack_on),
        (DeliveryClass::AtMostOnce, AckOn::Sent)
    );
    assert_eq!(route.route.timeout, Some(Duration::from_secs(10)));
    assert_eq!(route.settings.overflow, Overflow::Block);
    let defaults = defaults(&config);
    let has = |end: &str| defaults.iter().any(|key| key.path.ends_with(end));
    assert!(has("gateway.drain_timeout") && has(".max_in_flight") && !has("gateway.data_dir"));
}

#[test]
fn values_of_a_file_take_effect() {
    let config = load_valid_file("every-key.toml");
    assert_eq!(
        (&*config.gateway.name, config.gateway.worker_threads.get()),
        ("plant-7", 2)
    );
    assert_eq!(config.settings.identity.trust.len(), 1);
    let limits = &config.settings.limits;
    assert_eq!(
        (limits.max_sessions.get(), limits.max_handshakes.get()),
        (200, 64)
    );
    assert!(
        config
            .acl
            .iter()
            .any(|rule| rule.listener.as_deref() == Some("mqtt") && rule.ordered)
    );
    let route = |name: &str| {
        config
            .routes
            .iter()
            .find(|route| route.route.id.as_str() == name)
            .unwrap()
    };
    let push = route("push");
    assert_eq!(push.route.max_message_bytes, 32 * 1024);
    assert_eq!(
        (
            push.settings.buffer_messages,
            push.settings.max_in_flight,
            push.max_hops
        ),
        (100, 64, 2)
    );
    let when = r#"content_type == "application/json" && size(payload) <= 65536"#;
    assert_eq!(push.definition()["when"], when);
    assert!(push.filters());
    assert_eq!(
        ["rpc", "tell"].map(|name| route(name).route.ack_on),
        [AckOn::Reply, AckOn::Receipt]
    );
    assert_eq!(
        config
            .instance("mosquitto")
            .unwrap()
            .broker()
            .unwrap()
            .url
            .len(),
        2
    );
    for route in config.routes.iter().filter(|route| route.route.is_request) {
        assert!(route.route.timeout.is_some(), "{}", route.route.id);
    }
}

#[test]
fn data_folder_defaults_to_the_state_directory_or_is_beside_the_file() {
    let text = "[[broker]]\nname = 'a'\nurl = 'nats://localhost'\n";
    let folder = |state: &str| {
        let mut input = input("/etc/none/gateway.toml".into());
        input
            .environment
            .push(("STATE_DIRECTORY".into(), state.into()));
        load_text(&input, text.into()).unwrap().0.gateway.data_dir
    };
    assert_eq!(folder("").to_str(), Some("/etc/none/data"));
    assert_eq!(folder("/var/lib/a:/var/lib/b").to_str(), Some("/var/lib/a"));

    let service =
        weida_gateway::config::admin_location(&input("/etc/weida-gateway/none.toml".into()));
    assert_eq!(
        service.gateway.data_dir.to_str(),
        Some("/var/lib/weida-gateway")
    );
}

#[test]
fn gateway_never_starts_over_beside_its_own_state() {
    const ID: &str = "gateway.id";
    const OTHER_ID: &str = "gateway.id=other";
    // The files in `data` and in `volume`, and the choices in the image and under systemd.
    for (beside, provided, expected) in [
        ("store/unrelated", "lock", [Some("volume"), Some("volume")]),
        ("lock", ID, [Some("volume"), Some("volume")]),
        (ID, "lock", [Some("data"), None]),
        ("store/index-a", "lock", [Some("data"), None]),
        (ID, ID, [None, Some("volume")]),
        (ID, OTHER_ID, [None, None]),
        ("store/index-a", ID, [None, None]),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for (parent, file) in [("data", beside), ("volume", provided)] {
            let (name, content) = file.split_once('=').unwrap_or((file, ""));
            let file = path(parent).join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, content).unwrap();
        }
        for (image, expected) in ["image", ""].into_iter().zip(expected) {
            let mut input = input(path("gateway.toml"));
            let volume = path("volume").display().to_string();
            input.environment = vec![
                ("STATE_DIRECTORY".into(), volume.as_str().into()),
                ("WEIDA_GATEWAY_IMAGE".into(), image.into()),
            ];
            let text = "[[broker]]\nname = 'a'\nurl = 'nats://localhost'\n";
            match load_text(&input, text.into()) {
                Ok((config, _)) => assert_eq!(Some(config.gateway.data_dir), expected.map(path)),
                Err(errors) => {
                    let errors = format!("{errors:?}");
                    let both = format!("{} or {volume}", path("data").display());
                    assert!(expected.is_none() && errors.contains(&both), "{errors}");
                }
            }
        }
    }
}

#[test]
fn url_scheme_selects_the_protocol() {
    for (keys, protocol) in [
        ("url = 'mqtts://localhost'", "mqtt"),
        ("url = ['amqp://localhost']", "amqp091"),
        ("url = 'amqp://localhost'\nprotocol = 'amqp10'", "amqp10"),
        ("url = 'tls://localhost'", "nats"),
    ] {
        let (config, _) = load_with(&format!("[[broker]]\nname = 'a'\n{keys}"), &[]).unwrap();
        assert_eq!(config.instances[0].adapter.protocol, protocol);
    }
}

#[test]
fn protocol_that_is_not_compiled_in_is_reported() {
    let mut input = input("gateway.toml".into());
    input.adapters.retain(|adapter| adapter.protocol != "nats");
    for protocol in ["", "protocol = 'nats'"] {
        let text = format!("[[broker]]\nname = 'a'\nurl = 'nats://localhost'\n{protocol}");
        let found = load_text(&input, text).unwrap_err().to_text(false);
        assert!(
            found.contains("this build") && found.contains("mqtt"),
            "{found}"
        );
    }
}

#[test]
fn mqtt_limits_cannot_be_switched_off() {
    for (key, good) in [
        ("queue_messages", "10"),
        ("queue_bytes", "'1MiB'"),
        ("receive_maximum", "10"),
        ("max_inflight_out", "10"),
        ("max_topic_bytes", "10"),
        ("max_levels", "10"),
    ] {
        let with = |value| {
            load_with(
                &BASE.replacen("auth =", &format!("mqtt.{key} = {value}\nauth ="), 1),
                &[],
            )
        };
        assert!(with(good).is_ok(), "{key} = {good}");
        for bad in ["0", "'unlimited'", "-1"] {
            assert!(with(bad).is_err(), "{key} = {bad}");
        }
    }
}

#[test]
fn environment_overrides_keys_under_old_and_new_names() {
    let (config, _) = load_with(
        &BASE.replace("name = \"in\"", "name = \"in\"\nmax_in_flight = 3"),
        &[
            ("WEIDA_GATEWAY__LIMITS__MAX_FILTERS_PER_SESSION", "7"),
            ("WEIDA_GATEWAY__LISTENER__MQTT_TLS__BIND", "127.0.0.1:11883"),
            (
                "WEIDA_GATEWAY__LISTENER__MQTT_TLS__MQTT__ROUTES_ONLY",
                "true",
            ),
            ("WEIDA_GATEWAY__ROUTE__IN__MAX_IN_FLIGHT", "5"),
            ("WEIDA_GATEWAY__ACL__0__PUBLISH", "a/#, b"),
            ("WEIDA_GATEWAY__GATEWAY__NAME", "17"),
            ("WEIDA_GATEWAY__GATEWAY__DRAIN_TIMEOUT", "30s"),
            ("WEIDA_GATEWAY__TELEMETRY__LOG__LEVEL", "debug"),
            ("WEIDA_GATEWAY_CONFIG", "not an override"),
        ],
    )
    .unwrap();
    assert_eq!(config.settings.limits.max_filters_per_session.get(), 7);
    let listener = config.instance("mqtt-tls").unwrap();
    assert_eq!(listener.caps.addresses[0].to_string(), "127.0.0.1:11883");
    assert_eq!(config.routes[0].settings.max_in_flight, 5);
    assert_eq!(config.acl[0].publish, ["a/#", "b"]);
    assert_eq!(
        (
            &*config.gateway.name,
            config.gateway.drain_timeout.get().as_secs()
        ),
        ("17", 30)
    );
    assert_eq!(config.telemetry.level, "debug");
}

#[test]
fn invalid_override_is_reported_at_its_variable() {
    for (name, value, code) in [
        ("LIMITS__MAX_SESIONS", "7", "E014"),
        ("LISTEN__OTHER__BIND", "127.0.0.1:1", "E014"),
        ("BROKER__OTHER__URL", "mqtt://localhost", "E014"),
        ("LIMITS", "7", "E014"),
        ("LISTEN__MQTT_TLS", "7", "E014"),
        ("GATEWAY__NAME__X", "7", "E014"),
        ("LIMITS__MAX_SESSIONS", "many", "E005"),
        ("GATEWAY__DRAIN_TIMEOUT", "8", "E006"),
        ("GATEWAY__DRAIN_TIMEOUT", "8s\"\n[limits]", "E006"),
        ("STORE__ENGINE", "other", "E008"),
    ] {
        let name = format!("WEIDA_GATEWAY__{name}");
        let found = load_with(BASE, &[(&name, value)]).expect_err(&name);
        let found: Vec<_> = found
            .iter()
            .map(|entry| (entry.code, entry.file.clone()))
            .collect();
        assert_eq!(found, [(code, format!("${name}"))]);
    }
}

#[test]
fn ambiguous_name_in_an_override_is_an_error() {
    let text = format!(
        "{BASE}[[listener]]\nname = 'mqtt_tls'\nprotocol = 'mqtt'\nbind = '127.0.0.1:1884'\n\
         auth = ['anonymous']\nmqtt.group = 'other'\n"
    );
    assert!(load_with(&text, &[]).is_ok());
    let found = codes(load_with(
        &text,
        &[("WEIDA_GATEWAY__LISTENER__MQTT_TLS__BIND", "127.0.0.1:1")],
    ));
    assert!(found.contains(&"E014"), "{found:?}");
}

#[test]
fn conf_d_adds_in_order_and_never_overrides() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("conf.d")).unwrap();
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    let rule = |topic: &str| {
        format!(
            "[[acl]]\nprincipals = ['peer:sha256:{}']\npublish = ['/{topic}']\n",
            topic.repeat(64)
        )
    };
    let input = input(folder.path().join("gateway.toml"));
    write("gateway.toml", BASE);
    write("conf.d/20.toml", &(rule("b") + &rule("c") + &rule("d")));
    write(
        "conf.d/10.toml",
        &(rule("a") + "[limits]\nmax_sessions = 9\n"),
    );
    write("conf.d/notes.txt", "not TOML");
    let (config, _) = load(&input).unwrap();
    let order: String = config.acl[2..]
        .iter()
        .map(|rule| &rule.publish[0][1..2])
        .collect();
    assert_eq!(
        (&*order, config.settings.limits.max_sessions.get()),
        ("abcd", 9)
    );

    write(
        "conf.d/30.toml",
        "[gateway]\ndata_dir = 'other'\ntypo = 1\n",
    );
    let found = load(&input).unwrap_err();
    let errors: Vec<_> = found
        .iter()
        .filter(|entry| entry.file.ends_with("30.toml"))
        .collect();
    assert_eq!(
        errors.iter().map(|entry| entry.code).collect::<Vec<_>>(),
        ["E010", "E003"]
    );
}

#[test]
fn id_of_a_dead_letter_route_is_taken_even_while_it_is_disabled() {
    for enabled in [true, false] {
        let text = format!(
            "[gateway]
             data_dir = 'data'
             [[broker]]
             name = 'a'
             url = 'mqtt://localhost:1883'
             [[broker]]
             name = 'b'
             url = 'mqtt://localhost:1884'
             [[route]]
             name = 'new'
             id = 'old'
             enabled = {enabled}
             from = {{ broker = 'a', topic = 'x' }}
             to = {{ broker = 'b' }}
             dead_letter = {{ to = {{ broker = 'b', topic = 'dead' }} }}
             [[route]]
             name = 'old.dead'
             from = {{ broker = 'a', topic = 'y' }}
             to = {{ broker = 'b' }}"
        );
        let found = codes(load_with(&text, &[]));
        assert!(found.contains(&"E010"), "enabled = {enabled}: {found:?}");
    }
}

#[test]
fn file_over_16_mebibytes_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let input = input(folder.path().join("gateway.toml"));
    for (bytes, expected) in [(2 << 20, &[][..]), ((16 << 20) + 1, &["E001"])] {
        std::fs::write(
            &input.file,
            BASE.to_owned() + &"#".repeat(bytes - BASE.len()),
        )
        .unwrap();
        assert_eq!(codes(load(&input)), expected);
    }
}

#[test]
fn worst_case_memory_is_checked_against_the_machine() {
    let with = |limits: &str, allow_overcommit| {
        let input = ConfigInput {
            allow_overcommit,
            ..input("/etc/none/gateway.toml".into())
        };
        load_text(&input, format!("{BASE}[limits]\n{limits}"))
    };
    assert_valid(with("", false));
    // Only `memory_high` bounds the indexes of stored queues.
    let limits = "max_sessions = 512\nmax_held_bytes = '64MiB'\nmemory_high = '600MiB'";
    let line = summary(&assert_valid(with(limits, true)));
    let (_, bounds) = line.split_once("at most ").unwrap();
    let sizes = bounds
        .split(' ')
        .filter_map(|word| word.parse::<u64>().ok());
    assert!((599..=600).contains(&sizes.sum::<u64>()), "{line}");
    assert_eq!(codes(with("max_held_bytes = '900GiB'", false)), ["E071"]);
    assert_valid(with("max_held_bytes = '900GiB'", true));
}

#[test]
fn listener_admits_the_largest_message_of_its_routes() {
    let text = BASE.replace("name = \"in\"", "name = \"in\"\nmax_message_bytes = '8MiB'");
    let mebibytes = |text: &str| -> Vec<usize> {
        let config = assert_valid(load_with(text, &[]));
        let sizes = config
            .listeners()
            .map(|table| table.listener().unwrap().max_message_bytes);
        sizes.map(|size| size.unwrap().get() >> 20).collect()
    };
    // MQTT has a higher default, unless `[limits]` sets one.
    assert_eq!(mebibytes(&text), [8, 16]);
    assert_eq!(
        mebibytes(&format!("{text}[limits]\nmax_message_bytes = '1MiB'")),
        [8, 8]
    );
    let lower = text.replace("auth =", "max_message_bytes = '1MiB'\nauth =");
    assert_eq!(codes(load_with(&lower, &[])), ["W015"]);
}

#[test]
fn changes_are_listed_by_key_without_revealing_secrets() {
    let settings = |admin: &str| -> Settings {
        let text = BASE.replace("[gateway]", "[gateway]\nallow_inline_secrets = true");
        let (config, _) = load_with(&format!("{text}[admin]\n{admin}"), &[]).unwrap();
        config.loaded.settings.clone()
    };
    let old = settings("token = 'hunter2hunter2hunter2'");
    assert!(
        old.changes(&settings("\ntoken = 'hunter2hunter2hunter2'"))
            .is_empty()
    );
    let changes = old.changes(&settings(
        "token = 'hunter3hunter3hunter3'\ndashboard = false",
    ));
    let paths: Vec<&str> = changes.iter().map(|change| &*change.path).collect();
    assert_eq!(paths, ["admin.dashboard", "admin.token"]);
    assert_eq!(changes[1].after, Some(REDACTED.into()));
    assert!(!format!("{old:?}{changes:?}").contains("hunter"));
    let restart = needs_restart(&old, &changes);
    assert_eq!(
        restart.iter().map(|entry| &*entry.path).collect::<Vec<_>>(),
        ["admin.dashboard"]
    );
}

#[test]
fn broker_of_the_cluster_changes_only_with_a_restart() {
    let settings = |host: &str| -> Settings {
        let text = format!(
            r#"
            gateway.data_dir = "data"
            cluster = {{ name = "c", broker = "log" }}
            broker = [
                {{ name = "log", url = "nats://{host}" }},
                {{ name = "log.edge", url = "nats://{host}" }},
            ]
            "#
        );
        load_with(&text, &[]).unwrap().0.loaded.settings.clone()
    };
    let old = settings("127.0.0.1");
    let new = settings("127.0.0.2");
    let restart = needs_restart(&old, &old.changes(&new));
    let paths = Vec::from_iter(restart.iter().map(|entry| &*entry.path));
    assert_eq!(paths, ["broker.log.url"]);
}

#[test]
fn files_of_the_container_image_are_valid() {
    let folder = tempfile::tempdir().unwrap();
    for secret in ["admin_token", "mosquitto_password", "rabbitmq_password"] {
        let copy = folder.path().join(secret);
        std::fs::copy(repository_path("docker/secrets").join(secret), &copy).unwrap();
        std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    for (name, routes) in [("gateway.toml", 8), ("demo.toml", 4)] {
        let text = std::fs::read_to_string(repository_path("docker").join(name)).unwrap();
        let result = load_text(
            &input(folder.path().join(name)),
            text.replace("/run/secrets/", ""),
        );
        assert_eq!(assert_valid(result).routes.len(), routes, "{name}");
    }
}

#[test]
fn too_many_metric_series_are_a_warning() {
    let route = |number| {
        format!(
            "[[route]]\nname = 'r{number}'\nfrom = {{ listener = 'mqtt-tls', topic = 'a/{number}' \
             }}\nto = {{ weida = '/mqtt', pattern = 'publish' }}\n"
        )
    };
    let routes: String = (0..200).map(route).collect();
    let (config, mut found) = load_with(&format!("{BASE}{routes}"), &[]).unwrap();
    check_series(&config, &mut found);
    assert_eq!(
        found.iter().map(|entry| entry.code).collect::<Vec<_>>(),
        ["W018"]
    );
}
