//! Tests that large message bodies are streamed between AMQP 1.0 (Proton) clients and weida peers
//! without being buffered in the gateway.

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weida::{
    Acknowledgement, Cursors, Identity, IncomingTransfer, OutgoingTransfer, Pusher, Runtime,
    RuntimeConfig, TransferMeta,
};
use weida_bridge::message::body::PROGRESS_TIMEOUT;
use weida_testkit::{Process, Signal, eventually_some, free_port};

use crate::harness::{Gateway, TIMEOUT, is_long, report, script};
use crate::killed::pusher;

const MIB: u64 = 1 << 20;
/// The block size of the script. Each block is a number followed by zeros.
const BLOCK: usize = 64 << 10;
/// How much a body may add to the gateway's peak memory. Most of it is allocator overhead.
const MAX_GROWTH_BYTES: u64 = 32 * MIB;
/// A pause during which a gateway without backpressure would buffer far more than
/// `MAX_GROWTH_BYTES`.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns the size of the largest message in MiB.
fn max_mib() -> u64 {
    if is_long() { 1024 } else { 100 }
}

fn block(number: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    block[..8].copy_from_slice(&number.to_be_bytes());
    block
}

/// A gateway with two routes: `up` from an AMQP 1.0 address to a weida puller, and `down` from
/// weida pushers to an AMQP 1.0 address.
struct Harness {
    gateway: Gateway,
    idle_bytes: u64,
    runtime: Runtime,
    puller: weida::Puller,
    binding: weida::Binding,
}

