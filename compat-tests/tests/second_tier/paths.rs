//! A path changes only the wiring. Each test sends the same traffic through direct routes, and
//! through the same routes split at paths. It demands the same arrivals, refusals and dead letters.
//! Only the spelling of a topic as text may differ.
//!
//! `compat-tests/run paths` also repeats other tests with split routes, which covers further
//! protocols. See [`weida_testkit::split`].

mod site;

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_mqtt::codec::{Publish, QoS, TopicName, Utf8Bytes};
use weida_mqtt::testing::{message, user_properties};
use weida_testkit::TIMEOUT;
use weida_testkit::split::Cut;

use self::site::Site;

const FORMS: [Option<Cut>; 3] = [None, Some(Cut::AtSource), Some(Cut::AtDestination)];
/// How long the forms must agree while nothing happens. Only a late difference can escape.
const QUIET: Duration = Duration::from_millis(400);

/// The listeners. The token of their clients has the roles `x` and `data`.
const LISTENERS: &str = "
    listener = [
        { name = 'devices', protocol = 'mqtt', bind = '127.0.0.1:0', auth = ['jwt'] },
        { name = 'web', protocol = 'http', bind = '127.0.0.1:0', auth = ['jwt'] },
    ]
    credential = [{ jwt = { secret_file = 'token.key', issuer = 'i', audience = 'a' } }]
    [[acl]]
    principals = ['user:*']
    listener = 'devices'
    publish = ['#']
    deny_publish = ['cmd/#']
    [[acl]]
    principals = ['user:*']
    listener = 'web'
    publish = ['#']
    deny_publish = ['cmd/#']
";

/// Returns a configuration with these routes, each as its `from`, its `to` and its other keys, and
/// with the brokers that they name.
fn config(routes: &[(&str, &str, &str)]) -> String {
    let mut text = LISTENERS.to_owned();
    for ((from, to, keys), number) in routes.iter().zip(1..) {
        text += &format!(
            "[[route]]\nname = 'r{number}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n{keys}\n"
        );
    }
    for (name, scheme) in [
        ("plant", "mqtt"),
        ("cloud", "mqtt"),
        ("nats", "nats"),
        ("hook", "http"),
    ] {
        if text.contains(&format!("broker = '{name}'")) {
            text += &format!("[[broker]]\nname = '{name}'\nurl = '{scheme}://'\n");
        }
    }
    text
}

fn reliable(topic: &str, payload: &str) -> Publish {
    message(topic, payload.as_bytes(), QoS::AtLeastOnce)
}

fn retained(topic: &str, payload: &str) -> Publish {
    Publish {
        retain: true,
        ..reliable(topic, payload)
    }
}

fn qos_0(topic: &str, payload: &str) -> Publish {
    message(topic, payload.as_bytes(), QoS::AtMostOnce)
}

/// Runs `traffic` on every form of `config`, and waits until they have the same events. Each text of
/// `expected` must be in an event of the direct routes, or in none if it starts with `!`.
async fn compare(config: &str, traffic: impl AsyncFn(&mut Site), expected: &[&str]) {
    let run = async |cut| {
        let mut site = Box::pin(Site::start(config, cut)).await;
        traffic(&mut site).await;
        site
    };
    let mut sites = join_all(FORMS.map(run)).await;
    let deadline = Instant::now() + TIMEOUT;
    let mut previous = Vec::new();
    loop {
        let mut forms = Vec::new();
        let mut problems = Vec::new();
        for (site, cut) in sites.iter_mut().zip(FORMS) {
            let is_busy = |route: &&Value| route["queued"] != 0 || route["in_flight"] != 0;
            let routes = site.routes().await;
            let busy = routes.iter().filter(is_busy);
            problems.extend(busy.map(|route| format!("{cut:?} is busy: {route}")));
            forms.push(site.events().await);
            let direct = &forms[0];
            let own = forms.last().unwrap();
            problems.extend(excess(direct, own).map(|event| format!("{cut:?} lacks {event}")));
            problems.extend(excess(own, direct).map(|event| format!("{cut:?} adds  {event}")));
        }
        for text in expected {
            let part = text.trim_start_matches('!');
            if forms[0].iter().any(|event| event.contains(part)) == text.starts_with('!') {
                problems.push(format!("expected {text:?} in {:#?}", forms[0]));
            }
        }
        if problems.is_empty() && forms == previous {
            return;
        }
        assert!(Instant::now() < deadline, "\n{}", problems.join("\n"));
        previous = forms;
        sleep(QUIET).await;
    }
}

