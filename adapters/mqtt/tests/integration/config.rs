//! Tests the validation and defaults of the MQTT configuration through the `Adapter` trait.

use std::sync::Arc;
use std::time::Duration;

use weida_engine::Adapter;
use weida_engine::adapter::{
    ComponentSpec, EndContext, EndScope, GatewaySettings, Instance, SourceCaps,
};
use weida_engine::config::Diagnostics;
use weida_engine::config::testing::section;
use weida_mqtt::config::{Config, DurableSessions, Listener, SessionExpiry};
use weida_mqtt::{MqttBroker, MqttListener, MqttServer};

const LISTENER: &str = "bind = '127.0.0.1:0'\nauth = ['anonymous']\n";
const BROKER: &str = "url = 'mqtt://localhost'\n";

fn settings() -> GatewaySettings {
    GatewaySettings {
        store_is_durable: true,
        store_syncs: true,
        ..GatewaySettings::default()
    }
}

fn instance<A: Adapter>(
    toml: &str,
    settings: &GatewaySettings,
    diagnostics: &mut Diagnostics,
) -> Instance<A> {
    let section = section(toml);
    let mut reader = section.reader();
    let common = reader.read(diagnostics).unwrap();
    let options = reader.read(diagnostics).unwrap();
    reader.finish(diagnostics);
    let mut instance = Instance {
        name: "x".into(),
        common,
        options,
        section,
    };
    A::check_instance(&mut instance, settings, diagnostics);
    instance
}

fn spec<A: Adapter>(tables: &[&str], diagnostics: &mut Diagnostics) -> ComponentSpec<A> {
    ComponentSpec {
        instances: tables
            .iter()
            .map(|toml| instance(toml, &settings(), diagnostics))
            .collect(),
        sources: Vec::new(),
        sinks: Vec::new(),
        acl: Vec::new(),
        settings: Arc::new(settings()),
    }
}

fn source<A: Adapter>(table: &str, from: &str) -> (SourceCaps, Diagnostics) {
    let settings = settings();
    let section = section(from);
    let mut diagnostics = Diagnostics::default();
    let instance = instance::<A>(table, &settings, &mut diagnostics);
    let scope = EndScope {
        route: "r",
        is_request: false,
        source: None,
        listeners: &[],
        settings: &settings,
    };
    let cx = EndContext {
        instances: vec![&instance],
        section: &section,
        scope,
    };
    let caps = A::source_caps(
        &mut section.parse(&mut diagnostics).unwrap(),
        &cx,
        &mut diagnostics,
    );
    (caps, diagnostics)
}

fn codes(diagnostics: &Diagnostics) -> Vec<&'static str> {
    diagnostics
        .iter()
        .map(|diagnostic| diagnostic.code)
        .collect()
}

#[test]
fn invalid_listener_settings_are_reported() {
    for (keys, expected) in [
        ("proxy_protocol = false", &[][..]),
        ("proxy_protocol = ['10.0.0.5']\nmqtt.websocket = {}", &[]),
        ("proxy_protocol = ['10.0.0.0/24', 'fd00::/64']", &[]),
        ("proxy_protocol = ['0.0.0.0/0']", &["E020"]),
        ("proxy_protocol = true", &["E005"]),
        ("max_message_bytes = '256MiB'", &["E007"]),
        (
            "mqtt = { receive_maximum = 0, max_qos = 3 }",
            &["E007", "E007"],
        ),
        ("mqtt.queue_full = 'block'", &["E009"]),
        ("mqtt.queue_full = 'drop-oldest-qos0-first'", &[]),
        ("mqtt.queue_block_for = ['user:a']", &["W015"]),
        (
            "mqtt.queue_full = 'block'\nmqtt.queue_block_for = ['claim:a=b']",
            &["E050"],
        ),
        (
            "mqtt.websocket = { paths = ['mqtt'], origins = ['ui.example'] }",
            &["E020", "E020"],
        ),
        (
            "session_expiry_max = 'never'\nanonymous_sessions = false",
            &["E055"],
        ),
        ("session_expiry_max = 60", &["E006"]),
        ("session_expiry_max = '1d'", &[]),
    ] {
        let mut diagnostics = Diagnostics::default();
        instance::<MqttListener>(&format!("{LISTENER}{keys}"), &settings(), &mut diagnostics);
        assert_eq!(
            codes(&diagnostics),
            expected,
            "{keys}: {}",
            diagnostics.to_text(false)
        );
    }
}

#[test]
fn default_session_expiry_follows_the_store() {
    let mut diagnostics = Diagnostics::default();
    let synced = instance::<MqttListener>(LISTENER, &settings(), &mut diagnostics).options;
    assert_eq!(synced.session_expiry_max, Some(SessionExpiry::Never));
    let in_memory =
        instance::<MqttListener>(LISTENER, &GatewaySettings::default(), &mut diagnostics).options;
    assert_eq!(in_memory.session_expiry_max, Some(SessionExpiry::ZERO));
    assert_eq!(in_memory.mqtt.durable_sessions, DurableSessions::Process);
    assert!(diagnostics.is_empty());
}

