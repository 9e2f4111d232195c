//! Measures how the rate grows with the number of gateways that share a source.
//!
//! The destination is the limit: a webhook that takes 20 ms, with four connections for each worker.
//! It starts to answer when the whole backlog is at the broker.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use rumqttc::{AsyncClient, Event, MqttOptions, Packet, QoS};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{NatsServer, NatsVersion};

use super::cluster::TIMEOUT;
use super::harness::BenchResult;
use super::mosquitto::{self, Mosquitto};
use super::nats::NatsClient;
use super::plan::Sizes;

const RESPONSE_TIME: Duration = Duration::from_millis(20);
const CONNECTIONS: usize = 4;
const KEYS: usize = 240;
const PARTITIONS: usize = 24;

/// Prints a Markdown table, one row as soon as it is measured.
pub(crate) async fn print(sizes: Sizes) -> BenchResult {
    println!("\n| Source | Workers | Messages/s | Times one worker | Duplicates |");
    println!("{}|", "| --- ".repeat(5));
    let server = NatsServer::start(NatsVersion::Current).await;
    print_rows("JetStream", Source::JetStream(Box::new(server)), sizes).await?;
    let broker = mosquitto::start("").await;
    print_rows("MQTT", Source::Mqtt(Box::new(broker)), sizes).await?;
    // These brokers take long to start.
    if !sizes.is_smoke {
        let rabbit = Box::pin(Rabbit::start()).await;
        print_rows("RabbitMQ", Source::Rabbit(Box::new(rabbit)), sizes).await?;
        let kafka = Box::pin(Kafka::start(1)).await;
        print_rows("Kafka", Source::Kafka(Box::new(kafka)), sizes).await?;
    }
    Ok(())
}

async fn print_rows(name: &str, source: Source, sizes: Sizes) -> BenchResult {
    let counts: &[usize] = if sizes.is_smoke { &[2] } else { &[1, 2, 4, 8] };
    let per_worker = CONNECTIONS * (sizes.window * 3).div_duration_f64(RESPONSE_TIME) as usize;
    let mut first_rate = None;
    for &workers in counts {
        let measuring = Box::pin(measure(&source, workers, workers * per_worker));
        let (rate, duplicates) = timeout(TIMEOUT * 3 + sizes.window * 6, measuring).await??;
        let ratio = rate / *first_rate.get_or_insert(rate);
        println!("| {name} | {workers} | {rate:.0} | {ratio:.1} | {duplicates} |");
    }
    Ok(())
}

/// Returns the rate at which `workers` deliver a backlog, and the number of duplicates.
async fn measure(source: &Source, workers: usize, messages: usize) -> BenchResult<(f64, usize)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let (webhook, mut arrivals) = watch::channel(Webhook::default());
    let mut server = JoinSet::new();
    server.spawn(serve(listener, webhook.clone()));

    let name = format!("team{workers}");
    let (url, from) = source.create(&name).await?;
    let mut gateways = Vec::new();
    for worker in 0..workers {
        let tables = format!(
            "[[broker]]\nname = 'source'\nurl = '{url}'
             [[broker]]\nname = 'hook'\nurl = 'http://{address}'
             http.max_connections = {CONNECTIONS}
             [[route]]\nname = 'work'\nfrom = {{ broker = 'source', {from} }}
             to = {{ broker = 'hook', path = '/{worker}' }}"
        );
        gateways.push(bench_gateway::start(&tables).await);
    }
    // The broker has divided the work once every worker has had a message.
    let mut sent = 0;
    while arrivals.borrow().paths.len() < workers {
        source.send(&name, sent..sent + PARTITIONS).await?;
        sent += PARTITIONS;
        arrivals.wait_for(|hook| hook.copies.len() == sent).await?;
    }

    webhook.send_modify(|hook| hook.is_paused = true);
    let backlog = sent..sent + messages;
    source.send(&name, backlog.clone()).await?;
    webhook.send_modify(|hook| hook.is_paused = false);
    let start = Instant::now();
    let hook = arrivals
        .wait_for(|hook| hook.copies.len() == backlog.end)
        .await?;
    let rate = messages as f64 / start.elapsed().as_secs_f64();
    Ok((rate, backlog.map(|number| hook.copies[&number] - 1).sum()))
}

