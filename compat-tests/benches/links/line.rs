//! An emulated line that treats all IP packets alike, so that TCP sees the same loss as QUIC.
//!
//! A TUN device returns each packet with its addresses swapped, which keeps the checksums valid. A
//! client that connects to [`FAR_END`] therefore reaches a server in the same network namespace.
#![expect(
    clippy::disallowed_methods,
    reason = "the line runs on threads of its own, in real time"
)]

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rand::prelude::*;
use tappers::{Interface, Tun};

use crate::harness::BenchResult;

pub(crate) const NEAR_END: &str = "192.0.2.1";
pub(crate) const FAR_END: &str = "192.0.2.2";

/// The properties of a line, in each direction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Profile {
    pub(crate) delay: Duration,
    pub(crate) bytes_per_second: f64,
    pub(crate) loss: f64,
    pub(crate) queue_bytes: f64,
}

#[derive(Default)]
pub(crate) struct LineState {
    /// The IP bytes that both ends have sent.
    pub(crate) bytes: AtomicU64,
    pub(crate) is_down: AtomicBool,
}

/// The device and its threads, which end on drop.
pub(crate) struct Line(Option<JoinHandle<()>>);

/// Replaces this process with a copy in a network namespace of its own.
pub(crate) fn enter_namespace() -> BenchResult {
    const MARK: &str = "WEIDA_BENCH_NAMESPACE";

    if std::env::var_os(MARK).is_some() {
        return ip("link set lo up");
    }
    let error = Command::new("unshare")
        .args(["--map-root-user", "--net"])
        .args(std::env::args_os())
        .env(MARK, "1")
        .exec();
    Err(format!("cannot run unshare: {error}").into())
}

fn ip(arguments: &str) -> BenchResult {
    if !Command::new("ip")
        .args(arguments.split(' '))
        .status()?
        .success()
    {
        return Err(format!("`ip {arguments}` failed").into());
    }
    Ok(())
}

impl Line {
    /// Starts a line. Packets to `hub_port` travel in one direction, and all others in the other.
    pub(crate) fn start(
        profile: Profile,
        hub_port: u16,
        state: Arc<LineState>,
    ) -> BenchResult<Self> {
        let device = Tun::new_named(Interface::new("line")?)?;
        ip("link set line txqueuelen 10000 up")?;
        ip(&format!("address add {NEAR_END}/32 dev line"))?;
        ip(&format!("route add {FAR_END}/32 dev line congctl cubic"))?;
        // A connection must not start from what TCP has learned about the previous line.
        std::fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1")?;
        Ok(Self(Some(thread::spawn(move || {
            relay(&device, profile, hub_port, &state)
        }))))
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        ip("link delete line").unwrap();
        self.0.take().unwrap().join().unwrap();
    }
}

fn relay(device: &Tun, profile: Profile, hub_port: u16, state: &LineState) {
    /// The first byte of an IPv4 packet without options.
    const IPV4: u8 = 0x45;

    let time_for = |bytes| Duration::from_secs_f64(bytes / profile.bytes_per_second);
    thread::scope(|scope| {
        let mut directions = [(); 2].map(|()| {
            let (queue, packets) = mpsc::channel();
            scope.spawn(move || deliver(device, packets));
            (queue, Instant::now())
        });
        let mut rng = rand::rng();
        let mut buffer = [0; 1500];
        while let Ok(length) = device.recv(&mut buffer) {
            if buffer[0] != IPV4 {
                continue;
            }
            state.bytes.fetch_add(length as u64, Relaxed);
            let is_up = buffer[22..24] == hub_port.to_be_bytes();
            let (queue, free_at) = &mut directions[usize::from(is_up)];
            let now = Instant::now();
            if *free_at > now + time_for(profile.queue_bytes) {
                continue;
            }
            *free_at = now.max(*free_at) + time_for(length as f64);
            if !state.is_down.load(Relaxed) && !rng.random_bool(profile.loss) {
                buffer[12..20].rotate_left(4);
                queue
                    .send((*free_at + profile.delay, buffer[..length].to_vec()))
                    .unwrap();
            }
        }
    });
}

fn deliver(device: &Tun, packets: mpsc::Receiver<(Instant, Vec<u8>)>) {
    for (due, packet) in packets {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        // This fails once the device is deleted.
        let _: Result<_, _> = device.send(&packet);
    }
}
