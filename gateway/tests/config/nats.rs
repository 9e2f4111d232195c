//! NATS servers and the routes that use them. `[nats 12, 15] [gateway.md 2.3] [reconciled 4, 6]`

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, Pattern};
use weida_gateway::adapters;
use weida_gateway::config::valid::{
    Answers, ConsumerName, ForeignEnd, NatsEnd, NatsPlace, Origin, Provision, RouteConfig, Target,
};
use weida_gateway::config::{Config, Input, load_for};

use super::{codes, load_with};

const BASE: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["*"]
subscribe = ["*"]
[[listen]]
name = "clients"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[[broker]]
name = "n"
protocol = "nats"
url = "nats://localhost"
"##;

fn with(route: &str) -> String {
    format!("{BASE}[[route]]\nname = \"r\"\n{route}\n")
}

fn found(route: &str) -> Vec<&'static str> {
    codes(load_with(&with(route), &[]))
}

fn route(config: &Config, name: &str) -> RouteConfig {
    let mut routes = config.routes.iter();
    let found = routes.find(|it| it.route.id.as_str() == name);
    found.unwrap_or_else(|| panic!("{name}")).clone()
}

fn end(route: &RouteConfig) -> &NatsEnd {
    match route.from.foreign().or_else(|| route.to.foreign()) {
        Some(ForeignEnd::Nats(end)) => end,
        other => panic!("{other:?}"),
    }
}

/// The tables of the complete example that concern NATS, with a credentials file in the folder.
#[test]
fn nats_15_the_complete_example_is_good() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let file = folder.path().join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        file
    };
    write("gw.creds", "a token and a seed\n");
    let example = r##"
[[broker]]
name = "nats"
protocol = "nats"
url = "tls://nats:4222"
creds_file = "gw.creds"
nats = { jetstream = true, echo = false, sync_always = false }
[[route]]
name = "tele-in"
from = { broker = "nats", subject = "tele.>", queue = "gw" }
to = { weida = "/tele", pattern = "publish" }
delivery = "at-most-once"
overflow = "drop-newest"
[[route]]
name = "alarms-out"
from = { weida = "weida://hub:7443/alarms", pattern = "subscribe" }
to = { broker = "nats", subject = "alarms.{topic}" }
delivery = "at-most-once"
[[route]]
name = "jobs-in"
from = { broker = "nats", stream = "JOBS", consumer = "weida", filter_subject = "jobs.new", ack_mode = "double", ack_wait = "30s", max_deliver = 20, provision = "passive" }
to = { weida = "weida://hub:7443/jobs", pattern = "push" }
[[route]]
name = "archive"
from = { listen = "clients", filter = "archive/#", qos = 1 }
to = { broker = "nats", subject = "archive.{rest}", expect_stream = "ARCHIVE", dedup = true }
ack_on = "accepted"
[[route]]
name = "lookup"
from = { weida = "/lookup", pattern = "reply" }
to = { broker = "nats", subject = "lookup", reply = "first" }
delivery = "at-most-once"
timeout = "2s"
"##;
    let input = Input {
        file: write("gateway.toml", &format!("{BASE}{example}")),
        allow_overcommit: true,
        ..Input::default()
    };
    let (config, report) =
        load_for(&input, adapters::refused).unwrap_or_else(|it| panic!("{}", it.to_text(false)));
    assert!(report.findings().is_empty(), "{}", report.to_text(false));
    let jobs = route(&config, "jobs-in");
    assert_eq!(jobs.route.delivery, DeliveryClass::AtLeastOnce);
    let NatsPlace::From(Origin::Stream(from)) = &end(&jobs).place else {
        panic!("{jobs:?}");
    };
    assert_eq!(&*from.stream, "JOBS");
    assert_eq!(from.consumer, ConsumerName::Configured("weida".into()));
    assert_eq!(from.provision, Provision::Passive);
    assert_eq!(from.ack_wait, Some(Duration::from_secs(30)));
    let archive = route(&config, "archive");
    assert_eq!(archive.direction(), "across");
    let lookup = route(&config, "lookup");
    assert_eq!(
        end(&lookup).place,
        NatsPlace::To(Target::Ask(Answers::First))
    );
    assert_eq!(lookup.route.ack_on, AckOn::Reply);
}

