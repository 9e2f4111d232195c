//! Bodies between proton and weida peers that are larger than the gateway between them. [amqp 21 B-12] [amqp 14: N14]

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weida::{
    Acknowledgement, Cursors, Identity, IncomingTransfer, OutgoingTransfer, Pusher, Runtime,
    RuntimeConfig, TransferMeta,
};
use weida_bridge::body::PACE_TIME;
use weida_testkit::{Process, Signal, eventually_some, free_port};

use crate::killed::pusher;
use crate::world::{Gateway, PATIENCE, is_long, report, script};

const MIB: u64 = 1 << 20;
/// As the script has them: a number, then zeros.
const BLOCK: usize = 64 << 10;
/// What a body may add to the most that the gateway held before; most of that is the allocator's.
const FLAT_BYTES: u64 = 32 * MIB;
/// In this time a gateway that held nobody back would take far more than that.
const A_WHILE: Duration = Duration::from_secs(1);

/// The largest message, in MiB.
fn most() -> u64 {
    if is_long() { 1024 } else { 100 }
}

fn block(number: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    block[..8].copy_from_slice(&number.to_be_bytes());
    block
}

/// A gateway with the address `up` toward a puller, and `down` from pushers.
struct World {
    gateway: Gateway,
    at_rest: u64,
    runtime: Runtime,
    puller: weida::Puller,
    binding: weida::Binding,
}

impl World {
    /// `up` is more that this route is told.
    async fn start(up: &str) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/up").unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, identity).await.unwrap();
        let (peer, most, admin) = (binding.local_addr(), most(), free_port());
        let text = format!(
            r#"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[listen]]
name = "weida"
protocol = "weida"
max_message_bytes = "{most}MiB"
bind = "127.0.0.1:0"
[[listen]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_sessions = 8
amqp.idle_timeout = "2m"
max_message_bytes = "{most}MiB"
[[route]]
name = "up"
from = {{ listen = "amqp", address = "up", credit = 1 }}
to = {{ weida = "weida://{key}@{peer}/up", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "2m"
max_message_bytes = "{most}MiB"
{up}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ listen = "amqp", address = "down" }}
max_message_bytes = "{most}MiB"
ack_on = "accepted"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/down"]
[[grant]]
who = ["anonymous"]
listen = "amqp"
publish = ["up"]
subscribe = ["down"]
[admin]
bind = "127.0.0.1:{admin}"
"#
        );
        let gateway = Gateway::run(&text).await;
        Self {
            at_rest: gateway.process.peak_resident_bytes().unwrap(),
            gateway,
            runtime,
            puller,
            binding,
        }
    }

    async fn proton(&self, job: &str, steps: &[&str]) -> Process {
        let at = self.gateway.address("amqp").await;
        let address = if job == "send" { "up" } else { "down" };
        let proton = Process::builder("/usr/bin/python3")
            .arg(script("amqp_large.py"))
            .args([job, at.rsplit(':').next().unwrap(), address]);
        proton.args(steps).spawn().await.unwrap()
    }

    async fn pulled(&self) -> IncomingTransfer {
        timeout(PATIENCE, self.puller.recv())
            .await
            .unwrap()
            .unwrap()
    }

    /// So many messages were delivered, dropped and returned to their sender, and there were no others.
    async fn counted(&self, delivered: f64, dropped: f64, requeued: f64) {
        let sum = |name| self.gateway.sum(name);
        let row = || async {
            (
                sum("route_delivered_total").await,
                sum("route_dropped_total").await,
                sum("route_requeued_total").await,
            )
        };
        let is_so = || async { (row().await == (delivered, dropped, requeued)).then_some(()) };
        assert!(
            eventually_some(is_so, PATIENCE).await.is_some(),
            "{:?}",
            row().await
        );
        assert_eq!(
            sum("route_received_total").await,
            delivered + dropped + requeued
        );
        self.gateway.law_holds().await;
    }

    fn stayed_flat(&self, way: &str) {
        let peak = self.gateway.process.peak_resident_bytes().unwrap();
        let said = format!(
            "{} MiB resident at most, {} at rest",
            peak / MIB,
            self.at_rest / MIB
        );
        assert!(peak < self.at_rest + FLAT_BYTES, "{said}");
        report(&format!("one message of {} MiB {way}", most()), &said);
    }
}

/// Everything that the script printed, when it has ended.
async fn said(mut proton: Process, expected: &[&str]) {
    let ended = proton.wait(PATIENCE).await.unwrap();
    assert!(
        ended.is_some_and(|it| it.success()),
        "{:?}",
        proton.stderr()
    );
    weida_testkit::eventually(|| proton.stdout().len() >= expected.len(), PATIENCE).await;
    assert_eq!(proton.stdout(), expected);
}

