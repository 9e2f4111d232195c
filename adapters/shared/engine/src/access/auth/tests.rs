use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use super::testing::Users;
use super::*;

fn security() -> (Arc<Security>, Users) {
    let security = Security::default();
    let users = Users::new(&[("ann", "a"), ("bob", "b")]);
    security.set_authenticator(Arc::new(users.clone()));
    (Arc::new(security), users)
}

fn client(host: u8) -> ClientInfo<'static> {
    ClientInfo {
        listener: "devices",
        address: Some([192, 0, 2, host].into()),
        client_id: Some("press"),
    }
}

async fn log_in(
    security: &Security,
    host: u8,
    user: &str,
    password: &str,
) -> Result<Identity, LoginError> {
    let login = Login {
        client: client(host),
        user,
        password: password.as_bytes(),
        ..Login::default()
    };
    security.login(&login).await
}

/// Registers a connection, and returns the reasons with which it was closed.
fn connect(
    security: &Arc<Security>,
    identity: &Identity,
) -> (Registration, Arc<Mutex<Vec<Revocation>>>) {
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&reasons);
    let registration = security.register(identity, client(1), move |why| seen.lock().push(why));
    (registration.unwrap(), reasons)
}

#[tokio::test(start_paused = true)]
async fn guessing_locks_one_user_at_one_address_for_a_minute() {
    let (security, _) = security();
    for guess in ["1", "2", "3", "4", "5"] {
        let error = log_in(&security, 1, "ann", guess).await.unwrap_err();
        assert_eq!(error, LoginError::WRONG_PASSWORD);
    }
    let error = log_in(&security, 1, "ann", "a").await.unwrap_err();
    assert_eq!(error, LoginError::Throttled);
    log_in(&security, 1, "bob", "b").await.unwrap();
    log_in(&security, 2, "ann", "a").await.unwrap();
    tokio::time::advance(Duration::from_secs(60)).await;
    log_in(&security, 1, "ann", "a").await.unwrap();
}

/// Tries these wrong tokens, and returns how many of them were checked.
async fn guess_tokens(security: &Security, numbers: std::ops::Range<u32>) -> usize {
    let mut checked = 0;
    for number in numbers {
        let error = log_in(security, 1, "", &number.to_string()).await;
        checked += usize::from(error.unwrap_err() == LoginError::WRONG_PASSWORD);
    }
    checked
}

#[tokio::test(start_paused = true)]
async fn a_few_wrong_tokens_keep_no_new_token_out() {
    let (security, users) = security();
    assert_eq!(guess_tokens(&security, 0..7).await, 7);
    for number in 0..100 {
        let error = log_in(&security, 1, "", "6").await.unwrap_err();
        assert!(matches!(error, LoginError::Denied(_)), "{error}");
        let token = format!("new-{number}");
        users.set("", &token);
        log_in(&security, 1, "", &token).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_are_guessed_once_a_second_and_a_short_one_in_use_not_without_limit() {
    let long = "0123456789abcdefghij";
    for (token, survives_flood) in [("short", false), (long, true)] {
        let (security, users) = security();
        users.set("", token);
        log_in(&security, 1, "", token).await.unwrap();
        assert_eq!(guess_tokens(&security, 0..100).await, 8);
        log_in(&security, 1, "", token).await.unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(guess_tokens(&security, 100..400).await, 1);
        let result = log_in(&security, 1, "", token).await;
        assert_eq!(result.is_ok(), survives_flood, "{result:?}");
        log_in(&security, 2, "", token).await.unwrap();
    }
}

#[tokio::test]
async fn repeated_outdated_password_locks_no_client_out() {
    let (security, _) = security();
    for _ in 0..100 {
        log_in(&security, 1, "ann", "old").await.unwrap_err();
    }
    log_in(&security, 1, "ann", "a").await.unwrap();
}

#[tokio::test]
async fn changed_password_closes_only_that_users_connections_once() {
    let (security, users) = security();
    let identity = log_in(&security, 1, "ann", "a").await.unwrap();
    let (_ann, ann) = connect(&security, &identity);
    let (_bob, bob) = connect(&security, &log_in(&security, 1, "bob", "b").await.unwrap());
    users.set("ann", "new");
    security.sweep();
    security.sweep();
    assert_eq!(*ann.lock(), [Revocation::Revoked]);
    assert_eq!(*bob.lock(), []);
    // The login raced with the change.
    let late = security.register(&identity, client(1), |_| {});
    assert_eq!(late.unwrap_err(), Revocation::Revoked);
}

#[tokio::test]
async fn connection_is_closed_when_its_identity_expires() {
    let (security, _) = security();
    let expiry = SystemTime::now() + Duration::from_secs(1);
    let (sender, mut closed) = tokio::sync::mpsc::channel(1);
    let close = move |why| sender.try_send((why, SystemTime::now())).unwrap();
    let identity = Identity::user("ann").with_expiry(expiry);
    let (why, at) = match security.register(&identity, client(1), close) {
        Ok(_guard) => tokio::select! {
            closed = closed.recv() => closed.unwrap(),
            never = security.run() => match never {},
        },
        // The expiry follows the system clock, and this thread may have stalled until then.
        Err(why) => (why, SystemTime::now()),
    };
    assert!(why == Revocation::Expired && at >= expiry);
}

#[tokio::test]
async fn ban_closes_and_rejects_until_it_ends() {
    for selector in ["user:an*", "address:192.0.2.0/24", "client-id:press"] {
        let (security, _) = security();
        let (_guard, reasons) = connect(&security, &Identity::user("ann"));
        let ban = |until| Ban {
            clients: selector.parse().unwrap(),
            until,
        };
        security.set_bans([ban(None)]);
        security.sweep();
        assert_eq!(*reasons.lock(), [Revocation::Banned]);
        let error = log_in(&security, 1, "ann", "a").await.unwrap_err();
        assert_eq!(error, LoginError::Banned);
        security.set_bans([ban(Some(SystemTime::now()))]);
        log_in(&security, 1, "ann", "a").await.unwrap();
    }
}

#[test]
fn disconnect_skips_closed_connections_and_other_clients() {
    let (security, _) = security();
    drop(connect(&security, &Identity::user("ann")));
    let (_ann, reasons) = connect(&security, &Identity::user("ann"));
    let _bob = connect(&security, &Identity::user("bob"));
    assert_eq!(security.disconnect(&"user:ann".parse().unwrap()), 1);
    assert_eq!(*reasons.lock(), [Revocation::Disconnected]);
}
