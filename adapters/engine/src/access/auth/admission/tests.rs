//! Tests of a listener's connection limits.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::access::auth::DEFAULT_MAX_SESSIONS;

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
async fn address_that_keeps_reconnecting_leaves_part_of_the_rate() {
    let admission = listener(&Limits::default());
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
    assert_eq!(open(), 1023);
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
        match (rng.random_range(0..8), permits.get_mut(index)) {
            (0, Some(_)) => drop(permits.swap_remove(index)),
            (1, Some((permit, false))) => drop(permit.set_address(from.unwrap())),
            (2..=4, Some((permit, is_permitted))) => {
                *is_permitted = rng.random_bool(0.2);
                permit.logged_in(*is_permitted);
            }
            _ => permits.extend(admission.admit(from).ok().map(|permit| (permit, false))),
        }
        permits.retain(|(permit, is_permitted)| {
            assert!(!(*is_permitted && permit.is_evicted()));
            !permit.is_evicted()
        });
        let state = admission.0.lock();
        assert!(state.pending.all.len() <= 50);
        assert!(state.unpermitted.all.len() <= MAX_UNPERMITTED);
        assert!(state.addresses.values().all(|a| a.connections <= 60));
    }
    drop(permits);
    let state = admission.0.lock();
    assert!(state.connections.is_empty() && state.pending.ranking.is_empty());
    assert!(state.unpermitted.counts.is_empty());
    assert!(state.addresses.values().all(|a| a.connections == 0));
}
