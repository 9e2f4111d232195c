//! Tests of the configuration of NATS brokers and their routes.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use weida_engine::adapter::Replies;
use weida_engine::{AckOn, DeliveryClass};
use weida_gateway::config::load_text;
use weida_nats::NatsAdapter;
use weida_nats::config::{Provision, SourceConfig};

use crate::common::config::{Loaded, assert_valid, codes, diagnostics, input, load_with};

/// The broker `n` comes last, so that tests can append keys to it.
const BASE: &str = r##"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["*"]
subscribe = ["*"]
[[listener]]
name = "clients"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[[broker]]
name = "n"
url = "nats://localhost"
"##;

const PUSH: &str = "weida = 'weida://hub:7443/x', pattern = 'push'";
const PULL: &str = "weida = '/x', pattern = 'pull'";
const REPLY: &str = "weida = '/x', pattern = 'reply'";
const CONSUMER: &str = "stream = 'S', consumer = 'c'";
const NONE: [&str; 0] = [];

fn route(name: &str, from: &str, to: &str, more: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n{more}\n")
}

fn load(rest: &str) -> Loaded {
    load_with(&format!("{BASE}{rest}"), &[])
}

/// Loads a route from the broker to a weida peer.
fn source(keys: &str, more: &str) -> Loaded {
    load(&route("r", &format!("broker = 'n', {keys}"), PUSH, more))
}

/// Loads a route to the broker.
fn sink(from: &str, keys: &str, more: &str) -> Loaded {
    load(&route("r", from, &format!("broker = 'n', {keys}"), more))
}

#[test]
fn nats_keys_of_version_0_2_load() {
    let folder = tempfile::tempdir().unwrap();
    let creds = folder.path().join("gw.creds");
    std::fs::write(&creds, "a token and a seed\n").unwrap();
    std::fs::set_permissions(&creds, std::fs::Permissions::from_mode(0o600)).unwrap();
    let from = "broker = 'n', stream = 'JOBS', consumer = 'weida', subject = 'jobs.new', \
                ack_wait = '30s', max_deliver = 20, provision = 'ensure'";
    let text = format!(
        "{BASE}protocol = 'nats'\ncreds_file = 'gw.creds'\n{}",
        route("jobs", from, PUSH, "")
    );
    let loaded = load_text(&input(folder.path().join("gateway.toml")), text);
    let (config, warnings) = loaded.unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
    assert_eq!(codes(Err(warnings)), [""; 0]);
    let jobs = &config.routes[0];
    assert_eq!(jobs.route.delivery(), DeliveryClass::AtLeastOnce);
    assert_eq!(jobs.route.filters, ["jobs.new"]);
    let from: &SourceConfig = jobs.from.as_ref().unwrap().config().unwrap();
    assert_eq!(from.provision, Some(Provision::Ensure));
    assert_eq!(from.ack_wait.unwrap().get(), Duration::from_secs(30));
}

#[test]
fn nats_subject_is_a_list_of_filters_or_a_template() {
    for keys in [
        "subject = ['a.>', 'b.*']",
        "stream = 'S', subject = ['a.>', 'b.*']",
    ] {
        assert_eq!(
            assert_valid(source(keys, "")).routes[0].route.filters,
            ["a.>", "b.*"]
        );
    }
    let config = assert_valid(sink(PULL, "subject = 'in.{topic}'", ""));
    assert_eq!(config.routes[0].route.topic.as_str(), "in.{topic}");
    let config = assert_valid(load(&route("r", PULL, "broker = 'n'", "")));
    assert!(config.routes[0].route.topic.is_identity());
}

#[test]
fn wildcards_of_other_protocols_in_a_nats_subject_get_a_correction() {
    for (written, corrected) in [
        ("plant/#", "plant.>"),
        ("plant.#", "plant.>"),
        ("plant.+", "plant.*"),
        ("plant.*x", "plant.*"),
    ] {
        for keys in ["subject", "stream = 'S', subject", "bucket = 'B', watch"] {
            let warnings = diagnostics(source(&format!("{keys} = '{written}'"), ""));
            let [warning] = warnings.entries() else {
                panic!("{}", warnings.to_text(false));
            };
            assert_eq!(
                (warning.code, &warning.help),
                ("W022", &format!("write {corrected:?}"))
            );
            assert_valid(source(&format!("{keys} = '{corrected}'"), ""));
        }
    }
}

#[test]
fn only_a_nats_consumer_supports_dead_lettering_at_the_broker() {
    let to_broker = "dead_letter = { to = 'broker' }";
    assert_eq!(codes(source(CONSUMER, to_broker)), NONE);
    assert_eq!(codes(source("subject = 'a'", to_broker)), ["E057"]);
}

