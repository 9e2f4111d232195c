//! The gateway as an AMQP 1.0 client of Artemis, ActiveMQ Classic and Broker-J.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};
use weida_compat_tests::peers::java::{Artemis, BrokerJ, Classic, Jms};
use weida_compat_tests::report;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, bin, eventually_some, free_address, mosquitto, run_command};

/// Returns the configuration of a recipe in the cookbook, with local addresses and no login.
fn recipe(title: &str, mosquitto: SocketAddr, artemis: SocketAddr) -> String {
    let page = include_str!("../../../../docs/cookbook.md");
    let (_, section) = page.split_once(title).unwrap();
    let block = section.split("```").nth(1).unwrap().lines().skip(1);
    let lines = block.filter(|line| !line.starts_with("username") && !line.starts_with("password"));
    Vec::from_iter(lines)
        .join("\n")
        .replace("mqtt://localhost", &format!("mqtt://{mosquitto}"))
        .replace("amqps://artemis.example", &format!("amqp://{artemis}"))
}

fn bus(address: SocketAddr, routes: &[(&str, &str, &str)]) -> String {
    let routes = routes.iter().map(|(name, from, to)| {
        format!(
            "[[route]]\nname = '{name}'\nfrom = {{ broker = 'bus', {from} }}\n\
             to = {{ broker = 'bus', {to} }}\nallow_cycle = true\n"
        )
    });
    let broker =
        format!("[[broker]]\nname = 'bus'\nprotocol = 'amqp10'\nurl = 'amqp://{address}'\n");
    broker + &String::from_iter(routes)
}

/// Waits until the status of the route `name` passes `is_expected`, and returns it.
async fn wait_for(gateway: &Gateway, name: &str, is_expected: fn(&Value) -> bool) -> Value {
    let status = async || -> Value {
        let path = format!("/api/v1/routes/{name}");
        serde_json::from_str(&gateway.page(&path).await).unwrap()
    };
    let found = eventually_some(
        || async { Some(status().await).filter(is_expected) },
        TIMEOUT,
    );
    match found.await {
        Some(found) => found,
        None => panic!("{}", status().await),
    }
}

/// Starts a gateway, and waits until these routes are connected.
async fn start(folder: &Path, config: &str, routes: &[&str]) -> Gateway {
    let gateway = Gateway::run_in(folder.to_owned(), &base_config(config)).await;
    for route in routes {
        let is_ready = |route: &Value| route["state"] == "idle" || route["state"] == "flowing";
        wait_for(&gateway, route, is_ready).await;
    }
    gateway
}

