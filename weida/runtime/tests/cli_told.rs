//! What the `weida` command tells scripts, and people at a terminal: `--json`, the progress bar, the code of a missing reply.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;
use weida::{
    Acknowledgement, Binding, Identity, Listener, Runtime, RuntimeConfig, ServerTls, TransferMeta,
};

const PATIENCE: Duration = Duration::from_secs(30);

async fn soon<T>(what: impl Future<Output = T>) -> T {
    let what = tokio::time::timeout(PATIENCE, what).await;
    what.expect("took too long")
}

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn weida(arguments: &[&str]) -> Output {
    let child = command(env!("CARGO_BIN_EXE_weida"), arguments).spawn();
    soon(child.unwrap().wait_with_output()).await.unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The one line there is, as JSON.
fn told(bytes: &[u8]) -> Value {
    let text = text(bytes);
    assert_eq!(text.lines().count(), 1, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// The other side of the command, in this process.
struct Peer {
    runtime: Runtime,
    listener: Listener,
    binding: Binding,
    fingerprint: String,
}

impl Peer {
    async fn start() -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let identity = Identity::generate().unwrap();
        let fingerprint = identity.fingerprint().unwrap().to_string();
        let any = "127.0.0.1:0".parse().unwrap();
        let binding = listener.bind_quic(any, ServerTls::new(identity)).await;
        Self {
            runtime,
            listener,
            binding: binding.unwrap(),
            fingerprint,
        }
    }

    fn url(&self, path: &str) -> String {
        let address = self.binding.local_addr();
        format!("weida://{}@{address}{path}", self.fingerprint)
    }
}

/// A file of so many bytes.
fn file(bytes: usize) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), vec![b'x'; bytes]).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    (file, path)
}

/// One line of JSON on stderr: stdout is for payload.
#[tokio::test]
async fn send_tells_its_receipt_as_json() {
    let peer = Peer::start().await;
    let puller = peer.listener.puller("/jobs").unwrap();
    let (_file, path) = file(5);
    let output = weida(&["send", "--json", &peer.url("/jobs"), &path]).await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert_eq!(
        told(&output.stderr),
        json!({ "schema": 1, "receipt": true, "bytes": 5 })
    );
    assert!(output.stdout.is_empty());
    let body = soon(puller.recv()).await.unwrap().collect(16).await;
    assert_eq!(body.unwrap(), b"xxxxx");
}

/// With `--wait` the exit code says whether the level was reported of the whole payload.
#[tokio::test]
async fn send_waits_for_a_report() {
    let peer = Peer::start().await;
    let puller = peer.listener.puller("/jobs").unwrap();
    let (_file, path) = file(5);
    let url = peer.url("/jobs");
    let arguments = ["send", "--json", "--wait", "accepted", &url, &path];
    for (offset, code) in [(5, 0), (4, 1)] {
        let taking = async {
            let transfer = soon(puller.recv()).await.unwrap();
            let mut reporter = transfer.reporter().unwrap();
            assert_eq!(transfer.collect(16).await.unwrap(), b"xxxxx");
            let accepted = Acknowledgement::Accepted.into();
            reporter.report(accepted, offset).await.unwrap();
            // The command may have heard enough and be gone.
            drop(reporter.finish().await);
        };
        let (output, ()) = tokio::join!(weida(&arguments), taking);
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{said}");
        if code == 0 {
            let line = json!({ "schema": 1, "receipt": true, "bytes": 5, "reported": "accepted" });
            assert_eq!(told(&output.stderr), line);
        } else {
            assert!(said.contains("not confirmed as accepted"), "{said}");
        }
    }
}

#[tokio::test]
async fn request_tells_its_reply_as_json_beside_the_payload() {
    let peer = Peer::start().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let url = peer.url("/ask");
    let answering = async {
        let mut request = soon(replier.accept()).await.unwrap();
        // Unread, it would not count as delivered.
        drop(soon(request.body().read_capped(64)).await.unwrap());
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(b"forty-two").await.unwrap();
        // The command may be gone before its receipt for the last bytes is.
        drop(reply.finish().unwrap().delivered().await);
    };
    let arguments = ["request", "--json", &url];
    let (output, ()) = tokio::join!(weida(&arguments), answering);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert_eq!(
        told(&output.stderr),
        json!({ "schema": 1, "reply": true, "bytes": 9 })
    );
    assert_eq!(text(&output.stdout), "forty-two");
}

