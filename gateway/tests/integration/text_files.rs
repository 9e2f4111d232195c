//! Every kind of text file, as editors and other systems save it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use weida_engine::config::{Secret, files};
use weida_gateway::config::{ConfigInput, load};
use weida_gateway::registry;
use weida_login::passwd::PasswordFile;
use weida_net::tls::{read_certificates, read_private_key};

use crate::cli::{run_gateway, text};
use crate::files::{diagnostics_for, revocation_list};

const ROUTE: &str = "[[broker]]\nname = 'b'\nurl = 'mqtt://localhost'\n[[route]]\nname = 'r'\n\
                     from = { broker = 'b', topic = 'a' }\nto = { broker = 'b', topic = 'b' }\n";
const TOKEN: &str = "0123456789abcdef0123456789abcdef\n";
const CURVE_KEY: &str = "Yne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[IaLV{hID\n";

/// The name of a file, its clean content, and a function that returns what the product makes of it.
/// That function panics if the product rejects the file.
type Kind = (&'static str, String, fn(&Path) -> String);

fn variants(clean: &str) -> [(&'static str, Vec<u8>); 6] {
    let crlf = clean.replace('\n', "\r\n");
    let windows = format!("\u{feff}{crlf}\r\n");
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes);
    [
        ("a byte order mark", format!("\u{feff}{clean}").into()),
        ("no final line break", clean.trim_end().into()),
        ("a blank last line", format!("{clean}\n").into()),
        ("CRLF", crlf.into()),
        ("all of these in UTF-16", utf16.collect()),
        ("all of these", windows.into()),
    ]
}

fn write(path: &Path, content: impl AsRef<[u8]>) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Returns the output of a command that runs beside `path`.
fn output(path: &Path, arguments: &str) -> String {
    let arguments = Vec::from_iter(arguments.split(' '));
    let output = run_gateway(path.parent().unwrap(), &arguments, "");
    assert!(output.status.success(), "{}", text(&output.stderr));
    [text(&output.stdout), text(&output.stderr)].concat()
}

/// Returns the warnings for a configuration beside `path`.
fn warnings(path: &Path, config: &str) -> String {
    let report = diagnostics_for(path.parent().unwrap(), config);
    assert!(!report.has_errors(), "{}", report.to_text(false));
    report.to_text(false)
}

fn admin_token(path: &Path, key: &str, environment: Vec<(String, String)>) -> String {
    let file = path.with_file_name("admin.toml");
    write(&file, format!("{ROUTE}[admin]\n{key}"));
    let input = ConfigInput {
        file,
        environment,
        allow_overcommit: true,
        adapters: registry::adapters(),
    };
    let (config, _) = load(&input).unwrap();
    config.admin.token.unwrap().current().expose().to_owned()
}

fn listener(keys: &str) -> String {
    format!("[[listener]]\nname = 'l'\nprotocol = 'mqtt'\nbind = '127.0.0.1:1883'\n{keys}")
}

fn configuration_kinds() -> Vec<Kind> {
    let test = "[[test]]\nroute = 'r'\ninput.topic = 'a'\noutput = [{ topic = 'b' }]\n";
    let mosquitto = "listener 1884 127.0.0.1\nallow_anonymous true\nmax_qos 1\n";
    let shovel = r#"{ "parameters": [{ "component": "shovel", "name": "s", "value": {
        "src-uri": "amqps://a", "src-queue": "q", "dest-uri": "amqps://b", "dest-queue": "q" } }] }"#;
    vec![
        ("gateway.toml", ROUTE.into(), |path| output(path, "check")),
        ("conf.d/route.toml", ROUTE.into(), |path| {
            warnings(path.parent().unwrap(), "")
        }),
        ("tests.toml", test.into(), |path| {
            write(&path.with_file_name("gateway.toml"), ROUTE);
            output(path, "routes test --file tests.toml")
        }),
        ("mosquitto.conf", mosquitto.into(), |path| {
            output(path, "import mosquitto mosquitto.conf")
        }),
        ("acl", "topic a/#\ntopic read b\n".into(), |path| {
            let conf = "listener 1884 127.0.0.1\nallow_anonymous true\nacl_file acl";
            write(&path.with_file_name("m.conf"), conf);
            output(path, "import mosquitto m.conf")
        }),
        ("definitions.json", format!("{shovel}\n"), |path| {
            output(path, "import shovel definitions.json")
        }),
    ]
}

