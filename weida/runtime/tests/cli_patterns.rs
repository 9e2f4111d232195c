//! `weida pair`, `weida survey`, `weida dish` and `weida serve --pair|--survey|--bus|--radio` from outside.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::io::Write;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

const PATIENCE: Duration = Duration::from_secs(20);

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, what)
        .await
        .expect("took too long")
}

fn weida(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_weida"));
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// A command that runs, its stdin open.
struct Running {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Lines<BufReader<ChildStdout>>,
    stderr: Lines<BufReader<ChildStderr>>,
}

impl Running {
    fn start(arguments: &[&str]) -> Self {
        let mut child = weida(arguments).spawn().unwrap();
        Self {
            stdin: child.stdin.take(),
            stdout: BufReader::new(child.stdout.take().unwrap()).lines(),
            stderr: BufReader::new(child.stderr.take().unwrap()).lines(),
            child,
        }
    }

    /// `weida serve`, and the address it printed.
    async fn serve(arguments: &[&str], url: &str) -> (Self, String) {
        let mut all = vec!["serve"];
        all.extend_from_slice(arguments);
        all.push(url);
        let mut running = Self::start(&all);
        let address = running.printed().await;
        (running, address)
    }

    async fn say(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().unwrap();
        stdin.write_all(line.as_bytes()).await.unwrap();
        stdin.write_all(b"\n").await.unwrap();
        stdin.flush().await.unwrap();
    }

    async fn printed(&mut self) -> String {
        soon(self.stdout.next_line()).await.unwrap().unwrap()
    }

    /// Reads diagnostics until one contains `text`.
    async fn tells(&mut self, text: &str) {
        loop {
            let line = soon(self.stderr.next_line()).await.unwrap();
            if line.expect("the process is still running").contains(text) {
                return;
            }
        }
    }
}

async fn run(arguments: &[&str], stdin: &[u8]) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(stdin).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();
    let child = weida(arguments).stdin(file).spawn().unwrap();
    soon(child.wait_with_output()).await.unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn on_a_socket(dir: &Path, name: &str, path: &str) -> String {
    let socket = dir.join(name);
    format!(
        "weida+unix://{}{path}",
        socket.to_str().unwrap().replace('/', "%2F")
    )
}

const ANY: &str = "weida://127.0.0.1:0/x";

#[tokio::test]
async fn a_pair_talks_both_ways_between_shells() {
    let dir = tempfile::tempdir().unwrap();
    for url in [ANY, &on_a_socket(dir.path(), "w.sock", "/x")] {
        let (mut bound, address) = Running::serve(&["--pair"], url).await;
        let mut dialling = Running::start(&["pair", "--count", "21", &address]);
        dialling.say("hello").await;
        assert_eq!(bound.printed().await, "hello");
        for n in 0..20 {
            bound.say(&format!("line {n}")).await;
            assert_eq!(dialling.printed().await, format!("line {n}"));
        }
        dialling.say("").await;
        assert_eq!(bound.printed().await, "", "an empty line is a message");
        // The end of stdin ends nothing.
        dialling.stdin = None;
        bound.say("last").await;
        assert_eq!(dialling.printed().await, "last");
        // With a count it ends by itself, and makes room for the next one.
        let ended = soon(dialling.child.wait()).await.unwrap();
        assert_eq!(ended.code(), Some(0));
        let arguments = ["pair", "--count", "1", "--framing", "nul", &address];
        let (output, ()) = tokio::join!(run(&arguments, b"me\n"), async {
            loop {
                // The one before may not be known to be gone yet.
                bound.say("you").await;
                if let Ok(line) =
                    tokio::time::timeout(Duration::from_millis(50), bound.stdout.next_line()).await
                {
                    assert_eq!(line.unwrap().unwrap(), "me");
                    bound.say("you").await;
                    return;
                }
            }
        });
        assert_eq!(output.status.code(), Some(0), "{}", text(&output));
        assert_eq!(output.stdout, b"you\0");
    }
}

#[tokio::test]
async fn a_survey_prints_what_comes_in_time() {
    let dir = tempfile::tempdir().unwrap();
    for (first, second) in [
        (ANY.to_owned(), ANY.to_owned()),
        (
            on_a_socket(dir.path(), "a", "/s"),
            on_a_socket(dir.path(), "b", "/s"),
        ),
    ] {
        let (mut one, a) = Running::serve(&["--survey"], &first).await;
        one.say("up 3 days").await;
        one.stdin = None;
        let (mut two, b) = Running::serve(&["--survey"], &second).await;
        // Its stdin stays open, so that it has no answer yet.
        let arguments = ["survey", "--deadline", "2000", "--framing", "raw", &a, &b];
        let output = run(&arguments, b"uptime?").await;
        assert_eq!(output.status.code(), Some(0), "{}", text(&output));
        assert_eq!(output.stdout, b"up 3 days\n");
        assert!(
            text(&output).contains("1 of 2 answered"),
            "{}",
            text(&output)
        );
        assert_eq!(one.printed().await, "uptime?");
        two.say("up 5 days").await;
        two.stdin = None;
        let arguments = ["survey", "--deadline", "20000", "--json", &b];
        let output = run(&arguments, b"again?").await;
        assert_eq!(output.status.code(), Some(0), "{}", text(&output));
        assert_eq!(output.stdout, b"up 5 days\n\n");
        let said: serde_json::Value =
            serde_json::from_str(text(&output).lines().last().unwrap()).unwrap();
        assert_eq!((&said["asked"], &said["answers"]), (&1.into(), &1.into()));
        // A respondent is a replier to whoever asks it alone.
        let output = run(&["request", &a], b"alone?").await;
        assert_eq!(output.stdout, b"up 3 days\n", "{}", text(&output));
    }
}

#[tokio::test]
async fn cli_1_exit_5_for_a_survey_that_nobody_answers() {
    let (_silent, address) = Running::serve(&["--survey"], ANY).await;
    let output = run(&["survey", "--deadline", "200", &address], b"?").await;
    assert_eq!(output.status.code(), Some(5), "{}", text(&output));
    let (_puller, address) = Running::serve(&["--sink"], ANY).await;
    let output = run(&["survey", &address], b"?").await;
    assert_eq!(output.status.code(), Some(5), "{}", text(&output));
    assert!(text(&output).contains("no answer: "), "{}", text(&output));
}

/// Each joins the others in whatever order they come up.
#[tokio::test]
async fn members_of_a_bus_hear_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let urls = ["a", "b", "c"].map(|name| on_a_socket(dir.path(), name, "/bus"));
    let mut members = Vec::new();
    for (n, url) in urls.iter().enumerate() {
        let mut arguments = vec!["--bus"];
        for (m, other) in urls.iter().enumerate() {
            if m != n {
                arguments.extend(["--join", other]);
            }
        }
        members.push(Running::serve(&arguments, url).await.0);
    }
    for member in &mut members {
        member.tells("joined ").await;
        member.tells("joined ").await;
    }
    for n in 0..3 {
        let line = format!("from {n}");
        members[n].say(&line).await;
        members[n].tells("sent to 2").await;
        for (m, other) in members.iter_mut().enumerate() {
            if m != n {
                assert_eq!(
                    other.printed().await,
                    line,
                    "a member does not receive its own messages"
                );
            }
        }
    }
    // Over QUIC the address of a member says its key.
    let (mut first, a) = Running::serve(&["--bus"], ANY).await;
    let (mut second, _) = Running::serve(&["--bus", "--join", &a], ANY).await;
    second.tells("joined ").await;
    second.say("hello").await;
    assert_eq!(first.printed().await, "hello");
    let output = run(
        &["serve", "--bus", "--join", "weida://127.0.0.1:1/x", ANY],
        b"",
    )
    .await;
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    let output = run(&["serve", "--sink", "--join", &a, ANY], b"").await;
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    first.child.kill().await.unwrap();
}

#[tokio::test]
async fn a_dish_prints_the_newest_of_what_it_joined() {
    let options = ["--radio", "--wait-subscribers", "1"];
    let (mut radio, url) = Running::serve(&options, "weida://127.0.0.1:0/r").await;
    let mut dish = Running::start(&["dish", "--filter", "a.*", "--max-age", "60000", &url]);
    radio.say("a.b first").await;
    radio.tells("segment 0 to 1").await;
    assert_eq!(dish.printed().await, "first");
    dish.tells("a.b 0").await;
    radio.say("c unmatched").await;
    radio.tells("segment 0 to 0").await;
    radio.say("a.b second").await;
    assert_eq!(dish.printed().await, "second");
    dish.tells("a.b 1").await;
    for wrong in [["--filter", "a*"], ["--max-layer", "16"]] {
        let output = run(&["dish", wrong[0], wrong[1], &url], b"").await;
        assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    }
}
