//! End-to-end tests of `weida pair`, `weida survey`, `weida dish` and the matching `weida serve`
//! modes.

use std::time::Duration;

use crate::cli::process::{ANY_PORT_URL, CliProcess, run, run_with_stdin, stderr, unix_url};
use crate::common::{private_dir, with_timeout};

#[tokio::test]
async fn pair_exchanges_lines_in_both_directions() {
    let dir = private_dir();
    for url in [ANY_PORT_URL, &unix_url(dir.path(), "w.sock", "/x")] {
        let (mut server, address) = CliProcess::serve(&["--pair"], url).await;
        let mut client = CliProcess::start(&["pair", "--count", "21", &address]);
        client.write_line("hello").await;
        assert_eq!(server.read_line().await, "hello");
        for n in 0..20 {
            server.write_line(&format!("line {n}")).await;
            assert_eq!(client.read_line().await, format!("line {n}"));
        }
        client.write_line("").await;
        assert_eq!(server.read_line().await, "", "an empty line is a message");
        // The command keeps receiving after stdin is closed.
        client.stdin = None;
        server.write_line("last").await;
        assert_eq!(client.read_line().await, "last");
        // With `--count` the client exits, which frees the pair for the next one.
        let status = with_timeout(client.child.wait()).await.unwrap();
        assert_eq!(status.code(), Some(0));
        let arguments = ["pair", "--count", "1", "--framing", "nul", &address];
        let (output, ()) = tokio::join!(run_with_stdin(&arguments, b"me\n"), async {
            loop {
                // The server may not have noticed yet that the previous client is gone.
                server.write_line("you").await;
                if let Ok(line) =
                    tokio::time::timeout(Duration::from_millis(50), server.stdout.next_line()).await
                {
                    assert_eq!(line.unwrap().unwrap(), "me");
                    server.write_line("you").await;
                    return;
                }
            }
        });
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert_eq!(output.stdout, b"you\0");
    }
}

#[tokio::test]
async fn survey_ends_when_every_respondent_has_replied() {
    let (mut respondent, address) = CliProcess::serve(&["--survey"], ANY_PORT_URL).await;
    respondent.write_line("up 3 days").await;
    respondent.stdin = None;
    let arguments = ["survey", "--deadline", "3600000", &address];
    let output = run_with_stdin(&arguments, b"uptime?").await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(output.stdout, b"up 3 days\n\n");
    assert_eq!(respondent.read_line().await, "uptime?");
}

#[tokio::test]
async fn survey_without_replies_exits_5() {
    let (_silent, address) = CliProcess::serve(&["--survey"], ANY_PORT_URL).await;
    let output = run_with_stdin(&["survey", "--deadline", "200", &address], b"?").await;
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    let (_puller, address) = CliProcess::serve(&["--sink"], ANY_PORT_URL).await;
    let output = run_with_stdin(&["survey", "--deadline", "3600000", &address], b"?").await;
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(
        stderr(&output).contains("no answer: "),
        "{}",
        stderr(&output)
    );
}

/// Members can start in any order.
#[tokio::test]
async fn bus_members_receive_each_others_messages() {
    let dir = private_dir();
    let urls = ["a", "b", "c"].map(|name| unix_url(dir.path(), name, "/bus"));
    let mut members = Vec::new();
    for (n, url) in urls.iter().enumerate() {
        let mut arguments = vec!["--bus"];
        for (m, other) in urls.iter().enumerate() {
            if m != n {
                arguments.extend(["--join", other]);
            }
        }
        members.push(CliProcess::serve(&arguments, url).await.0);
    }
    for member in &mut members {
        member.wait_for_stderr("joined ").await;
        member.wait_for_stderr("joined ").await;
    }
    for n in 0..3 {
        let line = format!("from {n}");
        members[n].write_line(&line).await;
        members[n].wait_for_stderr("sent to 2").await;
        for (m, other) in members.iter_mut().enumerate() {
            if m != n {
                assert_eq!(
                    other.read_line().await,
                    line,
                    "a member does not receive its own messages"
                );
            }
        }
    }
    // Over QUIC, a member's address must contain its fingerprint.
    let (mut first, a) = CliProcess::serve(&["--bus"], ANY_PORT_URL).await;
    let (mut second, _) = CliProcess::serve(&["--bus", "--join", &a], ANY_PORT_URL).await;
    second.wait_for_stderr("joined ").await;
    second.write_line("hello").await;
    assert_eq!(first.read_line().await, "hello");
    let output = run(&[
        "serve",
        "--bus",
        "--join",
        "weida://127.0.0.1:1/x",
        ANY_PORT_URL,
    ])
    .await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    let output = run(&["serve", "--sink", "--join", &a, ANY_PORT_URL]).await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    first.child.kill().await.unwrap();
}

#[tokio::test]
async fn dish_prints_matching_segments() {
    let options = ["--radio", "--wait-subscribers", "1"];
    let (mut radio, url) = CliProcess::serve(&options, "weida://127.0.0.1:0/r").await;
    let mut dish = CliProcess::start(&["dish", "--filter", "a.*", "--max-age", "60000", &url]);
    radio.write_line("a.b first").await;
    radio.wait_for_stderr("segment 0 to 1").await;
    assert_eq!(dish.read_line().await, "first");
    dish.wait_for_stderr("a.b 0").await;
    radio.write_line("c unmatched").await;
    radio.wait_for_stderr("segment 0 to 0").await;
    radio.write_line("a.b second").await;
    assert_eq!(dish.read_line().await, "second");
    dish.wait_for_stderr("a.b 1").await;
    for invalid in [["--filter", "a*"], ["--max-layer", "16"]] {
        let output = run(&["dish", invalid[0], invalid[1], &url]).await;
        assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    }
}