/// Only a consumer has a way for messages that nobody takes.
#[test]
fn dead_letters_go_back_to_consumers_only() {
    let dead = |from: &str, more: &str| {
        found(&format!(
            r#"from = {{ {from} }}
to = {{ weida = "weida://hub:7443/jobs", pattern = "push" }}
dead_letter = {{ to = "broker" }}
{more}"#
        ))
    };
    let consumer = r#"broker = "n", stream = "S", consumer = "c""#;
    assert_eq!(dead(consumer, ""), [""; 0]);
    let subject = r#"broker = "n", subject = "a""#;
    let forgets = "delivery = \"at-most-once\"\noverflow = \"drop-newest\"";
    assert_eq!(dead(subject, forgets), ["E057"]);
    let listener = r#"listen = "clients", filter = "a", qos = 1"#;
    assert_eq!(dead(listener, ""), ["E057"]);
}

/// The examples of the NATS guide form one valid configuration.
#[test]
fn the_example_of_the_documentation_is_good() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/protocols/nats.md");
    let page = std::fs::read_to_string(page).unwrap();
    let blocks = page.split("```toml\n").skip(1);
    let example: String = blocks
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect();
    let folder = tempfile::tempdir().unwrap();
    let creds = folder.path().join("gateway.creds");
    std::fs::write(&creds, "a token and a seed\n").unwrap();
    std::fs::set_permissions(&creds, std::fs::Permissions::from_mode(0o600)).unwrap();
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, example).unwrap();
    let input = Input {
        file,
        allow_overcommit: true,
        ..Input::default()
    };
    let (_, report) =
        load_for(&input, adapters::refused).unwrap_or_else(|it| panic!("{}", it.to_text(false)));
    assert!(report.findings().is_empty(), "{}", report.to_text(false));
}

/// Every way to join a place at a server with a side of weida: which are routes, and what they may promise.
#[test]
fn nats_2_each_place_goes_with_what_it_can_do() {
    let (subject, stream, bucket) = (
        "subject = \"a.*\"",
        "stream = \"S\", consumer = \"c\"",
        "bucket = \"B\"",
    );
    for (from, pattern, at_least_once, at_most_once) in [
        (subject, "publish", "E038", ""),
        (subject, "push", "E038", ""),
        (subject, "request", "E038", ""),
        (stream, "publish", "E038", ""),
        (stream, "push", "", ""),
        (stream, "request", "E048", "E048"),
        (bucket, "publish", "E038", ""),
        (bucket, "push", "E038", ""),
        (bucket, "request", "E048", "E048"),
    ] {
        let weida = match pattern {
            "publish" => "/x",
            _ => "weida://hub:7443/x",
        };
        let ends = format!(
            "from = {{ broker = \"n\", {from} }}\nto = {{ weida = \"{weida}\", pattern = \"{pattern}\" }}\n"
        );
        let drops = match (from == subject, pattern) {
            (true, "push") => "overflow = \"drop-newest\"\n",
            _ => "",
        };
        for (delivery, wanted) in [
            ("at-least-once", at_least_once),
            ("at-most-once", at_most_once),
        ] {
            let text = format!("{ends}delivery = \"{delivery}\"\n{drops}");
            let mut codes = found(&text);
            codes.retain(|code| *code != "E040");
            let wanted: Vec<&str> = [wanted].into_iter().filter(|it| !it.is_empty()).collect();
            assert_eq!(codes, wanted, "{from} to {pattern}, {delivery}");
        }
    }
    for (to, pull, reply) in [
        ("subject = \"a\"", "E038", ""),
        ("subject = \"a\", expect_stream = \"S\"", "", ""),
        ("bucket = \"B\"", "", ""),
        ("bucket = \"B\", kv = \"get\"", "E048", ""),
    ] {
        let route = |pattern: &str, delivery: &str| {
            found(&format!(
                "from = {{ weida = \"/x\", pattern = \"{pattern}\" }}\nto = {{ broker = \"n\", {to} }}\ndelivery = \"{delivery}\""
            ))
        };
        let wanted: Vec<&str> = [pull].into_iter().filter(|it| !it.is_empty()).collect();
        assert_eq!(route("pull", "at-least-once"), wanted, "{to}");
        let wanted: Vec<&str> = [reply].into_iter().filter(|it| !it.is_empty()).collect();
        assert_eq!(route("reply", "at-most-once"), wanted, "{to}");
    }
}

