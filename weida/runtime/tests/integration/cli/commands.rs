//! End-to-end tests of the `weida` command: exit codes and output.

use std::io::Write;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use weida::{Identity, Incoming, Runtime, RuntimeConfig, TransferMeta, codes};
use weida_testkit::{free_address, wait_until};

use crate::cli::process::{ServerProcess, run, run_with_stdin, stderr, weida};
use crate::common::{private_dir, with_timeout};

#[tokio::test]
async fn send_exits_0_and_prints_the_receipt() {
    let mut sink = ServerProcess::start(&["--sink"], "/jobs").await;
    let output = run_with_stdin(&["send", "--topic", "cmd.7", &sink.address], b"open").await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(output.stdout.is_empty(), "stdout is for payload");
    assert!(stderr(&output).contains("4 bytes"));
    let printed = with_timeout(sink.stdout.next_line())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(printed, "open");
}

#[tokio::test]
async fn dash_reads_stdin() {
    let mut sink = ServerProcess::start(&["--sink"], "/jobs").await;
    let output = run_with_stdin(&["send", &sink.address, "-"], b"from stdin").await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let printed = with_timeout(sink.stdout.next_line())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(printed, "from stdin");
}

#[tokio::test]
async fn oversized_topic_is_a_usage_error() {
    let topic = "t".repeat(257);
    for subcommand in ["send", "request"] {
        let output = run(&[subcommand, "--topic", &topic, "weida://127.0.0.1:1/x"]).await;
        assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
        assert!(
            stderr(&output).contains("257 bytes; at most 256"),
            "{}",
            stderr(&output)
        );
    }
}

#[tokio::test]
async fn usage_errors_exit_2() {
    for arguments in [
        &["send"][..],
        &["request", "http://x/"],
        &["send", "weida://127.0.0.1:1"],
        &["serve", "weida://127.0.0.1:0/x"],
    ] {
        let output = run(arguments).await;
        assert_eq!(
            output.status.code(),
            Some(2),
            "{arguments:?}: {}",
            stderr(&output)
        );
    }
}

/// An invalid filter or CA file exits with 2 before connecting. The valid filter gets as far as the
/// connection attempt, which exits with 7.
#[tokio::test]
async fn invalid_filter_or_ca_file_exits_2() {
    let dir = private_dir();
    let file = dir.path().join("ca.pem");
    std::fs::write(&file, "no certificate\n").unwrap();
    let file = file.to_str().unwrap();
    let url = format!("weida://sha256:{}@127.0.0.1:1/x", "0".repeat(64));
    for (option, value, code) in [
        ("--filter", "a.#", 7),
        ("--filter", "#.a", 2),
        ("--ca", file, 2),
    ] {
        let output = run(&["sub", "--connect-timeout", "1", option, value, &url]).await;
        let diagnostics = stderr(&output);
        assert_eq!(
            output.status.code(),
            Some(code),
            "{option} {value}: {diagnostics}"
        );
    }
}

#[tokio::test]
async fn unknown_endpoint_exits_4() {
    let server = ServerProcess::start(&["--echo"], "/echo").await;
    let output = run_with_stdin(&["request", &server.url_for_path("/nope")], b"x").await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
}

/// The message is still sent, because `/` is valid in a topic.
#[tokio::test]
async fn mqtt_style_topics_get_a_hint() {
    let server = ServerProcess::start(&["--sink"], "/jobs").await;
    let output = run_with_stdin(&["send", "--topic", "cmd/7/open", &server.address], b"x").await;
    let diagnostics = stderr(&output);
    assert_eq!(output.status.code(), Some(0), "{diagnostics}");
    assert!(
        diagnostics.contains("did you mean 'cmd.7.open'?"),
        "{diagnostics}"
    );
    let output = run(&["sub", "--filter", "plant/#", &server.address]).await;
    let diagnostics = stderr(&output);
    assert_eq!(output.status.code(), Some(2), "{diagnostics}");
    assert!(
        diagnostics.contains("did you mean 'plant.#'?"),
        "{diagnostics}"
    );
}

#[tokio::test]
async fn wrong_pattern_exits_1() {
    let server = ServerProcess::start(&["--sink"], "/jobs").await;
    let output = run_with_stdin(&["request", &server.address], b"x").await;
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    assert!(stderr(&output).contains("`request` for a replier"));
}

#[tokio::test]
async fn connection_failure_exits_7() {
    let server = ServerProcess::start(&["--sink"], "/jobs").await;
    let address = server.address.clone();
    let mut child = server.child;
    child.kill().await.unwrap();
    let output = run_with_stdin(&["send", "--connect-timeout", "1", &address], b"x").await;
    assert_eq!(output.status.code(), Some(7), "{}", stderr(&output));
}

