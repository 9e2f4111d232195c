//! The same attacks against every listener and the admin API.
//!
//! `ann` is the user who loses her access, and `bob` a bystander who must not notice. To add a
//! protocol, add it to [`Listener`].

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use weida_testkit::{TIMEOUT, bin, eventually_some, run_command};

use crate::common::attacks::client::Client;
use crate::common::attacks::fixture::Fixture;
use crate::common::attacks::listener::{Direction, Listener, Login};
use crate::common::attacks::{against, amqp};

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

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_amqp_uploads_of_one_user_are_all_served() {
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
