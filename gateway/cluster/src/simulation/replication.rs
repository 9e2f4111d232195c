//! Tests of the log's owner and standbys, without a coordinator.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::StoreError;
use weida_engine::store::Batch;

use super::{LEASE, STORE, World, check_rows, key, member, value};
use crate::record::{FORMAT_VERSION, Kind, OLDEST_FORMAT_VERSION, Record, encode_writes};
use crate::store::{ReplicatedStore, Request};
use crate::{Checkpoints, ClusterError, read_log, wait_for_silence};

#[tokio::test(start_paused = true)]
async fn standby_takes_over_at_once_after_a_release_and_within_the_lease_after_a_kill() {
    let world = World::new(0, 0.0);
    let first = member(&world, 0).take_over().await;
    let release = CancellationToken::new();
    let at = Instant::now() + LEASE * 3;
    let (result, second, ()) = tokio::join!(
        first.unwrap().run(release.clone()),
        member(&world, 1).take_over(),
        async {
            sleep_until(at).await;
            release.cancel();
        },
    );
    result.unwrap();
    assert!(Instant::now() > at && at.elapsed() < Duration::from_secs(1));

    drop(second);
    let at = Instant::now();
    member(&world, 2).take_over().await.unwrap();
    assert!(at.elapsed() > LEASE && at.elapsed() < LEASE + Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn store_is_fenced_before_a_takeover_even_if_the_owner_does_not_run() {
    let world = World::new(0, 0.0);
    let paused = member(&world, 0).take_over().await.unwrap();
    assert!(!paused.store().is_fenced());
    let next = member(&world, 1).take_over().await.unwrap();
    assert!(paused.store().is_fenced() && !next.store().is_fenced());
}

#[tokio::test(start_paused = true)]
async fn different_setting_is_refused_only_while_another_gateway_is_active() {
    let world = World::new(0, 0.0);
    let different = || {
        let mut member = member(&world, 1);
        member.profile.settings.insert("key".into(), "b".into());
        member.take_over()
    };
    let owner = member(&world, 0).take_over().await.unwrap();
    let error = tokio::select! {
        ended = owner.run(CancellationToken::new()) => panic!("{ended:?}"),
        result = timeout(LEASE, different()) => result.unwrap().map(drop).unwrap_err(),
    };
    assert!(error.to_string().starts_with("key is b here, but a on"));
    different().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn log_with_deleted_records_is_never_claimed() {
    for (deleted, problem) in [
        (1, "records 1 to 1 were deleted"),
        (2, "record 2 is missing"),
    ] {
        let world = World::new(0, 0.0);
        let owner = member(&world, 0).take_over().await.unwrap();
        drop(timeout(LEASE, owner.run(CancellationToken::new())).await);
        world.lock().logs[STORE].records.remove(&deleted);
        let standby = member(&world, 1);
        let status = Arc::clone(&standby.status);
        assert!(timeout(LEASE * 3, standby.take_over()).await.is_err());
        assert!(status.lock().clone().problem.unwrap().starts_with(problem));
    }
}

#[tokio::test(start_paused = true)]
async fn batch_that_does_not_fit_fails_alone_and_is_not_replicated() {
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let release = CancellationToken::new();
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        let huge = store.put(key(2), vec![0; 9 << 20].into());
        let (small, huge) = tokio::join!(store.put(key(1), value(1)), huge);
        assert!(small.is_ok() && huge.is_err());
        release.cancel();
    });
    result.unwrap();
    let next = member(&world, 1).take_over().await.unwrap();
    assert_eq!(check_rows(&*next.store()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn log_is_purged_although_a_long_queue_keeps_growing_at_its_end() {
    const BATCH: u64 = 400;
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let release = CancellationToken::new();
    let is_purged = || !world.lock().logs[STORE].records.contains_key(&1);
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        for round in (0..1000).take_while(|_| !is_purged()) {
            let mut batch = Batch::new();
            for number in (10 + round) * BATCH..(11 + round) * BATCH {
                batch = batch.put(key(number), "1").delete(key(number - 10 * BATCH));
            }
            store.batch(batch).await.unwrap().await.unwrap();
        }
        release.cancel();
    });
    result.unwrap();
    assert!(is_purged());
}

#[tokio::test(start_paused = true)]
async fn standby_waits_for_space_on_its_disk() {
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let release = CancellationToken::new();
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        store.put(key(1), value(1)).await.unwrap().await.unwrap();
        release.cancel();
    });
    result.unwrap();

    let mut standby = member(&world, 1);
    let (requests, mut writes) = mpsc::channel(1);
    let disk = Arc::new(Arc::clone(&standby.copy));
    let status = Arc::clone(&standby.status);
    standby.copy = Arc::new(ReplicatedStore {
        copy: Arc::downgrade(&disk),
        requests,
        deadline: Arc::new(Instant::now().into()),
    });
    let (next, ()) = tokio::join!(standby.take_over(), async {
        let full = StoreError::DiskFull {
            free_bytes: 0,
            min_free_bytes: 1,
        };
        writes.recv().await.unwrap().reply.send(Err(full)).unwrap();
        let Request { batch, reply } = writes.recv().await.unwrap();
        assert!(
            status
                .lock()
                .clone()
                .problem
                .unwrap()
                .starts_with("cannot write")
        );
        reply.send(disk.batch(batch).await.map(drop)).unwrap();
    });
    assert_eq!(check_rows(&*next.unwrap().store()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn message_of_another_publisher_is_skipped() {
    let world = World::new(0, 0.0);
    let publish = |text: &'static str| {
        let end = world.lock().logs[STORE].end;
        world.lock().append(0, end, text.into());
    };
    publish("");
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let release = CancellationToken::new();
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        publish("a message that is longer than a header");
        store.put(key(1), value(1)).await.unwrap().await.unwrap();
        release.cancel();
    });
    result.unwrap();
    let next = member(&world, 1).take_over().await.unwrap();
    assert_eq!(check_rows(&*next.store()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn standby_raises_the_version_of_the_log_only_when_it_takes_over() {
    let world = World::new(0, 0.0);
    let standby = member(&world, 1);
    let log = Arc::clone(&standby.log);
    let profile = standby.profile.encode();
    let mut change = bytes::BytesMut::new();
    encode_writes(Batch::new().put(key(1), value(1)).writes(), &mut change);
    let mut sequence = 0;
    let mut append_as_older_owner = async |kind, payload| {
        sequence += 1;
        let record = Record {
            kind,
            sequence,
            owner: 7,
            base: 1,
            payload,
        };
        let mut bytes = record.encode().to_vec();
        bytes[0] = OLDEST_FORMAT_VERSION;
        // This fails if the standby has appended a record.
        assert!(log.append(sequence, bytes.into()).await.unwrap());
    };
    append_as_older_owner(Kind::Claim, profile.clone()).await;
    append_as_older_owner(Kind::Commit, change.freeze()).await;
    let (owner, ()) = tokio::join!(standby.take_over(), async {
        for _ in 0..6 {
            sleep(LEASE / 2).await;
            append_as_older_owner(Kind::Heartbeat, profile.clone()).await;
        }
        append_as_older_owner(Kind::Release, profile.clone()).await;
    });

    let owner = owner.unwrap();
    assert_eq!(check_rows(&*owner.store()).await, 1);
    let (_, claim) = log.read(sequence + 1).await.unwrap().remove(0);
    assert_eq!(claim[..2], [FORMAT_VERSION, Kind::Claim as u8]);
}

#[tokio::test(start_paused = true)]
async fn log_of_an_unknown_format_version_is_refused_untouched() {
    for version in [OLDEST_FORMAT_VERSION - 1, FORMAT_VERSION + 1] {
        let world = World::new(0, 0.0);
        let release = Record {
            kind: Kind::Release,
            sequence: 1,
            owner: 7,
            base: 1,
            payload: "{}".into(),
        };
        let mut bytes = release.encode().to_vec();
        bytes[0] = version;
        let member = member(&world, 0);
        let log = Arc::clone(&member.log);
        assert!(log.append(1, bytes.into()).await.unwrap());

        let verified = Checkpoints::default().verify(&*log).await;
        assert!(matches!(verified, Err(ClusterError::Unreadable(1))));
        let owner = member.take_over().await;
        assert!(matches!(owner, Err(ClusterError::Unreadable(1))));
        assert_eq!(log.bounds().await.unwrap(), 1..2);
    }
}

#[tokio::test(start_paused = true)]
async fn standby_keeps_its_copy_when_the_log_is_lost() {
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let standby = member(&world, 1);
    let copy = Arc::clone(&standby.copy);
    let run = owner.run(CancellationToken::new());
    let (owner, standby, ()) = tokio::join!(run, standby.take_over(), async {
        store.put(key(1), value(1)).await.unwrap().await.unwrap();
        sleep(LEASE).await;
        world.lock().logs[STORE].truncate(1);
    });
    assert!(matches!(owner, Err(ClusterError::Replaced)));
    assert!(matches!(standby, Err(ClusterError::Replaced)));
    assert_eq!(check_rows(&*copy).await, 1);
}

#[tokio::test(start_paused = true)]
async fn catching_up_copies_the_store_without_claiming_the_log() {
    let world = World::new(0, 0.0);
    let read = async || {
        let reader = member(&world, 1);
        let result = read_log(reader.log, Arc::clone(&reader.copy), LEASE).await;
        result.map(|()| reader.copy)
    };
    read().await.unwrap();
    let owner = member(&world, 0).take_over().await.unwrap();
    let store = owner.store();
    let release = CancellationToken::new();
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        store.put(key(1), value(1)).await.unwrap().await.unwrap();
        release.cancel();
    });
    result.unwrap();
    let end = world.lock().logs[STORE].end;
    assert_eq!(check_rows(&*read().await.unwrap()).await, 1);
    assert_eq!(world.lock().logs[STORE].end, end);

    world.lock().logs[STORE].records.remove(&1);
    read().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn silence_fails_while_an_owner_runs_and_waits_for_one_that_was_killed() {
    let world = World::new(0, 0.0);
    let log = member(&world, 1).log;
    assert!(!wait_for_silence(&*log, LEASE).await.unwrap());
    let owner = member(&world, 0).take_over().await.unwrap();
    let error = tokio::select! {
        ended = owner.run(CancellationToken::new()) => panic!("{ended:?}"),
        result = wait_for_silence(&*log, LEASE) => result.unwrap_err(),
    };
    assert!(error.to_string().contains("0 is active"), "{error}");
    let killed_at = Instant::now();
    assert!(wait_for_silence(&*log, LEASE).await.unwrap());
    assert!(killed_at.elapsed() >= LEASE);
}

#[tokio::test(start_paused = true)]
async fn store_does_not_keep_the_copy_open_after_its_owner_has_ended() {
    let first = member(&World::new(0, 0.0), 0);
    let copy = Arc::clone(&first.copy);
    let store = first.take_over().await.unwrap().store();
    assert!(matches!(store.get(key(1)).await, Err(StoreError::Closed)));
    assert_eq!(Arc::strong_count(&copy), 1);
}