/// Checks every block, and gives their bytes; `None` when the transfer is reset.
async fn read(transfer: &mut IncomingTransfer) -> Option<u64> {
    let (mut came, mut blocks) = (Vec::new(), 0);
    loop {
        let piece = timeout(PATIENCE, transfer.read_chunk(BLOCK - came.len()));
        match piece.await.unwrap().ok()? {
            Some(piece) => came.extend_from_slice(&piece),
            None => return Some(blocks * BLOCK as u64 + came.len() as u64),
        }
        if came.len() == BLOCK {
            assert!(came == block(blocks), "block {blocks}");
            came.clear();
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

async fn take(mut transfer: IncomingTransfer, mib: u64) {
    assert_eq!(read(&mut transfer).await, Some(mib * MIB));
    accept(&transfer, mib * MIB).await;
}

fn meta(mib: u64) -> TransferMeta {
    TransferMeta::default()
        .with_topic("large")
        .with_content_len(mib * MIB)
}

/// Begins a push that wants to hear of its end.
async fn open(pusher: &Pusher, mib: u64) -> (OutgoingTransfer, Cursors) {
    let meta = meta(mib).with_report([Acknowledgement::Accepted.into()]);
    let mut transfer = pusher.open(meta).await.unwrap();
    let cursors = transfer.cursors().unwrap();
    (transfer, cursors)
}

async fn write(transfer: &mut OutgoingTransfer, mib: Range<u64>) -> Result<(), weida::Error> {
    for number in mib.start * 16..mib.end * 16 {
        timeout(PATIENCE, transfer.write_chunk(block(number)))
            .await
            .unwrap()?;
    }
    Ok(())
}

/// Ends a push; how many bytes it hears to be accepted.
async fn finish(transfer: OutgoingTransfer, mut cursors: Cursors) -> Option<u64> {
    transfer.finish().unwrap();
    let told = timeout(PATIENCE, cursors.changed()).await.unwrap();
    told?.offset(Acknowledgement::Accepted.into())
}

/// The peer sets the pace, the sender hears last, and one MiB too many ends the link.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b12_a_large_delivery_passes_in_flat_memory() {
    let world = World::start("").await;
    let sizes = [most(), most() + 1].map(|it| it.to_string());
    let proton = world.proton("send", &[&sizes[0], &sizes[1]]).await;
    let mut transfer = world.pulled().await;
    assert_eq!(transfer.meta().topic.as_deref(), Some("large"));
    assert_eq!(transfer.meta().content_type.as_deref(), Some("video/mp4"));
    sleep(A_WHILE).await;
    assert_eq!(read(&mut transfer).await, Some(most() * MIB));
    assert_eq!(proton.line("accepted", A_WHILE / 5).await, None);
    accept(&transfer, most() * MIB).await;
    assert_eq!(read(&mut world.pulled().await).await, None);
    said(proton, &["accepted", "amqp:link:message-size-exceeded"]).await;
    world.counted(1.0, 1.0, 0.0).await;
    world.stayed_flat("from an AMQP 1.0 client to a weida peer");
}

/// Whichever side gives up in the middle, the other one never has a short message or a false outcome, and the link has its credit back.
#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_that_breaks_off_is_none_and_holds_up_nobody() {
    let world = World::start("").await;
    let mut proton = world.proton("send", &["abort:4", "8", "2"]).await;
    let mut halted = world.pulled().await;
    let other = world.proton("send", &["3"]).await;
    take(world.pulled().await, 3).await;
    said(other, &["accepted"]).await;
    proton.write_stdin(b"\n").unwrap();
    assert_eq!(read(&mut halted).await, None);
    drop(world.pulled().await);
    take(world.pulled().await, 2).await;
    said(proton, &["half", "aborted", "rejected", "accepted"]).await;

    let mut dying = world.proton("send", &["go:4"]).await;
    let mut orphan = world.pulled().await;
    dying.kill().unwrap();
    assert_eq!(read(&mut orphan).await, None);

    let mut proton = world.proton("send", &["go:8"]).await;
    let mut begun = world.pulled().await;
    begun.read_chunk(1).await.unwrap();
    world.binding.close().await;
    proton.write_stdin(b"\n").unwrap();
    said(proton, &["half", "released"]).await;
    world.counted(2.0, 3.0, 1.0).await;
}

/// The peer has no short message, the sender has its own back, and the link goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_body_whose_peer_has_no_room_is_reset() {
    let world = World::start("").await;
    let begun = Instant::now();
    let proton = world.proton("send", &["64", "2"]).await;
    let mut unread = world.pulled().await;
    assert!(
        proton
            .line("released", PACE_TIME + PATIENCE)
            .await
            .is_some(),
        "{:?}",
        proton.stdout()
    );
    assert!(begun.elapsed() >= PACE_TIME);
    assert_eq!(read(&mut unread).await, None);
    take(world.pulled().await, 2).await;
    said(proton, &["released", "accepted"]).await;
    world.counted(1.0, 0.0, 1.0).await;
}