/// Runs one of Mosquitto's clients, and returns its output.
async fn mosquitto_client(program: &str, broker: SocketAddr, arguments: &str) -> String {
    let arguments = format!("-h {} -p {} -q 1 {arguments}", broker.ip(), broker.port());
    let (code, out, stderr) =
        run_command(program, &Vec::from_iter(arguments.split(' ')), b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    out
}

#[tokio::test]
async fn recipes_and_topics_work_at_a_stock_artemis() {
    let (mut artemis, mut jms) = tokio::join!(Artemis::start(), Jms::start());
    let folder = tempfile::tempdir().unwrap();
    let site = free_address();
    let folder = folder.path();
    let _mosquitto = mosquitto::start(folder, site.port(), mosquitto::ANONYMOUS).await;

    // The queue does not exist yet, and no sender can make Artemis discard a message.
    let config = recipe("Send MQTT messages to an Artemis queue", site, artemis.amqp);
    let mut gateway = start(folder, &config, &["readings"]).await;
    for body in ["1", "2"] {
        let arguments =
            format!("-V 5 -t plant/7/temp -m {body} -D publish user-property _AMQ_DUPL_ID 7");
        mosquitto_client("mosquitto_pub", site, &arguments).await;
    }
    wait_for(&gateway, "readings", |route| route["delivered"] == 2).await;
    jms.connect(artemis.amqp).await;
    jms.run(&["consumer", "readings", "queue:readings"]).await;
    for body in ["1", "2"] {
        let message = jms.receive("readings").await;
        assert_eq!(message[0], body);
        // Qpid JMS lists only the properties whose names it would accept.
        assert!(
            message
                .iter()
                .any(|header| header.starts_with("x_weida_via=")),
            "{message:?}"
        );
    }
    gateway.process.stop(TIMEOUT).await.unwrap();

    // The subscriptions survive a restart of both sides, and new names for the routes.
    let selected =
        "address = 'prices.#', filters.'apache.org:selector-filter:string' = \"n = 'b'\"";
    let config = recipe("Publish JMS topics to MQTT", site, artemis.amqp)
        + "\n"
        + &bus(artemis.amqp, &[("archive", selected, "queue = 'archive'")]);
    let mut gateway = start(folder, &config, &["prices", "archive"]).await;
    let status = wait_for(&gateway, "prices", |_| true).await;
    assert_eq!(status["delivery"], "at-least-once");
    gateway.process.stop(TIMEOUT).await.unwrap();
    jms.run(&["send", "topic:prices.gold", "1", "n=a"]).await;
    jms.run(&["send", "topic:prices.tin", "2", "n=b"]).await;
    jms.run(&["close"]).await;
    artemis.kill_and_restart().await;
    let session = "-c -i screen -t prices/#";
    mosquitto_client("mosquitto_sub", site, &format!("{session} -E")).await;
    let config = config.replace("name = \"prices\"", "name = 'quotes'\nid = 'prices'");
    let config = config.replace("name = 'archive'", "name = 'prices'\nid = 'archive'");
    let _gateway = start(folder, &config, &["quotes", "prices"]).await;
    let seen = mosquitto_client("mosquitto_sub", site, &format!("{session} -v -C 2")).await;
    let mut seen = Vec::from_iter(seen.lines());
    seen.sort_unstable();
    assert_eq!(seen, ["prices/gold 1", "prices/tin 2"]);
    jms.connect(artemis.amqp).await;
    jms.run(&["consumer", "archive", "queue:archive"]).await;
    assert_eq!(jms.receive("archive").await[0], "2");

    // `check` leaves a name to its application, and names the key that selects the version.
    let path = folder.join("check.toml");
    let check = async |config: &str| {
        std::fs::write(&path, base_config(config)).unwrap();
        let arguments = ["--config", path.to_str().unwrap(), "check", "--connect"];
        let (_, out, stderr) = run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
        out + &stderr
    };
    let output = check(&bus(
        artemis.amqp,
        &[("new", "address = 'a'", "queue = 'b'")],
    ))
    .await;
    assert!(
        output.contains("durable subscription") && output.contains("not tried: address `b`"),
        "{output}"
    );
    jms.run(&["connect", &format!("tcp://{}", artemis.core)])
        .await;
    for queue in ["queue:a", "queue:b"] {
        jms.run(&["send", queue, "1"]).await;
    }
    let config = bus(artemis.amqp, &[("new", "queue = 'a'", "queue = 'b'")]);
    let output = check(&config.replace("protocol = 'amqp10'", "")).await;
    assert!(output.contains("protocol = \"amqp10\""), "{output}");
}

#[tokio::test]
async fn broker_j_loses_nothing_at_a_full_queue_or_a_topic() {
    let queues = json!([
        { "name": "backlog" },
        { "name": "small", "maximumQueueDepthMessages": 3, "overflowPolicy": "REJECT" },
        { "name": "archive" },
        { "name": "empty" },
    ]);
    let (broker, mut jms) = tokio::join!(BrokerJ::start(queues), Jms::start());
    jms.connect(broker.address).await;
    for number in 0..10 {
        jms.run(&["send", "queue:backlog", &number.to_string()])
            .await;
    }
    let routes = [
        ("full", "address = 'backlog'", "queue = 'small'"),
        (
            "topic",
            "address = 'amq.topic/prices.#'",
            "queue = 'archive'",
        ),
        ("unbound", "queue = 'empty'", "address = 'amq.direct'"),
    ];
    let config = bus(broker.address, &routes) + "\non_unroutable = 'retry'\n";
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = start(folder.path(), &config, &["topic"]).await;

    // The exchange would accept and discard the messages that the route is to keep.
    let names_the_fix = |route: &Value| route.to_string().contains("unroutableMessageBehaviour");
    wait_for(&gateway, "unbound", names_the_fix).await;

    let is_rejected = |route: &Value| route.to_string().contains("rejected the message");
    let status = wait_for(&gateway, "full", is_rejected).await;
    assert_eq!(status["delivery"], "at-least-once");
    jms.run(&["consumer", "small", "queue:small"]).await;
    let mut missing = Vec::from_iter((0..10).map(|number| number.to_string()));
    while !missing.is_empty() {
        let message = jms.receive("small").await;
        missing.retain(|number| *number != message[0]);
    }

    gateway.process.stop(TIMEOUT).await.unwrap();
    jms.run(&[
        "send",
        "topic:amq.topic/prices.gold",
        "1",
        "routing_key=prices.gold",
    ])
    .await;
    let _gateway = start(folder.path(), &config, &["topic"]).await;
    jms.run(&["consumer", "archive", "queue:archive"]).await;
    let message = jms.receive("archive").await;
    assert_eq!(message[0], "1");
    assert!(!message.concat().contains("routing_key"), "{message:?}");
}

/// Only `compat-tests/long activemq` runs this.
#[tokio::test]
async fn all_routes_run_at_activemq_classic() {
    let (broker, mut jms) = tokio::join!(Classic::start(), Jms::start());
    let routes = [
        ("first", "address = 'topic://prices'", "queue = 'a'"),
        ("second", "queue = 'a'", "queue = 'b'"),
        ("third", "queue = 'b'", "queue = 'c'"),
    ];
    let config = bus(broker.amqp, &routes).replace("url =", "amqp.container_id = 'plant'\nurl =");
    let folder = tempfile::tempdir().unwrap();
    let names = routes.map(|(name, ..)| name);
    let mut gateway = start(folder.path(), &config, &names).await;

    // The container ID is stable, so the subscription keeps this message.
    gateway.process.stop(TIMEOUT).await.unwrap();
    jms.connect(broker.amqp).await;
    jms.run(&["send", "topic:prices", "1"]).await;
    let _gateway = start(folder.path(), &config, &names).await;
    jms.run(&["consumer", "c", "queue:c"]).await;
    assert_eq!(jms.receive("c").await[0], "1");
    report("routes from and to ActiveMQ Classic", "passed");
}
