//! End-to-end tests of the `weida-gateway` commands: their output, exit codes and files.

mod bridge;
mod import;
mod init;
mod route_test;
mod snapshots;
mod values;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use weida_testkit::free_address;

pub(crate) fn run_gateway(folder: &Path, arguments: &[&str], stdin: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(arguments)
        .current_dir(folder)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary starts");
    let mut pipe = child.stdin.take().expect("stdin is piped");
    // A command that does not read its input may have exited already.
    let _: std::io::Result<()> = pipe.write_all(stdin.as_bytes());
    drop(pipe);
    child.wait_with_output().expect("the binary ends")
}

pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("output is UTF-8")
}

#[cfg(unix)]
fn mode(path: &Path) -> u32 {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::metadata(path)
        .expect("the file is there")
        .permissions()
        .mode()
        & 0o777
}

#[test]
fn identity_init_creates_a_private_key_file_once() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a/b/identity.key");
    let arguments = ["identity", "init", "--key-file", "a/b/identity.key"];
    let first = run_gateway(folder.path(), &arguments, "");
    assert_eq!(first.status.code(), Some(0), "{}", text(&first.stderr));
    let fingerprint = text(&first.stdout).trim().to_owned();
    assert!(
        fingerprint.starts_with("sha256:") && fingerprint.len() == 71,
        "{fingerprint}"
    );
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
    let before = std::fs::read(&file).unwrap();

    let again = run_gateway(folder.path(), &arguments, "");
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again.stderr).contains("will not be overwritten"));
    assert_eq!(std::fs::read(&file).unwrap(), before);

    let show = run_gateway(
        folder.path(),
        &["identity", "show", "--key-file", "a/b/identity.key"],
        "",
    );
    let lines: Vec<&str> = text(&show.stdout).lines().collect();
    let address = format!("weida://{fingerprint}@HOST:PORT/PATH");
    assert_eq!(lines, [&*fingerprint, &*address]);
    let json = run_gateway(
        folder.path(),
        &[
            "identity",
            "show",
            "--json",
            "--key-file",
            "a/b/identity.key",
        ],
        "",
    );
    let value: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(
        (&value["schema"], value["fingerprint"].as_str()),
        (&1.into(), Some(&*fingerprint))
    );
    assert!(!text(&json.stdout).contains("PRIVATE KEY"));
}

#[test]
fn identity_init_does_not_follow_a_dangling_link() {
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("elsewhere", folder.path().join("identity.key")).unwrap();
    let output = run_gateway(
        folder.path(),
        &["identity", "init", "--key-file", "identity.key"],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(!folder.path().join("elsewhere").exists());
}

#[test]
fn identity_show_fails_without_a_key() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(
        folder.path(),
        &["identity", "show", "--key-file", "no.key"],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains("no.key does not exist; create it with `identity init`"),
        "{}",
        text(&output.stderr)
    );
}

#[test]
fn passwd_fails_if_the_file_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    for command in [&["list"][..], &["verify", "ann"]] {
        let arguments = [&["passwd", "--file", "none"], command].concat();
        let output = run_gateway(folder.path(), &arguments, "x\n");
        assert_eq!(output.status.code(), Some(1), "{command:?}");
        assert!(text(&output.stderr).contains("no such file"), "{output:?}");
        assert!(output.stdout.is_empty());
    }
    assert!(!folder.path().join("none").exists());
}