#[test]
fn any_nats_source_but_only_a_stream_or_bucket_as_destination_gives_at_least_once() {
    let reliable = "delivery = 'at-least-once'";
    assert_eq!(codes(source(CONSUMER, reliable)), NONE);
    for keys in ["subject = 'a.*'", "bucket = 'B'"] {
        assert_eq!(codes(source(keys, reliable)), NONE, "{keys}");
        assert_eq!(
            assert_valid(source(keys, "")).routes[0].route.delivery(),
            DeliveryClass::AtLeastOnce
        );
    }
    assert_eq!(codes(sink(PULL, "subject = 'a'", reliable)), ["E038"]);
    for keys in ["expect_stream = 'S'", "bucket = 'B'"] {
        assert_eq!(codes(sink(PULL, keys, reliable)), NONE, "{keys}");
    }
}

#[test]
fn nats_requests_need_a_core_subject_or_a_destination() {
    let request = "weida = 'weida://hub:7443/x', pattern = 'request'";
    let from = |keys| {
        codes(load(&route(
            "r",
            &format!("broker = 'n', {keys}"),
            request,
            "",
        )))
    };
    assert_eq!(from("subject = 'a.*'"), NONE);
    assert_eq!(from(CONSUMER), ["E048"]);
    assert_eq!(from("bucket = 'B'"), ["E048"]);
    let get = "bucket = 'B', kv = 'get'";
    assert_eq!(codes(sink(PULL, get, "")), ["E048"]);
    for (keys, ack_only) in [
        ("subject = 'a'", false),
        ("subject = 'a', reply = 'none'", true),
        ("expect_stream = 'S'", true),
        ("bucket = 'B'", true),
        (get, false),
    ] {
        assert_eq!(
            assert_valid(sink(REPLY, keys, "")).routes[0].sink.replies == Replies::Never,
            ack_only,
            "{keys}"
        );
    }
    assert_eq!(
        assert_valid(sink(REPLY, "reply = 'first'", "")).routes[0]
            .route
            .ack_on,
        AckOn::Reply
    );
    assert_eq!(
        codes(sink(REPLY, "expect_stream = 'S', reply = 'first'", "")),
        ["E008"]
    );
    assert_eq!(
        codes(sink(REPLY, "reply = 'first', window = '2s'", "")),
        ["E045"]
    );
}

#[test]
fn nats_stream_confirms_stored_only_with_sync_always() {
    let core = "subject = 'a'";
    let stream = "expect_stream = 'S'";
    for (to, level, syncs, is_valid) in [
        (core, "sent", false, true),
        (core, "receipt", false, true),
        (core, "accepted", false, false),
        (stream, "receipt", false, true),
        (stream, "accepted", false, true),
        (stream, "stored", false, false),
        (stream, "stored", true, true),
        (stream, "processed", true, false),
        (stream, "reply", true, false),
    ] {
        let route = route(
            "r",
            PULL,
            &format!("broker = 'n', {to}"),
            &format!("ack_on = '{level}'"),
        );
        let found = codes(load(&format!("nats.sync_always = {syncs}\n{route}")));
        let expected: &[&str] = if is_valid { &[] } else { &["E037"] };
        assert_eq!(found, expected, "{to} {level}");
    }
}

#[test]
fn full_route_from_a_core_subject_must_drop() {
    let overflow = |policy| codes(source("subject = 'a.>'", &format!("overflow = '{policy}'")));
    assert_eq!(overflow("reject"), ["E040"]);
    assert_eq!(overflow("drop-newest"), NONE);
    assert_eq!(overflow("drop-oldest"), NONE);
}

#[test]
fn invalid_nats_consumer_settings_are_rejected() {
    for (keys, code) in [
        ("ack_wait = '1s'", "E007"),
        ("max_deliver = 3", "E056"),
        ("subject = 'a b'", "E035"),
        ("queue = 'gw'", "E045"),
        ("ack_wait = '10'", "E006"),
        ("stream_subjects = ['a']", "E056"),
        ("start = 'new'", "E041"),
        ("bucket = 'B'", "E031"),
    ] {
        assert_eq!(
            codes(source(&format!("{CONSUMER}, {keys}"), "")),
            [code],
            "{keys}"
        );
    }
    for (keys, code) in [
        ("stream = 'S', provision = 'passive'", "E009"),
        ("stream = 'a.b'", "E056"),
        ("bucket = 'a.b'", "E056"),
        ("queue = 'gw'", "E031"),
        ("subject = 'a..b'", "E035"),
        ("subject = 'a', consumer = 'c'", "E045"),
    ] {
        assert_eq!(codes(source(keys, "")), [code], "{keys}");
    }
}

