//! Tests of how the loader validates referenced files and machine limits, and that the examples in
//! the documentation are valid.

use std::path::Path;

use rcgen::{CertificateParams, KeyPair};
use weida_gateway::config::{ConfigInput, Diagnostics, load};
use weida_gateway::registry;
use weida_login::passwd::{HashScheme, PasswordFile};

const BASE: &str = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
"##;

const TLS: &str = r##"
[[listener]]
name = "tls"
protocol = "mqtt"
bind = "127.0.0.1:8883"
auth = ["anonymous"]
tls = { cert_file = "tls.crt", key_file = "tls.key" }
"##;

/// Writes `text` as the configuration in `folder`, and returns the codes of its diagnostics.
fn codes(folder: &Path, text: &str) -> Vec<&'static str> {
    codes_of(&diagnostics_for(folder, text))
}

fn codes_of(report: &Diagnostics) -> Vec<&'static str> {
    report.entries().iter().map(|entry| entry.code).collect()
}

/// Returns the diagnostics for `text`, ignoring this machine's memory size.
pub(crate) fn diagnostics_for(folder: &Path, text: &str) -> Diagnostics {
    diagnostics_with(folder, text, true)
}

fn diagnostics_with(folder: &Path, text: &str, allow_overcommit: bool) -> Diagnostics {
    let file = folder.join("gateway.toml");
    std::fs::write(&file, text).expect("the file can be written");
    match load(&ConfigInput {
        file,
        allow_overcommit,
        environment: vec![("RABBIT_PASSWORD".into(), "guest".into())],
        adapters: registry::adapters(),
    }) {
        Ok((_, report)) | Err(report) => report,
    }
}

fn set_mode(path: &Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("the file exists");
}

/// Writes a file that only its owner can read.
fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).expect("the file can be written");
    set_mode(path, 0o600);
}

/// Writes `tls.crt` and `tls.key`, with a certificate that expires on the given day.
fn write_pair(folder: &Path, (year, month, day): (i32, u8, u8)) {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(year, month, day);
    let certificate = params.self_signed(&key).expect("a certificate");
    std::fs::write(folder.join("tls.crt"), certificate.pem()).expect("the file can be written");
    write_secret(&folder.join("tls.key"), &key.serialize_pem());
}

/// Returns an empty revocation list of an unknown CA, which expires in `year`.
pub(crate) fn revocation_list(year: i32) -> String {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "devices");
    let issuer = rcgen::Issuer::new(params, KeyPair::generate().expect("a key"));
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(year, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(&issuer)
        .and_then(|list| list.pem())
        .expect("a list")
}

/// Returns the date `days` days from now.
fn days_from_now(days: u64) -> (i32, u8, u8) {
    let then = std::time::SystemTime::now() + std::time::Duration::from_secs(days * 86_400);
    let text = humantime::format_rfc3339(then).to_string();
    let mut parts = text.split(['-', 'T']);
    let mut next = || parts.next().expect("a date has three parts");
    let year = next().parse().expect("a year");
    (
        year,
        next().parse().expect("a month"),
        next().parse().expect("a day"),
    )
}

#[test]
fn valid_key_pair_has_no_diagnostics() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    assert!(codes(folder.path(), &format!("{BASE}{TLS}")).is_empty());
}

#[test]
fn expiring_or_expired_certificate_is_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    for (day, expected) in [
        (days_from_now(5), vec!["W011"]),
        (days_from_now(20), vec![]),
        ((2021, 1, 1), vec!["W011"]),
    ] {
        write_pair(folder.path(), day);
        assert_eq!(
            codes(folder.path(), &format!("{BASE}{TLS}")),
            expected,
            "{day:?}"
        );
    }
}

#[test]
fn mismatched_key_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    let key = folder.path().join("tls.key");
    let first = std::fs::read_to_string(&key).unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    write_secret(&key, &first);
    assert_eq!(codes(folder.path(), &format!("{BASE}{TLS}")), ["E026"]);
}

#[test]
fn chain_in_the_wrong_order_and_encrypted_key_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let report = || diagnostics_for(folder.path(), &format!("{BASE}{TLS}")).to_text(false);
    let chain = folder.path().join("tls.crt");
    let mut certificates = String::new();
    for _ in 0..2 {
        write_pair(folder.path(), (2090, 1, 1));
        certificates += &std::fs::read_to_string(&chain).unwrap();
    }
    std::fs::write(&chain, certificates).unwrap();
    assert!(report().contains("wrong order"), "{}", report());
    for (label, header) in [("ENCRYPTED", ""), ("RSA", "Proc-Type: 4,ENCRYPTED\n\n")] {
        let label = format!("{label} PRIVATE KEY");
        let key = format!("-----BEGIN {label}-----\n{header}MAA=\n-----END {label}-----\n");
        write_secret(&folder.path().join("tls.key"), &key);
        assert!(report().contains("is encrypted"), "{}", report());
    }
}