#[test]
fn passwd_sets_verifies_lists_and_deletes() {
    let folder = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str], stdin: &str| {
        let all = [&["passwd", "--file", "passwd"], arguments].concat();
        run_gateway(folder.path(), &all, stdin)
    };
    let file = folder.path().join("passwd");
    assert_eq!(run(&["set", "alice"], "s3cret\n").status.code(), Some(0));
    assert_eq!(mode(&file), 0o600);
    let line = std::fs::read_to_string(&file).unwrap();
    assert!(
        line.starts_with("alice:$argon2id$v=19$m=19456,t=2,p=1$"),
        "{line}"
    );
    assert_eq!(run(&["set", "bob"], "other").status.code(), Some(0));
    assert_eq!(text(&run(&["list"], "").stdout), "alice\nbob\n");
    assert_eq!(run(&["verify", "alice"], "s3cret\n").status.code(), Some(0));
    assert_eq!(run(&["verify", "alice"], "S3cret\n").status.code(), Some(1));
    assert_eq!(run(&["verify", "carol"], "s3cret\n").status.code(), Some(1));

    assert_eq!(run(&["set", "alice"], "new\r\n").status.code(), Some(0));
    assert_eq!(run(&["verify", "alice"], "new").status.code(), Some(0));
    assert_eq!(
        text(&run(&["list"], "").stdout),
        "alice\nbob\n",
        "updating a user keeps the order"
    );
    assert_eq!(run(&["delete", "alice"], "").status.code(), Some(0));
    assert_eq!(run(&["delete", "alice"], "").status.code(), Some(1));
    assert_eq!(text(&run(&["list"], "").stdout), "bob\n");
    let left: Vec<_> = std::fs::read_dir(folder.path()).unwrap().collect();
    assert_eq!(left.len(), 1, "no temporary file stays behind");
}

#[test]
fn passwd_generates_passwords_for_arguments_or_a_list() {
    let folder = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str], stdin: &str| {
        let all = [&["passwd", "--file", "passwd"], arguments].concat();
        run_gateway(folder.path(), &all, stdin)
    };
    let printed = [
        run(&["generate", "a"], "").stdout,
        run(&["generate"], "b\r\n\nc\n").stdout,
    ];
    let printed = String::from_utf8(printed.concat()).unwrap();
    let file = std::fs::read_to_string(folder.path().join("passwd")).unwrap();
    assert_eq!(printed.lines().count(), 3);
    for line in printed.lines() {
        let (user, password) = line.split_once(':').unwrap();
        assert!(run(&["verify", user], password).status.success());
        assert!(!file.contains(password));
    }
    assert_eq!(run(&["generate"], "").status.code(), Some(1));
}

#[test]
fn check_estimates_the_logins_of_a_large_file_of_slow_hashes() {
    let folder = tempfile::tempdir().unwrap();
    let config = "[[listener]]\nname = 'in'\nprotocol = 'mqtt'\nbind = '127.0.0.1:1883'\n\
                  auth = ['password']\n[[credential]]\nfile = 'passwd'";
    std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
    for (command, stdin, is_slow) in [("generate", "", false), ("set", "s3cret", true)] {
        let file = folder.path().join("passwd");
        run_gateway(
            folder.path(),
            &["passwd", "--file", "passwd", command, "d"],
            stdin,
        );
        let line = std::fs::read_to_string(&file).unwrap();
        let lines = (0..1000).map(|number| number.to_string() + &line);
        std::fs::write(&file, String::from_iter(lines)).unwrap();
        let output = run_gateway(folder.path(), &["-c", "gateway.toml", "check"], "");
        assert_eq!(text(&output.stderr).contains("1000 slow hashes"), is_slow);
        std::fs::remove_file(file).unwrap();
    }
}

#[test]
fn passwd_rejects_invalid_names_and_passwords() {
    let folder = tempfile::tempdir().unwrap();
    let set = |user: &str, password: &str| {
        run_gateway(
            folder.path(),
            &["passwd", "--file", "passwd", "set", user],
            password,
        )
    };
    for user in ["", "a:b", "a\tb", " a", "a ", &"x".repeat(129)] {
        assert_eq!(set(user, "good").status.code(), Some(1), "{user:?}");
    }
    let long = "x".repeat(513);
    for password in ["", "\n", &long, &format!("{long}\n")] {
        assert_eq!(
            set("alice", password).status.code(),
            Some(1),
            "{} bytes",
            password.len()
        );
    }
    assert!(!folder.path().join("passwd").exists());
    assert_eq!(set("alice", &"x".repeat(512)).status.code(), Some(0));
}