#[tokio::test]
async fn wrong_pin_exits_6_and_prints_the_presented_key() {
    let server = ServerProcess::start(&["--echo"], "/echo").await;
    let presented = &server.address["weida://".len()..server.address.find('@').unwrap()];
    let output = run_with_stdin(&["request", &server.with_wrong_pin()], b"x").await;
    assert_eq!(output.status.code(), Some(6), "{}", stderr(&output));
    assert!(stderr(&output).contains(presented));
}

#[tokio::test]
async fn indeterminate_outcome_exits_1() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let replier = listener.replier("/slow").unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let binding = listener
        .bind_quic("127.0.0.1:0".parse().unwrap(), identity)
        .await
        .unwrap();
    let address = format!("weida://{fingerprint}@{}/slow", binding.local_addr());

    // The server reads the whole request, then closes the connection without replying.
    let serving = async {
        let mut request = replier.accept().await.unwrap();
        assert_eq!(request.body().read_capped(64).await.unwrap(), b"begun");
        binding.close().await;
        drop(request);
    };
    let arguments = ["request", &address];
    let (output, ()) = tokio::join!(run_with_stdin(&arguments, b"begun"), serving);
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    assert!(
        stderr(&output).contains("may or may not have received"),
        "{}",
        stderr(&output)
    );
}

#[tokio::test]
async fn request_echoes_a_file_unchanged() {
    let server = ServerProcess::start(&["--echo"], "/echo").await;
    let dir = private_dir();
    let path = dir.path().join("body");
    let body: Vec<u8> = (0..5_000_000u32)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    std::fs::write(&path, &body).unwrap();
    let output = run(&["request", &server.address, path.to_str().unwrap()]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(output.stdout == body, "the reply differs");
    let from_stdin = run_with_stdin(&["request", &server.address], &body).await;
    assert!(
        from_stdin.stdout == body,
        "the reply to a body from stdin differs"
    );
}

#[tokio::test]
async fn sub_prints_payloads_on_stdout_and_escaped_topics_on_stderr() {
    let mut server = ServerProcess::start_with(&["--pub"], "/md", Stdio::piped()).await;
    let mut stdin = server.child.stdin.take().unwrap();
    let subscriber = weida(&["sub", "--filter", "a.#", "--count", "2", &server.address])
        .spawn()
        .unwrap();
    let mut server_log = BufReader::new(server.child.stderr.take().unwrap()).lines();
    // Earlier messages may be published before the subscription is registered, so publish until two
    // have reached a subscriber.
    let publishing = async {
        let mut delivered = 0;
        while delivered < 2 {
            tokio::io::AsyncWriteExt::write_all(&mut stdin, b"a.\x1b[2J 21.5\n")
                .await
                .unwrap();
            if server_log.next_line().await.unwrap().unwrap() == "published to 1" {
                delivered += 1;
            }
        }
    };
    with_timeout(publishing).await;
    let output = with_timeout(subscriber.wait_with_output()).await.unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(output.stdout, b"21.5\n21.5\n");
    assert!(
        stderr(&output).contains("a.\\u{1b}[2J"),
        "{}",
        stderr(&output)
    );
}

#[tokio::test]
async fn identity_file_keeps_the_fingerprint_stable() {
    let dir = private_dir();
    let key = dir.path().join("key.pem");
    let key = key.to_str().unwrap();
    let fingerprint =
        |server: &ServerProcess| server.address[..server.address.find('@').unwrap()].to_owned();
    let first = ServerProcess::start(&["--echo", "--identity", key], "/echo").await;
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(key).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let second = ServerProcess::start(&["--echo", "--identity", key], "/echo").await;
    assert_eq!(fingerprint(&first), fingerprint(&second));
}

#[tokio::test]
async fn keygen_prints_the_fingerprint_of_a_private_key_and_never_overwrites() {
    let dir = private_dir();
    let key = dir.path().join("key.pem");
    let path = key.to_str().unwrap();
    let created = run(&["keygen", path]).await;
    assert_eq!(created.status.code(), Some(0), "{}", stderr(&created));
    let printed = String::from_utf8(created.stdout).unwrap();
    let fingerprint = printed.strip_suffix('\n').unwrap();
    let permissions = std::fs::metadata(&key).unwrap().permissions();
    let mode = std::os::unix::fs::PermissionsExt::mode(&permissions);
    assert_eq!(mode & 0o777, 0o600);
    let server = ServerProcess::start(&["--echo", "--identity", path], "/echo").await;
    let prefix = format!("weida://{fingerprint}@");
    assert!(server.address.starts_with(&prefix), "{}", server.address);

    let notes = dir.path().join("notes");
    std::fs::write(&notes, "not a key").unwrap();
    for (file, expected) in [(&key, fingerprint), (&notes, "already exists")] {
        let before = std::fs::read(file).unwrap();
        let output = run(&["keygen", file.to_str().unwrap()]).await;
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr(&output).contains(expected), "{}", stderr(&output));
        assert!(output.stdout.is_empty());
        assert_eq!(std::fs::read(file).unwrap(), before);
    }
}