#[test]
fn listeners_of_one_group_must_agree() {
    for (keys, expected) in [("", &["E029"][..]), ("mqtt.group = 'other'", &[])] {
        let mut diagnostics = Diagnostics::default();
        let second = format!("{LISTENER}mqtt.routes_only = true\n{keys}");
        MqttListener::validate(
            &mut [spec(&[LISTENER, &second], &mut diagnostics)],
            &mut diagnostics,
        );
        assert_eq!(codes(&diagnostics), expected);
    }
}

#[test]
fn wildcards_of_other_protocols_get_a_corrected_filter() {
    for (filter, code, corrected) in [
        ("plant.>", "W022", "plant/#"),
        ("plant/*", "W022", "plant/+"),
        ("plant.*", "W022", "plant/+"),
        ("plant.#", "E035", "plant/#"),
        ("plant/temp*", "W022", "plant/+"),
        ("a/b, c/d", "W022", "c/d"),
        ("a/#,b/#", "E035", "b/#"),
    ] {
        let (_, diagnostics) = source::<MqttBroker>(BROKER, &format!("topic = '{filter}'"));
        assert_eq!(codes(&diagnostics), [code]);
        assert!(
            diagnostics.entries()[0]
                .help
                .contains(&format!("{corrected:?}")),
            "{filter}"
        );
    }
    let mut diagnostics = Diagnostics::default();
    let mut spec = spec::<MqttListener>(&[LISTENER], &mut diagnostics);
    let rule = "principals = ['anonymous']\npublish = ['plant.>']\nsubscribe = ['*', '#']";
    spec.acl.extend(section(rule).parse(&mut diagnostics));
    MqttListener::validate(&mut [spec], &mut diagnostics);
    assert_eq!(codes(&diagnostics), ["W022"]);
}

#[test]
fn source_accepts_a_list_of_filters() {
    let from = "topic = ['plant/#', '+/alarm']";
    let (caps, diagnostics) = source::<MqttListener>(LISTENER, from);
    assert_eq!(
        (caps.topics.filters.len(), codes(&diagnostics)),
        (2, vec![])
    );
    let (_, diagnostics) = source::<MqttBroker>(BROKER, &format!("{from}\nshared = 'g'"));
    assert_eq!(
        codes(&diagnostics),
        ["E035"],
        "a shared subscription cannot detect duplicates"
    );
    let (_, diagnostics) = source::<MqttListener>(&format!("{LISTENER}mqtt.max_levels = 1"), from);
    assert_eq!(codes(&diagnostics), ["E041"], "`+/alarm` needs two levels");
}

#[test]
fn two_brokers_with_the_same_server_get_different_client_ids() {
    let mut diagnostics = Diagnostics::default();
    let tables = [
        BROKER,
        "url = 'mqtt://elsewhere'",
        "url = 'mqtt://localhost:1883'",
    ];
    let mut specs = tables.map(|table| spec::<MqttBroker>(&[table], &mut diagnostics));
    MqttBroker::validate(&mut specs, &mut diagnostics);
    let shares = specs.map(|spec| spec.instance().options.shares_server);
    assert_eq!(shares, [false, false, true]);
}

#[tokio::test]
async fn probe_logs_in_without_taking_over_the_session() {
    use weida_mqtt::config::{AuthMethod, ParsedAclRule};

    let config = Config {
        listeners: vec![Listener::new(
            "l",
            "127.0.0.1:0".parse().unwrap(),
            AuthMethod::Anonymous,
        )],
        acl: vec![ParsedAclRule {
            principals: vec!["anonymous".parse().unwrap()],
            ..ParsedAclRule::default()
        }],
        ..Config::default()
    };
    let cx = weida_engine::MemoryRouteTable::new().context();
    let (server, task) = MqttServer::new(&config, &cx).await.unwrap();
    let address = server.addresses().remove(0).1;
    let metrics = server.metrics().remove(0).1;
    let table = format!("url = 'mqtt://{address}'\nmqtt.client_id = 'gw'");
    let spec = spec::<MqttBroker>(&[&table], &mut Diagnostics::default());
    let (_, client) = MqttBroker::build(&spec, cx.clone()).await.unwrap();
    let stop = tokio_util::sync::CancellationToken::new();
    let mut tasks = tokio::task::JoinSet::new();
    let for_server = stop.clone();
    let for_client = stop.clone();
    tasks.spawn(async { drop(task.run(for_server).await) });
    tasks.spawn(async { drop(client.run(for_client).await) });
    let is_connected = || cx.status.snapshot().connects == 1;
    assert!(weida_testkit::eventually(is_connected, Duration::from_secs(10)).await);

    let results = MqttBroker::probe(&spec).await;
    assert_eq!(results[0].result.as_deref(), Ok("connected, MQTT 5"));
    assert_eq!(metrics.takeovers_same.get(), 0);
    stop.cancel();
    tasks.join_all().await;
}

#[test]
fn anonymous_clients_do_not_cost_the_others_their_sessions() {
    let table =
        "bind = '127.0.0.1:0'\nauth = ['password', 'anonymous']\nanonymous_sessions = false";
    let options = instance::<MqttListener>(table, &settings(), &mut Diagnostics::default()).options;
    assert_eq!(options.session_expiry_max, Some(SessionExpiry::Never));
}
