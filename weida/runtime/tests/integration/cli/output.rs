//! Tests of the `weida` command's output: `--json`, and the exit code for a missing reply.

use serde_json::{Value, json};
use weida::{Acknowledgement, REFUSED_LEVEL, TransferMeta};
use weida_testkit::wait_until;

use crate::cli::process::{run, temp_file, text};
use crate::common::{Server, with_timeout};

/// Parses `bytes`, which must be a single line of JSON.
fn parse_json_line(bytes: &[u8]) -> Value {
    let text = text(bytes);
    assert_eq!(text.lines().count(), 1, "{text}");
    serde_json::from_str(&text).unwrap()
}

#[tokio::test]
async fn send_prints_json_receipt_to_stderr() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let (_file, path) = temp_file(5);
    let output = run(&["send", "--json", &server.url("/jobs"), &path]).await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert_eq!(
        parse_json_line(&output.stderr),
        json!({ "schema": 1, "receipt": true, "bytes": 5 })
    );
    assert!(output.stdout.is_empty());
    let body = with_timeout(puller.recv()).await.unwrap().collect(16).await;
    assert_eq!(body.unwrap(), b"xxxxx");
}

/// With `--wait`, the command succeeds only if the receiver reports the requested acknowledgement
/// level for the whole payload.
#[tokio::test]
async fn send_waits_for_a_report() {
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let (_file, path) = temp_file(5);
    let url = server.url("/jobs");
    let arguments = ["send", "--json", "--wait", "accepted", &url, &path];
    for (offset, code) in [(5, 0), (4, 1)] {
        let receiving = async {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let mut reporter = transfer.reporter().unwrap();
            assert_eq!(transfer.collect(16).await.unwrap(), b"xxxxx");
            let accepted = Acknowledgement::Accepted.into();
            reporter.report(accepted, offset).await.unwrap();
            // The command may already have exited.
            drop(reporter.finish().await);
        };
        let (output, ()) = tokio::join!(run(&arguments), receiving);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        if code == 0 {
            let line = json!({ "schema": 1, "receipt": true, "bytes": 5, "reported": "accepted" });
            assert_eq!(parse_json_line(&output.stderr), line);
        } else {
            assert!(stderr.contains("not confirmed as accepted"), "{stderr}");
        }
    }
}

#[tokio::test]
async fn send_fails_with_the_cause_of_a_refusal_instead_of_waiting() {
    const NOT_AUTHORIZED: u64 = 68;
    let server = Server::start().await;
    let puller = server.listener.puller("/jobs").unwrap();
    let send = async |path: &str, code: i32, cause: &str| {
        let url = server.url(path);
        let output = run(&["send", "--wait", "accepted", "-m", "x", &url]).await;
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
    };
    send("/jbos", 4, "check the path").await;
    let denying = async {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        let mut reporter = transfer.reporter().unwrap();
        transfer.collect(16).await.unwrap();
        let refusal = reporter.report(REFUSED_LEVEL, NOT_AUTHORIZED);
        refusal.await.unwrap();
        // The command may already have exited.
        drop(reporter.finish().await);
    };
    tokio::join!(send("/jobs", 3, "not authorized"), denying);
}

#[tokio::test]
async fn request_prints_json_summary_to_stderr() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let url = server.url("/ask");
    let replying = async {
        let mut request = with_timeout(replier.accept()).await.unwrap();
        // Read the body, since an unread request is rejected.
        drop(with_timeout(request.body().read_capped(64)).await.unwrap());
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(b"forty-two").await.unwrap();
        // The command may exit before acknowledging the last bytes.
        drop(reply.finish().unwrap().delivered().await);
    };
    let arguments = ["request", "--json", &url];
    let (output, ()) = tokio::join!(run(&arguments), replying);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert_eq!(
        parse_json_line(&output.stderr),
        json!({ "schema": 1, "reply": true, "bytes": 9 })
    );
    assert_eq!(text(&output.stdout), "forty-two");
}

/// A payload that is not UTF-8 is printed as hex.
#[tokio::test]
async fn sub_prints_messages_as_json_lines() {
    let server = Server::start().await;
    let publisher = server.listener.publisher("/md").unwrap();
    let url = server.url("/md");
    let publishing = async {
        wait_until(|| publisher.subscriber_count() > 0).await;
        publisher.publish("plant.7", "21.5").unwrap();
        publisher.publish("plant.8", vec![0xff, 0x00]).unwrap();
    };
    let arguments = ["sub", "--json", "--count", "2", &url];
    let (output, ()) = tokio::join!(run(&arguments), publishing);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let lines: Vec<Value> = text(&output.stdout)
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let line = |topic: &str, bytes: usize, key: &str, payload: &str| {
        json!({
            "schema": 1, "topic": topic, "bytes": bytes, "content_type": null,
            "peer": server.fingerprint.to_string(), key: payload,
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

#[tokio::test]
async fn dropped_request_exits_5() {
    let server = Server::start().await;
    let replier = server.listener.replier("/ask").unwrap();
    let url = server.url("/ask");
    let dropping = async { drop(with_timeout(replier.accept()).await.unwrap()) };
    let arguments = ["request", &url];
    let (output, ()) = tokio::join!(run(&arguments), dropping);
    assert_eq!(output.status.code(), Some(5), "{}", text(&output.stderr));
    assert!(output.stdout.is_empty());
    assert!(!output.stderr.is_empty(), "an error message is printed");
}