/// Rewriting a partly parsed file could lock out or admit the wrong users.
#[test]
fn passwd_does_not_modify_a_malformed_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("passwd");
    for bad in ["alice:plain\n", ":\n", "alice\n"] {
        std::fs::write(&file, bad).unwrap();
        let output = run_gateway(
            folder.path(),
            &["passwd", "--file", "passwd", "set", "bob"],
            "x\n",
        );
        assert_eq!(output.status.code(), Some(1), "{bad:?}");
        assert!(
            text(&output.stderr).contains("line 1"),
            "{}",
            text(&output.stderr)
        );
        assert_eq!(std::fs::read_to_string(&file).unwrap(), bad);
    }
}

#[test]
fn passwd_preserves_the_file_mode() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("passwd");
    std::fs::write(&file, "").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o640)).unwrap();
    let output = run_gateway(
        folder.path(),
        &["passwd", "--file", "passwd", "set", "bob"],
        "x\n",
    );
    assert_eq!((output.status.code(), mode(&file)), (Some(0), 0o640));
}

/// Other users of the machine can read a process's arguments.
#[test]
fn passwd_rejects_a_password_argument() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(
        folder.path(),
        &["passwd", "--file", "passwd", "set", "bob", "s3cret"],
        "",
    );
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn passwd_finds_the_file_of_the_configuration() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("gateway.toml"),
        "[[credential]]\nfile = \"users\"\n",
    )
    .unwrap();
    let output = run_gateway(
        folder.path(),
        &["-c", "gateway.toml", "passwd", "set", "bob"],
        "x\n",
    );
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert!(folder.path().join("users").exists());
}

#[test]
fn status_reports_an_unreachable_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("http://{}", free_address());
    for flags in [&[][..], &["--ready"], &["--live"], &["--json"]] {
        let all = [&["status", "--url", &*url], flags].concat();
        let output = run_gateway(folder.path(), &all, "");
        assert_eq!(output.status.code(), Some(7), "{flags:?}");
        let stderr = text(&output.stderr);
        assert!(
            stderr.contains("no gateway is reachable at http://127.0.0.1:"),
            "{stderr}"
        );
    }
}

#[test]
fn completions_are_printed_for_every_shell() {
    let folder = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
        let output = run_gateway(folder.path(), &["completions", shell], "");
        assert_eq!(output.status.code(), Some(0), "{shell}");
        assert!(text(&output.stdout).contains("weida-gateway"), "{shell}");
    }
}

#[test]
fn usage_errors_exit_with_2() {
    let folder = tempfile::tempdir().unwrap();
    for arguments in [
        &[][..],
        &["frobnicate"],
        &["identity"],
        &["completions", "cmd.exe"],
    ] {
        assert_eq!(
            run_gateway(folder.path(), arguments, "").status.code(),
            Some(2),
            "{arguments:?}"
        );
    }
    assert_eq!(
        run_gateway(folder.path(), &["--version"], "").status.code(),
        Some(0)
    );
}

/// A container must stay healthy after its gateway has rejected a reload.
#[test]
fn status_works_with_an_invalid_configuration_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    for rest in [
        "[[route]]\nname = 7\nno_such_key = true\n",
        "[gateway]\ndata_dir = \"data\"\n[[listener]]\nname = \n",
    ] {
        let (url, server) = fake_admin_server(vec![(200, "ready\n")]);
        let bind = url.strip_prefix("http://").unwrap();
        std::fs::write(&file, format!("[admin]\nbind = \"{bind}\"\n{rest}")).unwrap();
        let output = run_gateway(
            folder.path(),
            &["-c", "gateway.toml", "status", "--ready"],
            "",
        );
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        assert!(server.join().unwrap()[0].starts_with("GET /readyz "));
    }
    std::fs::write(&file, "nonsense").unwrap();
    for (command, code) in [(&["status"][..], 3), (&["routes", "list"][..], 1)] {
        let arguments = [&["-c", "gateway.toml"][..], command].concat();
        let output = run_gateway(folder.path(), &arguments, "");
        assert_eq!(output.status.code(), Some(code), "{command:?}");
    }
}

