//! Tests of a listener's connection limits.

use std::future::ready;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::Instant;

use super::rate::{BURST, FAILURES_PER_SECOND};
use super::state::MAX_UNPERMITTED_PER_ADDRESS;
use super::*;
use crate::access::auth::DEFAULT_MAX_SESSIONS;
use crate::config::Count;

fn address(last: u8) -> Option<IpAddr> {
    Some([192, 0, 2, last].into())
}

fn listener(limits: &Limits) -> Arc<Admission> {
    Admission::new(limits, DEFAULT_MAX_SESSIONS)
}

fn log_in(admission: &Arc<Admission>, from: u8) -> Option<Permit> {
    let permit = admission.admit(address(from)).ok()?;
    permit.logged_in(true);
    Some(permit)
}

#[tokio::test(start_paused = true)]
async fn fleet_at_one_address_gets_most_sessions_at_once() {
    let admission = listener(&Limits::default());
    let _fleet: Vec<_> = (0..7500).map(|_| log_in(&admission, 1).unwrap()).collect();
    assert_eq!(admission.reached_limits(), []);
    assert!(log_in(&admission, 1).is_none());
    assert!(log_in(&admission, 2).is_some());
    assert_eq!(admission.reached_limits(), [LimitReached::Address]);
    tokio::time::advance(REACHED_FOR).await;
    assert_eq!(admission.reached_limits(), []);
}

#[tokio::test(start_paused = true)]
async fn explicit_limits_may_give_one_party_everything() {
    let limits = Limits {
        max_connections_per_ip: Some(Count::new(8)),
        max_sessions_per_principal: Some(Count::new(8)),
        ..Limits::default()
    };
    let admission = Admission::new(&limits, 8);
    let _fleet: Vec<_> = (0..8).map(|_| log_in(&admission, 1).unwrap()).collect();
    assert_eq!(admission.max_per_principal(), 8);
}

#[tokio::test(start_paused = true)]
async fn address_that_keeps_reconnecting_leaves_part_of_an_explicit_rate() {
    let admission = listener(&Limits {
        new_connections_per_second: Some(Count::new(1000)),
        ..Limits::default()
    });
    let reconnect = || (0..20_000).filter_map(|_| log_in(&admission, 1)).count();
    reconnect();
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(reconnect(), 750);
}

#[tokio::test(start_paused = true)]
async fn connections_without_a_permission_have_a_low_rate() {
    for logs_in in [false, true] {
        let admission = listener(&Limits::default());
        let mut admitted = 0;
        while let Ok(permit) = admission.admit(address(1)) {
            admitted += 1;
            if logs_in {
                permit.logged_in(false);
            }
        }
        assert_eq!(admitted, 2 * FAILURES_PER_SECOND);
        assert_eq!(admission.reached_limits(), [LimitReached::AddressRate]);
    }
}

#[tokio::test(start_paused = true)]
async fn flood_evicts_only_its_own_connections_and_delays_no_client() {
    let admission = listener(&Limits::default());
    let slow_client = admission.admit(address(1)).unwrap();
    let flood: Vec<_> = (0..5000).map(|_| admission.admit(None).unwrap()).collect();
    let open = || flood.iter().filter(|permit| !permit.is_evicted()).count();
    assert_eq!(open(), 1024);
    assert_eq!(admission.reached_limits(), [LimitReached::Handshakes]);
    flood.iter().for_each(|permit| permit.logged_in(false));
    assert_eq!(open(), MAX_UNPERMITTED_PER_ADDRESS);
    assert!(!slow_client.is_evicted());
    assert_eq!(admission.accept_delay(), None);
}

#[tokio::test(start_paused = true)]
async fn address_is_rejected_only_for_its_own_clients_or_rate() {
    let admission = listener(&Limits {
        max_connections_per_ip: Some(Count::new(1)),
        new_connections_per_second_per_ip: Some(Count::new(2)),
        ..Limits::default()
    });
    let silent = admission.admit(address(1)).unwrap();
    let client = admission.admit(address(1)).unwrap();
    assert!(silent.is_evicted());
    client.logged_in(true);
    for expected in [
        AdmitError::TooMany,
        AdmitError::TooMany,
        AdmitError::TooFast,
    ] {
        assert_eq!(admission.admit(address(1)).unwrap_err(), expected);
    }
    assert!(admission.admit(address(2)).is_ok());
    drop(client);
    tokio::time::advance(BURST).await;
    assert!(admission.admit(address(1)).is_ok());
}

