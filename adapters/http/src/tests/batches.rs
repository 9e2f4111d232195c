use std::time::Duration;

use weida_engine::{DropCause, Engine};
use weida_testkit::{eventually, skip_time};

use super::TIMEOUT;
use super::server::{Webhook, message};

#[tokio::test]
async fn batch_is_sent_when_it_is_full_or_due() {
    let mut hook = Webhook::start("batch = { max_messages = 2, max_delay = '1m' }").await;
    hook.send("t", &["1", "not JSON", "{\"a\":2}", "3"]).await;
    let request = hook.expect("[1,{\"a\":2}]").await;
    assert_eq!(request.get("content-type"), Some("application/json"));
    request.respond("200");
    hook.assert_silent().await;
    skip_time(Duration::from_secs(60)).await;
    hook.expect("[3]").await;
    assert_eq!(
        hook.dead_letters(1).await,
        [("not JSON".into(), DropCause::BadPayload)]
    );
}

#[tokio::test]
async fn batch_leaves_out_the_zero_bytes_after_json() {
    for (batch, body) in [("{}", "[{},1]"), ("{ format = 'lines' }", "{}\n1\n")] {
        let mut hook = Webhook::start(&format!("batch = {batch}")).await;
        hook.send("t", &["{}\0", "1\r\n\0\0"]).await;
        hook.expect(body).await;
    }
    let mut hook = Webhook::start("").await;
    hook.send("t", &["{}\0"]).await;
    hook.expect("{}\0").await;
}

#[tokio::test]
async fn paused_route_does_not_send_its_open_batch() {
    let mut hook = Webhook::start("batch = { max_delay = '1m' }").await;
    hook.send("t", &["1", "2"]).await;
    let route = hook.table.route("r");
    assert!(eventually(|| route.counters().in_flight == 2, TIMEOUT).await);
    route.set_paused(true);
    assert!(eventually(|| route.counters().in_flight == 0, TIMEOUT).await);
    skip_time(Duration::from_secs(60)).await;
    hook.assert_silent().await;
    route.set_paused(false);
    assert!(hook.next().await.body.starts_with("[1"));
}

#[tokio::test]
async fn route_that_is_about_to_close_sends_its_open_batch() {
    for close in [Engine::flush, Engine::stop] {
        let mut hook = Webhook::start("batch = { max_delay = '1m' }").await;
        hook.send("t", &["1", "2"]).await;
        hook.assert_silent().await;
        close(&hook.table.route("r"));
        hook.expect("[1,2]").await;
    }
}

#[tokio::test]
async fn lines_respect_the_size_limit_and_cannot_be_injected() {
    let mut hook = Webhook::start("batch = { format = 'lines', max_bytes = '1KiB' }").await;
    let large = "x".repeat(2000);
    hook.send("t", &["a\n", "{\n}", "b\nc", &large, "d"]).await;
    for body in ["a\n{}\n", &format!("{large}\n"), "d\n"] {
        hook.expect(body).await.respond("200");
    }
    assert_eq!(
        hook.dead_letters(1).await,
        [("b\nc".into(), DropCause::BadPayload)]
    );
}

#[tokio::test]
async fn rejected_batch_is_split_until_the_message_at_fault_is_found() {
    let mut hook = Webhook::start("batch = {}").await;
    hook.send("t", &["1", "2", "3", "4"]).await;
    for body in ["[1,2,3,4]", "[1,2]", "[3,4]", "[3]", "[4]"] {
        hook.expect(body)
            .await
            .respond(if body.contains('3') { "400" } else { "200" });
    }
    assert_eq!(
        hook.dead_letters(1).await,
        [("3".into(), DropCause::RefusedByDestination)]
    );
}

#[tokio::test]
async fn failed_batch_keeps_its_order_and_message_keys() {
    let mut hook = Webhook::start("batch = { max_messages = 2 }").await;
    hook.send("t", &["1", "2", "3", "4"]).await;
    let failed = hook.expect("[1,2]").await;
    let first_keys = failed.get("weida-idempotency-keys").unwrap().to_owned();
    failed.respond("503");
    let mut numbers = Vec::new();
    let mut keys = Vec::new();
    while numbers.len() < 4 {
        let request = hook.next().await;
        numbers.extend(serde_json::from_str::<Vec<u8>>(&request.body).unwrap());
        keys.push(request.get("weida-idempotency-keys").unwrap().to_owned());
        request.respond("200");
    }
    assert_eq!(numbers, [1, 2, 3, 4]);
    assert!(first_keys.len() == 65 && keys.join(",").starts_with(&first_keys));
}

