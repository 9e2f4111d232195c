//! Clients that speak AMQP 1.0 and wait for nothing but credit.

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
use weida_testkit::free_address;
use weida_testkit::load::Length;

use super::client::Arrived;
use super::ends::{self, Broker, COUNTED, PAYLOAD_BYTES};
use super::gateway::Gateway;
use super::peers::{self, PATIENCE, Receiver};

/// Messages without an outcome at most.
const WINDOW: usize = 512;

/// Whose library sends.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Library {
    Proton,
    Fe2o3,
}

/// A gateway that pushes to `url` what clients send to its address `bench`, and where it listens for them.
pub(crate) async fn listening(url: &str, largest: &str) -> (Gateway, SocketAddr) {
    let onward = format!(
        "to = {{ weida = \"{url}\", pattern = \"push\" }}\nack_on = \"receipt\"\nin_flight = {WINDOW}"
    );
    routed(&onward, largest).await
}

async fn routed(onward: &str, largest: &str) -> (Gateway, SocketAddr) {
    let at = free_address();
    let more = format!(
        r#"
[[listen]]
name = "amqp"
protocol = "amqp10"
bind = "{at}"
auth = ["anonymous"]
max_message_bytes = "{largest}"

[[grant]]
who = ["anonymous"]
listen = "amqp"
publish = ["bench"]

[[route]]
name = "bench"
from = {{ listen = "amqp", address = "bench", credit = {WINDOW} }}
{onward}
max_message_bytes = "{largest}""#
    );
    (Gateway::start(&more).await, at)
}

/// To the gateway's listener and on to a weida puller.
pub(crate) async fn into_weida(library: Library, window: Duration) -> Result<f64, String> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let _receiver = Receiver::pulls(listener.puller("/bench").unwrap());
    let (gateway, at) = listening(&url, "1MiB").await;
    let rate = flood(library, at.port(), "bench", window).await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// To the gateway's listener and on to a path without subscribers: the most that this client can do.
pub(crate) async fn into_nothing(library: Library, window: Duration) -> Result<f64, String> {
    let onward = r#"to = { weida = "/bench", pattern = "publish" }
on_unroutable = "drop""#;
    let (_gateway, at) = routed(onward, "1MiB").await;
    flood(library, at.port(), "bench", window).await
}

/// To the broker's plugin and on to a queue with a consumer.
pub(crate) async fn into_queue(
    library: Library,
    broker: &Broker,
    window: Duration,
) -> Result<f64, String> {
    let _counted = broker.counted("flood").await;
    // One that is there already.
    let address = format!("/amq/queue/{COUNTED}");
    flood(library, broker.rabbit.port, &address, window).await
}

/// Messages that are accepted in a second.
async fn flood(
    library: Library,
    port: u16,
    address: &str,
    window: Duration,
) -> Result<f64, String> {
    match library {
        Library::Proton => proton(&format!("127.0.0.1:{port}"), address, window).await,
        Library::Fe2o3 => {
            let address = address.to_owned();
            let client = spawn_blocking(move || fe2o3_alone(port, &address, window));
            client.await.unwrap()
        }
    }
}

/// On one thread, as proton's client is: a message passes three tasks of this library, and would wake a thread for each.
fn fe2o3_alone(port: u16, address: &str, window: Duration) -> Result<f64, String> {
    let accepted = Arrived::default();
    let reactor = Builder::new_current_thread().enable_all().build().unwrap();
    reactor.block_on(async {
        tokio::select! {
            rate = ends::growth(&accepted, Length::Time(window)) => rate,
            refusal = Box::pin(fe2o3(port, address, &accepted)) => Err(refusal),
        }
    })
}

/// Sends what proton's client does, until a message is not accepted.
async fn fe2o3(port: u16, address: &str, accepted: &Arrived) -> String {
    // As the library dials by itself. With `TCP_NODELAY` each message is a packet, and the client is all that is measured.
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let opening = Connection::builder()
        .container_id("flood")
        .sasl_profile(SaslProfile::Anonymous);
    let mut connection = opening.open_with_stream(stream).await.unwrap();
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

async fn proton(url: &str, address: &str, window: Duration) -> Result<f64, String> {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("proton");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/amqp/proton.c");
    let mut cc = Command::new("cc");
    cc.args(["-O2", "-Wall", "-Werror", "-o"])
        .args([&program, &source]);
    if !cc
        .arg("-lqpid-proton")
        .status()
        .await
        .is_ok_and(|it| it.success())
    {
        return Err("failed to build the Proton client: run compat-tests/install".to_owned());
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
    let ended = timeout(window + PATIENCE, flood).await;
    let ended = ended.map_err(|_| "the client timed out".to_owned())?;
    let ended = ended.map_err(|error| error.to_string())?;
    let said = String::from_utf8_lossy(&ended.stdout);
    said.trim()
        .parse()
        .map_err(|_| String::from_utf8_lossy(&ended.stderr).into_owned())
}