#[test]
fn world_readable_key_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    for (mode, expected) in [
        (0o644, vec!["E012"]),
        (0o604, vec!["E012"]),
        (0o640, vec![]),
    ] {
        set_mode(&folder.path().join("tls.key"), mode);
        assert_eq!(
            codes(folder.path(), &format!("{BASE}{TLS}")),
            expected,
            "{mode:o}"
        );
    }
}

#[test]
fn client_certificates_need_an_authority() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    let with = |keys: &str| format!("{BASE}{}", TLS.replace(" }", &format!(", {keys} }}")));
    assert_eq!(
        codes(folder.path(), &with("client_auth = \"required\"")),
        ["E028"]
    );
    assert!(
        codes(
            folder.path(),
            &with("client_auth = \"required\", client_ca_file = \"tls.crt\"")
        )
        .is_empty()
    );
    std::fs::write(folder.path().join("ca.pem"), "no certificate").unwrap();
    assert_eq!(
        codes(folder.path(), &with("client_ca_file = \"ca.pem\"")),
        ["E025"]
    );
}

#[test]
fn ca_issued_identity_is_checked_like_any_key_pair() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    let text = format!("{BASE}[identity]\ncert_file = \"tls.crt\"\nkey_file = \"tls.key\"\n");
    assert!(codes(folder.path(), &text).is_empty());
    std::fs::remove_file(folder.path().join("tls.key")).unwrap();
    assert_eq!(codes(folder.path(), &text), ["E013"]);
}

#[test]
fn the_admin_token_comes_from_a_private_file() {
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    let text = format!("{BASE}[admin]\nbind = \"0.0.0.0:7480\"\ntoken_file = \"token\"\n");
    write_secret(&token, "0123456789abcdef0123456789abcdef\n");
    assert!(codes(folder.path(), &text).is_empty());
    set_mode(&token, 0o644);
    assert_eq!(codes(folder.path(), &text), ["E012"]);
    write_secret(&token, "short\n");
    assert_eq!(codes(folder.path(), &text), ["E060"]);
    write_secret(&token, "");
    assert_eq!(codes(folder.path(), &text), ["E013"]);
}

#[test]
fn an_inline_secret_is_a_warning_where_it_is_allowed_and_never_shown() {
    let folder = tempfile::tempdir().unwrap();
    let text = BASE.replace("data_dir", "allow_inline_secrets = true\ndata_dir")
        + "[admin]\ntoken = \"correct-horse-battery-staple\"\n";
    let report = diagnostics_for(folder.path(), &text);
    assert!(!report.has_errors());
    assert_eq!(report.entries()[0].code, "W001");
    assert!(!(report.to_text(true) + &report.to_json()).contains("horse"));
    let file = folder.path().join("gateway.toml");
    let (config, _) = load(&ConfigInput {
        file,
        adapters: registry::adapters(),
        ..ConfigInput::default()
    })
    .unwrap();
    assert!(
        !format!("{config:?}").contains("horse"),
        "Debug of a configuration shows a secret"
    );
    assert_eq!(
        config.admin.token.unwrap().expose(),
        "correct-horse-battery-staple"
    );
}

