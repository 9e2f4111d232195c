//! The AMQP benchmark cases in which an AMQP 1.0 client sends as fast as its link credit allows.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::messaging::{Header, Message, Properties};
use fe2o3_amqp::types::primitives::Binary;
use fe2o3_amqp::{Connection, Sender, Session};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{Gateway, free_address};

use super::broker::{self, Broker, COUNTED_QUEUE, PAYLOAD_BYTES};
use super::client::ArrivalCounter;
use super::peers::{self, Receiver, TIMEOUT};
use crate::harness::BenchResult;

/// Maximum number of unsettled messages.
const WINDOW: usize = 512;

/// The client library.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Library {
    Proton,
    Fe2o3,
}

/// Starts a gateway that forwards messages from its AMQP address `bench` to `url`. Returns it and
/// the listener's address.
async fn start_gateway(url: &str) -> (Gateway, SocketAddr) {
    let destination = format!(
        "to = {{ weida = \"{url}\", pattern = \"push\" }}\n\
         ack_on = \"receipt\"\nmax_in_flight = {WINDOW}"
    );
    start_with_route(&destination).await
}

async fn start_with_route(destination: &str) -> (Gateway, SocketAddr) {
    let address = free_address();
    let config = format!(
        r#"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "{address}"
auth = ["anonymous"]
max_message_bytes = "1MiB"

[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["bench"]

[[route]]
name = "bench"
from = {{ listener = "amqp", address = "bench", credit = {WINDOW} }}
{destination}
max_message_bytes = "1MiB""#
    );
    (bench_gateway::start(&config).await, address)
}

/// Measures a route from the gateway's listener to a weida puller.
pub(crate) async fn into_weida(library: Library, window: Duration) -> BenchResult<f64> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let _receiver = Receiver::from_puller(listener.puller("/bench").unwrap());
    let (gateway, address) = start_gateway(&url).await;
    let rate = flood(library, address.port(), "bench", window).await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// Measures a route that discards all messages, which shows the client's maximum rate.
pub(crate) async fn into_discard(library: Library, window: Duration) -> BenchResult<f64> {
    let destination = r#"to = { weida = "/bench", pattern = "publish" }
on_unroutable = "drop""#;
    let (_gateway, address) = start_with_route(destination).await;
    flood(library, address.port(), "bench", window).await
}

/// Measures RabbitMQ's AMQP 1.0 plugin with a queue that has a consumer.
pub(crate) async fn into_queue(
    library: Library,
    broker: &Broker,
    window: Duration,
) -> BenchResult<f64> {
    let _counted = broker.start_counting_consumer("flood").await;
    // This address form refers to an existing queue.
    let address = format!("/amq/queue/{COUNTED_QUEUE}");
    flood(library, broker.rabbit.port, &address, window).await
}

/// Returns the number of accepted messages per second.
async fn flood(library: Library, port: u16, address: &str, window: Duration) -> BenchResult<f64> {
    match library {
        Library::Proton => proton(&format!("127.0.0.1:{port}"), address, window).await,
        Library::Fe2o3 => {
            let address = address.to_owned();
            let client = spawn_blocking(move || fe2o3_single_threaded(port, &address, window));
            client.await.unwrap()
        }
    }
}

/// Runs the fe2o3 client on one thread, like the Proton client. Each message passes through three
/// of its tasks, and would otherwise wake three threads.
fn fe2o3_single_threaded(port: u16, address: &str, window: Duration) -> BenchResult<f64> {
    let accepted = ArrivalCounter::default();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        tokio::select! {
            rate = broker::measure_rate(&accepted, RunLength::Time(window)) => rate,
            refusal = Box::pin(fe2o3(port, address, &accepted)) => Err(refusal.into()),
        }
    })
}

/// Sends the same messages as the Proton client until one is not accepted.
async fn fe2o3(port: u16, address: &str, accepted: &ArrivalCounter) -> String {
    // Leave `TCP_NODELAY` off, as the library does. With it, each message is a packet and the
    // client becomes the bottleneck.
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let builder = Connection::builder()
        .container_id("flood")
        .sasl_profile(SaslProfile::Anonymous);
    let mut connection = builder.open_with_stream(stream).await.unwrap();
    let mut session = Session::begin(&mut connection).await.unwrap();
    let mut sender = Sender::attach(&mut session, "flood", address)
        .await
        .unwrap();
    let message = Message::builder()
        .header(Header::builder().durable(true).build())
        .properties(Properties::builder().subject(peers::SUBJECT).build())
        .data(Binary::from(vec![0; PAYLOAD_BYTES]))
        .build();
    let mut unsettled = VecDeque::new();
    loop {
        while unsettled.len() < WINDOW {
            unsettled.push_back(sender.send_batchable(message.clone()).await.unwrap());
        }
        match unsettled.pop_front().unwrap().await {
            Ok(outcome) if outcome.is_accepted() => accepted.add(1),
            other => return format!("{other:?}"),
        }
    }
}

async fn proton(url: &str, address: &str, window: Duration) -> BenchResult<f64> {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("proton");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/amqp/proton.c");
    let mut cc = Command::new("cc");
    cc.args(["-O2", "-Wall", "-Werror", "-o"])
        .args([&program, &source]);
    if !cc
        .arg("-lqpid-proton")
        .status()
        .await
        .is_ok_and(|status| status.success())
    {
        return Err("failed to build the Proton client: run compat-tests/install".into());
    }
    let flood = Command::new(program)
        .args([
            url,
            address,
            &PAYLOAD_BYTES.to_string(),
            &WINDOW.to_string(),
        ])
        .arg(window.as_secs_f64().to_string())
        .kill_on_drop(true)
        .output();
    let output = timeout(window + TIMEOUT, flood).await;
    let output = output.map_err(|_| "the client timed out")?;
    let output = output?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    stdout
        .trim()
        .parse()
        .map_err(|_| String::from_utf8_lossy(&output.stderr).into())
}