/// Returns the events that are in `one` more often than in `other`.
fn excess<'a>(one: &'a [String], other: &[String]) -> impl Iterator<Item = &'a String> {
    let mut unmatched = Vec::from_iter(other);
    one.iter().filter(move |event| {
        let index = unmatched.iter().position(|other| other == event);
        index.map(|index| unmatched.remove(index)).is_none()
    })
}

/// Sends readings, malformed payloads and deletions to each filter of the recipes that need only MQTT
/// brokers, NATS and HTTP servers.
#[tokio::test(flavor = "multi_thread")]
async fn recipes_of_the_cookbook() {
    let reading = json!({
        "id": "7.a", "temp": 35, "t": 215, "channels": [], "contact": false, "on": true,
        "uplink_message": { "decoded_payload": { "level": 3 } },
        "received_at": "2026-01-01T00:00:00Z",
    });
    let reading = reading.to_string();
    let others = [
        "[[listener]]",
        "amqp",
        "kafka",
        "postgres",
        "elasticsearch",
        "weida://",
        "file://",
        "${SITE_ID}",
        "descriptor_file",
        "reply.to",
    ];
    let page = include_str!("../../../docs/cookbook.md");
    let blocks = page
        .split("```")
        .filter_map(|text| text.strip_prefix("toml"));
    let recipes = blocks.filter(|text| !others.iter().any(|word| text.contains(word)));
    let recipes = Vec::from_iter(recipes.filter(|text| text.contains("[[broker]]")));
    assert!(recipes.len() >= 12, "{recipes:?}");
    let run = async |recipe: &&str| {
        let tables: toml::Table = recipe.parse().unwrap();
        let mut topics = Vec::new();
        for route in tables["route"].as_array().unwrap() {
            let from = &route["from"];
            let one = [from["topic"].clone()];
            for filter in from["topic"].as_array().map_or(&one[..], Vec::as_slice) {
                for (level, rest) in [("7", "7/temp"), ("v1.0 *", "/a/")] {
                    let topic = filter.as_str().unwrap().replace('+', level);
                    topics.push((from["broker"].as_str().unwrap(), topic.replace('#', rest)));
                }
            }
        }
        let traffic = async |site: &mut Site| {
            for (broker, topic) in &topics {
                site.publish(broker, retained(topic, &reading)).await;
                site.publish(broker, qos_0(topic, &reading)).await;
                // A writer keeps no dead letters at QoS 0, even if its reader spills.
                if !recipe.contains("qos = 0") {
                    site.publish(broker, reliable(topic, "{")).await;
                }
                site.publish(broker, retained(topic, "")).await;
            }
            // A route that delivers nothing in any form would pass.
            for route in site.routes().await {
                let name = route["name"].as_str().unwrap();
                site.wait_for_count(name, "delivered", 1).await;
            }
        };
        compare(recipe, traffic, &[]).await;
    };
    for chunk in recipes.chunks(4) {
        join_all(chunk.iter().map(run)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_topic_is_checked_against_deny_publish() {
    let config = config(&[
        (
            "listener = 'devices', topic = 'up/#'",
            "broker = 'cloud', topic = '{rest}'",
            "",
        ),
        (
            "listener = 'devices', topic = 'by/#'",
            "broker = 'cloud', topic = '{json.to}/x'",
            "",
        ),
        (
            "listener = 'devices', topic = 'may/#'",
            "broker = 'cloud', topic = 'cmd/{rest}'",
            "",
        ),
        (
            "listener = 'web', topic = 'up/#'",
            "broker = 'cloud', topic = '{rest}'",
            "",
        ),
    ]);
    let traffic = async |site: &mut Site| {
        for topic in ["up/cmd/open", "up/temp", "may/close", "cmd/open"] {
            site.publish("devices", reliable(topic, "1")).await;
            site.publish("devices", qos_0(topic, "0")).await;
            site.post(&format!("/{topic}"), "", "2").await;
        }
        site.publish("devices", reliable("by/1", r#"{"to": "cmd"}"#))
            .await;
    };
    let expected = [
        "cloud: temp '1'",
        "cloud: cmd/close",
        "cloud: temp '2'",
        "!: cmd/open",
        "!cmd/x",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sender_cannot_reach_a_reserved_name() {
    let config = config(&[
        (
            "broker = 'plant', topic = 'up/#'",
            "broker = 'cloud', topic = '{rest}'",
            "",
        ),
        (
            "broker = 'plant', topic = 'up/#'",
            "broker = 'nats', subject = '{rest}'",
            "",
        ),
        (
            "broker = 'plant', topic = 'up/#'",
            "broker = 'hook', path = '/in/{rest}'",
            "",
        ),
        (
            "broker = 'plant', topic = '$data/own/#'",
            "broker = 'cloud'",
            "",
        ),
    ]);
    let traffic = async |site: &mut Site| {
        for name in [
            "$data/x",
            "$JS/API/x",
            "_INBOX/x",
            "weida-reply/x",
            "../admin",
        ] {
            site.publish("plant", reliable(&format!("up/{name}"), name))
                .await;
        }
        site.publish("plant", reliable("$data/own/1", "1")).await;
    };
    let expected = [
        "cloud: $data/own/1",
        "bad_name '../admin'",
        "!cloud: $data/x",
        "!nats: $JS",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn destination_learns_the_verified_sender_and_no_other() {
    let names = "add_client_headers = true";
    let claims = "when = '\"data\" in claims.roles'\ntransform = '[principal, claims.sub, query]'";
    let config = config(&[
        (
            "listener = 'devices', topic = '#'",
            "broker = 'cloud', topic = '{user}/{topic}'",
            names,
        ),
        ("listener = 'devices', topic = '#'", "broker = 'nats'", ""),
        (
            "listener = 'web', topic = '#'",
            "broker = 'cloud', topic = 'claims'",
            claims,
        ),
        ("listener = 'web', topic = '#'", "broker = 'nats'", names),
        ("broker = 'plant', topic = '#'", "broker = 'nats'", names),
        (
            "broker = 'plant', topic = '#'",
            "broker = 'hook', path = '/'",
            "",
        ),
    ]);
    let forged = [
        ("weida-principal", "forged"),
        ("Weida_Peer", "forged"),
        ("weida-client-id", "forged"),
        ("weida-topic", "forged"),
        ("weida-via", "forged"),
        ("Remote-User", "forged"),
        ("colour", "red"),
    ];
    let traffic = async |site: &mut Site| {
        let mut message = reliable("a", "1");
        let properties = &mut message.properties.message;
        properties.user_properties = user_properties(&forged);
        properties.content_type = Utf8Bytes::parse("text/plain").ok();
        properties.response_topic = TopicName::parse("back/1").ok();
        properties.correlation_data = Some("7".into());
        site.publish("devices", message.clone()).await;
        site.publish("plant", message).await;
        let mut command = reliable("a", "3");
        command.properties.message.user_properties = user_properties(&[("Nats-Rollup", "all")]);
        site.publish("plant", command).await;
        let headers = forged.map(|(name, value)| format!("{name}: {value}\r\n"));
        site.post("/b?unit=C", &headers.concat(), "2").await;
    };
    let expected = [
        "cloud: ann/a",
        "weida-principal=user:ann",
        r#"["user:ann","ann",{"unit":"C"}]"#,
        "nats: b",
        "dead: bad_payload '3'",
        "hook: POST",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_keep_their_levels() {
    let config = config(&[
        ("broker = 'plant', topic = '#'", "broker = 'cloud'", ""),
        (
            "broker = 'plant', topic = '+/#'",
            "broker = 'nats', subject = 'out.{1}.{rest}'",
            "",
        ),
        (
            "broker = 'plant', topic = '#'",
            "broker = 'hook', path = '/{topic}'",
            "",
        ),
        (
            "broker = 'plant', topic = '#'",
            "broker = 'hook', path = '/'",
            "transform = 'segments'",
        ),
        (
            "listener = 'web', topic = '#'",
            "broker = 'hook', path = '/{topic}'",
            "",
        ),
        (
            "listener = 'web', topic = '#'",
            "broker = 'cloud', topic = 'web/{topic}'",
            "",
        ),
        (
            "broker = 'nats', subject = 'in.>'",
            "broker = 'cloud', topic = 'nats/{rest}'",
            "",
        ),
    ]);
    let long = "x".repeat(300);
    let traffic = async |site: &mut Site| {
        for name in [
            "a/b/",
            "/a",
            "a//b",
            "a",
            "v1.0/*/>",
            "a%2Eb/%%/%",
            "ä/%2F",
            &long,
        ] {
            site.publish("plant", reliable(name, "1")).await;
        }
        for target in ["/a/b/", "/a//b", "/v1.0/a%2Fb", "/a%20b/%25"] {
            site.post(target, "", "2").await;
        }
        for subject in ["in.a/b.+", "in.v1%2E0.%%", "in.#.%2F"] {
            site.nats().publish(subject, "3".into()).await.unwrap();
        }
    };
    let expected = [
        "cloud: a/b/ ",
        "hook: POST /a/b/ ",
        "nats: out.v1%2E0",
        "cloud: nats/v1.0/",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_skips_when_only_toward_a_stored_value() {
    let from = "broker = 'plant', topic = 'temp/+'";
    let hot = "when = 'json.temp > 30'";
    let config = config(&[
        (from, "broker = 'hook', path = '/alert'", hot),
        (from, "broker = 'hook', path = '/all'", ""),
        (
            from,
            "broker = 'hook', path = '/value'",
            "transform = 'json.temp'",
        ),
        (from, "broker = 'nats'", hot),
        (from, "broker = 'cloud'", hot),
        (from, "broker = 'cloud', topic = 'alert'", hot),
        (
            from,
            "broker = 'cloud', topic = 'value/{1}'",
            "transform = 'json.temp'",
        ),
        (
            from,
            "broker = 'cloud', topic = 'plain/{1}'",
            "retain = 'strip'\nwhen = 'json.temp > 30'",
        ),
        (
            from,
            "broker = 'cloud', topic = 'live/{1}'",
            "retain = 'never-forward'",
        ),
    ]);
    let traffic = async |site: &mut Site| {
        for payload in [r#"{"temp": 40}"#, r#"{"temp": 20}"#, ""] {
            site.publish("plant", retained("temp/1", payload)).await;
        }
        site.publish("plant", reliable("temp/2", r#"{"temp": 41}"#))
            .await;
    };
    let expected = [
        "cloud: temp/1 '' AtLeastOnce retained",
        "cloud: live/2",
        "!/alert ''",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn echo_is_filtered_and_other_routes_read_what_one_writes_back() {
    let config = config(&[
        ("broker = 'plant', topic = 'both/#'", "broker = 'cloud'", ""),
        ("broker = 'cloud', topic = 'both/#'", "broker = 'plant'", ""),
        (
            "broker = 'plant', topic = 'p/+/temp'",
            "broker = 'plant', topic = 'p/{1}/alarm'",
            "when = 'json > 30'",
        ),
        (
            "broker = 'plant', topic = 'p/+/alarm'",
            "broker = 'cloud'",
            "",
        ),
        (
            "broker = 'plant', topic = 'p/#'",
            "broker = 'hook', path = '/{topic}'",
            "",
        ),
        (
            "broker = 'cloud', topic = 'ring/#'",
            "broker = 'cloud', topic = 'ring/x/{rest}'",
            "allow_cycle = true",
        ),
    ]);
    let traffic = async |site: &mut Site| {
        site.publish("plant", retained("both/up", "1")).await;
        site.publish("cloud", reliable("both/down", "2")).await;
        site.publish("plant", reliable("p/7/temp", "35")).await;
        site.publish("cloud", reliable("ring/1", "3")).await;
    };
    let expected = [
        "cloud: both/up",
        "plant: both/down",
        "cloud: p/7/alarm",
        "hook: POST /p/7/alarm",
        "cloud: ring/x/1",
        "!ring/x/x",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_message_is_refused_or_dead_lettered_and_the_next_is_delivered() {
    let keys = "max_message_bytes = '16B'\nwhen = 'string(payload) == \"refuse\" || json > 0'";
    let config = config(&[
        (
            "broker = 'plant', topic = '#'",
            "broker = 'hook', path = '/plant'",
            keys,
        ),
        (
            "listener = 'devices', topic = '#'",
            "broker = 'hook', path = '/devices'",
            keys,
        ),
        (
            "listener = 'web', topic = '#'",
            "broker = 'hook', path = '/web'",
            keys,
        ),
    ]);
    let traffic = async |site: &mut Site| {
        for payload in ["12345678901.234567890", "{", "refuse", "0", "1"] {
            for at in ["plant", "devices"] {
                site.publish(at, reliable("a", payload)).await;
                site.publish(at, qos_0("b", payload)).await;
            }
            site.post(&format!("/{}", payload.len()), "", payload).await;
        }
    };
    let expected = [
        "dead: too_large",
        "dead: bad_payload",
        "dead: refused_by_destination",
        "/web '1'",
    ];
    compare(&config, traffic, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_expires_old_commands_and_keeps_the_rest() {
    let config = config(&[
        (
            "broker = 'plant', topic = 'old/#'",
            "broker = 'cloud'",
            "timeout = '1s'",
        ),
        (
            "broker = 'plant', topic = 'spill/#'",
            "broker = 'cloud'",
            "overflow = 'spill'",
        ),
        (
            "broker = 'plant', topic = 'plain/#'",
            "broker = 'cloud'",
            "",
        ),
    ]);
    let traffic = async |site: &mut Site| {
        site.line("cloud").faults(|faults| faults.refusing = true);
        site.line("cloud").cut();
        let down = "\"state\":\"connecting\"";
        site.gateway
            .wait_for_page("/api/v1/brokers/cloud", down, TIMEOUT)
            .await;
        for topic in ["spill/1", "plain/1", "old/1"] {
            site.publish("plant", qos_0(topic, "0")).await;
            site.publish("plant", reliable(topic, "1")).await;
        }
        site.wait_for_count("r1", "received", 2).await;
        sleep(Duration::from_secs(2)).await;
        site.line("cloud").restore();
    };
    let expected = [
        "cloud: spill/1 '0'",
        "cloud: plain/1 '0'",
        "!cloud: old",
        "dead: expired '1'",
    ];
    compare(&config, traffic, &expected).await;
}

/// The peer would be the only subscriber of `a/2`.
#[tokio::test(flavor = "multi_thread")]
async fn denied_subscriber_counts_as_absent() {
    let config = "
        listener = [{ name = 'peers', protocol = 'weida', bind = '127.0.0.1:0' }]
        broker = [{ name = 'plant', url = 'mqtt://' }, { name = 'cloud', url = 'mqtt://' }]
        [[route]]
        name = 'in'
        from = { broker = 'plant', topic = 'a/#' }
        to = { weida = '/a' }
        [[route]]
        name = 'out'
        from = { weida = '/a', pattern = 'subscribe', topic = 'a.1' }
        to = { broker = 'cloud' }
        [[acl]]
        principals = ['peer:*']
        subscribe = ['/other']
        [[route]]
        name = 'other'
        from = { broker = 'plant', topic = 'a/#' }
        to = { weida = '/unread' }
    ";
    let mut site = Box::pin(Site::start(config, None)).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
    let paths = ["/a", "/unread"].map(|path| (path, runtime.subscriber(tls.clone())));
    for (path, subscriber) in &paths {
        subscriber.subscribe("#").await.unwrap();
        let url = format!("{}{path}", site.gateway.weida);
        subscriber.connect(&url).await.unwrap();
    }
    let refused = "weida_gateway_listener_refused_total\
                   {listener=\"peers\",op=\"subscribe\",cause=\"not_authorized\"}";
    site.gateway.wait_for_metric(refused, 2.0).await;
    for topic in ["a/2", "a/1"] {
        site.publish("plant", reliable(topic, "1")).await;
    }
    site.wait_for_count("out", "delivered", 1).await;
    site.wait_for_count("in", "filtered", 1).await;
    site.wait_for_count("other", "filtered", 2).await;
    let status = site.gateway.get("status").await;
    assert_eq!(status["alarms"], json!([]));
}
