//! The `weida` command where the machine has run out of something: nobody reads stderr, the disk is full, descriptors are gone.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, Command};
use weida::{ClientTls, Runtime, RuntimeConfig, TransferMeta, Trust};

const PATIENCE: Duration = Duration::from_secs(20);
const WEIDA: &str = env!("CARGO_BIN_EXE_weida");

/// The command, started by a shell that says `first` before.
fn after(first: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{first}; exec \"$0\" \"$@\""), WEIDA])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, what).await.unwrap()
}

async fn line(lines: &mut Lines<impl AsyncBufRead + Unpin>) -> String {
    soon(lines.next_line()).await.unwrap().unwrap()
}

/// A served command, and what it prints behind its address.
async fn served(mut command: Command) -> (Child, String, Lines<impl AsyncBufRead + Unpin>) {
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address = line(&mut lines).await;
    (child, address, lines)
}

async fn stop(mut child: Child) -> ExitStatus {
    let pid = child.id().unwrap().to_string();
    let sent = Command::new("sh")
        .args(["-c", &format!("kill -TERM {pid}")])
        .status()
        .await;
    assert!(sent.unwrap().success());
    soon(child.wait()).await.unwrap()
}

async fn ended(mut command: Command) -> Output {
    soon(command.output()).await.unwrap()
}

fn full() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

/// What a command says beside its payload may be lost, and nothing else with it.
#[tokio::test]
async fn a_stderr_that_takes_nothing_changes_no_outcome() {
    let mut sink = after(":");
    sink.args(["-v", "serve", "--sink", "weida://127.0.0.1:0/jobs"]);
    sink.stderr(full());
    let (sink, address, mut printed) = served(sink).await;
    for body in ["one", "two"] {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, body).unwrap();
        let mut send = after(":");
        send.args(["-v", "send", "--topic", "t", &address]);
        send.arg(path.path()).stderr(full());
        assert_eq!(ended(send).await.status.code(), Some(0));
        assert_eq!(line(&mut printed).await, body);
    }
    let mut wrong = after(":");
    wrong.args(["send", "weida://localhost:1/x"]).stderr(full());
    assert_eq!(ended(wrong).await.status.code(), Some(2));
    assert_eq!(stop(sink).await.code(), Some(0));
}

fn echo(first: &str, key: &Path) -> Command {
    let mut command = after(first);
    command.args(["serve", "--echo", "--identity"]).arg(key);
    command.arg("weida://127.0.0.1:0/echo");
    command
}

/// A disk that is full and a kill in the middle of a write leave no half key behind that every later start would refuse.
#[tokio::test]
async fn an_identity_file_is_there_whole_or_not_at_all() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key.pem");
    let output = ended(echo("trap '' XFSZ; ulimit -f 0", &key)).await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0);
    // The signal kills in the middle of the write.
    let output = ended(echo("ulimit -c 0; ulimit -f 0", &key)).await;
    assert_eq!(output.status.code(), None, "{output:?}");
    assert!(!key.exists());
    let (child, _, _) = served(echo(":", &key)).await;
    assert_eq!(stop(child).await.code(), Some(0));
}

/// Commands that start at the same time with an identity that is not there yet all get the same one.
#[tokio::test]
async fn an_identity_is_made_once() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key.pem");
    let mut children = Vec::new();
    for _ in 0..6 {
        children.push(echo(":", &key).spawn().unwrap());
    }
    let mut keys = Vec::new();
    for child in &mut children {
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let address = line(&mut lines).await;
        keys.push(address.split_once('@').unwrap().0.to_owned());
    }
    keys.dedup();
    assert_eq!(keys.len(), 1, "{keys:?}");
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
}

/// What a client of a socket had a receipt for before it left arrives, although the server had no descriptor for it then.
/// `[wire 20.4]`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shortage_of_descriptors_loses_nothing_that_had_a_receipt() {
    const SENT: usize = 20;
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("s");
    let encoded = socket.to_str().unwrap().replace('/', "%2F");
    let url = format!("weida+unix://{encoded}/jobs");
    let mut sink = after("ulimit -n 64");
    sink.args(["serve", "--sink", &url]);
    let (mut sink, _, mut printed) = served(sink).await;
    let mut said = BufReader::new(sink.stderr.take().unwrap()).lines();

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()));
    soon(pusher.connect(&url)).await.unwrap();
    // More of them than the server may have; they say nothing.
    let silent: Vec<_> = (0..80).map(|_| UnixStream::connect(&socket)).collect();
    while !line(&mut said).await.contains("failed to accept") {}
    for n in 0..SENT {
        let delivered = async {
            let mut transfer = pusher.open(TransferMeta::default()).await?;
            transfer.write_all(n.to_string().as_bytes()).await?;
            transfer.finish()?.delivered().await
        };
        soon(delivered).await.unwrap();
    }
    drop(pusher);
    soon(runtime.shutdown()).await;
    // Nothing shows that the server has heard of it: it has nothing to show it with.
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(silent);
    let mut seen: Vec<usize> = Vec::new();
    for _ in 0..SENT {
        seen.push(line(&mut printed).await.parse().unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..SENT).collect::<Vec<_>>());
    assert_eq!(stop(sink).await.code(), Some(0));
}

/// Another process that takes over the path of a socket is another peer. What is sent then goes to it once it was met as such, and
/// nothing falls between the two. `[wire 20.1]`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wire_20_1_who_takes_over_a_socket_is_met_anew() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("s");
    let encoded = socket.to_str().unwrap().replace('/', "%2F");
    let url = format!("weida+unix://{encoded}/jobs");
    let first = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = first.listener();
    let puller = listener.puller("/jobs").unwrap();
    let _binding = listener.bind_unix(&socket).unwrap();

    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()));
    soon(pusher.connect(&url)).await.unwrap();
    soon(pusher.send(b"one")).await.unwrap();
    let arrived = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(arrived.collect(8)).await.unwrap(), b"one"[..]);

    // The first one lives on, with its connections; the path is somebody else's.
    std::fs::rename(&socket, folder.path().join("old")).unwrap();
    let mut sink = after(":");
    sink.args(["serve", "--sink", &url]);
    let (sink, _, mut printed) = served(sink).await;
    soon(pusher.send(b"two")).await.unwrap();
    assert_eq!(line(&mut printed).await, "two");
    assert_eq!(stop(sink).await.code(), Some(0));
}