impl Harness {
    /// Starts the gateway. `up_route_keys` are added to the route `up`.
    async fn start(up_route_keys: &str) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/up").unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let (peer, max_mib, admin) = (binding.local_addr(), max_mib(), free_port());
        let text = format!(
            r#"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
max_message_bytes = "{max_mib}MiB"
bind = "127.0.0.1:0"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_sessions = 8
amqp.idle_timeout = "2m"
max_message_bytes = "{max_mib}MiB"
[[route]]
name = "up"
from = {{ listener = "amqp", address = "up", credit = 1 }}
to = {{ weida = "weida://{key}@{peer}/up", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "2m"
max_message_bytes = "{max_mib}MiB"
{up_route_keys}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listener = "amqp", address = "down" }}
max_message_bytes = "{max_mib}MiB"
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
            idle_bytes: gateway.process.peak_resident_bytes().unwrap(),
            gateway,
            runtime,
            puller,
            binding,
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

    /// Asserts the total numbers of delivered, dropped and requeued messages.
    async fn assert_counts(&self, delivered: f64, dropped: f64, requeued: f64) {
        let sum = |name| self.gateway.sum(name);
        let counts = || async {
            (
                sum("route_delivered_total").await,
                sum("route_dropped_total").await,
                sum("route_requeued_total").await,
            )
        };
        let matches = || async { (counts().await == (delivered, dropped, requeued)).then_some(()) };
        assert!(
            eventually_some(matches, TIMEOUT).await.is_some(),
            "{:?}",
            counts().await
        );
        assert_eq!(
            sum("route_received_total").await,
            delivered + dropped + requeued
        );
        self.gateway.assert_counters_balance().await;
    }

    fn assert_memory_flat(&self, direction: &str) {
        let peak = self.gateway.process.peak_resident_bytes().unwrap();
        let summary = format!(
            "{} MiB resident at most, {} at rest",
            peak / MIB,
            self.idle_bytes / MIB
        );
        assert!(peak < self.idle_bytes + MAX_GROWTH_BYTES, "{summary}");
        report(
            &format!("one message of {} MiB {direction}", max_mib()),
            &summary,
        );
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
    let (mut buffer, mut blocks) = (Vec::new(), 0);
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

/// The weida peer controls the rate, and the sender gets its outcome only after the peer has
/// accepted the message. A message above the size limit closes the link.
#[tokio::test(flavor = "multi_thread")]
async fn large_amqp_delivery_is_streamed_with_bounded_memory() {
    let harness = Harness::start("").await;
    let sizes = [max_mib(), max_mib() + 1].map(|size| size.to_string());
    let proton = harness.proton("send", &[&sizes[0], &sizes[1]]).await;
    let mut transfer = harness.next_transfer().await;
    assert_eq!(transfer.meta().topic.as_deref(), Some("large"));
    assert_eq!(transfer.meta().content_type.as_deref(), Some("video/mp4"));
    sleep(PAUSE).await;
    assert_eq!(read(&mut transfer).await, Some(max_mib() * MIB));
    assert_eq!(proton.wait_for_line("accepted", PAUSE / 5).await, None);
    accept(&transfer, max_mib() * MIB).await;
    assert_eq!(read(&mut harness.next_transfer().await).await, None);
    assert_output(proton, &["accepted", "amqp:link:message-size-exceeded"]).await;
    harness.assert_counts(1.0, 1.0, 0.0).await;
    harness.assert_memory_flat("from an AMQP 1.0 client to a weida peer");
}

/// If either side aborts, the other never sees a truncated message or a false outcome, and the
/// link's credit is restored.
#[tokio::test(flavor = "multi_thread")]
async fn aborted_delivery_is_discarded_and_blocks_nothing() {
    let harness = Harness::start("").await;
    let mut proton = harness.proton("send", &["abort:4", "8", "2"]).await;
    let mut halted = harness.next_transfer().await;
    let other = harness.proton("send", &["3"]).await;
    read_and_accept(harness.next_transfer().await, 3).await;
    assert_output(other, &["accepted"]).await;
    proton.write_stdin(b"\n").unwrap();
    assert_eq!(read(&mut halted).await, None);
    drop(harness.next_transfer().await);
    read_and_accept(harness.next_transfer().await, 2).await;
    assert_output(proton, &["half", "aborted", "rejected", "accepted"]).await;

    let mut dying = harness.proton("send", &["go:4"]).await;
    let mut orphan = harness.next_transfer().await;
    dying.kill().unwrap();
    assert_eq!(read(&mut orphan).await, None);

    let mut proton = harness.proton("send", &["go:8"]).await;
    let mut partial = harness.next_transfer().await;
    partial.read_chunk(1).await.unwrap();
    harness.binding.close().await;
    proton.write_stdin(b"\n").unwrap();
    assert_output(proton, &["half", "released"]).await;
    harness.assert_counts(2.0, 3.0, 1.0).await;
}

/// The peer sees no truncated message, the sender gets `released`, and the link stays usable.
#[tokio::test(flavor = "multi_thread")]
async fn body_is_reset_if_the_peer_stops_reading() {
    let harness = Harness::start("").await;
    let start = Instant::now();
    let proton = harness.proton("send", &["64", "2"]).await;
    let mut unread = harness.next_transfer().await;
    assert!(
        proton
            .wait_for_line("released", PROGRESS_TIMEOUT + TIMEOUT)
            .await
            .is_some(),
        "{:?}",
        proton.stdout()
    );
    assert!(start.elapsed() >= PROGRESS_TIMEOUT);
    assert_eq!(read(&mut unread).await, None);
    read_and_accept(harness.next_transfer().await, 2).await;
    assert_output(proton, &["released", "accepted"]).await;
    harness.assert_counts(1.0, 0.0, 1.0).await;
}

/// A stalled receiver applies backpressure to the pusher.
#[tokio::test(flavor = "multi_thread")]
async fn large_weida_push_is_streamed_with_bounded_memory() {
    let harness = Harness::start("").await;
    let mut proton = harness.proton("receive", &["accept"]).await;
    let pusher = pusher(&harness.runtime, &harness.gateway.weida)
        .await
        .unwrap();
    let (mut transfer, cursors) = open(&pusher, max_mib()).await;
    write(&mut transfer, 0..4).await.unwrap();
    proton.signal(Signal::Stop).unwrap();
    let (written, ()) = tokio::join!(write(&mut transfer, 4..max_mib()), async {
        sleep(PAUSE).await;
        proton.signal(Signal::Cont).unwrap();
    });
    written.unwrap();
    assert_eq!(finish(transfer, cursors).await, Some(max_mib() * MIB));
    assert_output(proton, &[&(max_mib() * MIB).to_string()]).await;
    harness.assert_counts(1.0, 0.0, 0.0).await;
    harness.assert_memory_flat("from a weida peer to an AMQP 1.0 client");
}

/// A reset or short push is aborted, and a push that its receiver does not accept is not
/// acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_push_is_aborted() {
    let harness = Harness::start("").await;
    let steps = ["accept", "accept", "release", "leave"];
    let proton = harness.proton("receive", &steps).await;
    let pusher = pusher(&harness.runtime, &harness.gateway.weida)
        .await
        .unwrap();
    let (mut reset, _) = open(&pusher, 4).await;
    write(&mut reset, 0..4).await.unwrap();
    reset.cancel();
    for declared_mib in [5, 4] {
        let (mut transfer, cursors) = open(&pusher, declared_mib).await;
        write(&mut transfer, 0..4).await.unwrap();
        assert_eq!(finish(transfer, cursors).await, None);
    }
    let (mut abandoned, _) = open(&pusher, 64).await;
    assert!(write(&mut abandoned, 0..64).await.is_err());
    assert_output(proton, &["aborted", "aborted", "4194304"]).await;
    harness.assert_counts(0.0, 2.0, 2.0).await;
}

/// A spilling route and a push without an acknowledgement buffer the whole body, so that they can
/// retry.
#[tokio::test(flavor = "multi_thread")]
async fn body_is_buffered_if_the_gateway_must_retry() {
    let harness = Harness::start("overflow = \"spill\"").await;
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
    let mut transfer = pusher.open(meta(4)).await.unwrap();
    write(&mut transfer, 0..4).await.unwrap();
    transfer.finish().unwrap();
    assert_output(proton, &["4194304"; 2]).await;
    harness.assert_counts(2.0, 0.0, 0.0).await;
}

/// A route with `max_in_flight = 2` streams at most one body at a time. While a slow sender uses
/// that slot, other messages are buffered and delivered.
#[tokio::test(flavor = "multi_thread")]
async fn slow_senders_cannot_use_all_slots_of_a_route() {
    let harness = Harness::start("max_in_flight = 2").await;
    let mut first = harness.proton("send", &["go:4"]).await;
    let slow = harness.next_transfer().await;
    let flows = r#"weida_gateway_route_state{route="up",state="flowing"}"#;
    harness.gateway.wait_for_metric(flows, 1.0).await;
    let second = harness.proton("send", &["go:4"]).await;
    assert!(second.wait_for_line("half", TIMEOUT).await.is_some());
    let third = harness.proton("send", &["3"]).await;
    read_and_accept(harness.next_transfer().await, 3).await;
    assert_output(third, &["accepted"]).await;
    first.write_stdin(b"\n").unwrap();
    read_and_accept(slow, 4).await;
    assert_output(first, &["half", "accepted"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_finishes_bodies_in_progress() {
    let mut harness = Harness::start("").await;
    let mut sender = harness.proton("send", &["go:4"]).await;
    let reader = harness.proton("receive", &["accept"]).await;
    let up = harness.next_transfer().await;
    let pusher = pusher(&harness.runtime, &harness.gateway.weida)
        .await
        .unwrap();
    let (mut down, cursors) = open(&pusher, 6).await;
    write(&mut down, 0..3).await.unwrap();
    let gateway = &mut harness.gateway.process;
    gateway.signal(Signal::Term).unwrap();
    assert!(gateway.wait_for_line("draining", TIMEOUT).await.is_some());
    sender.write_stdin(b"\n").unwrap();
    read_and_accept(up, 4).await;
    write(&mut down, 3..6).await.unwrap();
    assert_eq!(finish(down, cursors).await, Some(6 * MIB));
    assert!(sender.wait_for_line("accepted", TIMEOUT).await.is_some());
    assert!(reader.wait_for_line("6291456", TIMEOUT).await.is_some());
}

/// The puller reads transfers one at a time, while the AMQP client's links and sessions share flow
/// control windows. This must not deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn streamed_body_is_not_blocked_by_its_own_client() {
    let harness = Harness::start("").await;
    let proton = harness.proton("send", &["beside:8", "crowded:6"]).await;
    for bytes in [8 * MIB, 4 * MIB, 6 * MIB] {
        let mut transfer = harness.next_transfer().await;
        assert_eq!(read(&mut transfer).await, Some(bytes));
        accept(&transfer, bytes).await;
    }
    assert_output(proton, &["accepted", "accepted"]).await;
    harness.assert_counts(3.0, 0.0, 0.0).await;
}