/// Another gateway may be running at the default address.
#[test]
fn status_never_falls_back_to_a_default_address() {
    let folder = tempfile::tempdir().unwrap();
    let status = |arguments: &[&str]| {
        let output = run_gateway(folder.path(), arguments, "");
        (output.status.code(), text(&output.stderr).to_owned())
    };
    let (code, stderr) = status(&["-c", "none.toml", "status"]);
    assert_eq!(code, Some(3), "{stderr}");
    assert!(
        stderr.contains("error[E001]") && stderr.contains("--url"),
        "{stderr}"
    );
    std::fs::write(folder.path().join("bad.toml"), "[admin]\nbind = 7\n").unwrap();
    let (code, stderr) = status(&["-c", "bad.toml", "status"]);
    assert_eq!(code, Some(3), "{stderr}");
    let good = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/good/smallest.toml");
    let any = std::fs::read_to_string(good).unwrap() + "\n[admin]\nbind = \"127.0.0.1:0\"\n";
    std::fs::write(folder.path().join("any.toml"), any).unwrap();
    let (code, stderr) = status(&["-c", "any.toml", "status"]);
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("pass --url"), "{stderr}");
    for url in [
        "127.0.0.1:7480",
        "http://127.0.0.1",
        "http://127.0.0.1:x",
        "http://127.0.0.1:7480/metrics",
        "http://::1:7480",
        "http://:7480",
        "",
    ] {
        let (code, stderr) = status(&["status", "--url", url]);
        assert_eq!(code, Some(2), "{url:?}: {stderr}");
    }
}

#[test]
fn failing_to_write_the_output_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let good = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/good/smallest.toml");
    for format in ["text", "json"] {
        let full = std::fs::File::options()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let status = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(["check", "--allow-overcommit", "--format", format, "-c"])
            .arg(&good)
            .current_dir(folder.path())
            .env_clear()
            .stdout(full)
            .stderr(Stdio::null())
            .status()
            .unwrap();
        assert_eq!(status.code(), Some(1), "{format}");
    }
}

/// `--config` is a global flag, but `quickstart` uses a built-in configuration.
#[test]
fn quickstart_rejects_the_config_flag() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(folder.path(), &["-c", "mine.toml", "quickstart"], "");
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("run --config mine.toml"));
    assert!(!folder.path().join("weida-gateway-data").exists());
}

#[test]
fn piped_output_has_no_colors() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(folder.path(), &["-c", "no-such.toml", "check"], "");
    assert!(text(&output.stderr).contains("error[E001]"));
    assert!(!output.stderr.contains(&0x1b));
}

#[test]
fn concurrent_passwd_changes_are_all_kept() {
    let folder = tempfile::tempdir().unwrap();
    let users: Vec<String> = (0..8).map(|index| format!("user{index}")).collect();
    std::thread::scope(|scope| {
        for user in &users {
            scope.spawn(|| {
                let arguments = ["passwd", "--file", "passwd", "set", user];
                let set = run_gateway(folder.path(), &arguments, "s3cret\n");
                assert_eq!(set.status.code(), Some(0), "{}", text(&set.stderr));
            });
        }
    });
    let list = run_gateway(folder.path(), &["passwd", "--file", "passwd", "list"], "");
    let mut known: Vec<&str> = text(&list.stdout).lines().collect();
    known.sort_unstable();
    assert_eq!(known, users);
}

/// There is one address per listener and path. A wildcard bind address is shown as `HOST:PORT`.
#[test]
fn identity_show_prints_the_addresses_that_peers_dial() {
    let folder = tempfile::tempdir().unwrap();
    let file = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "near"
protocol = "weida"
bind = "[::1]:7443"
[[listener]]
name = "far"
protocol = "weida"
bind = "0.0.0.0:0"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[route]]
name = "up"
from = { listener = "mqtt", topic = "up/#" }
to = { weida = "/up", pattern = "publish" }
delivery = "at-most-once"
[[route]]
name = "also-up"
from = { listener = "mqtt", topic = "also/#" }
to = { weida = "/up", pattern = "publish" }
delivery = "at-most-once"
[[route]]
name = "down"
from = { weida = "/down", pattern = "pull" }
to = { listener = "mqtt" }
"##;
    std::fs::write(folder.path().join("gateway.toml"), file).unwrap();
    let init = run_gateway(
        folder.path(),
        &["-c", "gateway.toml", "identity", "init"],
        "",
    );
    let key = text(&init.stdout).trim().to_owned();
    // The command also works while a running gateway holds the data directory's lock.
    let lock = std::fs::File::create(folder.path().join("data/lock")).unwrap();
    lock.lock().unwrap();
    let show = |flags: &[&str]| {
        let all = [&["-c", "gateway.toml", "identity", "show"], flags].concat();
        run_gateway(folder.path(), &all, "")
    };
    let output = show(&[]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let expected = [
        format!("weida://{key}@[::1]:7443/up"),
        format!("weida://{key}@[::1]:7443/down"),
        format!("weida://{key}@HOST:PORT/up"),
        format!("weida://{key}@HOST:PORT/down"),
    ];
    let lines: Vec<&str> = text(&output.stdout).lines().collect();
    assert_eq!(
        (lines[0], &lines[1..]),
        (&*key, &expected.each_ref().map(|address| &**address)[..])
    );
    let json: serde_json::Value = serde_json::from_slice(&show(&["--json"]).stdout).unwrap();
    assert_eq!(json["addresses"], serde_json::json!(expected));
}