#[tokio::test]
async fn completions_name_every_command() {
    let output = run(&["completions", "bash"]).await;
    let script = String::from_utf8(output.stdout).unwrap();
    for command in ["send", "request", "sub", "dish", "pair", "survey", "serve"] {
        assert!(script.contains(command), "{command}");
    }
}

#[tokio::test]
async fn full_stdout_is_an_error_not_a_panic() {
    for arguments in [
        &["completions", "bash"][..],
        &["serve", "--echo", "weida://127.0.0.1:0/x"],
    ] {
        let full = std::fs::File::options()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let child = weida(arguments).stdout(full).spawn().unwrap();
        let output = with_timeout(child.wait_with_output()).await.unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
        assert!(
            stderr(&output).contains("cannot write to stdout"),
            "{}",
            stderr(&output)
        );
    }
}

#[tokio::test]
async fn address_without_fingerprint_or_ca_exits_2() {
    let output = run(&["send", "weida://127.0.0.1:1/x"]).await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert!(stderr(&output).contains("--ca PEM"), "{}", stderr(&output));
}

#[tokio::test]
async fn world_readable_key_file_is_rejected() {
    use std::os::unix::fs::PermissionsExt;
    let dir = private_dir();
    let key = dir.path().join("key.pem");
    let path = key.to_str().unwrap();
    let server = ServerProcess::start(&["--echo", "--identity", path], "/echo").await;
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let arguments = ["request", "--identity", path, &server.address];
    let output = run_with_stdin(&arguments, b"x").await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert!(stderr(&output).contains("chmod 600"), "{}", stderr(&output));
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(
        run_with_stdin(&arguments, b"x").await.status.code(),
        Some(0)
    );
}

#[tokio::test]
async fn changed_publisher_key_exits_6() {
    // A child process that another test is starting would hold the closed socket open.
    if !weida_testkit::in_own_process() {
        return;
    }
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let binding = listener.bind_quic(free_address(), identity).await.unwrap();
    let addr = binding.local_addr();
    let address = format!("weida://{fingerprint}@{addr}/md");
    let subscriber = weida(&["sub", &address]).spawn().unwrap();
    wait_until(|| publisher.subscriber_count() > 0).await;
    binding.close().await;
    let other = Identity::generate().unwrap();
    let presented = other.fingerprint().unwrap().to_string();
    let _rebound = listener.bind_quic(addr, other).await.unwrap();
    let output = with_timeout(subscriber.wait_with_output()).await.unwrap();
    assert_eq!(output.status.code(), Some(6), "{}", stderr(&output));
    assert!(stderr(&output).contains(&presented), "{}", stderr(&output));
}

/// Messages received before the final disconnect are printed, even if stdout is read slowly.
#[tokio::test]
async fn sub_prints_buffered_messages_after_disconnect() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let acceptor = listener.acceptor("/md").unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let binding = listener
        .bind_quic("127.0.0.1:0".parse().unwrap(), identity)
        .await
        .unwrap();
    let address = format!("weida://{fingerprint}@{}/md", binding.local_addr());
    let subscriber = weida(&["sub", &address]).spawn().unwrap();
    let deliveries = async {
        let Incoming::Subscribed(consumer) = acceptor.accept().await.unwrap() else {
            panic!("no subscription");
        };
        // The first payload exceeds the pipe's capacity.
        for body in [&[b'a'; 256 << 10][..], b"b", b"c", b"d"] {
            let mut delivery = consumer.open(TransferMeta::default()).await.unwrap();
            delivery.write_all(body).await.unwrap();
            delivery.finish().unwrap().delivered().await.unwrap();
        }
        consumer.close(codes::LIMIT_EXCEEDED, "closed by the test");
    };
    with_timeout(deliveries).await;
    let output = with_timeout(subscriber.wait_with_output()).await.unwrap();
    assert_ne!(output.status.code(), Some(0), "{}", stderr(&output));
    let rest = output.stdout.iter().filter(|byte| **byte != b'a');
    let rest: Vec<u8> = rest.copied().filter(u8::is_ascii_alphabetic).collect();
    assert_eq!(String::from_utf8(rest).unwrap(), "bcd");
}