/// Each message is a line; a payload that is no text is given as hexadecimal digits.
#[tokio::test]
async fn sub_prints_messages_as_json_lines() {
    let peer = Peer::start().await;
    let publisher = peer.listener.publisher("/md").unwrap();
    let url = peer.url("/md");
    let publishing = async {
        soon(async {
            while publisher.subscriber_count() == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        publisher.publish("plant.7", "21.5").unwrap();
        publisher.publish("plant.8", vec![0xff, 0x00]).unwrap();
    };
    let arguments = ["sub", "--json", "--count", "2", &url];
    let (output, ()) = tokio::join!(weida(&arguments), publishing);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let lines: Vec<Value> = text(&output.stdout)
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let line = |topic: &str, bytes: usize, key: &str, payload: &str| {
        json!({
            "schema": 1, "topic": topic, "bytes": bytes, "content_type": null,
            "peer": peer.fingerprint, key: payload,
        })
    };
    assert_eq!(
        lines,
        [
            line("plant.7", 4, "payload", "21.5"),
            line("plant.8", 2, "payload_hex", "ff00"),
        ]
    );
    assert_eq!(
        text(&output.stderr),
        "",
        "JSON output prints nothing to stderr"
    );
}

/// A replier that took the request and lets it go is exit code 5, and the sentence says what is known.
#[tokio::test]
async fn cli_1_exit_5_when_no_reply_comes() {
    let peer = Peer::start().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let url = peer.url("/ask");
    let silent = async { drop(soon(replier.accept()).await.unwrap()) };
    let arguments = ["request", &url];
    let (output, ()) = tokio::join!(weida(&arguments), silent);
    assert_eq!(output.status.code(), Some(5), "{}", text(&output.stderr));
    assert!(output.stdout.is_empty());
    assert!(!output.stderr.is_empty(), "an error message is printed");
}

/// `send` at a pseudo-terminal: the code and everything that stood there.
async fn at_a_terminal(url: &str, path: &str) -> (Option<i32>, String) {
    let line = format!("{} send '{url}' {path}", env!("CARGO_BIN_EXE_weida"));
    let child = command("script", &["-qec", &line, "/dev/null"])
        .env("TERM", "xterm")
        .spawn();
    let output = soon(child.unwrap().wait_with_output()).await.unwrap();
    (output.status.code(), text(&output.stdout))
}

/// Who waits for a large body at a terminal sees how far it is; scripts and short waits get the result alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_body_shows_its_progress_at_a_terminal_only() {
    const LARGE: usize = 48 << 20;
    let peer = Peer::start().await;
    let puller = peer.listener.puller("/jobs").unwrap();
    let mut taking = tokio::task::JoinSet::new();
    taking.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            transfer.collect(LARGE).await.unwrap();
        }
    });
    let url = peer.url("/jobs");
    let (_large, large) = file(LARGE);
    let (_small, small) = file(1000);

    let (code, shown) = at_a_terminal(&url, &large).await;
    assert_eq!(code, Some(0), "{shown}");
    assert!(shown.contains("/48.00 MiB "), "{shown}");
    assert!(shown.contains("MiB/s"), "{shown}");
    let (_, last) = shown.rsplit_once('\u{1b}').unwrap();
    assert!(last.contains("receipt: "), "the bar is gone: {last:?}");

    let (code, shown) = at_a_terminal(&url, &small).await;
    assert_eq!(code, Some(0), "{shown}");
    assert_eq!(
        shown.trim_end(),
        "receipt: the peer's transport holds 1000 bytes"
    );
    let output = weida(&["send", &url, &large]).await;
    assert_eq!(
        text(&output.stderr).trim_end(),
        format!("receipt: the peer's transport holds {LARGE} bytes")
    );
    drop(peer.runtime);
}
