//! OpenSSL signed the tokens in `fixtures/tokens.txt`, one per algorithm, for the user `ann`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use data_encoding::BASE64URL_NOPAD as BASE64;
use serde_json::{Value, json};
use weida_engine::access::auth::{ClientInfo, LoginError};
use weida_engine::config::AuthMethod::{Jwt, Password};
use weida_engine::config::Secret;
use weida_login::{CredentialConfig, JwtConfig};
use weida_testkit::{TIMEOUT, eventually, skip_time};

use crate::server::Server;
use crate::{LoginFixture, fixture, passwords};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Skips the shortest time between two fetches of the keys. No fetch may be in progress.
async fn skip_fetch_interval() {
    skip_time(Duration::from_secs(2)).await;
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn config(change: impl FnOnce(&mut JwtConfig)) -> [CredentialConfig; 1] {
    let mut jwt = JwtConfig {
        issuer: Some("idp".into()),
        audience: vec!["gateway".to_owned()].into(),
        ..JwtConfig::default()
    };
    change(&mut jwt);
    [CredentialConfig {
        jwt: Some(jwt),
        ..CredentialConfig::default()
    }]
}

fn with_secret(secret: &str) -> [CredentialConfig; 1] {
    config(|jwt| jwt.secret = Some(Secret::new(secret)))
}

/// Returns valid claims with some changes. A claim that is set to null is removed.
fn claims(changes: Value) -> Value {
    let mut claims = json!({ "iss": "idp", "aud": "gateway", "sub": "ann", "exp": now() + 600 });
    let map = claims.as_object_mut().unwrap();
    map.extend(changes.as_object().unwrap().clone());
    map.retain(|_, value| !value.is_null());
    claims
}

fn token(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let parts = [header, claims].map(|part| BASE64.encode(part.to_string().as_bytes()));
    let message = parts.join(".");
    format!("{message}.{}", BASE64.encode(&sign(message.as_bytes())))
}

fn hs256(header: &Value, claims: &Value, secret: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    token(header, claims, |text| {
        hmac::sign(&key, text).as_ref().into()
    })
}

fn signed(changes: Value) -> String {
    hs256(
        &json!({ "alg": "HS256" }),
        &claims(changes),
        SECRET.as_bytes(),
    )
}

/// Returns the key with this number as a JWK, and a token that it has signed.
fn ed25519(number: u8) -> (Value, String) {
    let key = Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap();
    let kid = number.to_string();
    let x = BASE64.encode(key.public_key().as_ref());
    let header = json!({ "alg": "EdDSA", "kid": kid });
    (
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": kid, "x": x }),
        token(&header, &claims(json!({})), |text| {
            key.sign(text).as_ref().into()
        }),
    )
}

fn key_set(numbers: &[u8]) -> String {
    let keys = numbers.iter().map(|number| ed25519(*number).0);
    json!({ "keys": Vec::from_iter(keys) }).to_string()
}

#[tokio::test]
async fn every_public_key_algorithm_works_and_none_can_be_confused_with_hmac() {
    let tokens = std::fs::read_to_string(fixture("tokens.txt")).unwrap();
    for file in ["keys.pem", "keys.json"] {
        let config = config(|jwt| {
            *jwt = JwtConfig::default();
            jwt.key_file = Some(fixture(file).into());
        });
        let gateway = LoginFixture::start(&[Jwt], &config);
        let claims = json!({ "sub": "root", "exp": now() + 600 });
        for valid in tokens.lines() {
            let identity = gateway.log_in("ignored", valid).await.expect(valid);
            assert_eq!(identity.principal().as_str(), "user:ann");
            let mut parts: Vec<_> = valid.split('.').map(str::to_owned).collect();
            parts[1] = BASE64.encode(claims.to_string().as_bytes());
            gateway.log_in("", &parts.join(".")).await.unwrap_err();
        }
        let keys = std::fs::read(fixture("keys.json")).unwrap();
        let keys: Value = serde_json::from_slice(&keys).unwrap();
        let ed25519 = BASE64.decode(keys["keys"][1]["x"].as_str().unwrap().as_bytes());
        for public in [
            ed25519.unwrap(),
            std::fs::read(fixture(file)).unwrap(),
            vec![],
        ] {
            let forged = hs256(&json!({ "alg": "HS256", "kid": "ed" }), &claims, &public);
            gateway.log_in("", &forged).await.unwrap_err();
        }
    }
}

#[tokio::test]
async fn invalid_tokens_are_rejected_with_their_reason_and_lock_no_client_out() {
    let gateway = LoginFixture::start(&[Jwt], &with_secret(SECRET));
    let valid = claims(json!({}));
    let critical = json!({ "alg": "HS256", "crit": ["b64"] });
    for (token, reason) in [
        (signed(json!({ "exp": now() - 1 })), "expired"),
        (signed(json!({ "exp": null })), "no `exp`"),
        (signed(json!({ "exp": "never" })), "no `exp`"),
        (signed(json!({ "nbf": now() + 300 })), "not valid yet"),
        (signed(json!({ "iss": "other" })), "issuer"),
        (signed(json!({ "iss": null })), "issuer"),
        (signed(json!({ "aud": ["other"] })), "audience"),
        (signed(json!({ "aud": null })), "audience"),
        (signed(json!({ "sub": "" })), "user name"),
        (signed(json!({ "sub": "a\nb" })), "user name"),
        (signed(json!({ "x": "x".repeat(20_000) })), "larger"),
        (
            token(&json!({ "alg": "none" }), &valid, |_| vec![]),
            "unsigned",
        ),
        (
            token(&json!({ "alg": "HS256" }), &valid, |_| vec![]),
            "signature",
        ),
        (
            token(&json!({ "alg": "RS256" }), &valid, |_| vec![]),
            "no key",
        ),
        (hs256(&critical, &valid, SECRET.as_bytes()), "critical"),
        ("secret".to_owned(), "malformed"),
    ] {
        let error = gateway.log_in("jwt", &token).await.expect_err(reason);
        assert!(error.reason().contains(reason), "{error}: {reason}");
    }
    let expiry = now() + 99;
    let changes = json!({
        "aud": ["other", "gateway"], "nbf": now() + 5, "exp": expiry, "site": { "id": 7 },
    });
    let identity = gateway.log_in("jwt", &signed(changes)).await.unwrap();
    assert_eq!(identity.claim("site.id"), Some("7"));
    assert_eq!(
        identity.expiry(),
        Some(UNIX_EPOCH + Duration::from_secs(expiry))
    );
}

#[tokio::test]
async fn reload_revokes_tokens_that_it_no_longer_accepts() {
    let token = signed(json!({}));
    let changed = |change: fn(&mut JwtConfig)| {
        let mut config = with_secret(SECRET);
        change(config[0].jwt.as_mut().unwrap());
        config
    };
    for (next, is_accepted) in [
        (changed(|jwt| jwt.issuer = None), true),
        (changed(|jwt| jwt.issuer = Some("other".into())), false),
        (changed(|jwt| jwt.audience = Vec::new().into()), false),
        (with_secret(&SECRET.repeat(2)), false),
    ] {
        let gateway = LoginFixture::start(&[Jwt], &with_secret(SECRET));
        let identity = gateway.log_in("", &token).await.unwrap();
        gateway.reload(&next);
        assert_eq!(identity.is_accepted(), is_accepted);
        assert_eq!(gateway.log_in("", &token).await.is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn tokens_and_passwords_share_a_listener() {
    let folder = tempfile::tempdir().unwrap();
    let [jwt] = with_secret(SECRET);
    let file = passwords::config(&folder, &format!("bob:{}", passwords::BCRYPT));
    let configs = [jwt, file];
    for methods in [&[Jwt, Password][..], &[Jwt], &[Password]] {
        let gateway = LoginFixture::start(methods, &configs);
        let with_token = gateway.log_in("bob", &signed(json!({}))).await;
        assert_eq!(with_token.is_ok(), methods.contains(&Jwt));
        let with_password = gateway.log_in("bob", "secret").await;
        assert_eq!(with_password.is_ok(), methods.contains(&Password));
    }
}

#[tokio::test]
async fn rotation_admits_the_new_key_and_disconnects_the_old_one() {
    let server = Server::start(200, &key_set(&[1])).await;
    let config = config(|jwt| jwt.jwks_url = Some(server.url.clone()));
    let gateway = LoginFixture::start(&[Jwt], &config);
    let [old, new] = [1, 2].map(|number| ed25519(number).1);
    let identity = gateway.log_in("", &old).await.unwrap();
    let is_closed = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_closed);
    let close = move |_| flag.store(true, Ordering::Relaxed);
    let _connection = (gateway.security).register(&identity, ClientInfo::default(), close);

    gateway.reload(&config);
    assert!(identity.is_accepted(), "a reload keeps the keys");
    server.respond(200, &key_set(&[2]));
    let unknown: Vec<_> = (3..50).map(|number| ed25519(number).1).collect();
    let flood = unknown.iter().map(|token| gateway.log_in("", token));
    let flood = futures_util::future::join_all(flood);
    let (flood, login) = tokio::join!(flood, gateway.log_in("", &new));
    assert!(login.is_ok() && flood.iter().all(Result::is_err));
    assert_eq!(server.request_count(), 2);
    assert!(eventually(|| is_closed.load(Ordering::Relaxed), TIMEOUT).await);
}

#[tokio::test]
async fn refresh_finds_a_withdrawn_key_without_a_login() {
    let server = Server::start(200, &key_set(&[1, 2])).await;
    let config = config(|jwt| jwt.jwks_url = Some(server.url.clone()));
    let gateway = LoginFixture::start(&[Jwt], &config);
    let identity = gateway.log_in("", &ed25519(1).1).await.unwrap();
    server.respond(200, &key_set(&[2]));
    skip_fetch_interval().await;
    gateway.credentials.refresh_keys();
    assert!(eventually(|| !identity.is_accepted(), TIMEOUT).await);
}

#[tokio::test]
async fn key_set_without_a_usable_key_withdraws_the_last_one() {
    let symmetric = json!({ "keys": [{ "kty": "oct", "k": BASE64.encode(SECRET.as_bytes()) }] });
    let server = Server::start(200, &key_set(&[1])).await;
    let remote = config(|jwt| jwt.jwks_url = Some(server.url.clone()));
    let gateway = LoginFixture::start(&[Jwt], &remote);
    let identity = gateway.log_in("", &ed25519(1).1).await.unwrap();
    server.respond(200, &symmetric.to_string());
    skip_fetch_interval().await;
    gateway.log_in("", &signed(json!({}))).await.unwrap_err();
    assert!(!identity.is_accepted());
    assert!(gateway.credentials.key_problems()["idp"].contains("no usable key"));

    let folder = tempfile::tempdir().unwrap();
    let local = |keys| config(|jwt| jwt.key_file = crate::write(&folder, "keys", &key_set(keys)));
    gateway.reload(&local(&[1]));
    assert!(identity.is_accepted());
    gateway.reload(&local(&[]));
    assert!(!identity.is_accepted());
}

#[tokio::test]
async fn keys_are_discovered_at_the_issuer_and_fetched_with_a_token() {
    let keys = Server::start(200, &key_set(&[1])).await;
    let server = Server::start(200, "").await;
    let issuer = server.url.replace("?v=1", "/");
    let config = config(|jwt| {
        jwt.issuer = Some(issuer.clone());
        jwt.token = Some(Secret::new("t0ken"));
    });
    let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
    let claims = claims(json!({ "iss": issuer }));
    let token = token(&json!({ "alg": "EdDSA" }), &claims, |text| {
        key.sign(text).as_ref().into()
    });
    for (named, url, problem) in [
        ("other", &*keys.url, "correct `jwt.issuer`"),
        (&*issuer, "http://keys.invalid/", "https://"),
    ] {
        server.respond(
            200,
            &json!({ "issuer": named, "jwks_uri": url }).to_string(),
        );
        let gateway = LoginFixture::start(&[Jwt], &config);
        gateway.log_in("", &token).await.unwrap_err();
        assert!(gateway.credentials.key_problems()[&issuer].contains(problem));
    }
    let document = json!({ "issuer": issuer, "jwks_uri": keys.url });
    server.respond(200, &document.to_string());
    let gateway = LoginFixture::start(&[Jwt], &config);
    gateway.log_in("", &token).await.unwrap();
    let [first, second] = [server, keys].map(|server| server.state.lock().requests[0].clone());
    assert!(first.starts_with("GET /auth/.well-known/openid-configuration "));
    for text in ["Bearer t0ken", "application/jwk-set+json", "user-agent: "] {
        assert!(second.contains(text), "{second}");
    }
}

#[tokio::test]
async fn lists_keep_their_values_and_mark_omitted_ones() {
    let gateway = LoginFixture::start(&[Jwt], &with_secret(SECRET));
    let token = signed(json!({
        "a": ["x", 7], "b": ["y", {}], "c": Vec::from_iter(0..253), "realm": { "id": "r" },
    }));
    let identity = gateway.log_in("", &token).await.unwrap();
    let values = |name| {
        let claims = identity.claims().filter(|(other, _)| *other == name);
        Vec::from_iter(claims.map(|(_, value)| value))
    };
    assert_eq!([values("a"), values("b")], [["x", "7"], ["y", ""]]);
    assert_eq!(values("c")[252..], ["252"]);
    assert_eq!(values("realm.id"), ["r"]);
}

#[tokio::test]
async fn key_server_that_lies_or_hangs_affects_only_unknown_keys() {
    let server = Server::start(200, &key_set(&[1])).await;
    let config = config(|jwt| jwt.jwks_url = Some(server.url.clone()));
    let gateway = LoginFixture::start(&[Jwt], &config);
    let [known, unknown] = [1, 2].map(|number| ed25519(number).1);
    let identity = gateway.log_in("", &known).await.unwrap();

    assert!(gateway.credentials.key_problems().is_empty());
    server.respond(200, r#"{"keys": [{"error": "try later"}]}"#);
    skip_fetch_interval().await;
    let error = gateway.log_in("", &unknown).await.unwrap_err();
    assert!(matches!(error, LoginError::Unavailable(_)), "{error}");
    assert!(gateway.credentials.key_problems()["idp"].starts_with("cannot fetch"));

    server.state.lock().response = None;
    skip_fetch_interval().await;
    let (error, ()) = tokio::join!(gateway.log_in("", &unknown), async {
        assert!(eventually(|| server.request_count() == 3, TIMEOUT).await);
        tokio::time::pause();
        let start = tokio::time::Instant::now();
        gateway.log_in("", &known).await.unwrap();
        assert_eq!(start.elapsed(), Duration::ZERO);
    });
    assert!(matches!(error, Err(LoginError::Unavailable(_))));
    assert!(identity.is_accepted());
}

#[tokio::test(start_paused = true)]
async fn shared_secret_ends_when_its_file_has_new_content() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, SECRET).unwrap();
    let config = config(|jwt| jwt.secret = Some(Secret::from_file(file.path())));
    let gateway = LoginFixture::start(&[Jwt], &config);
    let log_in = async |secret: &str| {
        let header = json!({ "alg": "HS256" });
        let token = hs256(&header, &claims(json!({})), secret.as_bytes());
        gateway.log_in("", &token).await
    };
    let identity = log_in(SECRET).await.unwrap();
    let renewed = SECRET.to_uppercase();
    let blank = " ".repeat(40);
    for (content, is_valid) in [
        (&*renewed, true),
        ("", true),
        (&blank, true),
        ("short", false),
    ] {
        std::fs::write(&file, content).unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        gateway.reload(&config);
        assert!(!identity.is_accepted());
        assert!(log_in(SECRET).await.is_err());
        assert_eq!(log_in(&renewed).await.is_ok(), is_valid);
        assert_eq!(log_in(content).await.is_ok(), content == renewed);
    }
}