#[test]
fn identity_show_rejects_a_world_readable_key() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().unwrap();
    run_gateway(
        folder.path(),
        &["identity", "init", "--key-file", "identity.key"],
        "",
    );
    let file = folder.path().join("identity.key");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
    let output = run_gateway(
        folder.path(),
        &["identity", "show", "--key-file", "identity.key"],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    assert!(
        stderr.contains("identity.key is world-readable"),
        "{stderr}"
    );
    assert!(stderr.contains("chmod o-rwx"), "{stderr}");
    assert!(output.stdout.is_empty());
    let output = run_gateway(folder.path(), &["identity", "show", "--key-file", "."], "");
    assert_eq!(output.status.code(), Some(1), "a folder is not a key file");
}

/// Starts an HTTP server that sends `responses` in order. Returns its URL and a handle that yields
/// the requests.
fn fake_admin_server(
    responses: Vec<(u16, impl std::fmt::Display + Send + 'static)>,
) -> (String, std::thread::JoinHandle<Vec<String>>) {
    use std::io::Read as _;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let mut requests = Vec::new();
        for (code, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            let mut buffer = [0; 512];
            while !request.ends_with(b"\r\n\r\n") {
                let read = stream.read(&mut buffer).unwrap();
                assert_ne!(read, 0, "incomplete request");
                request.extend_from_slice(&buffer[..read]);
            }
            let response = format!("HTTP/1.1 {code} X\r\nconnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).unwrap();
            requests.push(String::from_utf8(request).unwrap());
        }
        requests
    });
    (url, server)
}

