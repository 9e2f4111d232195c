//! Floods, stalled uploads and expiring credentials at every listener and the admin API.
//!
//! `ann` is the user under test, `bob` a bystander who must not notice, and `eve` a user who can
//! log in but holds no permission.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;
use weida_compat_tests::report;
use weida_testkit::{TIMEOUT, eventually_some, is_long};

use super::many_clients::allow_open_files;
use crate::common::attacks::client::Client;
use crate::common::attacks::fixture::{Fixture, MEMORY_MAX_MIB};
use crate::common::attacks::listener::{Direction, Listener, Login};
use crate::common::attacks::{against, amqp, client};

async fn expire(login: Login) {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, login, Direction::Publish).await;
        let mut bob = fixture.connect(&fixture.bob.credential()).await;
        let lifetime = Duration::from_secs(3);
        // On a busy machine, a credential may expire before it is used.
        let deadline = Instant::now() + TIMEOUT;
        let (expiring, mut ann) = loop {
            let expiring = fixture.ann.credential_for(lifetime);
            if let Some(client) = fixture.try_connect(&expiring).await {
                break (expiring, client);
            }
            assert!(Instant::now() < deadline, "{listener:?} refuses ann");
        };
        tokio::time::sleep(lifetime).await;
        fixture.assert_disconnected(&mut ann).await;
        fixture.assert_locked_out(&expiring).await;
        fixture.assert_served(&mut bob).await;
    };
    against(|listener| listener.supports(login), attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_or_token_is_disconnected() {
    tokio::join!(expire(Login::Certificate), expire(Login::Token));
}

/// ann opens as many connections as she can, and leaves a large message unfinished on each.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_uploads_of_one_user_leave_room_for_another() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        if listener == Listener::Zmq {
            let limit = "name = 'tested'\nmax_sessions = 24".into();
            fixture.edits.push(("name = 'tested'", limit));
            fixture.reload().await;
        }
        let credential = fixture.ann.credential();
        let first = eventually_some(|| fixture.try_connect(&credential), TIMEOUT).await;
        let mut stalled = vec![first.unwrap()];
        while stalled.len() < 70
            && let Some(mut ann) = fixture.try_connect(&credential).await
        {
            ann.stall(900_000).await;
            stalled.push(ann);
        }
        assert!(stalled.len() >= 16, "{listener:?}: {}", stalled.len());
        fixture.connect(&fixture.bob.credential()).await;
    };
    // The share of one HTTP user is more than the fixture's memory. The adapter's tests cover it.
    let applies = |listener: Listener| listener.supports(Login::Token) && !listener.is_http();
    against(applies, attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn amqp_upload_that_stalls_is_closed_despite_heartbeats() {
    let mut fixture = Fixture::start(Listener::Amqp, Login::Secret, Direction::Publish).await;
    let idle = "idle_timeout = '2s'".into();
    fixture.edits.push(("idle_timeout = '1h'", idle));
    fixture.reload().await;
    let credential = fixture.ann.credential();
    let client = eventually_some(|| fixture.try_connect(&credential), TIMEOUT).await;
    let Some(Client::Amqp(mut wire, 0)) = client else {
        panic!("the listener refuses ann");
    };
    let start = amqp::unfinished_transfer(0, &vec![b'x'; 90_000]);
    wire.write(&start).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while wire.write(&[0, 0, 0, 8, 2, 0, 0, 0]).await.is_some() {
        assert!(Instant::now() < deadline, "the upload keeps its memory");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The number of hostile connections: in CI just more than any budget for them.
fn flood_size() -> usize {
    if is_long() { 5000 } else { 400 }
}

/// Runs a flood against each listener. In the long tier, which measures, one runs at a time.
async fn flood_each(flood: impl AsyncFn(Listener)) {
    allow_open_files(8192);
    let turn = tokio::sync::Semaphore::new(if is_long() { 1 } else { Listener::ALL.len() });
    let in_turn = async |listener| {
        let _turn = turn.acquire().await;
        flood(listener).await;
    };
    against(|_| true, in_turn).await;
}

/// Asserts that bob's messages pass. The admin API ends every connection after a fixed time, which a
/// flood can outlast on a busy machine, so there it connects again.
async fn assert_still_served(fixture: &mut Fixture, bob: &mut Client) {
    if fixture.listener == Listener::Admin {
        let credential = fixture.bob.credential();
        *bob = fixture.connect(&credential).await;
    } else {
        fixture.assert_served(bob).await;
    }
}

/// Asserts that the flood has neither kept a new client out nor used up the memory.
async fn assert_withstands(fixture: &mut Fixture, flood: &str) {
    let listener = fixture.listener;
    let credential = fixture.ann.credential();
    let start = Instant::now();
    let login = eventually_some(|| fixture.try_connect(&credential), TIMEOUT).await;
    let elapsed = start.elapsed();
    let mut ann = login.unwrap_or_else(|| panic!("{listener:?} refuses ann"));
    fixture.assert_served(&mut ann).await;
    let peak_mib = fixture.peak_memory_mib();
    report(
        &format!(
            "{} {flood} at the {} listener",
            flood_size(),
            listener.name()
        ),
        &format!(
            "a client connects in {} ms; at most {peak_mib} MiB",
            elapsed.as_millis()
        ),
    );
    // CI shares its machine. Its limit is still shorter than the handshake timeouts.
    let limit = Duration::from_secs(if is_long() { 1 } else { 4 });
    assert!(elapsed < limit, "{listener:?}: {elapsed:?}");
    assert!(peak_mib < MEMORY_MAX_MIB, "{listener:?}: {peak_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_crowd_out_clients() {
    flood_each(async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let mut bob = fixture.connect(&fixture.bob.credential()).await;
        let _flood = client::silent_flood(listener, fixture.address, flood_size()).await;
        assert_withstands(&mut fixture, "silent connections").await;
        fixture.assert_served(&mut bob).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_without_permission_do_not_crowd_out_clients() {
    flood_each(async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let mut bob = fixture.connect(&fixture.bob.credential()).await;
        let mut flood = Vec::new();
        for _ in 0..flood_size() / 50 {
            let log_in = async |_| {
                fixture
                    .try_connect(&fixture.eve.credential_with_new_key())
                    .await
            };
            let batch: Vec<_> = stream::iter(0..50)
                .map(log_in)
                .buffer_unordered(8)
                .collect()
                .await;
            flood.extend(batch.into_iter().flatten());
            assert_still_served(&mut fixture, &mut bob).await;
        }
        assert_withstands(&mut fixture, "connections without permission").await;
        assert_still_served(&mut fixture, &mut bob).await;
        let closed = flood
            .iter_mut()
            .map(|eve| eve.is_closed(Duration::from_millis(500)));
        let open = join_all(closed)
            .await
            .into_iter()
            .filter(|is_closed| !is_closed)
            .count();
        assert!(
            open <= 256,
            "{listener:?} keeps {open} connections without permission"
        );
    })
    .await;
}
