//! What a seed stands for.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{MIB, SEEDS};

/// The backlog below which a subscriber loses nothing.
const SAFE_BACKLOG_BYTES: usize = 6 * MIB;
/// What a queued message may be charged beside its payload.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// The most readings of one moment.
const MAX_READINGS: usize = 8000;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) memory_mib: usize,
    pub(super) devices: usize,
    pub(super) transport: Transport,
    pub(super) has_own_logins: bool,
    pub(super) reader: Reader,
    pub(super) moments: [Moment; 5],
    pub(super) downloads: Downloads,
}

/// A file for each of some devices with stored sessions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Downloads {
    pub(super) devices: usize,
    pub(super) bytes: usize,
    pub(super) qos: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Plain,
    Tls,
    WebSocket,
}

/// The subscriber of the readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    CleanSession,
    StoredSession,
    Weida,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Moment {
    /// Every device sends readings.
    Report { each: usize, bytes: usize },
    /// Some devices upload a picture each, while the others send a reading.
    Upload { devices: usize, bytes: usize },
    /// One message goes to many subscribers.
    Broadcast { devices: usize, bytes: usize },
    /// Many devices subscribe to one retained message.
    Retained { devices: usize, bytes: usize },
    /// Every device connects again.
    Reconnect,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // Three seeds in a row have every transport and reader, and nine have every pair of them.
        let index = usize::try_from(seed % 9).unwrap();
        let transport = [Transport::Plain, Transport::Tls, Transport::WebSocket][index % 3];
        let readers = [Reader::CleanSession, Reader::StoredSession, Reader::Weida];
        let reader = readers[(index + index / 3) % 3];
        // The least memory needs the least traffic, which keeps an ordinary run short.
        let limits: &[usize] = if seed <= SEEDS {
            &[128]
        } else {
            &[128, 192, 256]
        };
        let memory_mib = limits[rng.random_range(0..limits.len())];
        let most_devices = match transport {
            Transport::Plain | Transport::WebSocket => 12 * memory_mib,
            Transport::Tls => 6 * memory_mib,
        };
        let devices = rng.random_range(most_devices / 2..=most_devices);
        let each = rng.random_range(2..=MAX_READINGS / devices);
        let most_bytes = SAFE_BACKLOG_BYTES / (each * devices) - MESSAGE_OVERHEAD_BYTES;
        let report = Moment::Report {
            each,
            bytes: rng.random_range(100..=most_bytes),
        };
        // A copy for each device would exceed the limit, if the fleet is large enough for that.
        let mut large = |most_devices: usize| {
            let bytes = 1_000_000 >> rng.random_range(0..4);
            let bytes = rng.random_range(bytes / 2..=bytes);
            (most_devices.min(memory_mib * MIB * 5 / 4 / bytes), bytes)
        };
        let upload = large(devices * 3 / 4);
        let broadcast = large(devices);
        let retained = large(devices);
        let mut moments = [
            report,
            Moment::Upload {
                devices: upload.0,
                bytes: upload.1,
            },
            Moment::Broadcast {
                devices: broadcast.0,
                bytes: broadcast.1,
            },
            Moment::Retained {
                devices: retained.0,
                bytes: retained.1,
            },
            Moment::Reconnect,
        ];
        moments.shuffle(&mut rng);
        let has_own_logins = rng.random();
        // The files are half as much again as the memory for messages.
        let bytes = rng.random_range(100_000..=400_000);
        let downloads = Downloads {
            devices: memory_mib * MIB * 3 / 8 / bytes,
            bytes,
            qos: if seed.is_multiple_of(2) { 1 } else { 2 },
        };
        Self {
            memory_mib,
            devices,
            transport,
            has_own_logins,
            reader,
            moments,
            downloads,
        }
    }
}