/// Without a token, `status` shows the public checks and suggests `--token-file`. A wrong token is
/// an error.
#[test]
fn status_handles_missing_and_wrong_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let ready = r#"{"ready":true,"reasons":[],"checks":{}}"#;
    let page = r#"{"name":"plant-7","alarms":[{"code":"of_a_later_release"}]}"#;
    let responses = |last| vec![(200, "ok\n"), (200, ready), last];
    std::fs::write(folder.path().join("token"), "not-the-token\n").unwrap();
    let run_status = |url: &str, flags: &[&str]| {
        run_gateway(
            folder.path(),
            &[&["status", "--url", url], flags].concat(),
            "",
        )
    };

    let (url, server) = fake_admin_server(responses((401, "{}")));
    let output = run_status(&url, &[]);
    assert_eq!(output.status.code(), Some(0), "readiness needs no token");
    assert!(text(&output.stdout).starts_with("ready: "));
    assert!(
        text(&output.stderr).contains("--token-file"),
        "{}",
        text(&output.stderr)
    );
    assert!(!server.join().unwrap()[2].contains("Bearer"));

    let (url, server) = fake_admin_server(responses((401, "{}")));
    let output = run_status(&url, &["--token-file", "token"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains("rejected the token"),
        "{}",
        text(&output.stderr)
    );
    assert!(server.join().unwrap()[2].contains("Bearer not-the-token\r\n"));

    let (url, server) = fake_admin_server(responses((429, "{}")));
    let output = run_status(&url, &["--token-file", "token"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains("check the token"),
        "{}",
        text(&output.stderr)
    );
    server.join().unwrap();

    let (url, server) = fake_admin_server(responses((200, page)));
    let output = run_status(&url, &["--token-file", "token", "--json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["detail"]["status"]["name"], "plant-7");
    server.join().unwrap();

    // With `metrics_auth`, the probes also require the token.
    for flags in [&["--ready"][..], &["--live"]] {
        let (url, server) = fake_admin_server(vec![(401, "{}")]);
        let output = run_status(&url, flags);
        assert_eq!(output.status.code(), Some(1));
        assert!(
            text(&output.stderr).contains("--token-file"),
            "{}",
            text(&output.stderr)
        );
        server.join().unwrap();
    }
}

#[test]
fn status_reports_a_missing_or_invalid_token_file() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("two-lines"), "a\nb\n").unwrap();
    std::fs::write(folder.path().join("empty"), "\n").unwrap();
    for (file, expected) in [
        ("none", "No such file"),
        ("two-lines", "printable ASCII"),
        ("empty", "printable ASCII"),
    ] {
        let arguments = [
            "status",
            "--url",
            "http://127.0.0.1:1",
            "--token-file",
            file,
        ];
        let output = run_gateway(folder.path(), &arguments, "");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(
            stderr.contains(file) && stderr.contains(expected),
            "{stderr}"
        );
    }
}

/// The next key is stored beside the active one until the overlap ends, and `show` prints both.
#[test]
fn identity_rotate_makes_the_next_key() {
    let folder = tempfile::tempdir().unwrap();
    let run = |words: &[&str]| {
        let words = [&["identity"], words, &["--key-file", "id.key"]].concat();
        let output = run_gateway(folder.path(), &words, "");
        let out = text(&output.stdout);
        let stderr = text(&output.stderr);
        (output.status.code(), out.to_owned(), stderr.to_owned())
    };
    assert_eq!(run(&["rotate"]).0, Some(1), "there is no key to rotate");
    let (_, first, _) = run(&["init"]);
    let (code, next, stderr) = run(&["rotate", "--overlap", "1h"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(next.starts_with("sha256:") && next != first);
    assert_eq!(mode(&folder.path().join("id.key.next")), 0o600);
    assert_eq!(run(&["rotate"]).0, Some(1), "a rotation is already pending");
    let (_, output_text, stderr) = run(&["show"]);
    assert!(output_text.starts_with(first.trim()), "{output_text}");
    assert!(stderr.contains(next.trim()), "{stderr}");
}

#[test]
fn man_writes_a_page_for_each_command() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(folder.path(), &["man", "pages"], "");
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    for (page, word) in [
        ("weida-gateway.1", "weida\\-gateway"),
        ("weida-gateway-routes.1", "pause"),
        ("weida-gateway.toml.5", "limits.max_sessions"),
    ] {
        let page = std::fs::read_to_string(folder.path().join("pages").join(page));
        assert!(page.unwrap().contains(word), "{word}");
    }
}

/// Editors use the schema, so it must agree with the loader.
#[test]
fn check_prints_a_schema_of_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let output = run_gateway(folder.path(), &["check", "--schema"], "");
    let schema: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let limits = &schema["properties"]["limits"];
    assert_eq!(limits["additionalProperties"], false);
    assert_eq!(limits["properties"]["max_sessions"]["type"], "integer");
    assert_eq!(schema["properties"]["route"]["type"], "array");
}

/// Asserts that a page in `docs/reference/` has the expected content. `BLESS=1` rewrites it.
fn assert_up_to_date(page: &str, expected: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs/reference")
        .join(page);
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, expected).unwrap();
    }
    let old = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        old == expected,
        "docs/reference/{page} is out of date: run with BLESS=1"
    );
}

/// Splits a help text into the section with this heading, and the rest.
fn split_section(help: &str, heading: &str) -> (String, String) {
    let mut is_inside = false;
    let (section, rest): (Vec<_>, Vec<_>) = help.lines().partition(|line| {
        if !line.is_empty() && !line.starts_with(' ') {
            is_inside = *line == heading;
        }
        is_inside
    });
    let join = |lines: Vec<&str>| lines.join("\n").trim_end().to_owned();
    (join(section), join(rest))
}

