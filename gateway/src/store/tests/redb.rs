//! redb on a disk whose power the suite holds.

use std::time::Duration;

use rand::rngs::StdRng;
use weida_bridge::store::contract::faults::{self, Bounded, FLIP_ROWS, Medium};
use weida_bridge::{Store as _, StoreError};

use super::power::Power;
use super::{put, rules};
use crate::store::SyncMode;
use crate::store::disk::DiskStore;
use crate::store::redb::Redb;

struct Machine {
    power: Power,
    sync: SyncMode,
}

impl Machine {
    fn new(power: Power) -> Self {
        Self {
            power,
            sync: SyncMode::Group,
        }
    }
}

impl Medium for Machine {
    type Store = DiskStore<Redb<Power>>;

    fn open(&mut self) -> Result<Self::Store, StoreError> {
        DiskStore::start(Redb::open(self.power.clone(), self.sync)?, rules())
    }

    fn fail_after(&mut self, operations: u32) {
        self.power.fail_after(operations);
    }

    fn cut(&mut self, store: Self::Store, dice: &mut StdRng) {
        self.power.off();
        drop(store);
        self.power.on(dice);
    }

    fn flip(&mut self, dice: &mut StdRng) {
        self.power.flip(dice);
    }
}

impl Bounded for Machine {
    fn room(&mut self, bytes: Option<u64>) {
        self.power.room(bytes);
    }
}

/// Whatever was told to be safe is there after every cut, and no batch is there by half.
#[tokio::test]
async fn gateway_16_redb_loses_nothing_acknowledged_when_the_power_goes() {
    faults::power_cuts(&mut Machine::new(Power::default()), 300).await;
}

/// The suite is a test: without our sync it is red.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn gateway_16_redb_without_its_sync_fails_the_suite() {
    let mut machine = Machine::new(Power::default());
    machine.sync = SyncMode::Off;
    faults::power_cuts(&mut machine, 300).await;
}

/// And on a disk that says it synced and did not, too: the suite looks at the disk, not at the calls.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn gateway_16_redb_on_a_disk_that_lies_fails_the_suite() {
    faults::power_cuts(&mut Machine::new(Power::lying()), 300).await;
}

/// One flipped bit takes what stood on its page, no more.
#[tokio::test]
async fn gateway_12_redb_survives_flipped_bits() {
    let (mut touched, mut whole) = (0, 0);
    for seed in 0..60 {
        let lost = faults::bit_flip(&mut Machine::new(Power::default()), seed).await;
        let lost = lost.expect("a damaged file is repaired");
        touched += u32::from(lost > 0);
        whole += u32::from(lost == FLIP_ROWS);
    }
    assert!(touched > 0, "no bit flip had an effect");
    // The first page says what the rest is; without it nothing can be read.
    assert!(whole <= 3, "{whole} of 60 bit flips lost all rows");
}

#[tokio::test]
async fn gateway_12_redb_goes_on_when_a_full_disk_has_room_again() {
    faults::full_disk(&mut Machine::new(Power::default())).await;
}

/// After a failed sync the system may show what it forgot: that store is over, and the next start reads what is there.
#[tokio::test]
async fn gateway_12_a_failed_sync_ends_the_store() {
    let power = Power::default();
    let mut machine = Machine::new(power.clone());
    let store = machine.open().unwrap();
    store
        .put("a".into(), "1".into())
        .await
        .unwrap()
        .await
        .unwrap();
    power.fail_syncs(true);
    assert!(store.put("a".into(), "2".into()).await.is_err());
    power.fail_syncs(false);
    for _ in 0..2 {
        let refused = store.put("a".into(), "3".into()).await;
        assert!(matches!(refused, Err(StoreError::Closed)), "{refused:?}");
    }
    drop(store);
    let store = machine.open().unwrap();
    assert_ne!(store.get("a".into()).await.unwrap().unwrap(), "3");
    store
        .put("a".into(), "4".into())
        .await
        .unwrap()
        .await
        .unwrap();
}

/// The spool and the dead letters of routes are what their sources were told they are.
#[tokio::test]
async fn gateway_16_redb_keeps_what_routes_promised_when_the_power_goes() {
    super::routes::power_cuts(&mut Machine::new(Power::default()), 100).await;
}

/// Nothing is promised meanwhile, nothing from before is lost, and nobody has to restart anything.
#[tokio::test]
async fn scenario_33_a_disk_that_is_read_only_for_a_while() {
    let (power, rules) = (Power::default(), rules());
    let meter = std::sync::Arc::clone(&rules.meter);
    let store =
        DiskStore::start(Redb::open(power.clone(), SyncMode::Group).unwrap(), rules).unwrap();
    put(&store, "before", 8).await.unwrap();
    power.remount(true);
    for _ in 0..2 {
        let refused = put(&store, "meanwhile", 8).await;
        assert!(matches!(refused, Err(StoreError::Io(_))), "{refused:?}");
        // Long enough for the file to be opened again, in vain.
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(meter.errors("io").unwrap().get(), 2);
    power.remount(false);
    put(&store, "after", 8).await.unwrap();
    assert!(store.get("before".into()).await.unwrap().is_some());
}