/// What a destination can say of a message, and what only the operator can state.
#[test]
fn reconciled_4_a_stream_gives_accepted_and_stored_only_where_stated() {
    let pull = |to: &str, ack_on: &str, synced: bool| {
        let text = with(&format!(
            "from = {{ weida = \"/x\", pattern = \"pull\" }}\nto = {{ broker = \"n\", {to} }}\nack_on = \"{ack_on}\"\ndelivery = \"{}\"",
            match to.contains("stream") {
                true => "at-least-once",
                false => "at-most-once",
            }
        ));
        let text = match synced {
            true => text.replace(
                "url = \"nats://localhost\"\n",
                "url = \"nats://localhost\"\nnats = { sync_always = true }\n",
            ),
            false => text,
        };
        codes(load_with(&text, &[]))
    };
    let stream = "subject = \"a\", expect_stream = \"S\"";
    for (to, level, synced, good) in [
        ("subject = \"a\"", "sent", false, true),
        ("subject = \"a\"", "receipt", false, true),
        ("subject = \"a\"", "accepted", false, false),
        (stream, "receipt", false, true),
        (stream, "accepted", false, true),
        (stream, "stored", false, false),
        (stream, "stored", true, true),
        (stream, "processed", true, false),
        (stream, "reply", true, false),
    ] {
        let wanted: &[&str] = if good { &[] } else { &["E037"] };
        assert_eq!(pull(to, level, synced), wanted, "{to} {level}");
    }
}

/// A subscription is cut off when it is not read: such a route says what it drops. `[reconciled R7]`
#[test]
fn r7_a_nats_subject_names_what_is_dropped() {
    let push = |overflow: &str| {
        found(&format!(
            "from = {{ broker = \"n\", subject = \"a.>\" }}\nto = {{ weida = \"weida://hub:7443/x\", pattern = \"push\" }}\ndelivery = \"at-most-once\"\n{overflow}"
        ))
    };
    assert_eq!(push(""), [""; 0]);
    assert_eq!(push("overflow = \"reject\""), ["E040"]);
    for drops in ["drop-newest", "drop-oldest"] {
        assert_eq!(push(&format!("overflow = \"{drops}\"")), [""; 0]);
    }
}