#[derive(Default)]
struct Webhook {
    is_paused: bool,
    /// How often each message has arrived.
    copies: HashMap<usize, usize>,
    /// The paths that have had a request. Each worker has its own.
    paths: HashSet<String>,
}

async fn serve(listener: TcpListener, webhook: watch::Sender<Webhook>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let webhook = webhook.clone();
        let service = service_fn(move |request| respond(request, webhook.clone()));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
    }
}

async fn respond(
    request: Request<Incoming>,
    webhook: watch::Sender<Webhook>,
) -> BenchResult<Response<String>> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await?.to_bytes();
    let number = str::from_utf8(&body)?.parse()?;
    webhook.subscribe().wait_for(|hook| !hook.is_paused).await?;
    sleep(RESPONSE_TIME).await;
    webhook.send_modify(|hook| {
        *hook.copies.entry(number).or_default() += 1;
        hook.paths.insert(path);
    });
    Ok(Response::default())
}

enum Source {
    JetStream(Box<NatsServer>),
    Mqtt(Box<Mosquitto>),
    Rabbit(Box<Rabbit>),
    Kafka(Box<Kafka>),
}

impl Source {
    /// Creates a stream, queue or topic. Returns the broker's URL and the keys of `from`.
    async fn create(&self, name: &str) -> BenchResult<(String, String)> {
        Ok(match self {
            Self::JetStream(server) => {
                let client = NatsClient::connect(server.port).await?;
                client.create_stream(name, name).await?;
                let from = format!("stream = '{name}', consumer = 'workers', provision = 'ensure'");
                (server.url(), from)
            }
            Self::Mqtt(broker) => {
                let from = format!("topic = '{name}/#', shared = 'workers'");
                (format!("mqtt://{}", broker.address), from)
            }
            Self::Rabbit(rabbit) => {
                rabbit.client().await.exchange(name, "#").await;
                (rabbit.url(), format!("queue = '{name}'"))
            }
            Self::Kafka(kafka) => {
                kafka.client.create(name, PARTITIONS as u32).await;
                let from = format!("topic = '{name}', group = '{name}'");
                (format!("kafka://{}", kafka.direct[0]), from)
            }
        })
    }

    /// Sends numbered messages with random keys, and waits until the broker has them.
    async fn send(&self, name: &str, numbers: Range<usize>) -> BenchResult {
        let count = numbers.len();
        let messages = numbers.map(|number| (rand::random_range(0..KEYS), number.to_string()));
        match self {
            Self::JetStream(server) => {
                let client = async_nats::connect(server.url()).await?;
                for (key, payload) in messages {
                    client
                        .request(format!("{name}.{key}"), payload.into())
                        .await?;
                }
            }
            Self::Mqtt(broker) => {
                let options = MqttOptions::new("sender", "127.0.0.1", broker.address.port());
                let (client, mut events) = AsyncClient::new(options, count);
                for (key, payload) in messages {
                    client.try_publish(
                        format!("{name}/{key}"),
                        QoS::AtLeastOnce,
                        false,
                        payload,
                    )?;
                }
                for _ in 0..count {
                    while !matches!(events.poll().await?, Event::Incoming(Packet::PubAck(_))) {}
                }
            }
            Self::Rabbit(rabbit) => {
                let client = rabbit.client().await;
                for (key, payload) in messages {
                    let sent = client.channel.basic_publish(
                        name.into(),
                        key.to_string().into(),
                        BasicPublishOptions::default(),
                        payload.as_bytes(),
                        BasicProperties::default(),
                    );
                    sent.await?.await?;
                }
                client.close().await;
            }
            Self::Kafka(kafka) => {
                let records = Vec::from_iter(messages.map(|(key, value)| {
                    json!({ "key": key.to_string(), "value": value, "partition": key % PARTITIONS })
                }));
                kafka.client.call(json!(["produce", name, records])).await;
            }
        }
        Ok(())
    }
}
