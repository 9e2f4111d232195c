//! `import shovel`: the converted routes against the shovels that they were converted from.

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_testkit::{Gateway, TIMEOUT, bin, eventually_some, free_port, run_command};

/// The queues that the shovels fill, each through one kind of shovel.
const DESTINATIONS: [&str; 4] = ["sh.queue", "sh.rekeyed", "sh.copied", "sh.linked"];

/// Publishes one message for each shovel, and describes the messages that arrive.
async fn exchange_traffic(client: &Client) -> Vec<String> {
    let mut headers = FieldTable::default();
    headers.insert("tenant".into(), AMQPValue::LongString("acme".into()));
    let properties = BasicProperties::default()
        .with_delivery_mode(2)
        .with_correlation_id("c-7".into())
        .with_reply_to("answers".into())
        .with_headers(headers);
    for (exchange, key) in [
        ("", "sh.in1"),
        ("", "sh.in2"),
        ("amq.topic", "sh.ignored"),
        ("amq.topic", "sh.events.eu"),
        ("", "sh.in4"),
    ] {
        let options = BasicPublishOptions::default();
        let payload = key.as_bytes();
        let exchange = exchange.into();
        let key = key.into();
        let properties = properties.clone();
        let sent = client
            .channel
            .basic_publish(exchange, key, options, payload, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }
    let mut arrived = Vec::new();
    for queue in DESTINATIONS {
        let message = client.take(queue).await;
        let properties = &message.properties;
        let headers = properties.headers().clone().unwrap_or_default();
        arrived.push(format!(
            "{queue}: {} {} {:?} {:?} {:?} {:?} {:?}",
            message.exchange,
            message.routing_key,
            str::from_utf8(&message.data),
            properties.correlation_id(),
            properties.reply_to(),
            properties.delivery_mode(),
            headers.inner().get("tenant"),
        ));
    }
    arrived
}

async fn wait_for_shovels(rabbit: &Rabbit, count: usize) {
    let are_running = || async {
        let status = rabbit
            .ctl(&["eval", "rabbit_shovel_status:status()."])
            .await;
        (status.matches("{running,").count() == count).then_some(())
    };
    eventually_some(are_running, TIMEOUT).await.unwrap();
}

/// Needs RabbitMQ 4 with the shovel plugin.
pub(crate) async fn run(rabbit: &Rabbit, client: &Client) {
    for queue in ["sh.in1", "sh.in2", "sh.in4", "sh.queue", "sh.linked"] {
        client.queue(queue).await;
    }
    client.exchange("sh.rekeyed", "fixed.key").await;
    client.exchange("sh.copied", "#").await;
    let uri = format!("amqp://guest:guest@127.0.0.1:{}", rabbit.port);
    let shovels = [
        json!({ "src-queue": "sh.in1", "dest-queue": "sh.queue", "src-prefetch-count": 10 }),
        json!({
            "src-queue": "sh.in2",
            "dest-exchange": "sh.rekeyed",
            "dest-exchange-key": "fixed.key",
        }),
        json!({
            "src-exchange": "amq.topic",
            "src-exchange-key": "sh.events.*",
            "dest-exchange": "sh.copied",
        }),
        json!({
            "src-protocol": "amqp10",
            "src-address": "/queues/sh.in4",
            "dest-protocol": "amqp10",
            "dest-address": "/queues/sh.linked",
        }),
    ];
    let parameters = shovels.into_iter().enumerate().map(|(index, mut value)| {
        value["src-uri"] = json!(uri);
        value["dest-uri"] = json!(uri);
        json!({ "component": "shovel", "vhost": "/", "name": format!("s{index}"), "value": value })
    });
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("definitions.json");
    let definitions = json!({ "parameters": parameters.collect::<Vec<_>>() });
    std::fs::write(&file, definitions.to_string()).unwrap();
    let file = file.to_str().unwrap();
    rabbit.ctl(&["import_definitions", file]).await;
    wait_for_shovels(rabbit, DESTINATIONS.len()).await;
    let by_shovels = exchange_traffic(client).await;

    rabbit.ctl(&["export_definitions", file]).await;
    for index in 0..DESTINATIONS.len() {
        let name = format!("s{index}");
        rabbit.ctl(&["clear_parameter", "shovel", &name]).await;
    }
    let program = bin("weida-gateway").unwrap();
    let (code, config, notes) = run_command(program, &["import", "shovel", file], b"").await;
    assert_eq!(code, Some(0), "{notes}");
    client.put("sh.in1", "waits").await;
    assert_eq!(client.ready("sh.in1").await, 1, "the shovels have stopped");

    let config = format!("{config}\n[admin]\nbind = \"127.0.0.1:{}\"\n", free_port());
    let _gateway = Gateway::run(&config).await;
    assert_eq!(client.take("sh.queue").await.data, b"waits");
    let is_bound = || async {
        let bindings = rabbit.ctl(&["list_bindings", "routing_key"]).await;
        bindings.contains("sh.events.*").then_some(())
    };
    eventually_some(is_bound, TIMEOUT).await.unwrap();
    assert_eq!(exchange_traffic(client).await, by_shovels);
    routes_in_a_row_lose_nothing_when_they_start(rabbit, client).await;
}

/// The first route of each pair has a backlog, and publishes to the exchange that the second reads.
async fn routes_in_a_row_lose_nothing_when_they_start(rabbit: &Rabbit, client: &Client) {
    const COUNT: usize = 200;
    // Two tables name the same server, and a quorum queue takes a while to declare.
    let pair = |name: &str| {
        format!(
            "[[route]]\nname = '{name}-first'\nfrom = {{ broker = 'one', queue = '{name}.in' }}\n\
             to = {{ broker = 'one', exchange = 'amq.topic', topic = '{name}', mandatory = false }}\n\
             [[route]]\nname = '{name}-second'\nto = {{ broker = 'two', queue = '{name}.out' }}\n\
             from = {{ broker = 'two', exchange = 'amq.topic', topic = '{name}', \
             declare.type = 'quorum' }}\n"
        )
    };
    for name in ["started", "reloaded"] {
        client.queue(&format!("{name}.in")).await;
        client.queue(&format!("{name}.out")).await;
        client.put_numbers(&format!("{name}.in"), COUNT).await;
    }
    let config = format!(
        "broker = [{{ name = 'one', url = '{url}' }}, {{ name = 'two', url = '{url}' }}]\n\
         admin.bind = '127.0.0.1:{}'\n{}# more\n",
        free_port(),
        pair("started"),
        url = rabbit.url(),
    );
    let gateway = Gateway::run(&config).await;
    client.take_many("started.out", COUNT).await;
    gateway.reload_with("# more", &pair("reloaded")).await;
    client.take_many("reloaded.out", COUNT).await;
}