/// What nobody should configure, each found before anything is dialled. `[nats 12]`
#[test]
fn nats_12_what_is_refused() {
    let from = |from: &str| {
        found(&format!(
            "from = {{ broker = \"n\", {from} }}\nto = {{ weida = \"weida://hub:7443/x\", pattern = \"push\" }}"
        ))
    };
    let stream = "stream = \"S\", consumer = \"c\"";
    for (wrong, code) in [
        ("ack_wait = \"1s\"", "E007"),
        ("max_deliver = 3", "E056"),
        ("filter_subject = \"a b\"", "E035"),
        ("queue = \"gw\"", "E045"),
        ("qos = 1", "E031"),
        ("backoff = [\"10\"]", "E006"),
        ("stream_subjects = [\"a\"]", "E056"),
    ] {
        assert_eq!(from(&format!("{stream}, {wrong}")), [code], "{wrong}");
    }
    assert_eq!(from("stream = \"S\""), [""; 0]);
    assert_eq!(from("stream = \"S\", provision = \"passive\""), ["E009"]);
    assert_eq!(
        from("stream = \"S\", consumer = \"c\", subject = \"a\""),
        ["E031"]
    );
    assert_eq!(from("queue = \"gw\""), ["E031"]);
    let reads = |subject: &str, more: &str| {
        found(&format!(
            "from = {{ broker = \"n\", subject = \"{subject}\"{more} }}\nto = {{ weida = \"/x\", pattern = \"publish\" }}\ndelivery = \"at-most-once\""
        ))
    };
    for system in [">", "$JS.>", "$SYS.>", "_INBOX.>"] {
        assert_eq!(reads(system, ""), ["E056"], "{system}");
        assert_eq!(reads(system, ", allow_system = true"), [""; 0], "{system}");
    }
    let broker = |more: &str| {
        let text = BASE.replace(
            "url = \"nats://localhost\"\n",
            &format!("url = \"nats://localhost\"\n{more}\n"),
        );
        codes(load_with(&text, &[("SECRET", "x")]))
    };
    assert_eq!(broker("username = \"me\""), ["E009"]);
    assert_eq!(broker("password_env = \"PATH\""), ["E009"]);
    assert_eq!(
        broker("username = \"me\"\npassword_env = \"PATH\"\ntoken_env = \"PATH\""),
        ["E012"]
    );
    assert_eq!(broker("token_env = \"PATH\""), [""; 0]);
    assert_eq!(broker("stall_timeout = \"5s\""), ["E003"]);
    assert_eq!(broker("nats = { jetstream = false }"), [""; 0]);
    let remote = BASE.replace("nats://localhost", "nats://far.example");
    let login = |more: &str| {
        let text = remote.replace(
            "far.example\"\n",
            &format!("far.example\"\ntoken_env = \"PATH\"\n{more}"),
        );
        codes(load_with(&text, &[]))
    };
    assert_eq!(login(""), ["E023"]);
    assert_eq!(login("allow_plaintext_password = true\n"), [""; 0]);
}

/// Routes with a NATS server at one end and another protocol, or another server, at the other. `[gateway.md 1]`
#[test]
fn gateway_1_nats_goes_with_every_other_foreign_end() {
    let other = r##"
[[broker]]
name = "m"
protocol = "nats"
url = "nats://localhost:4223"
[[broker]]
name = "pub"
protocol = "zmq"
url = "tcp://localhost:6000"
pattern = "pub"
[[broker]]
name = "pull"
protocol = "zmq"
url = "tcp://localhost:6001"
pattern = "pull"
"##;
    for (from, to, delivery) in [
        (
            "{ broker = \"n\", stream = \"S\", consumer = \"c\" }",
            "{ listen = \"clients\", topic = \"{topic}\" }",
            "at-least-once",
        ),
        (
            "{ listen = \"clients\", filter = \"a/#\" }",
            "{ broker = \"n\", subject = \"b.{rest}\", expect_stream = \"S\" }",
            "at-least-once",
        ),
        (
            "{ broker = \"n\", stream = \"S\", consumer = \"c\" }",
            "{ broker = \"m\", expect_stream = \"S\" }",
            "at-least-once",
        ),
        (
            "{ broker = \"n\", subject = \"a.>\" }",
            "{ socket = \"pub\" }",
            "at-most-once",
        ),
        (
            "{ socket = \"pull\" }",
            "{ broker = \"n\", subject = \"jobs\" }",
            "at-most-once",
        ),
    ] {
        let drops = match from.contains("subject") {
            true => "overflow = \"drop-newest\"",
            false => "",
        };
        let route = format!("from = {from}\nto = {to}\ndelivery = \"{delivery}\"\n{drops}");
        let text = format!("{BASE}{other}[[route]]\nname = \"r\"\n{route}\n");
        assert_eq!(codes(load_with(&text, &[])), [""; 0], "{from} to {to}");
    }
    let asks = "from = { broker = \"n\", subject = \"ask\" }\nto = { listen = \"clients\", reply = \"response-topic\" }\ndelivery = \"at-most-once\"";
    let config = load_with(&with(asks), &[]).expect("it is good").0;
    assert_eq!(config.routes[0].pattern, Pattern::Request);
    let wrong = asks.replace("response-topic", "first");
    assert_eq!(found(&wrong), ["E008"]);
}
