use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderMap, StatusCode};
use weida_engine::{Adapter, DropCause, Outcome, RequestFailure, SourceMode};
use weida_testkit::{eventually, free_address, skip_time};

use super::server::{Webhook, message};
use super::{TIMEOUT, check, component, sink_caps};
use crate::adapter::HttpBroker;
use crate::client::response::pause;

#[tokio::test]
async fn request_has_the_configured_target_and_headers_and_no_commands_of_the_sender() {
    let broker = "url = 'http://ADDRESS/base/?k=1'\ntoken = 't0k'\n\
                  http.headers.X-Site = '7'\nhttp.secret_headers.X-Api-Key.secret = 's3'";
    let mut hook =
        Webhook::with_broker(broker, "path = '/in%20x/{topic}?v=2'\nmethod = 'PUT'").await;
    let mut sent = message("a b/ü?%23%2F", "{}");
    for (name, value) in [
        ("unit", "°C\r\nhost: x"),
        ("odd name", "1"),
        ("gateway.principal", "user:ann"),
        ("gateway.forwarded-principal", "forged"),
        ("gateway.original-topic", "forged"),
        ("x-site", "forged"),
        ("X_Site", "forged"),
        ("x.api.key", "forged"),
        ("weida.peer", "forged"),
        ("idempotency_key", "forged"),
        ("Authorization", "forged"),
        ("X_Forwarded_For", "forged"),
        ("Weida-Peer", "forged"),
        ("Content-Length", "99"),
        ("mqtt.retain", "1"),
    ] {
        sent.headers.push(name, value).unwrap();
    }
    hook.send_all([sent]).await;
    let request = hook.expect("{}").await;
    assert_eq!(
        request.line,
        "PUT /base/in%20x/a%20b/%C3%BC%3F%23%2F?k=1&v=2 HTTP/1.1"
    );
    for (name, value) in [
        ("host", Some(&*hook.address.to_string())),
        ("authorization", Some("Bearer t0k")),
        ("x-site", Some("7")),
        ("x-api-key", Some("s3")),
        ("content-type", Some("application/json")),
        ("weida-topic", Some("a b/ü?%23%2F")),
        ("weida-principal", Some("user:ann")),
        ("unit", Some("base64url:wrBDDQpob3N0OiB4")),
        ("odd%20name", Some("1")),
        ("x_forwarded_for", None),
        ("x_site", None),
        ("x.api.key", None),
        ("weida.peer", None),
        ("idempotency_key", None),
        ("weida-peer", None),
        ("weida-forwarded-principal", None),
        ("weida-original-topic", None),
        ("mqtt.retain", None),
    ] {
        assert_eq!(request.get(name), value, "{name}");
    }
}

#[tokio::test]
async fn topic_cannot_leave_the_configured_path() {
    let mut hook = Webhook::start("path = '/in/{topic}'").await;
    for topic in ["../admin", "a/.", "..%2Fadmin", "..\\admin", "..;/admin"] {
        hook.send(topic, &["x"]).await;
    }
    assert_eq!(
        hook.dead_letters(5).await,
        vec![("x".to_owned(), DropCause::BadName); 5]
    );
    hook.assert_silent().await;
}

#[tokio::test]
async fn unavailable_server_gets_the_same_key_again_in_order_on_one_connection() {
    let mut hook = Webhook::start("").await;
    hook.send("t", &["1", "2"]).await;
    let first = hook.expect("1").await;
    let key = first.get("idempotency-key").unwrap().to_owned();
    let peer = first.peer;
    first.respond("500");
    // These are more attempts than a poison message gets.
    for status in ["401", "403", "404", "409", "502", "503", "301", "302"].repeat(3) {
        let request = hook.expect("1").await;
        assert_eq!(
            (request.get("idempotency-key"), request.peer),
            (Some(&*key), peer)
        );
        request.respond(status);
    }
    hook.expect("1").await.respond("204");
    assert_ne!(hook.expect("2").await.get("idempotency-key"), Some(&*key));
    assert_eq!(hook.dead_letters(0).await, []);
}