#[tokio::test]
async fn batch_has_one_path_and_does_not_overtake_an_earlier_message_of_its_key() {
    let mut hook = Webhook::start("path = '/{meta.to}'\nbatch = {}").await;
    let messages = [
        ("a", "x", "1"),
        ("a", "y", "2"),
        ("a", "x", "3"),
        ("b", "x", "4"),
    ];
    hook.send_all(messages.map(|(topic, path, payload)| {
        let mut message = message(topic, payload);
        message.headers.push("to", path).unwrap();
        message
    }))
    .await;
    for (path, body) in [("x", "[1,4]"), ("y", "[2]"), ("x", "[3]")] {
        let request = hook.expect(body).await;
        assert_eq!(request.line, format!("POST /{path} HTTP/1.1"));
        request.respond("200");
    }
}

#[tokio::test]
async fn batch_with_an_uncertain_failure_is_split_and_holds_back_only_the_failing_key() {
    let mut hook = Webhook::start("batch = {}").await;
    let messages = [("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")];
    hook.send_all(messages.map(|(topic, payload)| message(topic, payload)))
        .await;
    for (body, status) in [
        ("[1,2,3,4]", "500"),
        ("[1,2]", "500"),
        ("[1]", "500"),
        ("[3]", "200"),
        ("[1]", "200"),
        ("[2,4]", "200"),
    ] {
        hook.expect(body).await.respond(status);
    }
}

#[tokio::test]
async fn throttled_batch_is_not_split() {
    let mut hook = Webhook::start("batch = {}").await;
    hook.send_all([message("a", "1"), message("b", "2")]).await;
    hook.expect("[1,2]").await.respond("403\r\nretry-after: 60");
    hook.assert_silent().await;
}

#[tokio::test]
async fn each_message_of_a_batch_gets_the_outcome_that_the_response_gives_it() {
    let broker = "url = 'http://ADDRESS'\ntoken = 'Token1'";
    let mut hook = Webhook::with_broker(broker, "batch = {}\noutcome = ''").await;
    hook.send_all(["1", "2", "3"].map(|number| message(number, number)))
        .await;
    let request = hook.expect("[1,2,3]").await;
    request.respond_with(200, "201\n400 bad\n429 slow down, Token1");
    assert_eq!(
        hook.dead_letters(1).await,
        [("2".into(), DropCause::RefusedByDestination)]
    );
    assert!(eventually(|| hook.status().contains("slow down, ***"), TIMEOUT).await);
    skip_time(Duration::from_secs(1)).await;
    hook.expect("[3]").await.respond_with(200, "201");
    hook.assert_silent().await;
}

#[tokio::test]
async fn batch_is_split_if_its_outcome_or_its_status_is_a_rejection() {
    let mut hook = Webhook::start("batch = {}\noutcome = ''").await;
    hook.send("t", &["1", "2", "3", "4"]).await;
    hook.expect("[1,2,3,4]")
        .await
        .respond_with(413, "413\n413\n413\n413");
    hook.expect("[1,2]").await.respond_with(200, "400");
    hook.expect("[1]").await.respond_with(200, "400");
    hook.expect("[2]").await.respond_with(409, "200");
    hook.expect("[3,4]").await.respond_with(200, "200");
    assert_eq!(
        hook.dead_letters(1).await,
        [("1".into(), DropCause::RefusedByDestination)]
    );
    hook.assert_silent().await;
}

#[tokio::test]
async fn incomplete_response_is_not_a_success_if_the_outcome_is_in_its_body() {
    let mut hook = Webhook::start("outcome = ''").await;
    hook.send("t", &["1"]).await;
    let cut = "HTTP/1.1 200 X\r\nx-hang-up: 1\r\ncontent-length: 9\r\n\r\n200";
    hook.expect("1").await.write(cut);
    hook.expect("1").await;
}
