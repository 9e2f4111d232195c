//! Sequences of boots, steps of the system clock and failovers.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::advance;

use super::reading::Uptime;
use super::*;
use crate::store::record;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const NOW: u64 = 56 * YEAR_MILLIS;

/// A machine, and the true time.
struct Site {
    now: u64,
    /// How far the system clock is ahead of the true time.
    error: i64,
    uptime: Uptime,
    clock: StoreClock,
}

impl Site {
    fn new() -> Self {
        let uptime = Uptime {
            boot_id: 0,
            millis: 0,
        };
        let system = SystemClocks {
            wall: NOW,
            uptime: Some(uptime),
        };
        Self {
            now: NOW,
            error: 0,
            uptime,
            clock: StoreClock::new(None, system),
        }
    }

    fn system(&self) -> SystemClocks {
        SystemClocks {
            wall: self.now.saturating_add_signed(self.error),
            uptime: Some(self.uptime),
        }
    }

    async fn run(&mut self, millis: u64) {
        advance(Duration::from_millis(millis)).await;
        self.now += millis;
        self.uptime.millis += millis;
        self.step(self.error);
    }

    fn step(&mut self, error: i64) -> Option<FirstStep> {
        self.error = error;
        self.clock.observe(self.system())
    }

    fn restart(&mut self, downtime: u64) {
        self.now += downtime;
        self.uptime.millis += downtime;
        let row = record::encode(b"key", 1, &self.clock.reading());
        self.clock = StoreClock::new(record::decode(b"key", 1, &row).ok(), self.system());
    }

    fn reboot(&mut self, downtime: u64, error: i64) {
        self.error = error;
        self.uptime.boot_id += 1;
        self.restart(downtime);
    }

    fn stamp(&self) -> u64 {
        self.clock.millis(Instant::now())
    }

    fn age(&self, stamp: u64) -> u64 {
        to_millis(self.clock.age(stamp, Instant::now()))
    }
}

const fn ahead(millis: u64) -> i64 {
    millis.cast_signed()
}

#[tokio::test(start_paused = true)]
async fn converts_both_ways_and_clamps() {
    let clock = StoreClock::boot_at(None, NOW);
    let start = Instant::now();
    let later = start + Duration::from_millis(2500);
    assert_eq!(clock.millis(later), NOW + 2500);
    assert_eq!(clock.instant(NOW + 2500), later);
    assert_eq!(clock.instant(3), start);
    assert!(clock.instant(u64::MAX) > later);
}