#[test]
fn one_malformed_line_invalidates_a_password_file() {
    let mut users = PasswordFile::default();
    users.set("alice", "s3cret", HashScheme::default()).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("passwd");
    users.save(&file).unwrap();
    let good = std::fs::read_to_string(&file).unwrap();
    let hash = good.trim().strip_prefix("alice:").unwrap().to_owned();
    assert!(
        PasswordFile::parse(good.as_bytes())
            .unwrap()
            .verify("alice", "s3cret")
    );
    assert!(PasswordFile::parse(b"").unwrap().names().next().is_none());

    // Comments are not users, and survive an edit.
    let commented = format!("# old\nbob:{hash}\r\n\n#eve:{hash}\n{good}");
    let mut users = PasswordFile::parse(commented.as_bytes()).unwrap();
    assert_eq!(users.names().collect::<Vec<_>>(), ["bob", "alice"]);
    assert!(users.delete("bob"));
    users.save(&file).unwrap();
    let saved = std::fs::read_to_string(&file).unwrap();
    assert_eq!(saved, format!("# old\n\n#eve:{hash}\n{good}"));

    let other = |from: &str, to: &str| format!("alice:{}\n", hash.replace(from, to));
    for (bad, line) in [
        ("\n# comment\nbob\n".to_owned(), 3),
        (format!("{good}{good}"), 2),
        (format!("{good}bob:plain\n"), 2),
        (format!("{good}bob:\n"), 2),
        (format!("{good}bob\n"), 2),
        (format!(":{hash}\n"), 1),
        (format!(" alice:{hash}\n"), 1),
        (other("argon2id", "argon2i"), 1),
        (other("argon2id", "argon2d"), 1),
        (other("argon2id", "scrypt"), 1),
        (other("v=19", "v=16"), 1),
        (other("v=19$", ""), 1),
        (other("m=19456", "m=99999999"), 1),
        (other("m=19456", "m=1"), 1),
        (other("t=2", "t=1000"), 1),
        (format!("alice:{}\n", &hash[..hash.rfind('$').unwrap()]), 1),
        ("alice:$2b$12$abcdefghijklmnopqrstuv\n".to_owned(), 1),
    ] {
        let error = PasswordFile::parse(bad.as_bytes())
            .expect_err(&bad)
            .to_string();
        assert!(
            error.starts_with(&format!("line {line}: ")),
            "{error}\n{bad}"
        );
        assert!(!error.contains(&hash), "{error}");
    }
    let not_text = [good.as_bytes(), b"\xff:x\n"].concat();
    assert_eq!(
        PasswordFile::parse(not_text).unwrap_err().to_string(),
        "line 2: invalid UTF-8"
    );
}

#[test]
fn password_listener_needs_a_valid_private_file() {
    let folder = tempfile::tempdir().unwrap();
    let text = BASE
        .replace("[\"anonymous\"]\n[[acl]]", "[\"password\"]\n[[acl]]")
        .replace("principals = [\"anonymous\"]", "principals = [\"user:*\"]")
        + "[[credential]]\nfile = \"passwd\"\n";
    let file = folder.path().join("passwd");
    assert_eq!(codes(folder.path(), &text), ["E013"]);
    let mut users = PasswordFile::default();
    users.set("alice", "s3cret", HashScheme::default()).unwrap();
    users.save(&file).unwrap();
    assert!(codes(folder.path(), &text).is_empty());
    set_mode(&file, 0o644);
    assert_eq!(codes(folder.path(), &text), ["E012"]);
    write_secret(&file, "alice:plain\n");
    assert_eq!(codes(folder.path(), &text), ["E052"]);
}

/// The default is lowered to fit the open-file limit. An explicit value above it is rejected.
#[test]
fn max_sessions_must_fit_the_open_file_limit() {
    let folder = tempfile::tempdir().unwrap();
    assert!(codes(folder.path(), BASE).is_empty());
    let many = format!("{BASE}[limits]\nmax_sessions = 1000000\n");
    let found = diagnostics_for(folder.path(), &many);
    if found.has_errors() {
        assert_eq!(found.entries()[0].code, "E070");
        assert!(found.entries()[0].message.contains("open files"));
    }
    let over =
        BASE.replace("auth =", "max_sessions = 20\nauth =") + "[limits]\nmax_sessions = 10\n";
    assert_eq!(codes(folder.path(), &over), ["E070"]);
}

/// `--allow-overcommit` disables this check.
#[test]
fn explicit_limits_must_fit_the_memory() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{BASE}[limits]\nmax_held_bytes = \"1024GiB\"\n");
    let rejected = diagnostics_with(folder.path(), &text, false);
    assert_eq!(codes_of(&rejected), ["E071"]);
    let file = folder.path().join("gateway.toml");
    assert!(
        load(&ConfigInput {
            file,
            allow_overcommit: true,
            adapters: registry::adapters(),
            ..ConfigInput::default()
        })
        .is_ok()
    );
    let small = text.replace("1024GiB", "64MiB");
    let small = diagnostics_with(folder.path(), &small, false);
    assert!(codes_of(&small).is_empty());
}

