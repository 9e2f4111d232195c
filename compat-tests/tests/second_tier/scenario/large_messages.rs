//! Tests of messages of many frames between AMQP 1.0 (Proton) clients and weida peers.

use std::ops::Range;

use tokio::time::timeout;
use weida::{
    Acknowledgement, Cursors, Identity, IncomingTransfer, OutgoingTransfer, Pusher, Runtime,
    RuntimeConfig, TransferMeta,
};
use weida_compat_tests::script;
use weida_testkit::{Gateway, Process, TIMEOUT, free_port};

use crate::scenario::killed::pusher;

const MIB: u64 = 1 << 20;
/// The block size of the script. Each block is a number followed by zeros.
const BLOCK: usize = 64 << 10;
/// The size limit of the listeners, in MiB.
const MAX_MIB: u64 = 16;
/// The size limit of the route `up`, in MiB.
const ROUTE_MAX_MIB: u64 = 8;

fn block(number: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    block[..8].copy_from_slice(&number.to_be_bytes());
    block
}

/// A gateway with two routes: `up` from an AMQP 1.0 address to a weida puller, and `down` from
/// weida pushers to an AMQP 1.0 address.
struct Harness {
    gateway: Gateway,
    runtime: Runtime,
    puller: weida::Puller,
    _binding: weida::Binding,
}

impl Harness {
    async fn start() -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/up").unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let peer = binding.local_addr();
        let admin = free_port();
        let text = format!(
            r#"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
max_message_bytes = "{MAX_MIB}MiB"
bind = "127.0.0.1:0"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_sessions = 8
amqp.idle_timeout = "2m"
max_message_bytes = "{MAX_MIB}MiB"
[[route]]
name = "up"
from = {{ listener = "amqp", address = "up", credit = 1 }}
to = {{ weida = "weida://{key}@{peer}/up", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "2m"
max_message_bytes = "{ROUTE_MAX_MIB}MiB"
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "amqp", address = "down" }}
max_message_bytes = "{MAX_MIB}MiB"
ack_on = "accepted"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["up"]
subscribe = ["down"]
[admin]
bind = "127.0.0.1:{admin}"
"#
        );
        let gateway = Gateway::run(&text).await;
        Self {
            gateway,
            runtime,
            puller,
            _binding: binding,
        }
    }

    async fn proton(&self, job: &str, steps: &[&str]) -> Process {
        let listener = self.gateway.address("amqp").await;
        let address = if job == "send" { "up" } else { "down" };
        let proton = Process::builder("/usr/bin/python3")
            .arg(script("amqp_large.py"))
            .args([job, listener.rsplit(':').next().unwrap(), address]);
        proton.args(steps).spawn().await.unwrap()
    }

    async fn next_transfer(&self) -> IncomingTransfer {
        timeout(TIMEOUT, self.puller.recv()).await.unwrap().unwrap()
    }
}

/// Waits for the script to exit, and asserts its output.
async fn assert_output(mut proton: Process, expected: &[&str]) {
    let ended = proton.wait(TIMEOUT).await.unwrap();
    assert!(
        ended.is_some_and(|status| status.success()),
        "{:?}",
        proton.stderr()
    );
    weida_testkit::eventually(|| proton.stdout().len() >= expected.len(), TIMEOUT).await;
    assert_eq!(proton.stdout(), expected);
}

/// Verifies every block, and returns the total size. Returns `None` if the transfer is reset.
async fn read(transfer: &mut IncomingTransfer) -> Option<u64> {
    let mut buffer = Vec::new();
    let mut blocks = 0;
    loop {
        let chunk = timeout(TIMEOUT, transfer.read_chunk(BLOCK - buffer.len()));
        match chunk.await.unwrap().ok()? {
            Some(chunk) => buffer.extend_from_slice(&chunk),
            None => return Some(blocks * BLOCK as u64 + buffer.len() as u64),
        }
        if buffer.len() == BLOCK {
            assert!(buffer == block(blocks), "block {blocks}");
            buffer.clear();
            blocks += 1;
        }
    }
}

async fn accept(transfer: &IncomingTransfer, bytes: u64) {
    let mut reporter = transfer.reporter().unwrap();
    let accepted = Acknowledgement::Accepted.into();
    reporter.report(accepted, bytes).await.unwrap();
    reporter.finish().await.unwrap();
}

