//! Messages arrive unchanged: through one gateway, through its spool and through two gateways.

mod generators;

use std::collections::BTreeMap;

use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::messaging::Body;
use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::primitives::Value;
use fe2o3_amqp::{Connection, Receiver, Sender, Session};
use lapin::options::{BasicPublishOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use tokio::time::timeout;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_compat_tests::{python, script};
use weida_testkit::{Gateway, Process, free_port, run_command};

use self::generators::{Message10, Message091, message_10, message_091};
use crate::amqp::harness::{TIMEOUT, long_or_short};

/// Returns a configuration with the brokers `v091` and `v10`, which are both `rabbit`.
pub(crate) fn configuration(rabbit: &Rabbit, rest: &str) -> String {
    let url = rabbit.url();
    let admin = free_port();
    format!(
        r#"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[admin]
bind = "127.0.0.1:{admin}"
[[broker]]
name = "v091"
url = "{url}"
[[broker]]
name = "v10"
protocol = "amqp10"
url = "{url}"
{rest}
"#
    )
}

pub(crate) fn route(name: &str, from: &str, to: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

pub(crate) async fn run(rabbit: &Rabbit, client: &Client) {
    let mut near = String::new();
    let mut far = Vec::new();
    let mut hub_routes = String::new();
    for (name, broker, to) in [
        ("f091", "v091", "exchange"),
        ("f10", "v10", "queue"),
        ("celery", "v091", "queue"),
    ] {
        for path in ["direct", "spool", "far", "control"] {
            let from = format!("{name}.{path}");
            let out = format!("{name}.{path}.out");
            client.queue(&from).await;
            client.exchange(&out, "#").await;
            let out = if name == "celery" {
                "celery.work"
            } else {
                &out
            };
            let source = format!("broker = '{broker}', queue = '{from}'");
            let sink = format!("broker = '{broker}', {to} = '{out}'");
            let id = format!("{name}-{path}");
            match path {
                "direct" => near += &route(&id, &source, &sink),
                "spool" => near += &(route(&id, &source, &sink) + SPOOL),
                "far" => {
                    hub_routes += &route(&id, &format!("weida = '/{id}', pattern = 'pull'"), &sink);
                    far.push((id, source));
                }
                _ => {}
            }
        }
    }
    let hub = Gateway::run(&configuration(rabbit, &(HUB.to_owned() + &hub_routes))).await;
    for (id, source) in far {
        near += &route(
            &id,
            &source,
            &format!("weida = '{}/{id}', pattern = 'push'", hub.weida),
        );
    }
    let _site = Gateway::run(&configuration(rabbit, &near)).await;
    tokio::join!(
        arbitrary_091_messages_arrive_as_through_a_shovel(rabbit, client),
        arbitrary_10_messages_arrive_unchanged(rabbit),
        celery_results_return(rabbit),
    );
}

const SPOOL: &str = "overflow = 'spill'\nack_on = 'stored'\n";
const HUB: &str = "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n\
                   [[acl]]\nprincipals = ['peer:*']\npublish = ['*']\n";

/// Returns the same messages in every run.
fn generate<T: std::fmt::Debug>(strategy: impl Strategy<Value = T>) -> Vec<T> {
    let mut runner = TestRunner::deterministic();
    let generate = |_| strategy.new_tree(&mut runner).unwrap().current();
    (0..long_or_short(2000, 100)).map(generate).collect()
}

async fn arbitrary_091_messages_arrive_as_through_a_shovel(rabbit: &Rabbit, client: &Client) {
    let messages = generate(message_091());
    let shovel = serde_json::json!({
        "src-uri": "amqp://",
        "src-queue": "f091.control",
        "src-delete-after": messages.len(),
        "dest-uri": "amqp://",
        "dest-exchange": "f091.control.out",
    });
    rabbit
        .ctl(&["set_parameter", "shovel", "control", &shovel.to_string()])
        .await;
    client.exchange("f091", "unused").await;
    for path in ["direct", "spool", "far", "control"] {
        let queue = format!("f091.{path}").into();
        let options = QueueBindOptions::default();
        let channel = &client.channel;
        let bound = channel.queue_bind(
            queue,
            "f091".into(),
            "#".into(),
            options,
            FieldTable::default(),
        );
        bound.await.unwrap();
    }
    for (number, (key, properties, payload)) in messages.iter().enumerate() {
        // Messages with different routing keys may overtake each other.
        let payload = [&number.to_be_bytes()[..], payload].concat();
        let key = key.as_str().into();
        let options = BasicPublishOptions::default();
        let sent =
            client
                .channel
                .basic_publish("f091".into(), key, options, &payload, properties.clone());
        sent.await.unwrap();
    }
    let expected = take_091(client, "control", messages.len()).await;
    for path in ["direct", "spool", "far"] {
        let arrived = take_091(client, path, messages.len()).await;
        for (arrived, expected) in arrived.iter().zip(&expected) {
            assert_eq!(arrived, expected, "{path}");
        }
    }
}

/// Returns the messages in the order of publishing, without the gateway's own headers.
async fn take_091(client: &Client, path: &str, count: usize) -> Vec<Message091> {
    let deliveries = client.take_many(&format!("f091.{path}.out"), count).await;
    let messages = deliveries.into_iter().map(|delivery| {
        let headers = delivery.properties.headers().clone().unwrap_or_default();
        let mut headers: BTreeMap<_, AMQPValue> = headers.inner().clone();
        headers.retain(|name, _| !name.as_str().starts_with("x-weida-"));
        let properties = delivery.properties.with_headers(headers.into());
        (delivery.routing_key.to_string(), properties, delivery.data)
    });
    let mut messages: Vec<_> = messages.collect();
    messages.sort_by(|one, other| one.2.cmp(&other.2));
    messages
}

async fn arbitrary_10_messages_arrive_unchanged(rabbit: &Rabbit) {
    let opened = Connection::builder()
        .container_id("fidelity")
        .sasl_profile(SaslProfile::Anonymous);
    let url = rabbit.url();
    let mut connection = Box::pin(opened.open(&*url)).await.unwrap();
    let mut session = Session::begin(&mut connection).await.unwrap();
    let mut messages = generate(message_10());
    for (number, message) in (0_u32..).zip(&mut messages) {
        let properties = message.application_properties.as_mut().unwrap();
        properties.0.insert("message number".into(), number.into());
    }
    let mut expected = BTreeMap::new();
    for path in ["control", "direct", "spool", "far"] {
        let input = format!("/queues/f10.{path}");
        let output = if path == "control" {
            input.clone()
        } else {
            format!("{input}.out")
        };
        let mut sender = Sender::attach(&mut session, format!("to-{path}"), input)
            .await
            .unwrap();
        for message in &messages {
            assert!(sender.send(message.clone()).await.unwrap().is_accepted());
        }
        let mut receiver = Receiver::attach(&mut session, path, output).await.unwrap();
        for _ in &messages {
            let delivery = timeout(TIMEOUT, receiver.recv::<Body<Value>>()).await;
            let delivery = delivery.expect(path).unwrap();
            receiver.accept(&delivery).await.unwrap();
            let arrived = without_hop_fields(delivery.into_message());
            let number = arrived
                .application_properties
                .as_ref()
                .unwrap()
                .0
                .get("message number")
                .cloned();
            assert_eq!(
                &arrived,
                expected.entry(number).or_insert_with(|| arrived.clone()),
                "{path}"
            );
        }
    }
    assert_eq!(expected.len(), messages.len());
}

/// Removes what the gateway and RabbitMQ add to describe a message's path.
fn without_hop_fields(mut message: Message10) -> Message10 {
    let properties = message
        .application_properties
        .as_mut()
        .unwrap()
        .0
        .as_inner_mut();
    properties.retain(|name, _| !name.starts_with("x_weida_"));
    let annotations = message
        .message_annotations
        .as_mut()
        .unwrap()
        .0
        .as_inner_mut();
    annotations.retain(|name, _| *name != OwnedKey::Symbol("x-routing-key".into()));
    annotations.sort_keys();
    properties.sort_keys();
    message
}

async fn celery_results_return(rabbit: &Rabbit) {
    let script = script("celery_tasks.py");
    let port = rabbit.port.to_string();
    let worker = Process::builder(python()).args([&*script, &port, "worker", "celery.work"]);
    let _worker = worker.spawn().await.unwrap();
    let arguments = [
        &*script,
        &port,
        "call",
        "celery.direct",
        "celery.spool",
        "celery.far",
    ];
    let (code, results, stderr) = run_command(python(), &arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(results, "CELERY.DIRECT\nCELERY.SPOOL\nCELERY.FAR");
}
