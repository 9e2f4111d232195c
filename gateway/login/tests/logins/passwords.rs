use futures_util::FutureExt as _;
use weida_engine::access::auth::LoginError;
use weida_engine::config::AuthMethod::Password;
use weida_login::CredentialConfig;
use weida_login::passwd::{HashScheme, PasswordFile};

use crate::{LoginFixture, write};

/// The hash of `secret`, written by libxcrypt.
pub(crate) const BCRYPT: &str = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

pub(crate) fn config(folder: &tempfile::TempDir, text: &str) -> CredentialConfig {
    CredentialConfig {
        file: write(folder, "passwd", text),
        ..CredentialConfig::default()
    }
}

#[tokio::test]
async fn only_a_known_user_with_the_right_password_logs_in() {
    let folder = tempfile::tempdir().unwrap();
    let text = ["2a", "2b", "2y"].map(|name| format!("{name}:{}", BCRYPT.replace("2b", name)));
    let config = config(&folder, "");
    let mut file = PasswordFile::parse(text.join("\r\n")).unwrap();
    file.set("argon", "secret", HashScheme::Argon2id).unwrap();
    file.set("scram", "secret", HashScheme::Scram).unwrap();
    file.save(config.file.as_ref().unwrap()).unwrap();
    let gateway = LoginFixture::start(&[Password], &[config]);
    for user in file.names() {
        let identity = gateway.log_in(user, "secret").await.unwrap();
        assert_eq!(identity.principal().as_str(), format!("user:{user}"));
        // The decoy of an unknown user has the same password.
        for (user, password) in [(user, "Secret"), (&format!("{user}x"), "secret")] {
            let error = gateway.log_in(user, password).await.unwrap_err();
            assert_eq!(error, LoginError::WRONG_PASSWORD);
        }
    }
    let scram = |user| gateway.security.scram(user);
    assert!(scram("scram").1.is_some() && scram("argon").1.is_none());
    assert_eq!(scram("eve").0.salt, scram("eve").0.salt);
}

#[tokio::test]
async fn reload_revokes_only_removed_changed_and_moved_users() {
    let folder = tempfile::tempdir().unwrap();
    let before = format!("kept:{BCRYPT}\nchanged:{BCRYPT}\nremoved:{BCRYPT}\n");
    let gateway = LoginFixture::start(&[Password], &[config(&folder, &before)]);
    let mut identities = Vec::new();
    for user in ["kept", "changed", "removed"] {
        identities.push(gateway.log_in(user, "secret").await.unwrap());
    }
    let after = format!("changed:{}\nkept:{BCRYPT}", BCRYPT.replace("abc", "cba"));
    gateway.reload(&[config(&folder, &after)]);
    let accepted = identities.iter().map(|identity| identity.is_accepted());
    assert!(accepted.eq([true, false, false]));
    gateway.log_in("changed", "secret").await.unwrap_err();

    gateway.reload(&[]);
    assert!(!identities[0].is_accepted());
    gateway.log_in("kept", "secret").await.unwrap_err();
}

#[test]
fn file_holds_a_fleet() {
    let lines = (0..100_000).map(|number| format!("press-{number}:{BCRYPT}\n"));
    let file = PasswordFile::parse(lines.collect::<String>()).unwrap();
    assert!(file.verify("press-99999", "secret") && !file.verify("press-100000", "secret"));
    let costly = format!("ann:{}", BCRYPT.replace("$04$", "$31$"));
    assert!(PasswordFile::parse(costly).is_err());
}

#[test]
fn generated_passwords_replace_only_their_users() {
    let mut file = PasswordFile::parse(format!("# fleet\nold:{BCRYPT}\nann:{BCRYPT}")).unwrap();
    let passwords = file.generate(&["new".into(), "old".into()]).unwrap();
    assert!(file.names().eq(["old", "ann", "new"]));
    assert!(passwords.iter().all(|password| password.len() == 32));
    assert!(file.verify("new", &passwords[0]) && file.verify("old", &passwords[1]));
    assert!(!file.verify("old", &passwords[0]) && !file.verify("old", "secret"));
    assert!(file.verify("ann", "secret"));

    let before = file.clone();
    for second in ["ann", "a:b"] {
        file.generate(&["ann".into(), second.into()]).unwrap_err();
        assert_eq!(file, before);
    }
}

#[tokio::test]
async fn guesses_count_without_an_answer_and_a_repeated_password_does_not() {
    let folder = tempfile::tempdir().unwrap();
    let gateway = LoginFixture::start(&[Password], &[config(&folder, &format!("ann:{BCRYPT}"))]);
    for _ in 0..20 {
        assert!(gateway.log_in("ann", "secret").now_or_never().is_none());
    }
    gateway.log_in("ann", "secret").await.unwrap();
    for user in ["ann", "unknown"] {
        for guess in ["1", "2", "3", "4", "5"] {
            assert!(gateway.log_in(user, guess).now_or_never().is_none());
        }
        let error = gateway.log_in(user, "secret").await.unwrap_err();
        assert_eq!(error, LoginError::Throttled);
    }
}