#[tokio::test(start_paused = true)]
async fn budgets_hold_and_permitted_connections_stay() {
    let admission = listener(&Limits {
        max_handshakes: Count::new(50),
        max_connections_per_ip: Some(Count::new(60)),
        ..Limits::default()
    });
    let mut rng = StdRng::seed_from_u64(1);
    let mut permits: Vec<(Permit, bool)> = Vec::new();
    for _ in 0..20_000 {
        let from = address(rng.random_range(0..20));
        let index = rng.random_range(0..permits.len().max(1));
        match (rng.random_range(0..9), permits.get_mut(index)) {
            (0, Some(_)) => drop(permits.swap_remove(index)),
            (1, Some((permit, false))) => drop(permit.set_address(from.unwrap())),
            (2..=4, Some((permit, is_permitted))) => {
                *is_permitted = rng.random_bool(0.2);
                permit.logged_in(*is_permitted);
            }
            (5, Some((permit, false))) => drop(admission.state.lock().request_turn(permit.number)),
            _ => permits.extend(admission.admit(from).ok().map(|permit| (permit, false))),
        }
        permits.retain(|(permit, is_permitted)| {
            assert!(!(*is_permitted && permit.is_evicted()));
            !permit.is_evicted()
        });
        let state = admission.state.lock();
        assert!(state.handshaking.len() <= 50);
        assert!(state.unpermitted.len() <= MAX_UNPERMITTED);
        assert!(state.addresses.values().all(|a| a.connections <= 60));
    }
    drop(permits);
    let state = admission.state.lock();
    assert!(state.connections.is_empty() && state.turns.is_empty());
    assert!(state.unpermitted.victim().is_none() && state.handshaking.victim().is_none());
    assert!(state.addresses.values().all(|a| a.connections == 0));
}

fn with_places(count: u64) -> Arc<Admission> {
    listener(&Limits {
        max_handshakes: Count::new(count),
        ..Limits::default()
    })
}

/// Connects, sends a byte, and waits for the turn.
async fn start(admission: &Arc<Admission>, from: u8) -> Permit {
    let permit = admission.admit(address(from)).unwrap();
    assert!(permit.wait_for_turn(ready(()), pending::<()>()).await);
    permit
}

