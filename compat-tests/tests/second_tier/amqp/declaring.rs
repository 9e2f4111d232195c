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
    bound_queue_is_used_as_it_is(rabbit, client).await;
    classic_type_accepts_a_queue_that_was_declared_without_it(rabbit, client).await;
    probe_reports_a_declaration_that_differs(rabbit, client).await;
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

fn sink_from_toml(toml: &str) -> ExchangeSink {
    ExchangeSink::from_config(route("out", Pattern::Pull), &parse_table(toml), 256)
}

async fn quorum_queue(client: &Client, name: &str) {
    let mut arguments = FieldTable::default();
    let quorum = AMQPValue::LongString("quorum".into());
    arguments.insert("x-queue-type".into(), quorum);
    client.queue_with(name, arguments).await;
}

/// Starts a sink, and asserts that a message reaches `queue` through it.
async fn assert_reaches(url: &str, client: &Client, sink: ExchangeSink, queue: &str) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 1);
    let harness = Harness::start(broker(url), route_table, vec![], vec![sink]).await;
    let outcome = timeout(TIMEOUT, out.push(envelope("a", queue))).await;
    assert!(
        matches!(outcome, Ok(Outcome::Accepted | Outcome::Stored)),
        "{outcome:?}"
    );
    assert_eq!(client.take(queue).await.data, queue.as_bytes());
    harness.stop().await;
}

async fn bound_queue_is_used_as_it_is(rabbit: &Rabbit, client: &Client) {
    quorum_queue(client, "theirs").await;
    for (exchange, declare, queue) in [
        ("plain", "", "theirs"),
        ("declared", "declare.type = 'fanout'", "theirs"),
        // The exchange exists by now, and is not of the default type.
        ("declared", "", "theirs"),
        ("fresh", "declare.type = 'fanout'", "ours"),
    ] {
        let keys = format!("exchange = '{exchange}'\nbind.queue = '{queue}'\n{declare}");
        assert_reaches(&rabbit.url(), client, sink_from_toml(&keys), queue).await;
    }
}

pub(crate) async fn classic_type_accepts_a_queue_that_was_declared_without_it(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.queue("untyped").await;
    let keys = "queue = 'untyped'\ndeclare.type = 'classic'";
    assert_reaches(&rabbit.url(), client, sink_from_toml(keys), "untyped").await;
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let config = ConnectorConfig {
        broker: broker(&rabbit.url()),
        sources: vec![source_from_toml(keys)],
        sinks: Vec::new(),
        drain_timeout: DRAIN_TIMEOUT,
    };
    assert_eq!(probe(&config).await[1], "queue `untyped` exists");
    let harness = Harness::start(config.broker, route_table, config.sources, vec![]).await;
    harness.stop().await;
}

/// Needs RabbitMQ 4, in which a virtual host has a default queue type.
pub(crate) async fn classic_type_overrides_the_default_of_the_virtual_host(rabbit: &Rabbit) {
    let create = r#"
        rabbit_vhost:add(<<"qq">>, #{default_queue_type => <<"quorum">>}, <<"test">>),
        rabbit_auth_backend_internal:set_permissions(
            <<"guest">>, <<"qq">>, <<".*">>, <<".*">>, <<".*">>, <<"test">>)."#;
    rabbit.ctl(&["eval", create]).await;
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    route_table.add_egress("out", 1);
    let sources = vec![source_from_toml(
        "queue = 'typed'\ndeclare.type = 'classic'",
    )];
    let sinks = vec![sink_from_toml("queue = 'untyped'\ndeclare = {}")];
    let broker = broker(&format!("{}/qq", rabbit.url()));
    Harness::start(broker, route_table, sources, sinks)
        .await
        .stop()
        .await;
    let queues = rabbit
        .ctl(&["list_queues", "-s", "-p", "qq", "name", "type"])
        .await;
    let mut queues = Vec::from_iter(queues.lines());
    queues.sort_unstable();
    assert_eq!(queues, ["typed\tclassic", "untyped\tquorum"]);
}

async fn probe_reports_a_declaration_that_differs(rabbit: &Rabbit, client: &Client) {
    quorum_queue(client, "differs").await;
    let config = ConnectorConfig {
        broker: broker(&rabbit.url()),
        sources: vec![
            source_from_toml("queue = 'differs'\ndeclare.type = 'quorum'"),
            source_from_toml("queue = 'differs'\ndeclare.type = 'classic'"),
        ],
        sinks: vec![sink_from_toml(
            "exchange = 'amq.topic'\ndeclare.type = 'fanout'\nbind.queue = 'differs'",
        )],
        drain_timeout: DRAIN_TIMEOUT,
    };
    let texts = probe(&config).await;
    let differs = Vec::from_iter(texts.iter().map(|text| text.contains("inequivalent arg")));
    assert_eq!(differs, [false, false, true, true, false], "{texts:#?}");
    assert_eq!(texts[4], "queue `differs` exists");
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