#[tokio::test]
async fn serve_pub_can_wait_for_its_subscribers() {
    let mut lines = tempfile::tempfile().unwrap();
    lines.write_all(b"a.b first\n").unwrap();
    std::io::Seek::rewind(&mut lines).unwrap();
    let arguments = ["--pub", "--wait-subscribers", "1"];
    let server = ServerProcess::start_with(&arguments, "/md", lines.into()).await;
    let output = run(&["sub", "--count", "1", &server.address]).await;
    assert_eq!(output.stdout, b"first\n", "{}", stderr(&output));
}

#[tokio::test]
async fn sub_ends_quietly_when_its_pipe_is_closed() {
    let mut lines = tempfile::tempfile().unwrap();
    lines.write_all(b"a.b first\n").unwrap();
    std::io::Seek::rewind(&mut lines).unwrap();
    let arguments = ["--pub", "--wait-subscribers", "1"];
    let server = ServerProcess::start_with(&arguments, "/md", lines.into()).await;
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let child = weida(&["sub", &server.address]).stdout(writer).spawn();
    let output = with_timeout(child.unwrap().wait_with_output())
        .await
        .unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(!stderr(&output).contains("stdout"), "{}", stderr(&output));
}

/// The expected bytes are the output of the released command, 0.1.0-alpha.11.
#[tokio::test]
async fn length_framing_writes_an_8_byte_big_endian_prefix() {
    let mut lines = tempfile::tempfile().unwrap();
    lines.write_all(b"a.b 21.5\n").unwrap();
    std::io::Seek::rewind(&mut lines).unwrap();
    let arguments = ["--pub", "--wait-subscribers", "1"];
    let server = ServerProcess::start_with(&arguments, "/md", lines.into()).await;
    let arguments = [
        "sub",
        "--count",
        "1",
        "--framing",
        "length",
        &server.address,
    ];
    let output = run(&arguments).await;
    assert_eq!(
        output.stdout,
        b"\0\0\0\0\0\0\0\x0421.5",
        "{}",
        stderr(&output)
    );
}

#[tokio::test]
async fn every_command_works_on_a_local_socket() {
    let dir = private_dir();
    let socket = dir.path().join("w.sock");
    let encoded = socket.to_str().unwrap().replace('/', "%2F");
    let url = |path: &str| format!("weida+unix://{encoded}{path}");
    let serve = |role: &str, path: &str| {
        let mut child = weida(&[]);
        child.args(["serve", role, "--json", &url(path)]);
        child.stdin(Stdio::piped());
        child
    };
    let mut server = serve("--echo", "/echo").spawn().unwrap();
    let mut stdout = BufReader::new(server.stdout.take().unwrap()).lines();
    let line = with_timeout(stdout.next_line()).await;
    let line: serde_json::Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
    assert_eq!(line["address"], url("/echo"));
    assert!(line.get("fingerprint").is_none());
    let output = run_with_stdin(&["request", &url("/echo")], b"hello").await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(output.stdout, b"hello");
    let output = run_with_stdin(&["request", &url("/nope")], b"?").await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    let output = run(&["serve", "--echo", &url("/x")]).await;
    assert_eq!(output.status.code(), Some(1), "in use: {}", stderr(&output));
    server.kill().await.unwrap();

    // The killed server left its socket file behind, which the next server replaces.
    let output = run(&["send", &url("/x")]).await;
    assert_eq!(output.status.code(), Some(7), "{}", stderr(&output));
    let mut server = serve("--pub", "/md");
    server.arg("--wait-subscribers").arg("1");
    let mut server = server.spawn().unwrap();
    let mut stdout = BufReader::new(server.stdout.take().unwrap()).lines();
    let line = with_timeout(stdout.next_line()).await;
    assert!(line.unwrap().is_some());
    let mut lines = server.stdin.take().unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut lines, b"t first\n")
        .await
        .unwrap();
    let output = run(&["sub", "--count", "1", &url("/md")]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(output.stdout, b"first\n");
    drop(server);

    let identity = dir.path().join("id.pem");
    let identity = identity.to_str().unwrap();
    let output = run(&["serve", "--echo", "--identity", identity, &url("/x")]).await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
}