#[tokio::test]
async fn id_header_decides_the_key_within_a_topic() {
    let mut hook = Webhook::start("id_header = 'Message-Id'").await;
    let mut keys = Vec::new();
    for (topic, id) in [("a", "1"), ("a", "1"), ("a", "2"), ("b", "1")] {
        let mut sent = message(topic, "");
        sent.headers.push("message-id", id).unwrap();
        hook.send_all([sent]).await;
        let request = hook.next().await;
        keys.push(request.get("idempotency-key").unwrap().to_owned());
        request.respond("200");
    }
    assert!(
        keys[0] == keys[1] && keys[0] != keys[2] && keys[0] != keys[3],
        "{keys:?}"
    );
}

#[tokio::test]
async fn client_errors_are_dead_lettered_with_the_servers_words() {
    let mut hook = Webhook::with_broker("url = 'http://ADDRESS/secret'", "path = '/in'").await;
    hook.send("t", &["1", "2", "3"]).await;
    hook.expect("1").await.respond("413");
    hook.expect("2")
        .await
        .write("HTTP/1.1 422 X\r\ncontent-length: 6\r\n\r\nno id\n");
    hook.expect("3").await.respond("200");
    let causes = [
        ("1".into(), DropCause::TooLarge),
        ("2".into(), DropCause::RefusedByDestination),
    ];
    assert_eq!(hook.dead_letters(2).await, causes);
    let reason = "the server answered the POST to /in with 422 Unprocessable Entity: \"no id\"";
    assert_eq!(hook.status(), reason);
}

#[tokio::test]
async fn error_shows_a_whole_type_conflict_and_the_start_of_a_longer_body() {
    let conflict = concat!(
        r#"{"code":"unprocessable entity","message":"failure writing points to database: "#,
        r#"partial write: field type conflict: input field \"ENERGY_Power\" on measurement "#,
        r#"\"tasmota\" is type string, already exists as type float dropped=1"}"#,
    );
    let json: serde_json::Value = serde_json::from_str(conflict).unwrap();
    let long = "€".repeat(1000);
    let cases = [
        (
            conflict,
            format!("Entity: {}", json["message"].as_str().unwrap()),
        ),
        (long.as_str(), format!(": {:?}...", "€".repeat(106))),
    ];
    for (body, expected) in cases {
        let mut hook = Webhook::start("").await;
        hook.send("t", &["1"]).await;
        let length = body.len();
        let response = format!("HTTP/1.1 422 X\r\ncontent-length: {length}\r\n\r\n{body}");
        hook.next().await.write(&response);
        hook.dead_letters(1).await;
        assert!(hook.status().ends_with(&expected), "{}", hook.status());
    }
}