#[test]
fn mosquitto_migration_example_is_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/protocols/mqtt.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once("# weida-gateway.toml\n").unwrap();
    let (text, _) = rest.split_once("```").unwrap();
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    for (from, to) in [("tls.crt", "server.pem"), ("tls.key", "server.key")] {
        std::fs::rename(folder.path().join(from), folder.path().join(to)).unwrap();
    }
    let mut users = PasswordFile::default();
    users
        .set("press-7", "s3cret", HashScheme::default())
        .unwrap();
    users.save(&folder.path().join("passwd")).unwrap();
    let report = diagnostics_for(folder.path(), text);
    assert!(report.entries().is_empty(), "{}", report.to_text(false));
}

#[test]
fn introductory_examples_have_no_diagnostics() {
    for name in ["../README.md", "../docs/guides/quick-start.md"] {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let page = std::fs::read_to_string(page).unwrap();
        let (_, rest) = page.split_once("```toml\n").unwrap();
        let (text, _) = rest.split_once("```").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let found = diagnostics_for(folder.path(), text);
        assert!(found.entries().is_empty(), "{}", found.to_text(false));
    }
}

#[test]
fn routes_of_the_broker_guide_extend_the_quick_start() {
    let first_example = |name: &str| {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let page = std::fs::read_to_string(docs.join(name)).unwrap();
        let (_, rest) = page.split_once("```toml\n").unwrap();
        rest.split_once("```").unwrap().0.to_owned()
    };
    let text = ["guides/quick-start.md", "guides/brokers.md"]
        .map(first_example)
        .concat();
    let folder = tempfile::tempdir().unwrap();
    let found = diagnostics_for(folder.path(), &text);
    assert!(found.entries().is_empty(), "{}", found.to_text(false));
}

/// A CURVE key, used as both secret and public key.
const CURVE: &str = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";

/// Each recipe must be a complete configuration once the files that it names exist.
#[test]
fn cookbook_recipes_are_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/cookbook.md");
    let page = std::fs::read_to_string(page).unwrap();
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    let mut users = PasswordFile::default();
    users
        .set("press-7", "s3cret", HashScheme::default())
        .unwrap();
    users.save(&folder.path().join("passwd")).unwrap();
    for name in ["curve.key", "curve.allowed"] {
        write_secret(&folder.path().join(name), &format!("{CURVE}\n"));
    }
    for name in [
        "artemis.password",
        "elasticsearch.password",
        "influxdb.password",
        "oauth.secret",
        "proxy.password",
        "kafka.password",
        "rabbitmq.password",
        "nats.password",
        "postgres.password",
        "things.password",
        "webhook.token",
    ] {
        write_secret(&folder.path().join(name), "s3cret\n");
    }
    std::fs::write(
        folder.path().join("sparkplug_b.desc"),
        crate::sparkplug::descriptors(),
    )
    .unwrap();
    let mut read = 0;
    for recipe in page.split("\n## ").skip(1) {
        let (title, _) = recipe.split_once('\n').unwrap();
        for rest in recipe.split("```toml\n").skip(1) {
            let (text, _) = rest.split_once("```").unwrap();
            // `running/variables.rs` checks this one, with its environment.
            if text.contains("${SITE_ID}") {
                continue;
            }
            let found = diagnostics_for(folder.path(), text);
            // W013 is expected, because the worker of the RabbitMQ recipe reports `processed`.
            let codes = codes_of(&found);
            let fine = codes.iter().all(|code| *code == "W013");
            assert!(fine, "{title}: {}", found.to_text(false));
            read += 1;
        }
    }
    assert!(read >= 14, "{read}");
}

/// Anyone can create a key, so such a rule would let strangers command the devices.
#[test]
fn no_example_lets_every_key_on_the_network_publish() {
    let mut open = weida_testkit::book::snippets().unwrap();
    open.retain(|snippet| {
        let Ok(file) = snippet.text.parse::<toml::Table>() else {
            return false;
        };
        let tables = |name: &str| {
            file.get(name)
                .and_then(toml::Value::as_array)
                .cloned()
                .unwrap_or_default()
        };
        let has = |table: &toml::Value, key: &str, text: &str| {
            table
                .get(key)
                .is_some_and(|value| value.to_string().contains(text))
        };
        let is_exposed = |listener: &toml::Value| {
            has(listener, "protocol", "weida") && !has(listener, "bind", "127.0.0.1")
        };
        let is_open =
            |rule: &toml::Value| has(rule, "principals", "peer:*") && has(rule, "publish", "");
        tables("listener").iter().any(is_exposed) && tables("acl").iter().any(is_open)
    });
    assert!(open.is_empty(), "{open:#?}");
}