/// Returns a help text without its list of commands, its `--help` option and its plain headings.
fn without_boilerplate(help: &str) -> String {
    let (_, rest) = split_section(help, "Commands:");
    let mut lines = Vec::from_iter(rest.lines());
    lines.retain(|line| !matches!(*line, "Options:" | "Arguments:"));
    lines.retain(|line| !line.contains("-h, --help") && !line.contains("Print help"));
    lines.join("\n").trim_end().replace(" [OPTIONS]", "")
}

#[test]
fn commands_page_is_up_to_date() {
    let folder = tempfile::tempdir().unwrap();
    let help = |words: &[&str]| {
        let arguments = [words, &["--help"]].concat();
        let output = run_gateway(folder.path(), &arguments, "");
        assert_eq!(output.status.code(), Some(0));
        let lines = text(&output.stdout).lines();
        lines.map(str::trim_end).collect::<Vec<_>>().join("\n")
    };
    // The lines of a list of commands have the form `  name  description`. The program has several
    // lists, and a command has one.
    let commands = |help: &str| -> Vec<String> {
        let lines = help
            .lines()
            .skip_while(|line| !["Commands:", "Get started:"].contains(line));
        let words = lines.take_while(|line| !line.to_lowercase().ends_with("options:"));
        let words = words.take_while(|line| *line != "Arguments:");
        let words = words.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let words = words.filter(|word| !word.is_empty() && *word != "help");
        words.map(str::to_owned).collect()
    };
    let entry = |words: &[&str]| {
        let name = words.join(" ");
        let level = "#".repeat(words.len() + 1);
        let heading = format!("\n{level} `{name}`\n");
        let full = help(words);
        let (global, rest) = split_section(&full, "Global options:");
        assert!(global.contains("--config"), "{words:?}");
        // The entries of a group's commands say all that its own help does.
        if !commands(&full).is_empty() {
            return heading;
        }
        let (_, own) = split_section(&rest, "Connection options:");
        let own = without_boilerplate(&own) + "\n";
        // A usage without arguments only repeats the heading.
        let bare_usage = format!("\n\nUsage: weida-gateway {name}\n");
        let own = own.replace(&bare_usage, "\n");
        format!("{heading}\n```text\n{own}```\n")
    };
    let whole = help(&[]);
    let overview = without_boilerplate(&whole);
    let (connection, _) = split_section(&help(&["status"]), "Connection options:");
    let mut page = format!(
        "# Commands\n\nEvery `weida-gateway` command, as `--help` describes it. See\n\
         [Operating the gateway](../operations/operating.md) for when to use each one.\n\n\
         ```text\n{overview}\n```\n\n\
         Every command has the global options. Those that manage a running gateway also have \
         these:\n\n```text\n{connection}\n```\n"
    );
    for command in commands(&whole) {
        page += &entry(&[&command]);
        for inner in commands(&help(&[&command])) {
            page += &entry(&[&command, &inner]);
            for innermost in commands(&help(&[&command, &inner])) {
                page += &entry(&[&command, &inner, &innermost]);
            }
        }
    }
    assert_eq!(page.matches("--log-format <").count(), 1);
    assert_up_to_date("commands.md", &page);
}

#[test]
fn api_page_is_up_to_date() {
    let description = serde_json::to_value(weida_gateway::admin::description()).unwrap();
    let mut page = "# Admin API\n\n\
        A running gateway serves the full OpenAPI description, with every field, at\n\
        `/api/v1/openapi.json`. See [how to get access](../operations/operating.md#admin-api).\n\n\
        | Request | Description |\n| --- | --- |\n"
        .to_owned();
    for (path, methods) in description["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let about = ["summary", "description"]
                .iter()
                .find_map(|key| operation[key].as_str());
            let about = about
                .unwrap_or_default()
                .replace('\n', " ")
                .replace('|', "\\|");
            page += &format!("| {} `{path}` | {about} |\n", method.to_uppercase());
        }
    }
    assert_up_to_date("api.md", &page);
}