#[tokio::test]
async fn secrets_that_the_server_repeats_are_redacted() {
    let broker = "url = 'http://ADDRESS/hooks/Pa%2Bth1?k=Query1'\nusername = 'u'\n\
                  password = 'hunter'\nhttp.secret_headers.X-Key.secret = 'Head1/Head2'";
    let mut hook = Webhook::with_broker(broker, "path = '/in?sig=Route1'").await;
    let body = r"no \/hooks\/Pa+th1 Query1 Route1 hunter dTpodW50ZXI= Head1%2FHead2";
    hook.send("t", &["1"]).await;
    let response = format!(
        "HTTP/1.1 400 X\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    hook.next().await.write(&response);
    hook.dead_letters(1).await;
    let expected = r#": "no \\***\\*** *** *** *** *** ***%2F***""#;
    assert!(hook.status().ends_with(expected), "{}", hook.status());
}

#[tokio::test]
async fn error_shows_the_template_in_place_of_the_rendered_path() {
    let mut hook = Webhook::start("path = '/v1/{topic}/state?db=plant&key=Key1'").await;
    hook.send("my token", &["1"]).await;
    let body = "no /v1/my%20token/state in plant; my token has no state";
    hook.next().await.respond_with(400, body);
    hook.dead_letters(1).await;
    let status = hook.status();
    for expected in [
        "POST to /v1/{topic}/state?db=plant&*** with 400",
        "no /v1/{topic}/state in plant; *** has no state",
    ] {
        assert!(status.contains(expected), "{status}");
    }
}

#[tokio::test]
async fn retry_after_pauses_every_topic() {
    let mut hook = Webhook::start("").await;
    hook.send("a", &["1"]).await;
    hook.next().await.respond("429\r\nretry-after: 120");
    assert!(eventually(|| hook.status().contains("429"), TIMEOUT).await);
    hook.send("b", &["2"]).await;
    skip_time(Duration::from_secs(90)).await;
    hook.assert_silent().await;
    skip_time(Duration::from_secs(30)).await;
    let first = hook.next().await;
    let second = hook.next().await;
    assert_ne!(first.body, second.body);
}

#[tokio::test]
async fn only_a_timer_pauses_for_more_than_an_hour() {
    for (to, seconds) in [("", 3600), ("# timer", 86_400)] {
        let mut hook = Webhook::start(to).await;
        hook.send("a", &["1"]).await;
        hook.next().await.respond("429\r\nretry-after: 86400");
        assert!(eventually(|| hook.status().contains("429"), TIMEOUT).await);
        skip_time(Duration::from_secs(seconds - 60)).await;
        hook.assert_silent().await;
        skip_time(Duration::from_secs(60)).await;
        hook.expect("1").await;
    }
}

#[test]
fn retry_after_may_be_a_date_on_the_servers_clock() {
    let field = |name: &str, value: &str| (name.parse().unwrap(), value.parse().unwrap());
    let date = field("date", "Sun, 06 Nov 1994 08:49:00 GMT");
    for (value, seconds) in [
        ("Sun, 06 Nov 1994 08:49:37 GMT", 37),
        ("99999999", 31 * 86_400),
        ("x", 1),
    ] {
        let fields = HeaderMap::from_iter([date.clone(), field("retry-after", value)]);
        let pause = pause(StatusCode::TOO_MANY_REQUESTS, &fields, UNIX_EPOCH);
        assert_eq!(pause, Some(Duration::from_secs(seconds)));
    }
}

#[tokio::test]
async fn slow_topic_does_not_hold_up_others() {
    let mut hook = Webhook::start("").await;
    hook.send("slow", &["1"; 1000]).await;
    let _unanswered = hook.expect("1").await;
    hook.send("fast", &["2"]).await;
    hook.expect("2").await.respond("200");
    hook.assert_silent().await;
}

#[tokio::test]
async fn unordered_route_uses_all_connections_for_one_topic() {
    let broker = "url = 'http://ADDRESS'\nhttp.max_connections = 3";
    let mut hook = Webhook::with_broker(broker, "ordered = false").await;
    hook.send("t", &["1"; 10]).await;
    let _unanswered = [hook.next().await, hook.next().await, hook.next().await];
    hook.assert_silent().await;
}

#[tokio::test]
async fn routes_share_idle_connections_and_have_their_own_limits() {
    let broker = "url = 'http://ADDRESS'\nhttp.max_connections = 1";
    let mut hook = Webhook::with_broker(broker, "# second route").await;
    let mut second = hook.table.context().source(&"second".into()).unwrap();
    let mut send_second = async |payload| {
        second.push(None, message("t", payload));
        second.acks(&mut Vec::new()).await;
    };
    hook.send("t", &["1"]).await;
    let first = hook.expect("1").await;
    send_second("2").await;
    hook.expect("2").await.respond("204");
    first.respond("204");

    // The pool prefers the connection that has returned last, which depends on timing.
    let mut peers = Vec::new();
    for _ in 0..20 {
        hook.send("t", &["3"]).await;
        let request = hook.expect("3").await;
        peers.push(request.peer);
        request.respond("204");
        let is_idle = || hook.table.counters("r").in_flight == 0;
        assert!(eventually(is_idle, TIMEOUT).await);
        send_second("4").await;
        let request = hook.expect("4").await;
        if peers.contains(&request.peer) {
            return;
        }
        request.respond("204");
    }
    panic!("the routes have not shared a connection");
}

#[tokio::test]
async fn hanging_server_causes_retries_and_no_dead_letter() {
    let mut hook = Webhook::start("").await;
    hook.send("t", &["1"]).await;
    let mut unanswered = Vec::new();
    for _ in 0..10 {
        unanswered.push(hook.expect("1").await);
        skip_time(Duration::from_secs(30)).await;
    }
    hook.expect("1").await.respond("200");
    assert_eq!(hook.dead_letters(0).await, []);
}

#[tokio::test]
async fn timeouts_halve_the_open_requests_and_successes_restore_them() {
    let broker = "url = 'http://ADDRESS'\nhttp.max_connections = 5";
    let mut hook = Webhook::with_broker(broker, "").await;
    let topics = (0..40).map(|number| message(&number.to_string(), "1"));
    hook.send_all(topics).await;
    let mut unanswered = Vec::new();
    for _ in 0..5 {
        unanswered.push(hook.next().await);
    }
    skip_time(Duration::from_secs(30)).await;
    // One call beyond the two is open to the topics that have not timed out.
    let halved = [hook.next().await, hook.next().await, hook.next().await];
    hook.assert_silent().await;
    halved
        .into_iter()
        .for_each(|request| request.respond("200"));
    for _ in 3..40 {
        hook.next().await.respond("200");
    }
    let topics = (0..10).map(|number| message(&number.to_string(), "2"));
    hook.send_all(topics).await;
    for _ in 0..5 {
        unanswered.push(hook.next().await);
    }
    hook.assert_silent().await;
}

#[tokio::test]
async fn silent_topics_leave_a_request_to_the_others() {
    for (silent, has_answered) in [(2, false), (5, false), (100, true)] {
        let broker = "url = 'http://ADDRESS'\nhttp.max_connections = 5";
        let mut hook = Webhook::with_broker(broker, "").await;
        if has_answered {
            hook.exchange(message("valve", "open"), "HTTP/1.1 204 No Content\r\n\r\n")
                .await;
        }
        let topics = (0..silent).map(|number| message(&number.to_string(), "start"));
        hook.send_all(topics).await;
        let mut unanswered = Vec::new();
        for _ in 0..silent.min(5) {
            unanswered.push(hook.next().await);
        }
        for _ in 0..3 {
            skip_time(Duration::from_secs(31)).await;
            unanswered.push(hook.next().await);
        }
        hook.send("valve", &["close"]).await;
        while unanswered.last().unwrap().body != "close" {
            unanswered.push(hook.next().await);
        }
    }
}

#[tokio::test]
async fn at_most_once_message_is_not_sent_again_after_a_timeout() {
    let mut hook = Webhook::start("").await;
    let mut first = message("t", "1");
    first.source_mode = SourceMode::Unacknowledged;
    hook.send_all([first, message("t", "2")]).await;
    let _unanswered = hook.expect("1").await;
    skip_time(Duration::from_secs(30)).await;
    hook.expect("2").await;
}

#[tokio::test]
async fn success_counts_even_if_the_body_is_missing_or_huge_or_the_connection_closes() {
    let mut hook = Webhook::start("").await;
    let endless = format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(100_000));
    for response in [
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nx",
        "HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n",
        &endless,
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 OK\r\nx-hang-up: 1\r\n\r\n",
        "HTTP/1.1 204 OK\r\n\r\n",
    ] {
        assert_eq!(
            hook.exchange(message("t", ""), response).await,
            Outcome::Accepted
        );
    }
}

