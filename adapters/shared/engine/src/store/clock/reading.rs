//! The stored state of the clock, and the rules for downtime.
//!
//! The *offset* is how far the system clock is ahead of the store's clock. It stays the same while
//! the process runs, so a higher offset at the next boot is the downtime:
//!
//! | The system clock | Downtime |
//! | --- | --- |
//! | The machine has not rebooted. | The difference in uptime. |
//! | It is up to a year past the latest time seen. | That difference. |
//! | It is more than a year from every time seen. | None. |
//! | It is behind the latest time seen. | None, unless it continues from the last reading. |

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

pub(super) const YEAR_MILLIS: u64 = 365 * 86_400_000;

/// The bits of a timestamp below the number of its boot. They last for 557 years.
const TIME_BITS: u32 = 44;
const MAX_TIME: u64 = (1 << TIME_BITS) - 1;
/// Leaves room for adding a lifetime to a timestamp.
const MAX_BOOT: u64 = (u64::MAX >> TIME_BITS) - 1;

/// The smallest change of the offset that is a step, and not an error of measurement.
const MIN_STEP_MILLIS: u64 = 5000;
/// The downtime that a clock without a battery shows: the age of the reading, a shutdown and a boot.
const REBOOT_MILLIS: u64 = 300_000;
/// How far an arrival time may be from its timestamp if this machine's clock took both.
const ARRIVAL_TOLERANCE_MILLIS: u64 = 2000;
/// The number of first steps that are kept. Older rows expire late by the forgotten ones.
const MAX_STEPS: usize = 32;
/// The number of eras that are kept: the real one, 1970, and two more wrong ones.
const MAX_ERAS: usize = 4;

pub(super) fn stamp(boot: u64, millis: u64) -> u64 {
    boot << TIME_BITS | millis.min(MAX_TIME)
}

/// Returns the boot and the milliseconds of a timestamp.
pub(super) const fn split(timestamp: u64) -> (u64, u64) {
    (timestamp >> TIME_BITS, timestamp & MAX_TIME)
}

pub(super) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The machine's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct SystemClocks {
    /// Milliseconds since the Unix epoch.
    pub(super) wall: u64,
    pub(super) uptime: Option<Uptime>,
}

impl SystemClocks {
    pub(super) fn read() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            wall: to_millis(since_epoch.unwrap_or_default()).min(MAX_TIME),
            uptime: Uptime::read(),
        }
    }
}

/// The time since a particular boot of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Uptime {
    #[serde(rename = "b")]
    pub(super) boot_id: u32,
    #[serde(rename = "t")]
    pub(super) millis: u64,
}

impl Uptime {
    /// Reads the uptime on Linux. Unlike the monotonic clock, it includes the time in suspend.
    fn read() -> Option<Self> {
        let id = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
        let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
        let seconds = uptime.split(' ').next()?.parse().ok()?;
        Some(Self {
            boot_id: crc32c::crc32c(&id),
            millis: to_millis(Duration::try_from_secs_f64(seconds).ok()?),
        })
    }

    /// Returns the time until `later`, or `None` if the machine has rebooted. Some container
    /// runtimes restart the uptime but keep the boot ID.
    fn until(self, later: Self) -> Option<u64> {
        if self.boot_id != later.boot_id {
            return None;
        }
        later.millis.checked_sub(self.millis)
    }
}

/// The offsets that have been seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Offsets {
    last: i64,
    /// The highest offset of each *era*, with the latest in use at the end. Eras are over a year
    /// apart, so a boot in 1970 or in 2099 does not displace the real time.
    highest: Vec<i64>,
}

impl Offsets {
    fn era(&self, offset: i64) -> Option<usize> {
        let distances = self.highest.iter().map(|highest| highest.abs_diff(offset));
        let (index, distance) = distances
            .enumerate()
            .min_by_key(|(_, distance)| *distance)?;
        (distance <= YEAR_MILLIS).then_some(index)
    }

    fn downtime(&self, offset: i64) -> u64 {
        let Some(era) = self.era(offset) else {
            return 0;
        };
        let highest = self.highest[era];
        if offset >= highest {
            return offset.abs_diff(highest);
        }
        // A clock that stays far behind the latest time, and close to the last reading, shows that
        // the latest time was wrong. Any other clock is returning from the past.
        let advance = offset.abs_diff(self.last);
        if offset > self.last && advance <= offset.abs_diff(highest) / 10 {
            advance
        } else {
            0
        }
    }

    fn add(&mut self, offset: i64) {
        let highest = match self.era(offset) {
            Some(era) => self.highest.remove(era).max(offset),
            None => offset,
        };
        if self.highest.len() >= MAX_ERAS {
            self.highest.remove(0);
        }
        self.highest.push(highest);
        self.last = offset;
    }
}

/// The first step of the system clock after a boot, if it was forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstStep {
    boot: u64,
    /// The offset before the step.
    from: i64,
    size: u64,
    downtime: u64,
}

impl FirstStep {
    /// Returns the downtime that the step has revealed. Rows of earlier boots are older by this.
    #[must_use]
    pub const fn downtime(&self) -> Duration {
        Duration::from_millis(self.downtime)
    }