#[test]
fn routes_that_share_a_nats_consumer_need_the_same_subjects() {
    let reads = |name, subject| {
        let from = format!("broker = 'n', {CONSUMER}, subject = {subject}");
        route(
            name,
            &from,
            &format!("weida = 'weida://hub:7443/{name}', pattern = 'push'"),
            "",
        )
    };
    let first = reads("one", "['a', 'b']");
    assert_eq!(
        codes(load(&(first.clone() + &reads("two", "['b', 'a']")))),
        NONE
    );
    assert_eq!(codes(load(&(first + &reads("two", "'a'")))), ["E056"]);
}

#[test]
fn nats_system_subjects_need_allow_system() {
    for subject in [">", "$JS.>", "$SYS.>", "_INBOX.>"] {
        let keys = format!("subject = ['a', '{subject}']");
        assert_eq!(codes(source(&keys, "")), ["E056"], "{subject}");
        assert_eq!(
            codes(source(&format!("{keys}, allow_system = true"), "")),
            NONE
        );
    }
}

#[test]
fn nats_broker_has_one_complete_login() {
    assert_eq!(codes(load("token_env = 'PATH'")), NONE);
    for (keys, code) in [
        ("username = 'me'", "E009"),
        ("password_env = 'PATH'", "E009"),
        (
            "username = 'me'\npassword_env = 'PATH'\ntoken_env = 'PATH'",
            "E012",
        ),
        ("nats.inbox_prefix = 'a.*'", "E035"),
    ] {
        assert_eq!(codes(load(keys)), [code], "{keys}");
    }
    let remote = BASE.replace("nats://localhost", "nats://far.example") + "token_env = 'PATH'\n";
    assert_eq!(codes(load_with(&remote, &[])), ["E023"]);
    assert_eq!(
        codes(load_with(
            &(remote + "allow_plaintext_password = true"),
            &[]
        )),
        NONE
    );
}

#[test]
fn nats_broker_spec_ignores_unrelated_changes() {
    let reader = |broker: &str, to: &str| {
        let to = format!("weida = 'weida://hub:7443/{to}', pattern = 'push'");
        route(
            broker,
            &format!("broker = '{broker}', stream = 'S'"),
            &to,
            "",
        )
    };
    let spec = |rest: &str| {
        let other = "[[broker]]\nname = 'm'\nurl = 'nats://localhost:4223'\n";
        let config = assert_valid(load(&format!("{other}{}{rest}", reader("n", "x"))));
        let mut specs = config.components.iter().filter(|spec| spec.name() == "n");
        specs
            .find_map(|spec| spec.downcast::<NatsAdapter>())
            .unwrap()
            .clone()
    };
    assert_eq!(spec(""), spec("[limits]\nmax_retained = 5"));
    // A default consumer is named after its route, so another reader of the stream changes nothing.
    assert_eq!(spec(""), spec(&reader("m", "y")));
}

#[test]
fn nats_routes_join_other_protocols() {
    let others = "[[broker]]\nname = 'm'\nurl = 'nats://localhost:4223'\n\
        [[broker]]\nname = 'pub'\nprotocol = 'zmq'\n\
        url = 'tcp://localhost:6000'\npattern = 'pub'\n\
        [[broker]]\nname = 'pull'\nprotocol = 'zmq'\n\
        url = 'tcp://localhost:6001'\npattern = 'pull'\n";
    let consumer = format!("broker = 'n', {CONSUMER}");
    let core = "broker = 'n', subject = 'a.>'";
    for (from, to, delivery) in [
        (&*consumer, "listener = 'clients'", "at-least-once"),
        (
            &*consumer,
            "broker = 'm', expect_stream = 'S'",
            "at-least-once",
        ),
        (
            "listener = 'clients', topic = 'a/#'",
            "broker = 'n', subject = 'b.{rest}', expect_stream = 'S'",
            "at-least-once",
        ),
        (core, "socket = 'pub'", "at-most-once"),
        (
            "socket = 'pull'",
            "broker = 'n', subject = 'jobs'",
            "at-most-once",
        ),
        (
            core,
            "listener = 'clients', reply = 'response-topic'",
            "at-most-once",
        ),
    ] {
        let route = route("r", from, to, &format!("delivery = '{delivery}'"));
        assert_eq!(
            codes(load(&format!("{others}{route}"))),
            NONE,
            "{from} to {to}"
        );
    }
}
