use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::{eventually, free_address, skip_time};

use super::TIMEOUT;
use super::server::{Webhook, message};

const GET: &str = "method = 'GET'\npath = '/v1/old'";

async fn wait_for_status(hook: &Webhook, text: &str) {
    let is_shown = eventually(|| hook.status().contains(text), TIMEOUT).await;
    assert!(is_shown, "{}", hook.status());
}

#[tokio::test]
async fn post_follows_only_redirects_that_keep_the_method_and_origin() {
    let mut hook = Webhook::start("path = '/old'").await;
    hook.send("t", &["1"]).await;
    let own = format!("307\r\nlocation: http://{}/newer", hook.address);
    let mut script = vec![
        ("/old", "308\r\nlocation: /new"),
        ("/new", &own),
        ("/newer", "307\r\nlocation: http://127.0.0.1:1/x"),
        ("/old", "307\r\nlocation: //127.0.0.1:1/x"),
        ("/old", "302\r\nlocation: /login"),
        ("/old", "307\r\nlocation: /loop"),
    ];
    script.extend([("/loop", "307\r\nlocation: /loop"); 5]);
    script.push(("/old", "200"));
    for (path, response) in script {
        let request = hook.expect("1").await;
        assert_eq!(request.line, format!("POST {path} HTTP/1.1"));
        request.respond(response);
    }
}

#[tokio::test]
async fn paused_route_follows_no_redirect() {
    let mut hook = Webhook::start("path = '/old'").await;
    hook.send("t", &["1"]).await;
    let request = hook.expect("1").await;
    let route = hook.table.route("r");
    route.set_paused(true);
    request.respond("307\r\nlocation: /new");
    assert!(eventually(|| route.counters().in_flight == 0, TIMEOUT).await);
    route.set_paused(false);
    assert_eq!(hook.expect("1").await.line, "POST /old HTTP/1.1");
}

#[tokio::test]
async fn get_follows_five_redirects_of_any_kind() {
    let mut hook = Webhook::with_broker("url = 'http://ADDRESS'\ntoken = 't0k'", GET).await;
    hook.send("t", &["1"]).await;
    let mut path = "/v1/old".to_owned();
    for status in [301, 302, 303, 307, 308, 302] {
        let request = hook.next().await;
        assert_eq!(request.line, format!("GET {path} HTTP/1.1"));
        assert_eq!(request.get("authorization"), Some("Bearer t0k"));
        request.respond(&format!("{status}\r\nlocation: {status}"));
        path = format!("/v1/{status}");
    }
    let retry = hook.next().await;
    assert_eq!(retry.line, "GET /v1/old HTTP/1.1");
    wait_for_status(&hook, "at most 5 redirects").await;
}

#[tokio::test]
async fn credentials_and_headers_end_at_another_origin() {
    let broker = "url = 'http://ADDRESS/?key=1'\ntoken = 't0k'\nhttp.headers.X-Site = '7'\n\
                  http.secret_headers.X-Api-Key.secret = 's3'";
    let mut hook = Webhook::with_broker(broker, GET).await;
    let mut other = Webhook::start("").await;
    let mut sent = message("t", "");
    sent.headers.push("unit", "bar").unwrap();
    hook.send_all([sent]).await;
    let private = [
        "authorization",
        "x-site",
        "x-api-key",
        "unit",
        "weida-topic",
    ];

    let first = hook.next().await;
    assert!(private.iter().all(|name| first.get(name).is_some()));
    first.respond(&format!("302\r\nlocation: http://{}/away", other.address));
    let away = other.next().await;
    assert_eq!(away.line, "GET /away HTTP/1.1");
    assert_eq!(private.map(|name| away.get(name)), [None; 5]);
    away.respond(&format!("302\r\nlocation: http://{}/back", hook.address));
    let back = hook.next().await;
    assert_eq!(back.line, "GET /back HTTP/1.1");
    assert_eq!(private.map(|name| back.get(name)), [None; 5]);
    back.respond("401");
    wait_for_status(&hook, "gets no login").await;
}

#[tokio::test]
async fn unreachable_target_is_not_an_outage_of_the_configured_server() {
    let mut hook = Webhook::start(GET).await;
    hook.send("t", &["1"]).await;
    let redirect = format!("302\r\nlocation: http://{}/", free_address());
    hook.next().await.respond(&redirect);
    wait_for_status(&hook, "the redirect failed: cannot connect").await;
}

#[tokio::test]
async fn timeout_at_another_origin_is_a_timeout() {
    let broker = "url = 'http://ADDRESS'\nhttp.request_timeout = '1m'";
    let mut hook = Webhook::with_broker(broker, GET).await;
    let mut other = Webhook::start("").await;
    hook.send("t", &["1"]).await;
    let redirect = format!("302\r\nlocation: http://{}/", other.address);
    hook.next().await.respond(&redirect);
    let _unanswered = other.next().await;
    skip_time(Duration::from_secs(61)).await;
    wait_for_status(&hook, "the redirect failed: the server did not respond").await;
    let status = hook.table.route("r").status(Instant::now());
    let reason = status.reason.unwrap();
    assert!(reason.remedy().unwrap().contains("request_timeout"));
}

/// The test's server is the proxy, behind which a host name counts as public.
#[tokio::test]
async fn public_server_leads_only_to_public_addresses() {
    let broker = "url = 'http://api.example'\nproxy = 'http://ADDRESS'";
    let mut hook = Webhook::with_broker(broker, GET).await;
    hook.send("t", &["1"]).await;
    for host in [
        "localhost",
        "0x7f.1",
        "[::ffff:10.0.0.1]",
        "169.254.169.254",
        "203.0.113.7",
    ] {
        let request = hook.next().await;
        assert_eq!(request.line, "GET http://api.example/v1/old HTTP/1.1");
        if host != "localhost" {
            wait_for_status(&hook, "must not lead to a loopback").await;
        }
        request.respond(&format!("302\r\nlocation: http://{host}/"));
    }
    assert_eq!(hook.next().await.line, "CONNECT 203.0.113.7:80 HTTP/1.1");
}
