//! Tests of the `weida` command's delayed hint, survey deadline and progress bar.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};

use crate::cli::process::{
    ANY_PORT_URL, CliProcess, ServerProcess, WEIDA, command, run, run_with_stdin, stderr,
    temp_file, text, unix_url, weida,
};
use crate::common::{Server, private_dir, with_timeout};

/// Subscriptions are not acknowledged, so the subscriber prints a hint and the server logs the
/// path.
#[tokio::test]
async fn unknown_subscription_path_is_reported_on_both_sides() {
    let mut server = ServerProcess::start_with(&["-v", "--pub"], "/md", Stdio::piped()).await;
    let mut subscriber = weida(&["sub", &server.url_for_path("/dm")])
        .spawn()
        .unwrap();
    let mut diagnostics = BufReader::new(subscriber.stderr.take().unwrap()).lines();
    let mut log = BufReader::new(server.child.stderr.take().unwrap()).lines();
    let both = async {
        assert_eq!(
            diagnostics.next_line().await.unwrap().unwrap(),
            "subscribed"
        );
        let hint = diagnostics.next_line().await.unwrap().unwrap();
        assert!(hint.starts_with("no messages yet; "), "{hint}");
        loop {
            let line = log
                .next_line()
                .await
                .unwrap()
                .expect("a line names the path");
            if line.contains("without a publisher") {
                assert!(line.contains("\"/dm\""), "{line}");
                break;
            }
        }
    };
    with_timeout(both).await;
}

#[tokio::test]
async fn survey_prints_replies_before_the_deadline() {
    let dir = private_dir();
    for (first, second) in [
        (ANY_PORT_URL.to_owned(), ANY_PORT_URL.to_owned()),
        (
            unix_url(dir.path(), "a", "/s"),
            unix_url(dir.path(), "b", "/s"),
        ),
    ] {
        let (mut one, a) = CliProcess::serve(&["--survey"], &first).await;
        one.write_line("up 3 days").await;
        one.stdin = None;
        let (mut two, b) = CliProcess::serve(&["--survey"], &second).await;
        // This respondent's stdin stays open, so it cannot reply yet.
        let arguments = ["survey", "--deadline", "2000", "--framing", "raw", &a, &b];
        let output = run_with_stdin(&arguments, b"uptime?").await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert_eq!(output.stdout, b"up 3 days\n");
        assert!(
            stderr(&output).contains("1 of 2 answered"),
            "{}",
            stderr(&output)
        );
        assert_eq!(one.read_line().await, "uptime?");
        two.write_line("up 5 days").await;
        two.stdin = None;
        let arguments = ["survey", "--deadline", "20000", "--json", &b];
        let output = run_with_stdin(&arguments, b"again?").await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert_eq!(output.stdout, b"up 5 days\n\n");
        let summary: serde_json::Value =
            serde_json::from_str(stderr(&output).lines().last().unwrap()).unwrap();
        assert_eq!(
            (&summary["asked"], &summary["answers"]),
            (&1.into(), &1.into())
        );
        // A respondent also serves plain requests.
        let output = run_with_stdin(&["request", &a], b"alone?").await;
        assert_eq!(output.stdout, b"up 3 days\n", "{}", stderr(&output));
    }
}

/// Runs `send` on a pseudo-terminal and returns its exit code and output.
async fn send_on_terminal(url: &str, path: &str) -> (Option<i32>, String) {
    let line = format!("{WEIDA} send '{url}' {path}");
    let child = command("script", &["-qec", &line, "/dev/null"])
        .env("TERM", "xterm")
        .spawn();
    let output = with_timeout(child.unwrap().wait_with_output())
        .await
        .unwrap();
    (output.status.code(), text(&output.stdout))
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_bar_appears_only_for_large_bodies_on_a_terminal() {
    const LARGE: usize = 48 << 20;
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let mut receiving = tokio::task::JoinSet::new();
    receiving.spawn(async move {
        while let Ok(transfer) = puller.recv().await {
            transfer.collect(LARGE).await.unwrap();
        }
    });
    let url = server.url("/jobs");
    let (_large, large) = temp_file(LARGE);
    let (_small, small) = temp_file(1000);

    let (code, screen) = send_on_terminal(&url, &large).await;
    assert_eq!(code, Some(0), "{screen}");
    assert!(screen.contains("/48.00 MiB "), "{screen}");
    assert!(screen.contains("MiB/s"), "{screen}");
    let (_, last) = screen.rsplit_once('\u{1b}').unwrap();
    assert!(last.contains("receipt: "), "the bar is gone: {last:?}");

    let (code, screen) = send_on_terminal(&url, &small).await;
    assert_eq!(code, Some(0), "{screen}");
    assert_eq!(
        screen.trim_end(),
        "receipt: the peer's transport holds 1000 bytes"
    );
    let output = run(&["send", &url, &large]).await;
    assert_eq!(
        text(&output.stderr).trim_end(),
        format!("receipt: the peer's transport holds {LARGE} bytes")
    );
    drop(server.runtime);
}
