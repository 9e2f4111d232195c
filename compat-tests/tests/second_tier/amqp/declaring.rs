//! Routes that name only a queue, or an exchange and binding keys, and the probe for them.

use lapin::types::{AMQPValue, FieldTable};
use tokio::time::timeout;
use weida_amqp::amqp091::{ConnectorConfig, ExchangeSink, QueueSource, SourceConfig};
use weida_amqp::{AMQP, URLS};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::config::Secret;
use weida_engine::{MemoryRouteTable, Outcome, Pattern, Template};

use crate::amqp::harness::{
    DRAIN_TIMEOUT, Harness, TIMEOUT, broker, envelope, parse_table, route, sink, source,
};

pub(crate) async fn run(rabbit: &Rabbit, client: &Client) {
    destination_queue_is_declared_whenever_it_is_missing(rabbit, client).await;
    existing_queue_is_used_as_it_is(rabbit, client).await;
    source_binds_a_queue_with_each_key(rabbit).await;
    default_queue_has_a_single_active_consumer_unless_it_exists(rabbit, client).await;
    probe_reports_each_object_and_declares_nothing(rabbit, client).await;
    probe_explains_a_wrong_login_and_virtual_host(rabbit).await;
}

fn to_queue(queue: &str) -> ExchangeSink {
    let mut route = route("out", Pattern::Pull);
    route.topic = Template::parse(queue, &AMQP).unwrap();
    ExchangeSink::from_config(route, &parse_table(&format!("queue = '{queue}'")), 256)
}

fn source_from_toml(toml: &str) -> QueueSource {
    QueueSource::from_config(route("in", Pattern::Push), &parse_table(toml))
}

async fn destination_queue_is_declared_whenever_it_is_missing(rabbit: &Rabbit, client: &Client) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 1);
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![],
        vec![to_queue("made")],
    )
    .await;
    let push = async |text| {
        timeout(TIMEOUT, out.push(envelope("plant.7", text)))
            .await
            .unwrap()
    };
    assert_eq!(push("1").await, Outcome::Accepted);
    // This fails unless the queue is durable.
    client.queue("made").await;
    let message = client.take("made").await;
    let headers = message.properties.headers().as_ref().unwrap();
    assert_eq!(
        headers.inner()["x-weida-topic"],
        AMQPValue::LongString("plant.7".into())
    );
    assert_eq!(*message.properties.delivery_mode(), Some(2));

    client.delete("made").await;
    assert_eq!(push("2").await, Outcome::Unavailable);
    assert_eq!(push("2").await, Outcome::Accepted);
    assert_eq!(client.take("made").await.data, b"2");
    harness.stop().await;
}

async fn existing_queue_is_used_as_it_is(rabbit: &Rabbit, client: &Client) {
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(10));
    client.queue_with("existing", arguments).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 1);
    let arrived = route_table.add_ingress("in", Outcome::Receipt);
    let sources = vec![source_from_toml("queue = 'existing'")];
    let sinks = vec![to_queue("existing")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, sources, sinks).await;
    assert_eq!(
        timeout(TIMEOUT, out.push(envelope("a", "1")))
            .await
            .unwrap(),
        Outcome::Accepted
    );
    assert_eq!(timeout(TIMEOUT, arrived.next()).await.unwrap().payload, "1");
    harness.stop().await;
}

async fn source_binds_a_queue_with_each_key(rabbit: &Rabbit) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("amq.topic", 1);
    let arrived = route_table.add_ingress("in", Outcome::Receipt);
    let sources = vec![source_from_toml(
        "queue = 'keys'\nexchange = 'amq.topic'\ntopic = ['a.#', 'b.*']",
    )];
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        sources,
        vec![sink("amq.topic")],
    )
    .await;
    for key in ["a.1.2", "b.1.2", "b.1"] {
        timeout(TIMEOUT, out.push(envelope(key, ""))).await.unwrap();
    }
    for key in ["a.1.2", "b.1"] {
        assert_eq!(
            timeout(TIMEOUT, arrived.next())
                .await
                .unwrap()
                .topic
                .as_str(),
            key
        );
    }
    harness.stop().await;
}

async fn default_queue_has_a_single_active_consumer_unless_it_exists(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.queue("own-old").await;
    for name in ["own-old", "own-new"] {
        let keys =
            format!("queue = '{name}'\nexchange = 'amq.topic'\ntopic = '{name}'\ndeclare = {{}}");
        let config = SourceConfig {
            has_default_queue: true,
            ..parse_table(&keys)
        };
        let route_table = MemoryRouteTable::new();
        let arrived = route_table.add_ingress("in", Outcome::Receipt);
        let sources = vec![QueueSource::from_config(
            route("in", Pattern::Push),
            &config,
        )];
        let harness = Harness::start(broker(&rabbit.url()), route_table, sources, vec![]).await;
        client.put(name, "1").await;
        assert_eq!(timeout(TIMEOUT, arrived.next()).await.unwrap().payload, "1");
        harness.stop().await;
    }
    // This fails unless the queue has the argument.
    let mut single = FieldTable::default();
    single.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    client.queue_with("own-new", single).await;
}

/// Returns the probe's message for each step.
async fn probe(config: &ConnectorConfig) -> Vec<String> {
    let results = config.probe().await.into_iter();
    let texts = results.map(|step| {
        step.result
            .unwrap_or_else(|error| format!("error: {error}"))
    });
    texts.collect()
}

async fn probe_reports_each_object_and_declares_nothing(rabbit: &Rabbit, client: &Client) {
    client.queue("probed").await;
    let config = ConnectorConfig {
        broker: broker(&rabbit.url()),
        sources: vec![source("probed"), source_from_toml("queue = 'absent'")],
        sinks: vec![to_queue("absent"), sink("amq.topic"), sink("absent")],
        drain_timeout: DRAIN_TIMEOUT,
    };
    let expected = [
        "connected, AMQP 0-9-1",
        "queue `probed` exists",
        "error: queue `absent` does not exist",
        "queue `absent` does not exist yet; the gateway declares it, for which the login needs the \
         configure permission",
        "exchange `amq.topic` exists",
        "error: exchange `absent` does not exist",
    ];
    for _ in 0..2 {
        let texts = probe(&config).await;
        let matches = texts
            .iter()
            .zip(expected)
            .filter(|(text, start)| text.starts_with(start));
        assert_eq!(matches.count(), expected.len(), "{texts:#?}");
    }
}

async fn probe_explains_a_wrong_login_and_virtual_host(rabbit: &Rabbit) {
    let mut config = ConnectorConfig {
        broker: broker(&rabbit.url()),
        sources: Vec::new(),
        sinks: Vec::new(),
        drain_timeout: DRAIN_TIMEOUT,
    };
    config.broker.urls = vec![URLS.parse(&format!("{}/absent", rabbit.url())).unwrap()];
    let texts = probe(&config).await;
    assert!(texts[0].contains("`rabbitmqctl add_vhost`"), "{texts:?}");
    config.broker.common.password = Some(Secret::new("wrong"));
    let texts = probe(&config).await;
    assert!(texts[0].contains("rejected the credentials"), "{texts:?}");
}