/// A reader that stands still makes the pusher wait.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b12_a_large_push_passes_in_flat_memory() {
    let world = World::start("").await;
    let mut proton = world.proton("receive", &["accept"]).await;
    let pusher = pusher(&world.runtime, &world.gateway.weida).await.unwrap();
    let (mut transfer, cursors) = open(&pusher, most()).await;
    write(&mut transfer, 0..4).await.unwrap();
    proton.signal(Signal::Stop).unwrap();
    let (written, ()) = tokio::join!(write(&mut transfer, 4..most()), async {
        sleep(A_WHILE).await;
        proton.signal(Signal::Cont).unwrap();
    });
    written.unwrap();
    assert_eq!(finish(transfer, cursors).await, Some(most() * MIB));
    said(proton, &[&(most() * MIB).to_string()]).await;
    world.counted(1.0, 0.0, 0.0).await;
    world.stayed_flat("from a weida peer to an AMQP 1.0 client");
}

/// A push that is reset or short is aborted, and of one that its reader does not take the pusher hears no success.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_that_breaks_off_is_aborted() {
    let world = World::start("").await;
    let steps = ["accept", "accept", "release", "leave"];
    let proton = world.proton("receive", &steps).await;
    let pusher = pusher(&world.runtime, &world.gateway.weida).await.unwrap();
    let (mut reset, _) = open(&pusher, 4).await;
    write(&mut reset, 0..4).await.unwrap();
    reset.cancel();
    for said_mib in [5, 4] {
        let (mut transfer, cursors) = open(&pusher, said_mib).await;
        write(&mut transfer, 0..4).await.unwrap();
        assert_eq!(finish(transfer, cursors).await, None);
    }
    let (mut left, _) = open(&pusher, 64).await;
    assert!(write(&mut left, 0..64).await.is_err());
    said(proton, &["aborted", "aborted", "4194304"]).await;
    world.counted(0.0, 2.0, 2.0).await;
}

/// A route that spills, and a push that nobody would repeat, keep their second attempt.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_n14_what_the_gateway_answers_for_is_held_whole() {
    let world = World::start("overflow = \"spill\"").await;
    let proton = world.proton("send", &["4"]).await;
    let mut unanswered = world.pulled().await;
    assert_eq!(read(&mut unanswered).await, Some(4 * MIB));
    unanswered.reporter().unwrap().finish().await.unwrap();
    take(world.pulled().await, 4).await;
    said(proton, &["accepted"]).await;

    let proton = world.proton("receive", &["release", "accept"]).await;
    let pusher = pusher(&world.runtime, &world.gateway.weida).await.unwrap();
    let mut transfer = pusher.open(meta(4)).await.unwrap();
    write(&mut transfer, 0..4).await.unwrap();
    transfer.finish().unwrap();
    said(proton, &["4194304"; 2]).await;
    world.counted(2.0, 0.0, 0.0).await;
}

/// Two messages in flight are one place for a stream: while a slow sender has it, the next one's message is held whole and goes.
#[tokio::test(flavor = "multi_thread")]
async fn slow_senders_never_have_all_places_of_a_route() {
    let world = World::start("in_flight = 2").await;
    let mut first = world.proton("send", &["go:4"]).await;
    let begun = world.pulled().await;
    let flows = r#"weida_gateway_route_state{route="up",state="flowing"}"#;
    world.gateway.metric_reaches(flows, 1.0).await;
    let second = world.proton("send", &["go:4"]).await;
    assert!(second.line("half", PATIENCE).await.is_some());
    let third = world.proton("send", &["3"]).await;
    take(world.pulled().await, 3).await;
    said(third, &["accepted"]).await;
    first.write_stdin(b"\n").unwrap();
    take(begun, 4).await;
    said(first, &["half", "accepted"]).await;
}

/// What is begun when the gateway is told to stop is finished, both ways. [amqp 16]
#[tokio::test(flavor = "multi_thread")]
async fn a_drain_finishes_bodies_that_are_begun() {
    let mut world = World::start("").await;
    let mut sender = world.proton("send", &["go:4"]).await;
    let reader = world.proton("receive", &["accept"]).await;
    let up = world.pulled().await;
    let pusher = pusher(&world.runtime, &world.gateway.weida).await.unwrap();
    let (mut down, cursors) = open(&pusher, 6).await;
    write(&mut down, 0..3).await.unwrap();
    let gateway = &mut world.gateway.process;
    gateway.signal(Signal::Term).unwrap();
    assert!(gateway.line("draining", PATIENCE).await.is_some());
    sender.write_stdin(b"\n").unwrap();
    take(up, 4).await;
    write(&mut down, 3..6).await.unwrap();
    assert_eq!(finish(down, cursors).await, Some(6 * MIB));
    assert!(sender.line("accepted", PATIENCE).await.is_some());
    assert!(reader.line("6291456", PATIENCE).await.is_some());
}

/// The puller reads one transfer after the other, and the client's links and sessions share what may be on its way.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_4_a_body_waits_for_nothing_else_of_its_own_client() {
    let world = World::start("").await;
    let proton = world.proton("send", &["beside:8", "crowded:6"]).await;
    for bytes in [8 * MIB, 4 * MIB, 6 * MIB] {
        let mut transfer = world.pulled().await;
        assert_eq!(read(&mut transfer).await, Some(bytes));
        accept(&transfer, bytes).await;
    }
    said(proton, &["accepted", "accepted"]).await;
    world.counted(3.0, 0.0, 0.0).await;
}
