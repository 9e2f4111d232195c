//! Tests of the `init` command, both with flags and with answers to its prompts piped to stdin.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::{mode, run_gateway, text};

/// Runs a command whose arguments contain no spaces. Returns its exit code and its stderr.
fn run(folder: &Path, command: &str, answers: &str) -> (Option<i32>, String) {
    let words: Vec<&str> = command.split_whitespace().collect();
    let output = run_gateway(folder, &words, answers);
    (output.status.code(), text(&output.stderr).to_owned())
}

/// Runs `init --offline` and `check --strict`. Returns the file and the messages of `init`.
fn generate(folder: &Path, arguments: &str, answers: &str) -> (String, String) {
    let (code, messages) = run(folder, &format!("init --offline {arguments}"), answers);
    assert_eq!(code, Some(0), "{arguments}: {messages}");
    let (code, errors) = run(folder, "check --strict", "");
    assert_eq!(code, Some(0), "{arguments}: {errors}");
    let file = std::fs::read_to_string(folder.join("gateway.toml"));
    (file.unwrap(), messages)
}

fn folder_with_secret() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, "s3cret").unwrap();
    std::fs::set_permissions(secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    folder
}

fn route_names(file: &str) -> Vec<String> {
    let table: toml::Table = file.parse().unwrap();
    let routes = table["route"].as_array().unwrap().iter();
    routes
        .map(|route| route["name"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn dialog_writes_only_the_requested_route_and_private_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let brokers = "mqtt://localhost\n\namqp://localhost\nguest\n s3cret\nnats://localhost\n\n\n";
    let answers = format!("{brokers}\nplant/#\n\n\nreadings\n\n");
    let (file, messages) = generate(folder.path(), "", &answers);
    let expected = r#"[[broker]]
name = "mqtt"
url = "mqtt://localhost"

[[broker]]
name = "amqp"
url = "amqp://localhost"
username = "guest"
password_file = "amqp.password"

[[route]]
name = "mqtt-to-amqp"
from = { broker = "mqtt", topic = "plant/#" }
to = { broker = "amqp", queue = "readings" }

[admin]
token_file = "admin_token"
"#;
    assert_eq!(file, expected);
    let password = folder.path().join("amqp.password");
    assert_eq!(std::fs::read_to_string(&password).unwrap(), " s3cret");
    assert_eq!(mode(&password), 0o600);
    assert_eq!(mode(&folder.path().join("admin_token")), 0o600);
    for command in [
        "\n  weida-gateway run\n",
        "amqp-consume --server localhost --port 5672 -q readings",
        "mosquitto_pub -h localhost -p 1883 -t plant/temp -m 21.5 -q 1",
    ] {
        assert!(messages.contains(command), "{command}: {messages}");
    }
    assert!(!messages.contains("s3cret"));
}

#[test]
fn dialog_accepts_several_routes_and_skips_an_invalid_one() {
    let brokers = "mqtt://a\n\nnats://b\n\n\n";
    let invalid = "1\na/#/b\n2\n\n";
    let up = "1\nplant/#\n2\n\ny\n";
    let down = "nats\ncmd.>\n\nmqtt\n\nn\n";
    let answers = [brokers, invalid, up, down].concat();
    let (file, messages) = generate(tempfile::tempdir().unwrap().path(), "", &answers);
    assert_eq!(route_names(&file), ["mqtt-to-nats", "nats-to-mqtt"]);
    for expected in [
        "was not added",
        "nats -s nats://b sub plant.temp",
        "nats -s nats://b pub cmd.temp 21.5",
    ] {
        assert!(messages.contains(expected), "{expected}: {messages}");
    }
}

#[test]
fn pressing_enter_at_every_question_gives_a_route_to_a_real_destination() {
    for (urls, from, to) in [
        (
            "",
            "listener = \"clients\", topic = \"plant/#\"",
            "topic = \"copy/{topic}\"",
        ),
        (
            "mqtt://a",
            "topic = \"plant/#\"",
            "topic = \"copy/{topic}\"",
        ),
        (
            "nats://a",
            "subject = \"plant.>\"",
            "subject = \"copy.{topic}\"",
        ),
        (
            "amqp://localhost",
            "\"amq.topic\", topic = \"#\"",
            "queue = \"readings\"",
        ),
        (
            "mqtt://a amqp://localhost",
            "topic = \"#\"",
            "queue = \"readings\"",
        ),
        (
            "mqtt://a nats://b",
            "topic = \"#\"",
            "to = { broker = \"nats\"",
        ),
        (
            "amqp://localhost nats://b",
            "topic = \"#\"",
            "to = { broker = \"nats\"",
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let urls = String::from_iter(urls.split_whitespace().map(|url| format!("{url}\n\n")));
        let (code, messages) = run(folder.path(), "init --offline", &(urls + &"\n".repeat(12)));
        assert_eq!(code, Some(0), "{messages}");
        assert!(messages.contains("To test route"), "{messages}");
        let file = std::fs::read_to_string(folder.path().join("gateway.toml")).unwrap();
        assert_eq!(route_names(&file).len(), 1, "{file}");
        for end in [from, to] {
            assert!(file.contains(&format!("{end} }}")), "{end}: {file}");
        }
    }
}

#[test]
fn dialog_asks_before_sending_a_password_without_tls() {
    let answers = "nats://gw@a\npw\n\nmqtt://gw@b\npw\ny\ntcp://c:1\n\n2\n\n1\n\n\n";
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = generate(folder.path(), "", answers);
    assert_eq!(route_names(&file), ["zmq-to-mqtt"]);
    assert!(file.contains("allow_plaintext_password = true"), "{file}");
    assert!(!folder.path().join("nats.password").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn dialog_asks_again_when_the_broker_rejects_the_login() {
    let broker = super::bridge::Broker::start().await;
    let folder = tempfile::tempdir().unwrap();
    let url = format!("mqtt://{}", broker.private);
    let answers = format!("{url}\ngw\nwrong\n\ngw\ns3cret\n\n\nin/#\n\nout\n\n");
    // `no` declines any broker that happens to run on this machine, and is not a valid URL.
    let (code, messages) = run(folder.path(), "init", &format!("no\nno\nno\n{answers}"));
    assert_eq!(code, Some(0), "{messages}");
    assert_eq!(messages.matches("Try another login?").count(), 1);
    let password = std::fs::read_to_string(folder.path().join("mqtt.password"));
    assert_eq!(password.unwrap(), "s3cret");
}

#[test]
fn flags_give_a_valid_file_for_every_kind_of_broker() {
    for arguments in [
        "--broker mqtt://127.0.0.1:1",
        "--broker amqp10://127.0.0.1#/queues/orders",
        "--broker amqp://127.0.0.1:1/orders --broker nats://127.0.0.1#plant.>",
        "--broker amqps://gw@a#events --broker tls://gw@b --broker nats://[::1] --password-file \
         secret",
        "--serve-mqtt 127.0.0.1:1884",
        "--broker tcp://127.0.0.1:5556 --broker mqtts://a#a@b/#",
        "--broker mqtts://gw@a --broker mqtt://b --password-file secret --serve-mqtt \
         127.0.0.1:1884",
    ] {
        let folder = folder_with_secret();
        let (file, messages) = generate(folder.path(), arguments, "");
        let key = if arguments.contains("gw@") {
            "client.pem"
        } else {
            "me.pem"
        };
        let command = format!("weida sub --identity {key} 'weida://sha256:");
        assert!(messages.contains(&command), "{messages}");
        assert_eq!(
            file.contains("password_file = \"secret\""),
            arguments.contains("gw@")
        );
        let (code, messages) = run(folder.path(), "init --broker mqtt://a", "");
        assert!(
            code == Some(1) && messages.contains("already exists"),
            "{messages}"
        );
    }
}

#[test]
fn flags_create_routes_between_all_compatible_brokers() {
    let between_brokers = |more: &str| {
        let urls = [
            "mqtt://a",
            "amqps://b",
            "nats://c",
            "tcp://d:1",
            "amqp10://e#q",
        ];
        let arguments = urls.map(|url| format!("--broker {url} ")).concat() + more;
        let (file, _) = generate(tempfile::tempdir().unwrap().path(), &arguments, "");
        let mut names = route_names(&file);
        names.retain(|name| name.contains("-to-"));
        names.join(" ")
    };
    assert_eq!(
        between_brokers(""),
        "mqtt-to-amqp mqtt-to-nats amqp-to-mqtt amqp-to-nats nats-to-mqtt nats-to-amqp \
         zmq-to-mqtt zmq-to-amqp zmq-to-nats"
    );
    assert_eq!(between_brokers("--weida-only"), "");
}

#[test]
fn rabbitmq_is_joined_with_a_listener_and_with_another_rabbitmq() {
    for flags in [
        "--image i",
        "--serve-mqtt 127.0.0.1:7",
        "--broker amqps://b",
    ] {
        let arguments = format!("--broker amqps://a {flags}");
        let (file, _) = generate(tempfile::tempdir().unwrap().path(), &arguments, "");
        let names = route_names(&file);
        assert!(names.iter().any(|name| name.starts_with("amqp-to-")));
        assert!(names.iter().any(|name| name.ends_with("-to-amqp")));
    }
}

#[test]
fn only_routes_to_subscribers_get_an_exclusive_queue() {
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = generate(folder.path(), "--broker mqtt://a --broker amqps://b", "");
    assert_eq!(file.matches("exclusive = true").count(), 1, "{file}");
    let checked = run_gateway(folder.path(), &["check"], "");
    let output = [text(&checked.stdout), text(&checked.stderr)].concat();
    let missed: Vec<_> = output
        .lines()
        .filter(|line| line.contains("are missed"))
        .collect();
    assert!(
        matches!(missed[..], [line] if line.starts_with("  amqp-in:")),
        "{output}"
    );
}

#[test]
fn container_binds_all_addresses_only_on_its_own_network() {
    let tokens = [("host", "127.0.0.1"), ("plant", "0.0.0.0")].map(|(network, ip)| {
        let folder = tempfile::tempdir().unwrap();
        let flags = "--broker mqtt://a --weida 127.0.0.1:7 --admin 127.0.0.1:8";
        let arguments = format!("--image i --network {network} {flags}");
        let (file, messages) = generate(folder.path(), &arguments, "");
        for port in [7, 8, 1884] {
            assert!(file.contains(&format!("bind = \"{ip}:{port}\"")), "{file}");
        }
        assert_eq!(messages.matches("\n  docker run ").count(), 3, "{messages}");
        std::fs::read(folder.path().join("admin_token")).unwrap()
    });
    assert_ne!(tokens[0], tokens[1]);
}

#[test]
fn open_listeners_are_announced() {
    const ACCESS: &str = "can subscribe and publish on your brokers";
    for (more, listeners, audience) in [
        ("", 1, "any key): anyone on this machine"),
        ("--image i", 2, "(MQTT): anyone on this machine"),
        (
            "--image i --network plant",
            2,
            "any container on network plant",
        ),
        ("--serve-mqtt 0.0.0.0:1", 2, "who can reach this machine"),
        ("--serve-mqtt [::1]:1 --weida-only", 1, "on this machine"),
    ] {
        let arguments = format!("--broker mqtt://a {more}");
        let (file, messages) = generate(tempfile::tempdir().unwrap().path(), &arguments, "");
        assert!(
            messages.contains(&format!("{audience} {ACCESS}")),
            "{messages}"
        );
        for output in [messages, file] {
            assert_eq!(output.matches(ACCESS).count(), listeners, "{output}");
        }
    }
}

#[test]
fn listeners_need_a_generated_login_if_a_broker_has_one() {
    for more in [
        "--image i",
        "--image i --network n",
        "--serve-mqtt 127.0.0.1:1 --to /p",
    ] {
        let folder = folder_with_secret();
        let path = |name| folder.path().join(name);
        let arguments = format!("--broker mqtts://gw@a --password-file secret {more}");
        let (file, messages) = generate(folder.path(), &arguments, "");
        let table: toml::Table = file.parse().unwrap();
        let rules = table["acl"].as_array().unwrap().iter();
        let principals = rules.flat_map(|rule| rule["principals"].as_array().unwrap());
        let key = weida::Identity::from_pem_file(path("client.pem")).fingerprint();
        assert_eq!(
            Vec::from_iter(principals.filter_map(toml::Value::as_str)),
            ["user:client", &format!("peer:{}", key.unwrap())]
        );
        assert!(!file.contains("anonymous"), "{file}");
        let password = std::fs::read_to_string(path("client.password")).unwrap();
        assert_eq!(
            run(folder.path(), "passwd verify client", &password).0,
            Some(0)
        );
        for name in ["client.pem", "client.password", "users.passwd"] {
            assert_eq!(mode(&path(name)), 0o600);
        }
        assert!(
            messages.contains("\"$(cat client.password)\"") && messages.contains("-u client"),
            "{messages}"
        );
        let token = std::fs::read_to_string(path("admin_token")).unwrap();
        for unexpected in [&password, token.trim_end(), "no login is required"] {
            assert!(!messages.contains(unexpected), "{messages}");
        }
    }
}

/// Every user of the machine can read the arguments of a program.
#[test]
fn printed_commands_pass_no_password_as_an_argument() {
    const CLIENTS: [&str; 6] = [
        "mosquitto_sub",
        "mosquitto_pub",
        "nats",
        "amqp-consume",
        "amqp-publish",
        "docker",
    ];
    // Prints its arguments, and then what it can get without them.
    const CLIENT: &str = "#!/bin/sh\necho \"$*\"\necho \"$NATS_PASSWORD$PASSWORD\"\n\
        [ -z \"$XDG_CONFIG_HOME\" ] || cat \"$XDG_CONFIG_HOME/${0##*/}\"\n";
    let programs = tempfile::tempdir().unwrap();
    // A script that this process had open for writing could be busy in a child of another test.
    let install = "for name; do printf %s \"$0\" >$name; chmod +x $name; done";
    let mut installer = Command::new("/bin/sh");
    installer.args(["-c", install, CLIENT]).args(CLIENTS);
    assert!(installer.current_dir(&programs).status().unwrap().success());
    let path = format!("{}:/usr/bin:/bin", programs.path().display());
    for (brokers, expected) in [
        ("mqtts://u@a --broker mqtts://u@b", 2),
        ("tls://u@a --broker tls://u@b", 2),
        ("amqps://u@a --to /p", 0),
        ("mqtts://u@a --broker mqtts://u@b --image i", 2),
    ] {
        let folder = folder_with_secret();
        let arguments = format!("--password-file secret --broker {brokers}");
        let (_, messages) = generate(folder.path(), &arguments, "");
        let mut commands = Vec::from_iter(messages.lines().filter(|line| line.starts_with("  ")));
        commands.retain(|line| line.contains("$(cat "));
        assert!(commands.len() >= expected, "{messages}");
        for command in commands {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", command]).current_dir(&folder).env_clear();
            let output = shell
                .env("PATH", &path)
                .env("TMPDIR", folder.path())
                .output()
                .unwrap();
            let (arguments, rest) = text(&output.stdout).split_once('\n').unwrap();
            let file = command.split("$(cat ").nth(1).unwrap().split(')').next();
            let password = std::fs::read_to_string(folder.path().join(file.unwrap())).unwrap();
            assert!(!arguments.contains(&password), "{command}");
            assert!(rest.contains(&password), "{command}: {rest}");
        }
    }
}

#[test]
fn unreachable_broker_still_gets_a_file_and_quoted_commands() {
    let folder = folder_with_secret();
    let init =
        "init --broker=mqtt://o'neil@127.0.0.1:1 --password-file=secret --weida=0.0.0.0:7 -c";
    let words: Vec<_> = init.split(' ').chain(["my file"]).collect();
    let output = run_gateway(folder.path(), &words, "");
    let messages = text(&output.stderr);
    assert_eq!(output.status.code(), Some(6), "{messages}");
    for expected in [
        "run --config 'my file'",
        "@127.0.0.1:7/mqtt",
        r"-u 'o'\''neil'",
    ] {
        assert!(messages.contains(expected), "{expected}: {messages}");
    }
    let (_, messages) = run(folder.path(), "init --broker mqtt://a -c secret/below", "");
    assert!(messages.contains("a writable directory"), "{messages}");
}

#[test]
fn invalid_flags_write_nothing_and_reveal_no_password() {
    let folder = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        ("--offline", "no input"),
        ("--broker=amqp://gw:secret#1@x", "do not put a password"),
        ("--broker=mqtt://gw:secret@x", "do not put a password"),
        ("--broker=mqtt://x --password-file=f", "requires a user"),
        ("--broker=mqtt://gw@x", "--password-file"),
        (
            "--broker=mqtt://localhost --broker=mqtt://127.0.0.1#a",
            "listed twice",
        ),
        (
            "--image=i --network=n --broker=mqtt://[::1]",
            "own container",
        ),
        ("--broker=ftp://x", "unsupported URL scheme"),
        ("--broker=http://x", "does not read from an HTTP server"),
        ("--broker=nats://x/orders", "invalid broker URL"),
        ("--broker=mqtt://x:65536", "from 1 to 65535"),
        ("--broker=tcp://x", "no default port"),
        ("--broker=amqp10://x", "after `#`"),
    ] {
        let (code, messages) = run(folder.path(), &format!("init {arguments}"), "");
        assert_eq!(code, Some(2), "{arguments}: {messages}");
        assert!(
            messages.contains(expected) && !messages.contains("secret"),
            "{messages}"
        );
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}

#[test]
fn dialog_and_flags_lead_routes_to_a_path_that_peers_can_only_read() {
    let brokers = "mqtt://a\n\nnats://b\n\n\n";
    let routes = "1\nplant/#\n/plant\ny\n2\nplant.>\n\n/plant\nn\n";
    let flags = "--broker mqtt://a --broker nats://b --to /plant --weida 127.0.0.1:7";
    for (arguments, answers, port) in [
        ("", [brokers, routes].concat(), 7443),
        (flags, String::new(), 7),
    ] {
        let (file, messages) = generate(tempfile::tempdir().unwrap().path(), arguments, &answers);
        assert_eq!(route_names(&file), ["mqtt-to-weida", "nats-to-weida"]);
        assert_eq!(file.matches("to = { weida = \"/plant\" }").count(), 2);
        assert!(file.contains("\nsubscribe = [\"/plant\"]\n"), "{file}");
        assert!(!file.contains("publish = "), "{file}");
        let url_end = format!("@127.0.0.1:{port}/plant'");
        let is_command = |line: &str| line.starts_with("  weida sub ") && line.ends_with(&url_end);
        assert!(messages.lines().any(is_command), "{messages}");
        assert!(messages.contains("no login is required"), "{messages}");
    }
}

#[test]
fn empty_answer_is_the_shown_default_whatever_the_other_answers() {
    for (answer, subject) in [("", "plant.>"), (">", ">")] {
        let folder = tempfile::tempdir().unwrap();
        let answers = format!("nats://a\n\namqp://localhost\n\n\n1\n{answer}\nPLANT\n2\n\n\nn\n");
        let (file, messages) = generate(folder.path(), "", &answers);
        assert!(messages.contains("[plant.>]: "), "{messages}");
        assert!(messages.contains("[readings]: "), "{messages}");
        assert!(file.contains(&format!("subject = {subject:?}")), "{file}");
        assert!(file.contains("queue = \"readings\""), "{file}");
    }
}
