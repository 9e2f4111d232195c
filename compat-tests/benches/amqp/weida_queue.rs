//! Measures the gateway's durable queue against the released in-memory `weida-broker` and a
//! RabbitMQ quorum queue.
//!
//! One producer keeps [`WINDOW`] unconfirmed messages in flight, and one consumer with a prefetch
//! of [`WINDOW`] acknowledges each message. The result is the rate at which that consumer receives.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::repeat;
use lapin::BasicProperties;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use weida::{ConsumerOptions, Error, Runtime, RuntimeConfig, Trust};
use weida_broker_published::BrokerConfig;
use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{Process, Ready};

use super::broker::{Broker, PAYLOAD_BYTES, WINDOW, measure_rate};
use super::peers::Receiver;
use crate::harness::BenchResult;

/// The argument with which this program runs the released broker, in a process of its own like the
/// other contenders.
pub(crate) const SERVE_ARGUMENT: &str = "--serve-published-broker";
const PAYLOAD: [u8; PAYLOAD_BYTES] = [0x77; PAYLOAD_BYTES];
/// How long a producer waits after a refusal.
const RETRY: Duration = Duration::from_millis(1);

/// Serves a queue with the released broker, and prints its URL.
pub(crate) async fn serve_published_broker() -> BenchResult {
    let runtime = weida_published::Runtime::new(weida_published::RuntimeConfig::default())?;
    let listener = runtime.listener();
    let identity = weida_published::Identity::generate()?;
    let key = identity.fingerprint()?;
    let binding = listener.bind_quic("127.0.0.1:0".parse()?, identity).await?;
    // The defaults would refuse a part of this load.
    let mut config = BrokerConfig::with_queues(["/bench"]);
    config.queue_bytes = 128 << 20;
    config.max_inflight_admissions_per_connection = config.max_inflight_admissions;
    let broker = weida_broker_published::Broker::new(&listener, config)?;
    println!("weida://{key}@{}/bench", binding.local_addr());
    broker.serve().await;
    Ok(())
}

pub(crate) async fn gateway(length: RunLength) -> BenchResult<f64> {
    let route = "[[route]]\nname = 'bench'\nfrom = { weida = '/bench' }\n\
                 to = { weida = '/bench', pattern = 'queue' }";
    let gateway = bench_gateway::start(route).await;
    measure_weida(&bench_gateway::weida_url(&gateway), length).await
}

pub(crate) async fn published_broker(length: RunLength) -> BenchResult<f64> {
    let process = Process::builder(std::env::current_exe()?).args([SERVE_ARGUMENT]);
    let process = process.ready(Ready::Line("weida://".to_owned()));
    let process = process.spawn().await?;
    measure_weida(&process.stdout()[0], length).await
}

async fn measure_weida(url: &str, length: RunLength) -> BenchResult<f64> {
    // Separate runtimes give the producer and the consumer a connection each.
    let runtime = || Runtime::new(RuntimeConfig::default());
    let options = ConsumerOptions::default().with_prefetch(WINDOW.into());
    let consumer = runtime()?.queue_consumer(Trust::by_address(), options);
    consumer.connect(url).await?;
    let receiver = Receiver::new(async move |arrived| {
        while let Ok(message) = consumer.recv().await {
            message.ack_pipelined();
            arrived.add(1);
        }
    });
    let producer = runtime()?.queue_producer(Trust::by_address());
    producer.connect(url).await?;
    let send = async || match producer.send(&PAYLOAD).await {
        Ok(_) => Ok(()),
        Err(Error::Rejected) => {
            tokio::time::sleep(RETRY).await;
            Ok(())
        }
        Err(error) => Err(error.into()),
    };
    measure(send, &receiver, length).await
}

pub(crate) async fn quorum_queue(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let producer = broker.rabbit.client().await;
    let queue = "quorum";
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(queue.into()));
    producer.queue_with(queue, arguments).await;
    let client = broker.prefetch_client().await;
    let options = BasicConsumeOptions::default();
    let table = FieldTable::default();
    let channel = &client.channel;
    let mut consumer = channel
        .basic_consume(queue.into(), "".into(), options, table)
        .await?;
    let receiver = Receiver::new(async move |arrived| {
        while let Some(Ok(message)) = consumer.next().await
            && message.ack(BasicAckOptions::default()).await.is_ok()
        {
            arrived.add(1);
        }
    });
    let send = async || {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let channel = &producer.channel;
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish("".into(), queue.into(), options, &PAYLOAD, persistent);
        if sent.await?.await?.is_ack() {
            Ok(())
        } else {
            Err("RabbitMQ refused a message".into())
        }
    };
    let rate = measure(send, &receiver, length).await;
    drop(receiver);
    broker.rabbit.client().await.delete(queue).await;
    rate
}

/// Keeps [`WINDOW`] calls of `send` running, and returns the rate of `receiver`.
async fn measure(
    send: impl AsyncFn() -> BenchResult,
    receiver: &Receiver,
    length: RunLength,
) -> BenchResult<f64> {
    let produce = async {
        let sends = repeat(()).map(|()| send());
        let mut sends = std::pin::pin!(sends.buffer_unordered(WINDOW.into()));
        loop {
            sends.next().await.transpose()?;
            tokio::task::coop::consume_budget().await;
        }
    };
    tokio::select! {
        rate = measure_rate(&receiver.arrived, length) => rate,
        failure = produce => failure,
    }
}
