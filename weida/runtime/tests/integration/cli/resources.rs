//! Tests of the `weida` command under resource failures: unwritable stderr, a full disk, and a
//! replaced socket file.

use std::fs::File;
use std::path::Path;
use std::process::Output;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use weida::{ClientTls, Runtime, RuntimeConfig, Trust};

use crate::cli::process::{next_line, start_server, stop, weida_after};
use crate::common::{private_dir, with_timeout};

async fn run(mut command: Command) -> Output {
    with_timeout(command.output()).await.unwrap()
}

fn dev_full() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

#[tokio::test]
async fn unwritable_stderr_does_not_change_the_outcome() {
    let mut sink = weida_after(":");
    sink.args(["-v", "serve", "--sink", "weida://127.0.0.1:0/jobs"]);
    sink.stderr(dev_full());
    let (sink, address, mut printed) = start_server(sink).await;
    for body in ["one", "two"] {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, body).unwrap();
        let mut send = weida_after(":");
        send.args(["-v", "send", "--topic", "t", &address]);
        send.arg(path.path()).stderr(dev_full());
        assert_eq!(run(send).await.status.code(), Some(0));
        assert_eq!(next_line(&mut printed).await, body);
    }
    let mut invalid = weida_after(":");
    invalid
        .args(["send", "weida://localhost:1/x"])
        .stderr(dev_full());
    assert_eq!(run(invalid).await.status.code(), Some(2));
    assert_eq!(stop(sink).await.code(), Some(0));
}

fn echo_server_command(setup: &str, key: &Path) -> Command {
    let mut command = weida_after(setup);
    command.args(["serve", "--echo", "--identity"]).arg(key);
    command.arg("weida://127.0.0.1:0/echo");
    command
}

/// Neither a full disk nor being killed during the write leaves a partial key file.
#[tokio::test]
async fn identity_file_is_written_atomically() {
    let dir = private_dir();
    let key = dir.path().join("key.pem");
    let output = run(echo_server_command("trap '' XFSZ; ulimit -f 0", &key)).await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    // SIGXFSZ kills the process during the write.
    let output = run(echo_server_command("ulimit -c 0; ulimit -f 0", &key)).await;
    assert_eq!(output.status.code(), None, "{output:?}");
    assert!(!key.exists());
    let (child, _, _) = start_server(echo_server_command(":", &key)).await;
    assert_eq!(stop(child).await.code(), Some(0));
}

#[tokio::test]
async fn concurrent_commands_create_one_identity() {
    let dir = private_dir();
    let key = dir.path().join("key.pem");
    let mut children = Vec::new();
    for _ in 0..6 {
        children.push(echo_server_command(":", &key).spawn().unwrap());
    }
    let mut keys = Vec::new();
    for child in &mut children {
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let address = next_line(&mut lines).await;
        keys.push(address.split_once('@').unwrap().0.to_owned());
    }
    keys.dedup();
    assert_eq!(keys.len(), 1, "{keys:?}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
}

/// A process that takes over a socket path is a new peer. The client connects to it without losing
/// a message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reconnects_when_another_process_takes_the_socket() {
    let dir = private_dir();
    let socket = dir.path().join("s");
    let encoded = socket.to_str().unwrap().replace('/', "%2F");
    let url = format!("weida+unix://{encoded}/jobs");
    let first = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = first.listener();
    let puller = listener.puller("/jobs").unwrap();
    let _binding = listener.bind_unix(&socket).unwrap();

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()));
    with_timeout(pusher.connect(&url)).await.unwrap();
    with_timeout(pusher.send(b"one")).await.unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"one"[..]);

    // The first server keeps running, but another process now owns the path.
    std::fs::rename(&socket, dir.path().join("old")).unwrap();
    let mut sink = weida_after(":");
    sink.args(["serve", "--sink", &url]);
    let (sink, _, mut printed) = start_server(sink).await;
    with_timeout(pusher.send(b"two")).await.unwrap();
    assert_eq!(next_line(&mut printed).await, "two");
    assert_eq!(stop(sink).await.code(), Some(0));
}
