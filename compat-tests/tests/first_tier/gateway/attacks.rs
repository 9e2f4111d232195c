//! The same attacks against every listener and the admin API.
//!
//! `ann` is the user who loses her access, `bob` a bystander who must not notice, and `eve` a user
//! who can log in but holds no permission. To add a protocol, add it to [`Listener`].

mod amqp;
mod client;
mod fixture;
mod listener;
mod user;
mod wire;

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;
use weida_compat_tests::report;
use weida_testkit::{TIMEOUT, bin, eventually_some, is_long, run_command};

use self::client::Client;
use self::fixture::{Fixture, MEMORY_MAX_MIB};
use self::listener::{Direction, Listener, Login};
use crate::gateway::many_clients::allow_open_files;

/// Runs `attack` against the listeners that `applies` selects, and names all that fail.
async fn against(applies: impl Fn(Listener) -> bool, attack: impl AsyncFn(Listener)) {
    let run = async |listener| {
        let result = AssertUnwindSafe(attack(listener)).catch_unwind().await;
        result.err().map(|_| listener)
    };
    let listeners = Listener::ALL
        .into_iter()
        .filter(|listener| applies(*listener));
    let failed = Vec::from_iter(join_all(listeners.map(run)).await.into_iter().flatten());
    assert!(failed.is_empty(), "the attack succeeds against {failed:?}");
}

#[tokio::test]
async fn every_listener_protocol_is_attacked() {
    let gateway = bin("weida-gateway").unwrap();
    let (_, schema, _) = run_command(gateway, &["check", "--schema"], b"").await;
    let schema: serde_json::Value = serde_json::from_str(&schema).unwrap();
    let protocols = &schema["properties"]["listener"]["items"]["properties"]["protocol"]["enum"];
    for protocol in protocols.as_array().unwrap() {
        let is_attacked = Listener::ALL
            .iter()
            .any(|listener| protocol == listener.name());
        assert!(is_attacked, "add {protocol} to `Listener`");
    }
}

