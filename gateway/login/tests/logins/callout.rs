use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use weida_engine::access::auth::{ClientInfo, Login, LoginError};
use weida_engine::config::AuthMethod::{Http, Password};
use weida_engine::config::{Secret, Time};
use weida_login::{CalloutConfig, CredentialConfig};
use weida_testkit::{TIMEOUT, eventually};

use crate::server::Server;
use crate::{LoginFixture, passwords};

const ALLOW: &str = r#"{"allow": true}"#;

fn config(server: &Server) -> CredentialConfig {
    CredentialConfig {
        http: Some(CalloutConfig {
            url: server.url.clone(),
            token: Some(Secret::new("t0ken")),
            timeout: Time::new(30_000),
            cache_ttl: Time::new(60_000),
            ca_file: None,
            allow_plaintext_password: false,
        }),
        ..CredentialConfig::default()
    }
}

#[tokio::test]
async fn server_receives_the_login_and_names_the_user() {
    let body = json!({ "allow": true, "user": "p7", "claims": { "site": "a" }, "expires_in": 99 });
    let server = Server::start(200, &body.to_string()).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    let identity = gateway.log_in("ann", "secret").await.unwrap();
    assert_eq!(identity.principal().as_str(), "user:p7");
    assert!(identity.claim("site") == Some("a") && identity.expiry().is_some());

    let request = server.state.lock().requests[0].clone();
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("POST /auth?v=1 HTTP/1.1") && head.contains("Bearer t0ken"));
    let expected = json!({
        "user": "ann", "password": "secret", "client_id": "press", "address": "192.0.2.1",
        "listener": "devices",
    });
    assert_eq!(serde_json::from_str::<Value>(body).unwrap(), expected);

    gateway.reload(&[config(&server)]);
    assert!(identity.is_accepted());
    gateway.reload(&[]);
    assert!(!identity.is_accepted());
}

#[tokio::test]
async fn disconnect_removes_only_the_selected_logins_from_the_cache() {
    let server = Server::start(200, ALLOW).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    for (selector, keeps_bob) in [
        ("user:ann", true),
        ("address:192.0.2.0/24", false),
        ("client-id:press", false),
    ] {
        server.respond(200, ALLOW);
        for user in ["ann", "bob"] {
            gateway.log_in(user, "secret").await.unwrap();
        }
        server.respond(403, "");
        gateway.security.disconnect(&selector.parse().unwrap());
        gateway.log_in("ann", "secret").await.unwrap_err();
        assert_eq!(gateway.log_in("bob", "secret").await.is_ok(), keeps_bob);
    }
}

#[tokio::test]
async fn only_an_explicit_approval_logs_in() {
    let server = Server::start(200, ALLOW).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    let huge = format!(r#"{{"allow": true{}}}"#, " ".repeat(1 << 20));
    for (status, body, is_denied) in [
        (200, r#"{"allow": false}"#, true),
        (401, ALLOW, true),
        (403, "", true),
        (200, "<html>It works!</html>", false),
        (200, r#"{"allow": "true"}"#, false),
        (200, "[true, null, null, null]", false),
        (200, r#"{"allow": true, "user": ""}"#, false),
        (200, &huge, false),
        (302, ALLOW, false),
        (500, ALLOW, false),
    ] {
        server.respond(status, body);
        let error = gateway.log_in("ann", "secret").await.unwrap_err();
        assert_eq!(matches!(error, LoginError::Denied(_)), is_denied, "{error}");
    }
    server.respond(200, ALLOW);
    gateway.log_in("ann", "secret").await.unwrap();
}

#[tokio::test]
async fn hanging_server_delays_no_cached_or_local_user_and_the_cache_fails_closed() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(200, ALLOW).await;
    let file = passwords::config(&folder, &format!("local:{}", passwords::BCRYPT));
    let gateway = LoginFixture::start(&[Password, Http], &[config(&server), file]);
    gateway.log_in("ann", "secret").await.unwrap();
    // A wrong password for a user in the file does not fall back to the server.
    gateway.log_in("local", "wrong").await.unwrap_err();

    server.state.lock().response = None;
    let (hung, ()) = tokio::join!(gateway.log_in("ann", "other"), async {
        assert!(eventually(|| server.request_count() == 2, TIMEOUT).await);
        gateway.log_in("ann", "secret").await.unwrap();
        gateway.log_in("local", "secret").await.unwrap();
        tokio::time::pause();
    });
    assert!(matches!(hung, Err(LoginError::Unavailable(_))));
    tokio::time::advance(Duration::from_secs(60)).await;
    gateway.log_in("ann", "secret").await.unwrap_err();
}

#[tokio::test]
async fn hanging_requests_do_not_block_other_logins() {
    let server = Server::start(200, ALLOW).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    server.state.lock().response = None;
    let hanging = futures_util::future::join_all((0..70).map(|_| gateway.log_in("eve", "x")));
    let bystander = async {
        assert!(eventually(|| server.request_count() == 70, TIMEOUT).await);
        server.respond(200, ALLOW);
        gateway.log_in("ann", "secret").await.unwrap();
    };
    tokio::select! {
        _ = hanging => panic!("the requests did not hang"),
        () = bystander => {}
    }
}

#[tokio::test]
async fn connection_is_reused_and_replaced_when_the_server_closes_it() {
    let server = Server::start(200, ALLOW).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    for (user, closes, connections) in [("a", false, 1), ("b", true, 1), ("c", true, 2)] {
        server.state.lock().closes = closes;
        gateway.log_in(user, "secret").await.unwrap();
        assert_eq!(server.state.lock().connections, connections);
    }
}

#[tokio::test]
async fn answer_for_a_client_that_left_serves_only_the_same_login() {
    let server = Server::start(200, ALLOW).await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    let is_cached = || matches!(gateway.log_in("ann", "secret").now_or_never(), Some(Ok(_)));
    assert!(eventually(is_cached, TIMEOUT).await);
    server.respond(403, "");
    gateway.log_in("ann", "other").await.unwrap_err();
}

#[tokio::test]
async fn rejections_lock_out_a_client_that_does_not_wait_for_them() {
    let server = Server::start(403, "").await;
    let gateway = LoginFixture::start(&[Http], &[config(&server)]);
    for guess in ["1", "2", "3", "4", "5"] {
        assert!(gateway.log_in("ann", guess).now_or_never().is_none());
    }
    let login = Login {
        client: ClientInfo {
            address: Some([192, 0, 2, 1].into()),
            ..ClientInfo::default()
        },
        user: "ann",
        ..Login::default()
    };
    assert!(eventually(|| gateway.security.is_throttled(&login), TIMEOUT).await);
}