async fn slow_login() -> Result<(), LoginError> {
    sleep(Duration::from_secs(30)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn successful_logins_have_no_fixed_pace() {
    let admission = listener(&Limits::default());
    assert!((0..20_000).all(|_| log_in(&admission, 1).is_some()));
    assert_eq!(admission.accept_delay(), None);
}

#[tokio::test(start_paused = true)]
async fn explicit_rate_also_holds_for_accepted_connections() {
    let admission = listener(&Limits {
        new_connections_per_second: Some(Count::new(10)),
        ..Limits::default()
    });
    let began = Instant::now();
    join_all((0..71).map(async |from| start(&admission, from).await.logged_in(true))).await;
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn silent_connections_hold_no_place_and_are_evicted() {
    let admission = with_places(4);
    let silent = Vec::from_iter((0..100).map(|from| admission.admit(address(from)).unwrap()));
    let waits = silent
        .iter()
        .map(|permit| permit.wait_for_turn(pending::<()>(), pending::<()>()));
    assert!(start(&admission, 1).now_or_never().is_some());
    timeout(2 * SILENT_AFTER, join_all(waits))
        .await
        .unwrap_err();
    assert_eq!(
        silent.iter().filter(|permit| !permit.is_evicted()).count(),
        4
    );
    assert!(start(&admission, 1).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn handshake_keeps_its_place_according_to_its_cost() {
    let admission = with_places(1);
    let stalled = start(&admission, 1).await;
    let began = Instant::now();
    let encrypted = start(&admission, 2).await;
    assert!(stalled.is_evicted());
    assert_eq!(began.elapsed(), INITIAL_PROTECTION);

    encrypted.exchange_keys(ready(())).await;
    let checked = start(&admission, 3).await;
    assert_eq!(began.elapsed(), INITIAL_PROTECTION + WORK_PROTECTION);

    tokio::join!(start(&admission, 4), async {
        checked.check(slow_login(), pending::<()>()).await.unwrap();
        checked.logged_in(true);
    });
    assert!(!checked.is_evicted());
}

#[tokio::test(start_paused = true)]
async fn address_with_all_places_delays_only_itself() {
    let admission = with_places(4);
    let _flood = join_all((0..4).map(|_| start(&admission, 1))).await;
    let mut more = pin!(join_all((0..20).map(|_| start(&admission, 1))));
    assert!(more.as_mut().now_or_never().is_none());
    let slow_client = start(&admission, 2).now_or_never().unwrap();
    more.await;
    assert!(!slow_client.is_evicted());
}

#[tokio::test(start_paused = true)]
async fn queued_connections_do_not_escape_the_rate_of_failures() {
    let admission = with_places(1);
    let guess = async |_| {
        let permit = admission.admit(address(1)).ok()?;
        let has_turn = permit.wait_for_turn(ready(()), pending::<()>()).await;
        has_turn.then_some(())
    };
    let _first = start(&admission, 2).await;
    let checked = join_all((0..2000).map(guess)).await.into_iter().flatten();
    assert_eq!(checked.count(), 2 * FAILURES_PER_SECOND);
}

#[tokio::test(start_paused = true)]
async fn waiting_connections_of_all_listeners_leave_open_files() {
    let limits = Limits {
        max_sessions: Count::new(100),
        max_handshakes: Count::new(4),
        ..Limits::default()
    };
    let count = Arc::default();
    let floods = [50, 100, 100].map(|max_sessions| {
        let admission = Admission::in_process(&limits, max_sessions, Arc::clone(&count));
        Vec::from_iter((0..200).map(|from| admission.admit(address(from)).unwrap()))
    });
    let open = floods.map(|flood| flood.iter().filter(|permit| !permit.is_evicted()).count());
    assert_eq!(open, [50, 25, 4]);
}

#[tokio::test(start_paused = true)]
async fn closed_input_ends_a_check_only_at_a_busy_listener() {
    let admission = listener(&Limits::default());
    let log_in = async |from| {
        start(&admission, from)
            .await
            .check(slow_login(), ready(()))
            .await
    };
    log_in(1).await.unwrap();
    let checked = join_all((0..100).map(log_in)).await.into_iter().flatten();
    assert_eq!(checked.count(), BUSY_CHECKS - 1);
}

#[tokio::test(start_paused = true)]
async fn abandoned_checks_have_the_rate_of_failures_and_lock_no_client_out() {
    let admission = listener(&Limits::default());
    let checked = AtomicUsize::new(0);
    let guess = async || {
        let permit = start(&admission, 1).await;
        let login = async {
            checked.fetch_add(1, Ordering::Relaxed);
            slow_login().await
        };
        let check = permit.check(login, pending::<()>());
        timeout(Duration::from_secs(1), check).await.unwrap_err();
    };
    for _ in 0..3 {
        join_all((0..600).map(|_| guess())).await;
    }
    // Three seconds and the burst.
    let checked = checked.load(Ordering::Relaxed);
    assert!((950..1050).contains(&checked), "{checked}");
}

#[tokio::test(start_paused = true)]
async fn successful_check_gives_its_turn_back() {
    let admission = listener(&Limits::default());
    let began = Instant::now();
    for _ in 0..2000 {
        let permit = start(&admission, 1).await;
        permit.check(ready(Ok(())), pending::<()>()).await.unwrap();
        permit.logged_in(true);
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

/// Returns three listeners of a process with 128 MiB.
fn small_process() -> [Arc<Admission>; 3] {
    let limits = Limits {
        session_memory: 96 << 20,
        ..Limits::default()
    };
    let shared = Arc::default();
    [(); 3].map(|()| Admission::in_process(&limits, DEFAULT_MAX_SESSIONS, Arc::clone(&shared)))
}

/// Returns a connection whose handshake has started at once, if it could.
fn start_at_once(admission: &Arc<Admission>, from: u8) -> Option<Permit> {
    let permit = admission.admit(address(from)).ok()?;
    let turn = permit.wait_for_turn(ready(()), pending::<()>());
    turn.now_or_never()?.then_some(permit)
}

#[tokio::test(start_paused = true)]
async fn handshakes_of_all_listeners_wait_for_one_budget_and_ordinary_ones_stay() {
    let [first, second, _] = small_process();
    let fleet = Vec::from_iter(std::iter::from_fn(|| start_at_once(&first, 1)));
    let others = Vec::from_iter(std::iter::from_fn(|| start_at_once(&second, 1)));
    assert_eq!([fleet.len(), others.len()], [456, state::MIN_HANDSHAKES]);
    for permit in fleet.iter().chain(&others) {
        // A ClientHello, and a full record.
        assert!(permit.input_meter().record(20 << 10));
    }
    assert!(!fleet.iter().chain(&others).any(Permit::is_evicted));

    for permit in &fleet {
        permit.logged_in(true);
        assert!(!permit.input_meter().record(1 << 20));
    }
    assert!(start_at_once(&second, 1).is_some());
}

#[tokio::test(start_paused = true)]
async fn address_that_holds_most_before_its_login_loses_its_oldest_at_any_listener() {
    let listeners = small_process();
    let device = start_at_once(&listeners[0], 2).unwrap();
    device.input_meter().record(100 << 10);
    let mut next = listeners.iter().cycle();
    let flood = Vec::from_iter(std::iter::from_fn(|| start_at_once(next.next()?, 1)));
    for permit in &flood {
        permit.input_meter().record(64 << 10);
    }
    let evicted = flood
        .iter()
        .take_while(|permit| permit.is_evicted())
        .count();
    assert!(!flood[evicted..].iter().any(Permit::is_evicted));
    let kept = flood.len() - evicted;
    assert!((100..=(32 << 20) / (144 << 10)).contains(&kept), "{kept}");
    assert!(!device.is_evicted());
    assert_eq!(
        listeners[0].reached_limits(),
        [LimitReached::HandshakeMemory]
    );
    assert!(start_at_once(&listeners[1], 3).is_some());

    drop((flood, device));
    let shared = Arc::clone(&listeners[0].state.lock().shared);
    assert!(shared.handshakes.has_room(0));
}