#[tokio::test]
async fn message_that_keeps_ending_the_connection_of_a_healthy_server_is_poison() {
    let mut hook = Webhook::start("").await;
    hook.send("t", &["poison", "good", "last"]).await;
    loop {
        let request = hook.next().await;
        match &*request.body {
            "poison" => drop(request),
            "good" => request.respond("200"),
            "last" => break,
            _ => request.respond("405"),
        }
    }
    assert_eq!(
        hook.dead_letters(1).await,
        [("poison".into(), DropCause::AttemptsExhausted)]
    );
}

#[tokio::test]
async fn server_that_answers_nothing_is_an_outage() {
    let broker = "url = 'http://ADDRESS'\nreconnect = { min = '1ms', max = '2ms' }";
    let mut hook = Webhook::with_broker(broker, "").await;
    hook.send("t", &["1"]).await;
    for _ in 0..10 {
        // The message, and then the request that checks the server.
        drop(hook.expect("1").await);
        drop(hook.expect("").await);
        hook.expect("1").await.write("SSH-2.0\r\n\r\n");
        hook.expect("").await.write("SSH-2.0\r\n\r\n");
    }
    hook.expect("1").await.respond("200");
    assert_eq!(hook.dead_letters(0).await, []);
}

#[tokio::test]
async fn every_response_to_a_request_is_a_reply() {
    let mut hook = Webhook::start("reply = true").await;
    for (status, failure) in [("201", None), ("503", Some(RequestFailure::Rejected))] {
        let response = format!(
            "HTTP/1.1 {status} X\r\ncontent-type: a/b\r\nx-a: 1\r\nset-cookie: s\r\n\
             content-length: 2\r\n\r\nhi"
        );
        let Outcome::Reply(reply) = hook.exchange(message("t", ""), &response).await else {
            panic!("no reply");
        };
        assert_eq!((&*reply.payload, reply.failure), (&b"hi"[..], failure));
        assert_eq!(reply.content_type.as_deref(), Some("a/b"));
        assert!(
            reply
                .headers
                .iter()
                .eq([("x-a", "1"), ("http-status", status)])
        );
    }
    let truncated = "HTTP/1.1 200 X\r\nx-hang-up: 1\r\ncontent-length: 9\r\n\r\nhi";
    assert_eq!(
        hook.exchange(message("t", ""), truncated).await,
        Outcome::Indeterminate
    );
}