fn secret_kinds() -> Vec<Kind> {
    let mut users = PasswordFile::default();
    users.generate(&["ann".into(), "bob".into()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    users.save(file.path()).unwrap();
    let users = std::fs::read_to_string(file).unwrap();
    let credentials = "-----BEGIN NATS USER JWT-----\njwt\n------END NATS USER JWT------\n";
    vec![
        ("secret", TOKEN.into(), |path| {
            admin_token(path, "token_file = 'secret'", Vec::new())
        }),
        ("token-of-a-command", TOKEN.into(), |path| {
            files::read_secret(path).unwrap().to_string()
        }),
        ("passwd", users, |path| {
            let users = PasswordFile::read(path).unwrap();
            Vec::from_iter(users.names()).join(",")
        }),
        ("user.creds", credentials.into(), |path| {
            Vec::from_iter(Secret::from_file(path).expose().lines()).join(",")
        }),
        ("curve.allowed", CURVE_KEY.into(), |path| {
            write(&path.with_file_name("curve.key"), CURVE_KEY);
            let listener = "[[listener]]\nname = 'l'\nprotocol = 'zmq'\npattern = 'pull'\n\
                bind = 'tcp://127.0.0.1:5555'\n\
                curve = { secret_key_file = 'curve.key', allowed_keys_file = 'curve.allowed' }\n";
            let route = ROUTE.replace("{ broker = 'b', topic = 'a' }", "{ listener = 'l' }");
            warnings(path, &format!("{listener}{route}"))
        }),
    ]
}

fn key_kinds() -> Vec<Kind> {
    fn jwt_warnings(path: &Path) -> String {
        let jwt = "[[credential]]\njwt = { issuer = 'i', audience = 'a', key_file = 'keys' }";
        warnings(path, &listener(&format!("auth = ['jwt']\n{jwt}")))
    }

    let pair = || rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let first = pair();
    let bundle = first.cert.pem() + &pair().cert.pem();
    let key = first.signing_key.serialize_pem();
    let jwks = r#"{ "keys": [{ "kty": "OKP", "crv": "Ed25519",
        "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo" }] }"#;
    vec![
        ("ca.pem", bundle, |path| {
            format!("{:?}", read_certificates(path).unwrap())
        }),
        ("tls.key", key.clone(), |path| {
            format!("{:?}", read_private_key(path).unwrap().secret_der())
        }),
        ("crl.pem", revocation_list(2100), |path| {
            format!("{:?}", weida_net::revocation_list_expiry(path).unwrap())
        }),
        ("identity.pem", first.cert.pem() + &key, |path| {
            let identity = weida::Identity::from_pem_file(path);
            identity.fingerprint().unwrap().to_string()
        }),
        ("keys", first.signing_key.public_key_pem(), jwt_warnings),
        ("keys", format!("{jwks}\n"), jwt_warnings),
    ]
}

#[test]
fn every_kind_of_text_file_reads_the_same_however_it_was_saved() {
    let kinds = [configuration_kinds(), secret_kinds(), key_kinds()].concat();
    for (name, clean, read) in kinds {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        write(&path, &clean);
        let expected = read(&path);
        for (variant, bytes) in variants(&clean) {
            println!("{name} with {variant}");
            write(&path, bytes);
            assert_eq!(read(&path), expected, "{name} with {variant}");
        }
    }
}

#[test]
fn secret_in_a_variable_ends_like_one_in_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("file");
    for (name, key) in [
        ("TOKEN", "token_env = 'TOKEN'"),
        (
            "WEIDA_GATEWAY__ADMIN__TOKEN",
            "[gateway]\nallow_inline_secrets = true",
        ),
    ] {
        let environment = vec![(name.to_owned(), format!("{TOKEN}\r\n"))];
        assert_eq!(admin_token(&path, key, environment), TOKEN.trim_end());
    }
}

#[test]
fn secret_that_is_not_utf8_is_reported_with_its_place() {
    let latin1 = OsStr::from_bytes(b"gr\xfcn");
    let folder = tempfile::tempdir().unwrap();
    write(&folder.path().join("secret"), latin1.as_bytes());
    for (key, variable, expected) in [
        (
            "token_file = 'secret'",
            "UNUSED",
            "secret is not UTF-8 in line 1",
        ),
        (
            "token_env = 'TOKEN'",
            "TOKEN",
            "variable TOKEN is not UTF-8",
        ),
        ("", "WEIDA_GATEWAY__ADMIN__TOKEN", "the value is not UTF-8"),
    ] {
        let config = format!("{ROUTE}[admin]\n{key}");
        write(&folder.path().join("gateway.toml"), config);
        let mut check = Command::new(env!("CARGO_BIN_EXE_weida-gateway"));
        check
            .arg("check")
            .current_dir(&folder)
            .env(variable, latin1);
        let errors = check.output().unwrap().stderr;
        assert!(text(&errors).contains(expected), "{}", text(&errors));
    }
}