/// Removes ann's password, token or key, or the CA of her certificate.
async fn remove_credential(listener: Listener, login: Login) {
    let mut fixture = Fixture::start(listener, login, Direction::Publish).await;
    let [mut ann, mut bob] = fixture.connect_both().await;
    fixture.ann.is_known = false;
    fixture.reload().await;
    fixture.assert_disconnected(&mut ann).await;
    fixture.assert_locked_out(&fixture.ann.credential()).await;
    fixture.assert_served(&mut bob).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_user_is_disconnected() {
    against(
        |_| true,
        async |listener| remove_credential(listener, Login::Secret).await,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_a_removed_authority_is_disconnected() {
    let attack = async |listener| remove_credential(listener, Login::Certificate).await;
    against(|listener| listener.supports(Login::Certificate), attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_password_is_disconnected() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let [mut ann, mut bob] = fixture.connect_both().await;
        let old = fixture.ann.credential();
        fixture.ann.change_secret();
        fixture.reload().await;
        fixture.assert_disconnected(&mut ann).await;
        fixture.assert_locked_out(&old).await;
        fixture.assert_served(&mut bob).await;
        fixture.connect(&fixture.ann.credential()).await;
    };
    against(|_| true, attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_of_a_removed_login_method_is_disconnected() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let mut ann = fixture.connect(&fixture.ann.credential()).await;
        fixture.edits.push(("['password']", "['jwt']".into()));
        fixture.reload().await;
        fixture.assert_disconnected(&mut ann).await;
    };
    against(|listener| listener.supports(Login::Token), attack).await;
}

/// Answers the requests of a callout with the current value of `allows`.
async fn serve_logins(server: &TcpListener, allows: &AtomicBool) {
    while let Ok((mut stream, _)) = server.accept().await {
        let mut request = Vec::new();
        while !request.ends_with(b"}") && stream.read_buf(&mut request).await.unwrap_or(0) > 0 {}
        let allows = allows.load(Ordering::Relaxed);
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{{\"allow\": {allows}}}");
        drop(stream.write_all(response.as_bytes()).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_client_is_checked_at_the_server_again() {
    let attack = async |listener| {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let allows = AtomicBool::new(true);
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let callout = format!("http = {{ url = 'http://{address}', timeout = '30s' }}");
        fixture.edits = vec![
            ("['password']", "['http']".into()),
            ("file = 'passwords'", callout),
        ];
        fixture.reload().await;
        let steps = async {
            // The listener may still be restarting.
            let credential = fixture.ann.credential();
            let ann = eventually_some(|| fixture.try_connect(&credential), TIMEOUT).await;
            allows.store(false, Ordering::Relaxed);
            fixture
                .command(&["sessions", "disconnect", "user:ann"])
                .await;
            fixture.assert_disconnected(&mut ann.unwrap()).await;
            fixture.assert_locked_out(&credential).await;
        };
        tokio::select! {
            () = serve_logins(&server, &allows) => panic!("the server has stopped"),
            () = steps => {}
        }
    };
    against(|listener| listener.supports(Login::Token), attack).await;
}

/// The token's roles are `x` and `data`. A ZeroMQ PULL socket has no topics.
#[tokio::test(flavor = "multi_thread")]
async fn list_claim_grants_each_of_its_values() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Token, Direction::Publish).await;
        fixture.edits = vec![
            ("['data']", "['{claim.roles}']".into()),
            ("user:ann", "claim:roles=x".into()),
        ];
        fixture.reload().await;
        fixture.connect(&fixture.ann.credential()).await;
    };
    let has_claims =
        |listener: Listener| listener.supports(Login::Token) && listener != Listener::Zmq;
    against(has_claims, attack).await;
}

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

/// Bans do not apply to the admin API, so that operators cannot lock themselves out.
#[tokio::test(flavor = "multi_thread")]
async fn disconnected_user_may_return_and_a_banned_one_may_not() {
    let attack = async |listener: Listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let [mut ann, mut bob] = fixture.connect_both().await;
        let principal = fixture.principal(&fixture.ann);
        if !listener.is_http() {
            fixture
                .command(&["sessions", "disconnect", &principal])
                .await;
            fixture.assert_disconnected(&mut ann).await;
            ann = fixture.connect(&fixture.ann.credential()).await;
        }
        fixture.command(&["bans", "add", &principal]).await;
        fixture.assert_disconnected(&mut ann).await;
        fixture.assert_locked_out(&fixture.ann.credential()).await;
        fixture.assert_served(&mut bob).await;
    };
    against(|listener| listener != Listener::Admin, attack).await;
}

async fn withdraw_permission(listener: Listener, direction: Direction) {
    let mut fixture = Fixture::start(listener, Login::Secret, direction).await;
    let [mut ann, mut bob] = fixture.connect_both().await;
    fixture.ann.has_permission = false;
    fixture.reload().await;
    fixture.assert_only_served(&mut bob, &mut ann).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_permission_stops_a_publisher() {
    let attack = async |listener| withdraw_permission(listener, Direction::Publish).await;
    against(|_| true, attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_permission_stops_a_subscriber() {
    let attack = async |listener| withdraw_permission(listener, Direction::Subscribe).await;
    against(|listener| !listener.is_http(), attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_do_not_lock_out_another_user_at_the_same_address() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let guesses = (0..12).map(|number| fixture.ann.guess(number));
        let guesses = guesses.map(async |guess| fixture.assert_locked_out(&guess).await);
        join_all(guesses).await;
        fixture.connect(&fixture.bob.credential()).await;
    };
    against(|_| true, attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_tokens_do_not_lock_out_a_valid_one() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Token, Direction::Publish).await;
        for number in 0..12 {
            fixture.assert_locked_out(&fixture.ann.guess(number)).await;
        }
        fixture.connect(&fixture.ann.credential()).await;
    };
    against(|listener| listener.supports(Login::Token), attack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ban_outlives_a_restore_of_the_store() {
    let attack = async |listener| {
        let mut fixture = Fixture::start(listener, Login::Secret, Direction::Publish).await;
        let folder = tempfile::tempdir().unwrap();
        let backup = folder.path().join("backup");
        let backup = backup.to_str().unwrap();
        let ann = fixture.principal(&fixture.ann);
        fixture.command(&["store", "backup", backup]).await;
        fixture.command(&["bans", "add", &ann]).await;
        fixture.restart_after(&["store", "restore", backup]).await;
        if let Some(mut ann) = fixture.try_connect(&fixture.ann.credential()).await {
            fixture.assert_disconnected(&mut ann).await;
        }
        fixture.connect(&fixture.bob.credential()).await;
    };
    against(|listener| listener != Listener::Admin, attack).await;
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
async fn amqp_uploads_beyond_a_users_slots_take_turns() {
    let mut fixture = Fixture::start(Listener::Amqp, Login::Secret, Direction::Publish).await;
    let mut wires = Vec::new();
    for _ in 0..12 {
        let client = fixture.try_connect(&fixture.ann.credential()).await;
        let Some(Client::Amqp(mut wire, 0)) = client else {
            panic!("the listener refuses ann");
        };
        let start = amqp::unfinished_transfer(0, &vec![b'x'; 90_000]);
        wire.write(&start).await.unwrap();
        wires.push(wire);
    }
    for wire in &mut wires {
        wire.write(&amqp::last_transfer()).await.unwrap();
    }
    for wire in wires {
        fixture.assert_served(&mut Client::Amqp(wire, 1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn amqp_upload_that_stalls_is_closed_despite_heartbeats() {
    let mut fixture = Fixture::start(Listener::Amqp, Login::Secret, Direction::Publish).await;
    let idle = "name = 'tested'\namqp.idle_timeout = '2s'".into();
    fixture.edits.push(("name = 'tested'", idle));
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
        assert!(Instant::now() < deadline, "the upload keeps its slot");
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