async fn read_and_accept(mut transfer: IncomingTransfer, mib: u64) {
    assert_eq!(read(&mut transfer).await, Some(mib * MIB));
    accept(&transfer, mib * MIB).await;
}

fn meta(mib: u64) -> TransferMeta {
    TransferMeta::default()
        .with_topic("large")
        .with_content_len(mib * MIB)
}

/// Starts a push that requests an acknowledgement.
async fn open(pusher: &Pusher, mib: u64) -> (OutgoingTransfer, Cursors) {
    let meta = meta(mib).with_report([Acknowledgement::Accepted.into()]);
    let mut transfer = pusher.open(meta).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    (transfer, cursors)
}

async fn write(transfer: &mut OutgoingTransfer, mib: Range<u64>) -> Result<(), weida::Error> {
    for number in mib.start * 16..mib.end * 16 {
        timeout(TIMEOUT, transfer.write_chunk(block(number)))
            .await
            .unwrap()?;
    }
    Ok(())
}

/// Finishes a push, and returns the number of bytes that were reported as accepted.
async fn finish(transfer: OutgoingTransfer, mut cursors: Cursors) -> Option<u64> {
    transfer.finish().unwrap();
    let report = timeout(TIMEOUT, cursors.changed()).await.unwrap();
    report?.offset(Acknowledgement::Accepted.into())
}

#[tokio::test(flavor = "multi_thread")]
async fn message_above_a_size_limit_is_dead_lettered() {
    let harness = Harness::start().await;
    let sizes = [ROUTE_MAX_MIB, ROUTE_MAX_MIB + 1, MAX_MIB + 1].map(|size| size.to_string());
    let proton = harness
        .proton("send", &[&sizes[0], &sizes[1], &sizes[2]])
        .await;
    let transfer = harness.next_transfer().await;
    assert_eq!(transfer.meta().topic.as_deref(), Some("large"));
    assert_eq!(transfer.meta().content_type.as_deref(), Some("video/mp4"));
    read_and_accept(transfer, ROUTE_MAX_MIB).await;
    assert_output(proton, &["accepted", "accepted", "rejected"]).await;
    let dead_letters = r#"weida_gateway_route_dead_letters{route="up"}"#;
    harness.gateway.wait_for_metric(dead_letters, 2.0).await;
    harness.gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_delivery_is_discarded_and_blocks_nothing() {
    let harness = Harness::start().await;
    let mut proton = harness.proton("send", &["abort:4", "2"]).await;
    assert!(proton.wait_for_line("half", TIMEOUT).await.is_some());
    let other = harness.proton("send", &["3"]).await;
    read_and_accept(harness.next_transfer().await, 3).await;
    assert_output(other, &["accepted"]).await;
    proton.write_stdin(b"\n").unwrap();
    read_and_accept(harness.next_transfer().await, 2).await;
    assert_output(proton, &["half", "aborted", "accepted"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_message_is_retried_in_both_directions() {
    let harness = Harness::start().await;
    let proton = harness.proton("send", &["4"]).await;
    let mut unacknowledged = harness.next_transfer().await;
    assert_eq!(read(&mut unacknowledged).await, Some(4 * MIB));
    unacknowledged.reporter().unwrap().finish().await.unwrap();
    read_and_accept(harness.next_transfer().await, 4).await;
    assert_output(proton, &["accepted"]).await;

    let proton = harness.proton("receive", &["release", "accept"]).await;
    let pusher = pusher(&harness.runtime, &harness.gateway.weida)
        .await
        .unwrap();
    let (mut transfer, cursors) = open(&pusher, 4).await;
    write(&mut transfer, 0..4).await.unwrap();
    assert_eq!(finish(transfer, cursors).await, Some(4 * MIB));
    assert_output(proton, &["4194304"; 2]).await;
    harness.gateway.assert_counters_balance().await;
}

/// The links and sessions of a client share flow control windows. This must not deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn large_message_is_not_blocked_by_its_own_client() {
    let harness = Harness::start().await;
    let proton = harness.proton("send", &["beside:8", "crowded:6"]).await;
    for mib in [4, 8, 6] {
        read_and_accept(harness.next_transfer().await, mib).await;
    }
    assert_output(proton, &["accepted", "accepted"]).await;
}