#[tokio::test(start_paused = true)]
async fn downtime_counts_from_the_latest_time_seen() {
    let decades = ahead(30 * YEAR_MILLIS);
    let month = ahead(30 * DAY);
    // The machine is off for an hour before each boot. The values are the errors of its clock.
    let rows: [(&[i64], u64); 9] = [
        (&[0], HOUR),
        (&[-month], 0),
        (&[-month, 0], 2 * HOUR),
        (&[-month, -month / 2, 0], 3 * HOUR),
        (&[-decades, 0], 2 * HOUR),
        (&[decades], 0),
        (&[decades, 0, 0], 3 * HOUR),
        (&[decades, -month, 0], 3 * HOUR),
        (&[month, 0, 0], 30 * DAY + 2 * HOUR),
    ];
    for (errors, expected) in rows {
        let mut site = Site::new();
        let row = site.stamp();
        for error in errors {
            site.reboot(HOUR, *error);
        }
        assert_eq!(site.age(row), expected, "{errors:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_step_ages_only_rows_of_earlier_boots() {
    let mut site = Site::new();
    let old = site.stamp();
    site.reboot(HOUR, -ahead(HOUR));
    let new = site.stamp();
    let arrival = site.system().wall * 1_000_000;
    site.restart(0);
    let expiry = site.clock.provisional(old + 2 * HOUR).unwrap();
    assert!(site.clock.provisional(new).is_none());

    let step = site.step(0).unwrap();
    site.clock.settled().await;
    assert_eq!((site.age(old), site.age(new)), (HOUR, 0));
    assert_eq!(expiry.instant(), Instant::now() + Duration::from_hours(1));
    assert_eq!(step.repair_arrival(new, arrival), site.now * 1_000_000);
    assert_eq!(step.repair_arrival(new, 7), 7, "another gateway took it");
    assert_eq!(site.clock.unix_millis(old), NOW);

    assert_eq!(site.step(ahead(DAY)), None);
    site.reboot(0, 0);
    assert_eq!((site.age(old), site.age(new)), (HOUR, 0));
}

#[tokio::test(start_paused = true)]
async fn step_to_a_time_before_the_shutdown_leaves_the_correction_to_the_next() {
    let mut site = Site::new();
    let old = site.stamp();
    site.reboot(HOUR, -ahead(100 * DAY));
    let new = site.stamp();
    let arrival = site.system().wall * 1_000_000;
    site.step(-ahead(HOUR + 10 * MINUTE));
    assert!(!site.clock.is_settled());
    site.step(0);
    assert!(site.clock.is_settled());
    assert_eq!((site.age(old), site.age(new)), (HOUR, 0));
    assert_eq!(
        site.clock.repair_arrival(new, arrival),
        site.now * 1_000_000
    );
}

#[tokio::test(start_paused = true)]
async fn other_steps_age_nothing() {
    let rows: [(u64, &[i64]); 3] = [
        (0, &[-ahead(DAY), 0, ahead(DAY)]),
        (0, &[ahead(2 * YEAR_MILLIS)]),
        (HOUR, &[ahead(DAY)]),
    ];
    for (downtime, errors) in rows {
        let mut site = Site::new();
        let row = site.stamp();
        site.reboot(downtime, 0);
        for error in errors {
            site.step(*error);
        }
        assert_eq!(site.age(row), downtime, "{errors:?}");
    }
}

/// Every boot gets the right time sooner or later. No row may ever look older than it is, and a
/// right clock must show each row's true age.
#[tokio::test(start_paused = true)]
async fn seeded_boots_steps_and_failovers_keep_the_true_age() {
    for seed in 0..300 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut site = Site::new();
        let mut rows = vec![(site.stamp(), site.now)];
        for _ in 0..20 {
            let downtime = rng.random_range(MINUTE..3 * DAY);
            // The clock stood still, is far behind, or shows 1970 at the next boot.
            let wrong = [downtime, 40 * DAY, site.now + downtime].map(|error| -ahead(error));
            let far_ahead = ahead(20 * YEAR_MILLIS);
            match rng.random_range(0..6) {
                0 => site.restart(downtime),
                1 => site.reboot(downtime, 0),
                2 => site.reboot(downtime, wrong[rng.random_range(0..3)]),
                3 => {
                    // The gateway stores nothing during a boot with a clock far ahead.
                    site.reboot(0, far_ahead);
                    site.reboot(downtime, 0);
                }
                4 => {
                    site.reboot(0, -rng.random_range(0..ahead(HOUR)));
                    site.clock
                        .shared
                        .reading
                        .send_modify(ClockReading::confirm_downtime);
                }
                _ => drop(site.step(wrong[rng.random_range(0..3)].max(-ahead(site.now)))),
            }
            for is_right in [false, true] {
                if is_right {
                    site.step(0);
                }
                rows.push((site.stamp(), site.now));
                site.run(rng.random_range(0..HOUR)).await;
                for (stamp, written_at) in &rows {
                    let age = site.age(*stamp);
                    let true_age = site.now - written_at;
                    assert!(age <= true_age, "seed {seed}: {age} > {true_age}");
                    assert!(
                        !is_right || age == true_age,
                        "seed {seed}: {age} {true_age}"
                    );
                }
            }
        }
    }
}