#[tokio::test]
async fn probe_reports_a_rejected_login_and_a_closed_port() {
    let mut hook = Webhook::start("").await;
    let spec = component(&format!(
        "url = 'http://{}'\nusername = 'a'\npassword = 'b'",
        hook.address
    ));
    for (status, is_ok) in [("501", true), ("401", false)] {
        let respond = async {
            let request = hook.next().await;
            assert_eq!(request.line, "OPTIONS / HTTP/1.1");
            assert_eq!(request.get("authorization"), Some("Basic YTpi"));
            request.respond(status);
        };
        let (results, ()) = tokio::join!(HttpBroker::probe(&spec), respond);
        assert_eq!(results[0].result.is_ok(), is_ok);
    }
    let closed = component(&format!("url = 'http://{}'", free_address()));
    let error = HttpBroker::probe(&closed)
        .await
        .remove(0)
        .result
        .unwrap_err();
    assert!(error.message.contains("connection refused"), "{error}");
}

#[test]
fn mistakes_in_the_configuration_are_reported() {
    for (keys, text) in [
        ("url = 'http://h'\ntoken = 't'", "clear text"),
        ("url = 'http://h/{topic}'", "invalid character"),
        ("url = ['http://a/1', 'http://b/2']", "different paths"),
        (
            "url = 'http://h'\nhttp.headers.X-Api-Key = 'k'",
            "is a secret",
        ),
        (
            "url = 'http://h'\nhttp.headers.'a b' = 'k'",
            "not a valid header name",
        ),
        (
            "url = 'http://h'\nhttp.headers.Content-Length = '1'",
            "managed by the gateway",
        ),
        (
            "url = 'https://h'\ntoken = 't'\nusername = 'u'",
            "two logins",
        ),
    ] {
        let report = check::<HttpBroker>(keys).1.to_text(false);
        assert!(report.contains(text), "{keys}: {report}");
    }
    let spec = component::<HttpBroker>("url = 'http://h'");
    for (path, is_valid) in [
        ("in", false),
        ("/in?a={topic}&b=x{1}{2}", true),
        ("/in?{topic}=1", false),
        ("/in?a=1&{topic}", false),
        ("/in?a={nope}", false),
        ("/in?a={topic", false),
        ("/{a ? b : c}?a=1", true),
    ] {
        let (_, out) = sink_caps(&spec, &format!("path = '{path}'"));
        assert_eq!(!out.has_errors(), is_valid, "{path}");
    }
}