#[test]
fn cluster_example_is_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operations/cluster.md");
    let page = std::fs::read_to_string(page).unwrap();
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    write_secret(&folder.path().join("passwd"), "");
    write_secret(&folder.path().join("admin_token"), &"a1".repeat(32));
    let (_, block) = page.split_once("```toml\n").unwrap();
    let report = diagnostics_for(folder.path(), block.split_once("```").unwrap().0);
    assert!(report.entries().is_empty(), "{}", report.to_text(false));
}

#[test]
fn access_control_examples_are_valid() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let page = std::fs::read_to_string(docs.join("guides/access.md")).unwrap();
    // The examples of logins are fragments.
    let (page, _) = page.split_once("\n## Logins\n").unwrap();
    let folder = tempfile::tempdir().unwrap();
    write_secret(&folder.path().join("passwd"), "");
    for block in page.split("```toml\n").skip(1) {
        let report = diagnostics_for(folder.path(), block.split_once("```").unwrap().0);
        assert!(report.entries().is_empty(), "{}", report.to_text(false));
    }
}

/// The examples of the AMQP guide form one valid configuration.
#[test]
fn amqp_guide_example_is_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/protocols/amqp.md");
    let page = std::fs::read_to_string(page).unwrap();
    let blocks = page.split("```toml\n").skip(1);
    let text: String = blocks
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect();
    let folder = tempfile::tempdir().unwrap();
    for name in ["rabbit.password", "bus.password"] {
        write_secret(&folder.path().join(name), "s3cret");
    }
    let report = diagnostics_for(folder.path(), &text);
    assert!(report.entries().is_empty(), "{}", report.to_text(false));
}

#[test]
fn http_guide_examples_are_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/protocols/http.md");
    let page = std::fs::read_to_string(page).unwrap();
    let blocks = page.split("```toml\n").skip(1);
    let text = String::from_iter(blocks.map(|rest| rest.split_once("```").unwrap().0));
    let folder = tempfile::tempdir().unwrap();
    for name in ["webhook.token", "api.key", "oauth.secret"] {
        write_secret(&folder.path().join(name), "s3cret");
    }
    let report = diagnostics_for(folder.path(), &text);
    assert!(report.entries().is_empty(), "{}", report.to_text(false));
}

#[test]
fn zeromq_guide_example_is_valid() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/protocols/zmq.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once("```toml\n").unwrap();
    let (text, _) = rest.split_once("```").unwrap();
    let folder = tempfile::tempdir().unwrap();
    for name in ["curve.key", "curve.allowed"] {
        write_secret(&folder.path().join(name), &format!("{CURVE}\n"));
    }
    let text = text.replace("sha256:HEX", &format!("sha256:{}", "ab".repeat(32)));
    let text = format!(
        r#"{text}
[gateway]
data_dir = "data"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[acl]]
principals = ["peer:*"]
listener = "weida"
subscribe = ["/ticks"]
"#
    );
    let report = diagnostics_for(folder.path(), &text);
    assert!(report.entries().is_empty(), "{}", report.to_text(false));
}

#[test]
fn revocation_list_must_be_valid_and_needs_a_client_ca() {
    let folder = tempfile::tempdir().unwrap();
    write_pair(folder.path(), (2090, 1, 1));
    let with = |more: &str| TLS.replace("\"tls.key\" }", &format!("\"tls.key\", {more} }}"));
    let crl = "client_crl_file = \"revoked.pem\"";
    let text = format!(
        "{BASE}{}",
        with(&format!("client_ca_file = \"tls.crt\", {crl}"))
    );
    assert_eq!(codes(folder.path(), &text), ["E013"]);
    let list = folder.path().join("revoked.pem");
    std::fs::write(&list, "nothing").unwrap();
    assert_eq!(codes(folder.path(), &text), ["E025"]);
    std::fs::write(
        &list,
        "-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n",
    )
    .unwrap();
    assert_eq!(codes(folder.path(), &text), ["E025"]);
    let version_1 = include_str!("../../../adapters/shared/net/tests/lists/version-1.pem");
    std::fs::write(&list, version_1).unwrap();
    let report = diagnostics_for(folder.path(), &text).to_text(false);
    assert!(
        report.contains("version 1") && report.contains("crlnumber"),
        "{report}"
    );
    std::fs::write(&list, revocation_list(2021)).unwrap();
    assert_eq!(codes(folder.path(), &text), ["W011"]);
    std::fs::write(&list, revocation_list(2090)).unwrap();
    assert!(codes(folder.path(), &text).is_empty());
    assert_eq!(
        codes(folder.path(), &format!("{BASE}{}", with(crl))),
        ["E028"]
    );
}
