//! Tests of the `weida` command's options for messages, filters, timeouts and keys.

use weida::{ClientTrust, Identity, ServerTls};
use weida_testkit::wait_until;

use crate::cli::process::{run, stderr, text, weida};
use crate::common::{Server, loopback, with_timeout};

#[tokio::test]
async fn send_takes_its_payload_and_headers_from_options_and_its_key_from_the_environment() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let tls = ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey);
    let binding = server.listener.bind_quic(loopback(), tls).await.unwrap();
    let url = server.url_via(binding.local_addr(), "/x");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("me.pem");
    let key = Identity::load_or_create(&path)
        .unwrap()
        .fingerprint()
        .unwrap();
    let pem = std::fs::read_to_string(&path).unwrap();
    let arguments = [
        "send", "-m", "-3", "-t", "a.b", "-H", "unit: C", "-H", "at=1:2", &url,
    ];
    for value in [path.to_str().unwrap(), &pem] {
        let output = weida(&arguments).env("WEIDA_IDENTITY", value).output();
        let output = with_timeout(output).await.unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        let message = with_timeout(puller.recv_message(8)).await.unwrap();
        assert_eq!(
            (message.topic(), message.payload()),
            (Some("a.b"), &b"-3"[..])
        );
        assert_eq!(
            Vec::from_iter(message.headers()),
            [("unit", "C"), ("at", "1:2")]
        );
        assert_eq!(message.meta().peer.unwrap().key(), Some(key));
    }
    let output = weida(&arguments)
        .env("WEIDA_IDENTITY", pem.replace('\n', " "))
        .output();
    let output = with_timeout(output).await.unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(!stderr(&output).contains("BEGIN"), "the key is not printed");
}

#[tokio::test]
async fn sub_prints_the_topics_of_several_filters_beside_their_payloads() {
    let server = Server::start().await;
    let publisher = server.listener.publisher("/x").unwrap();
    let url = server.url("/x");
    let publish = async {
        wait_until(|| publisher.filter_count() == 2).await;
        for topic in ["a", "b", "c.1"] {
            publisher.publish(topic, "21.5").unwrap();
        }
    };
    let arguments = [
        "sub",
        "-t",
        "a",
        "--filter",
        "c.*",
        "--with-topic",
        "--count",
        "2",
        &url,
    ];
    let (output, ()) = tokio::join!(run(&arguments), publish);
    assert_eq!(text(&output.stdout), "a 21.5\nc.1 21.5\n");
}

#[tokio::test]
async fn request_ends_at_its_timeout() {
    let server = Server::start().await;
    let _silent = server.listener.replier("/x").unwrap();
    let output = run(&["request", "-m", "?", "--timeout", "0.05", &server.url("/x")]).await;
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
}