#[tokio::test]
async fn get_has_no_body_and_a_value_cannot_add_a_parameter() {
    let to = "method = 'GET'\npath = '/set?id=n-{meta.id}&t={topic}&v=2'";
    let mut hook = Webhook::with_broker("url = 'http://ADDRESS?k=1'", to).await;
    let mut sent = message("a/b", "unsent");
    sent.headers.push("id", "ü &v=3#+%41").unwrap();
    hook.send_all([message("a", "no header"), sent]).await;
    let request = hook.expect("").await;
    assert_eq!(
        request.line,
        "GET /set?k=1&id=n-%C3%BC%20%26v%3D3%23%2B%2541&t=a%2Fb&v=2 HTTP/1.1"
    );
    assert_eq!(request.get("content-type"), None);
    let expected = [("no header".into(), DropCause::BadName)];
    assert_eq!(hook.dead_letters(1).await, expected);
}

#[tokio::test]
async fn body_is_compressed_unless_the_message_has_an_encoding() {
    let mut hook =
        Webhook::with_broker("url = 'http://ADDRESS'\nhttp.compression = 'gzip'", "").await;
    let mut encoded = message("t", "encoded");
    encoded.headers.push("content-encoding", "br").unwrap();
    hook.send_all([message("t", "plain"), encoded]).await;
    for (body, coding) in [("plain", "gzip"), ("encoded", "br")] {
        let request = hook.expect(body).await;
        assert_eq!(request.get("content-encoding"), Some(coding));
        request.respond("200");
    }
}

#[tokio::test]
async fn revoked_oauth_token_is_replaced_without_failing_the_request() {
    let broker = "url = 'http://ADDRESS'\n\
        oauth = { token_url = 'http://ADDRESS/token', client_id = 'a', client_secret = 'b' }";
    let mut hook = Webhook::with_broker(broker, "").await;
    hook.send("t", &["1"]).await;
    for (token, status) in [("Token1", 401), ("Token2", 503)] {
        let request = hook.expect("grant_type=client_credentials").await;
        request.respond_with(200, &format!(r#"{{"access_token": "{token}"}}"#));
        let request = hook.expect("1").await;
        assert_eq!(
            request.get("authorization"),
            Some(&*format!("Bearer {token}"))
        );
        assert!(!hook.status().contains("401"));
        request.respond_with(status, &format!("not {token}"));
    }
    let _retry = hook.expect("1").await;
    assert!(hook.status().contains("not ***"), "{}", hook.status());
}

#[test]
fn oauth_is_checked_like_other_logins() {
    let oauth = "oauth = { client_id = 'a', client_secret = 'b', token_url =";
    for (keys, code) in [
        (format!("url = 'http://a'\n{oauth} 'https://b' }}"), "E023"),
        (format!("url = 'https://a'\n{oauth} 'http://b' }}"), "E023"),
        (format!("url = 'https://a'\n{oauth} 'b' }}"), "E044"),
        (
            format!("url = 'https://a'\ntoken = 't'\n{oauth} 'https://b' }}"),
            "two logins",
        ),
    ] {
        let text = check::<HttpBroker>(&keys).1.to_text(false);
        assert!(text.contains(code), "{keys}: {text}");
    }
}

#[tokio::test]
async fn probe_fails_if_the_proxy_cannot_reach_the_server() {
    let mut proxy = Webhook::start("").await;
    let broker = format!(
        "url = 'http://a.invalid'\nproxy = 'http://{}'",
        proxy.address
    );
    let spec = component::<HttpBroker>(&broker);
    for (status, is_ok) in [("501", true), ("503", false), ("407", false)] {
        let respond = async { proxy.next().await.respond(status) };
        let (results, ()) = tokio::join!(HttpBroker::probe(&spec), respond);
        assert_eq!(results[0].result.is_ok(), is_ok, "{status}");
    }
}