    /// Corrects an arrival time in Unix nanoseconds, if this machine took it before the step.
    /// `received_at` is the message's timestamp.
    #[must_use]
    pub fn repair_arrival(&self, received_at: u64, nanos: u64) -> u64 {
        let (boot, millis) = split(received_at);
        let taken = millis.saturating_add_signed(self.from);
        if boot == self.boot && taken.abs_diff(nanos / 1_000_000) <= ARRIVAL_TOLERANCE_MILLIS {
            nanos.saturating_add(self.size.saturating_mul(1_000_000))
        } else {
            nanos
        }
    }
}

/// The state of a [`StoreClock`](super::StoreClock) at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The store's clock, without the number of the boot.
    at: u64,
    wall: u64,
    uptime: Option<Uptime>,
    boot: u64,
    /// See [`Offsets::highest`].
    highest: Vec<i64>,
    /// Whether the system clock has not stepped since the boot.
    awaits_step: bool,
    /// The offsets before this boot, while its first step may still reveal a downtime.
    before_boot: Option<Offsets>,
    steps: Vec<FirstStep>,
}

impl ClockReading {
    pub(super) fn first(system: SystemClocks) -> Self {
        Self {
            at: system.wall,
            wall: system.wall,
            uptime: system.uptime,
            boot: 0,
            highest: vec![0],
            awaits_step: true,
            before_boot: None,
            steps: Vec::new(),
        }
    }

    /// Returns whether the system clock has stepped between this reading and a `later` one.
    #[must_use]
    pub const fn has_stepped(&self, later: &Self) -> bool {
        self.offset().abs_diff(later.offset()) >= MIN_STEP_MILLIS
    }

    pub(super) fn timestamp(&self) -> u64 {
        stamp(self.boot, self.at)
    }

    pub(super) const fn offset(&self) -> i64 {
        self.wall.wrapping_sub(self.at).cast_signed()
    }

    fn offsets(&self) -> Offsets {
        Offsets {
            last: self.offset(),
            highest: self.highest.clone(),
        }
    }

    /// Continues in a new process.
    pub(super) fn resume(mut self, system: SystemClocks) -> Self {
        let uptimes = self.uptime.zip(system.uptime);
        if let Some(elapsed) = uptimes.and_then(|(then, now)| then.until(now)) {
            // The system clock may have stepped while no process was running.
            let _: Option<FirstStep> = self.observe(self.at.saturating_add(elapsed), system);
            return self;
        }
        let offsets = self.offsets();
        let downtime = offsets.downtime(system.wall.wrapping_sub(self.at).cast_signed());
        self.boot = MAX_BOOT.min(self.boot + 1);
        self.awaits_step = true;
        self.before_boot = (downtime <= REBOOT_MILLIS).then(|| offsets.clone());
        self.set(self.at.saturating_add(downtime), system, offsets);
        self
    }

    /// Advances to `at`, and returns the first step if it has happened since the last reading.
    pub(super) fn observe(&mut self, at: u64, system: SystemClocks) -> Option<FirstStep> {
        let mut offsets = self.offsets();
        let offset = system.wall.wrapping_sub(at).cast_signed();
        let mut step = None;
        if self.awaits_step && offset.abs_diff(offsets.last) >= MIN_STEP_MILLIS {
            let before_boot = self.before_boot.take();
            self.awaits_step = false;
            if offset > offsets.last {
                let downtime = (before_boot.as_ref()).map_or(0, |before| before.downtime(offset));
                // A time service may first restore the time that it has saved. That is still before
                // the shutdown, so the next step shows the downtime.
                if downtime == 0
                    && (before_boot.as_ref()).is_some_and(|before| offset < before.last)
                {
                    self.before_boot = before_boot;
                    self.awaits_step = true;
                }
                step = Some(FirstStep {
                    boot: self.boot,
                    from: offsets.last,
                    size: offset.abs_diff(offsets.last),
                    downtime,
                });
                // The store's clock has missed the downtime, so all offsets have grown by it.
                for highest in &mut offsets.highest {
                    *highest = highest.saturating_add_unsigned(downtime);
                }
            }
        }
        self.steps.extend(step);
        if self.steps.len() > MAX_STEPS {
            self.steps.remove(0);
        }
        self.set(at, system, offsets);
        step
    }

    fn set(&mut self, at: u64, system: SystemClocks, mut offsets: Offsets) {
        self.at = at;
        self.wall = system.wall;
        self.uptime = system.uptime;
        offsets.add(self.offset());
        self.highest = offsets.highest;
    }

    /// Keeps the first step from ageing anything.
    pub(super) fn confirm_downtime(&mut self) {
        self.before_boot = None;
    }

    pub(super) const fn is_provisional(&self) -> bool {
        self.before_boot.is_some()
    }

    /// Returns how far the system clock is behind that of the previous boot.
    pub(super) fn lag(&self) -> u64 {
        let before = self.before_boot.as_ref();
        before.map_or(0, |before| {
            (before.last - self.offset()).max(0).unsigned_abs()
        })
    }

    pub(super) fn steps(&self) -> &[FirstStep] {
        &self.steps
    }

    /// Returns the milliseconds of a timestamp, less the downtime that later boots have revealed.
    pub(super) fn corrected(&self, timestamp: u64) -> i64 {
        let (boot, millis) = split(timestamp);
        let later = self.steps.iter().rev().take_while(|step| step.boot > boot);
        let downtime: u64 = later.map(|step| step.downtime).sum();
        millis.cast_signed() - downtime.cast_signed()
    }
}
