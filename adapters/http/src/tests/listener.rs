use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flate2::Compression;
use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weida_engine::access::account::{Accounts, Resource};
use weida_engine::access::auth::testing::Users;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::adapter::{ComponentSpec, Reload, ReloadPlan, Reloadable, SinkCaps};
use weida_engine::{
    Component, DropCause, Headers, MemoryRouteTable, Outcome, Principal, Refusal, Reply,
    RequestFailure,
};
use weida_testkit::{eventually, skip_time, wait_for};

use super::server::HttpMessage;
use super::{TIMEOUT, TOPICS, component, parse, route_end, start};
use crate::adapter::{HttpListener, ListenerHandle};

/// The login `ann:secret`.
const ANN: &str = "authorization: Basic YW5uOnNlY3JldA==\r\n";
const ANONYMOUS: &str = "auth = ['anonymous']";
const SIGNED: &str = r#"topic = "signed"
signature.secret = "It's a Secret to Everybody"
keep_headers = ["X-Gitlab-*", "Cookie", "Auth*"]"#;

/// A listener with the route `r` for `in/#` and `signed`, a route with a signature for `signed`,
/// one that takes GET and PUT for `url`, and two request routes for `ask`, of which one filters
/// every request.
struct TestListener {
    table: MemoryRouteTable,
    route: IngressProbe,
    signed: IngressProbe,
    requests: IngressProbe,
    users: Arc<Users>,
    spec: ComponentSpec<HttpListener>,
    handle: ListenerHandle,
    address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl TestListener {
    async fn start(keys: &str) -> Self {
        let mut spec = component::<HttpListener>(&format!("bind = '127.0.0.1:0'\n{keys}"));
        spec.sources = vec![
            route_end(
                "r",
                "topic = ['in/#', 'signed']",
                SinkCaps::new(&TOPICS),
                false,
            ),
            route_end(
                "url",
                "topic = 'url'\nmethods = ['GET', 'PUT']",
                SinkCaps::new(&TOPICS),
                false,
            ),
            route_end("signed", SIGNED, SinkCaps::new(&TOPICS), false),
            route_end("ask", "topic = 'ask'", SinkCaps::new(&TOPICS), true),
            route_end("none", "topic = 'ask'", SinkCaps::new(&TOPICS), true),
        ];
        spec.acl = vec![
            parse("principals = ['anonymous']\npublish = ['#']\ndeny_publish = ['in/secret/#']"),
            parse("principals = ['user:ann']\npublish = ['in/{user}/#']"),
        ];
        let table = MemoryRouteTable::new();
        let route = table.add_ingress("r", Outcome::Accepted);
        let signed = table.add_ingress("signed", Outcome::Accepted);
        let requests = table.add_ingress("ask", Outcome::Accepted);
        table.add_ingress("url", Outcome::Accepted);
        table.add_ingress("none", Outcome::Filtered);
        let cx = table.context();
        let users = Arc::new(Users::new(&[("ann", "secret"), ("b", "b")]));
        cx.security().set_authenticator(Arc::<Users>::clone(&users));
        let (handle, tasks) = start(&spec, cx).await;
        let address = handle.local_addresses()[0].1.ip().unwrap();
        Self {
            table,
            route,
            signed,
            requests,
            users,
            spec,
            handle,
            address,
            _tasks: tasks,
        }
    }

    fn accounts(&self) -> Arc<Accounts> {
        Arc::clone(self.table.context().security().accounts())
    }

    async fn connect(&self) -> Client {
        Client(BufReader::new(
            TcpStream::connect(self.address).await.unwrap(),
        ))
    }

    /// Sends a request on a new connection, and returns the status code.
    async fn post(&self, path: &str, fields: &str) -> u16 {
        self.connect().await.post(path, fields).await
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    async fn write(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
    }

    async fn send(&mut self, path: &str, fields: &str) {
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\n{fields}content-length: 2\r\n\r\n");
        self.write(&(head + "hi")).await;
    }

    async fn response(&mut self) -> Option<HttpMessage> {
        timeout(TIMEOUT, HttpMessage::read(&mut self.0))
            .await
            .unwrap()
    }

    async fn status(&mut self) -> u16 {
        self.response().await.unwrap().line[9..12].parse().unwrap()
    }

    async fn post(&mut self, path: &str, fields: &str) -> u16 {
        self.send(path, fields).await;
        self.status().await
    }

    async fn assert_silent(&mut self) {
        assert!(
            timeout(Duration::from_millis(100), self.response())
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn post_is_answered_only_after_the_route_has_the_message() {
    let listener = TestListener::start(ANONYMOUS).await;
    listener.route.hold();
    let mut client = listener.connect().await;
    let fields = "content-type: a/b\r\nunit: C\r\nauthorization: x\r\ncookie: x\r\n\
                  X-Api-Key: x\r\nX-Gitlab-Token: x\r\nx_auth_token: x\r\napikey: x\r\n\
                  gateway.principal: x\r\nmqtt.retain: 1\r\nconnection: hop\r\nhop: 1\r\n\
                  traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n";
    client.send("/in/a%20b/c%2F+?query", fields).await;
    let message = listener.route.next().await;
    assert_eq!(
        (message.topic.as_str(), &*message.payload),
        ("in/a b/c%2F%2B", &b"hi"[..])
    );
    assert_eq!(message.content_type.as_deref(), Some("a/b"));
    assert!(
        message
            .headers
            .iter()
            .eq([("unit", "C"), ("gateway.query", "query")])
    );
    assert!(message.trace.is_some());
    client.assert_silent().await;
    listener.route.release_all();
    assert_eq!(client.status().await, 202);
}

#[tokio::test]
async fn query_is_the_payload_without_a_body_unless_the_route_verifies_signatures() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut client = listener.connect().await;
    let request = "POST /signed?temp=21.75 HTTP/1.1\r\nx-hub-signature-256: \
                   66a0c074deaa0f489ead6537e0d32f9a344b90bbeda705b6ed45ecd3b413fb40\r\n\r\n";
    client.write(request).await;
    assert_eq!(client.status().await, 202);
    let message = listener.route.next().await;
    assert_eq!(message.payload, r#"{"temp":"21.75"}"#);
    assert_eq!(message.content_type.as_deref(), Some("application/json"));
    let signed = listener.signed.next().await;
    assert!(signed.payload.is_empty() && signed.headers.is_empty());
}

#[tokio::test]
async fn route_takes_only_its_methods_and_no_get_from_a_foreign_page() {
    let listener = TestListener::start(ANONYMOUS).await;
    for (request, field, status) in [
        ("GET /url", "a: b", 202),
        ("PUT /url", "a: b", 202),
        ("POST /url", "a: b", 405),
        ("DELETE /url", "a: b", 405),
        ("PUT /in/a", "a: b", 405),
        ("GET /url", "sec-fetch-site: none", 202),
        ("GET /url", "sec-fetch-site: same-site", 403),
        ("GET /url", "sec-fetch-site: cross-site", 403),
        ("GET /url", "origin: null", 403),
        ("GET /url", "referer: http://other.example/", 403),
        ("POST /in/a", "referer: http://other.example/", 202),
    ] {
        let mut client = listener.connect().await;
        client
            .write(&format!("{request}?a=1 HTTP/1.1\r\n{field}\r\n\r\n"))
            .await;
        assert_eq!(client.status().await, status, "{request} {field}");
    }
}

/// The secret, the body and the signature are the example in GitHub's documentation.
#[tokio::test]
async fn only_a_signed_body_reaches_a_route_with_a_signature() {
    const VALID: &str = "x-hub-signature-256: \
        sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
    let listener = TestListener::start(ANONYMOUS).await;
    for (field, body, status) in [
        ("unsigned: 1", "Hello, World!", 401),
        ("x-hub-signature-256: sha256=", "Hello, World!", 401),
        (&VALID[..VALID.len() - 2], "Hello, World!", 401),
        (VALID, "Hello, World?", 401),
        (VALID, "Hello, World!", 202),
    ] {
        let mut client = listener.connect().await;
        let request = format!(
            "POST /signed HTTP/1.1\r\n{field}\r\nx-gitlab-token: t\r\n\
             cookie: c\r\nauthorization: a\r\n\
             content-length: 13\r\n\r\n{body}"
        );
        client.write(&request).await;
        assert_eq!(client.status().await, status, "{field}");
    }
    assert_eq!(listener.signed.seen(), 1);
    let message = listener.signed.next().await;
    assert!(
        message
            .headers
            .iter()
            .eq([("x-gitlab-token", "t"), ("cookie", "c")])
    );
    assert!(listener.route.next().await.headers.iter().next().is_none());
}

#[tokio::test]
async fn stalled_upload_leaves_room_for_another_user_and_gives_way_to_its_own() {
    let listener = TestListener::start("auth = ['password', 'anonymous']").await;
    listener.accounts().set_max_upload_bytes(400_000);
    let head = |login| format!("POST /in/ann/a HTTP/1.1\r\n{login}content-length: 50000\r\n\r\n");
    let body = "x".repeat(50_000);
    let mut stalled = Vec::new();
    for _ in 0..6 {
        let mut client = listener.connect().await;
        client.write(&(head("") + &body[1..])).await;
        stalled.push(client);
    }
    let anonymous = listener.accounts().get(&Principal::anonymous());
    let all_reserved = || anonymous.held(Resource::Uploads) == 300_000;
    wait_for("all have their turns", all_reserved).await;
    let mut waiting = listener.connect().await;
    waiting.write(&(head("") + &body)).await;
    let mut ann = listener.connect().await;
    ann.write(&(head(ANN) + &body)).await;
    assert_eq!(ann.status().await, 202);
    waiting.assert_silent().await;
    skip_time(Duration::from_secs(11)).await;
    assert_eq!(waiting.status().await, 202);
    let statuses = stalled.iter_mut().map(|client| Box::pin(client.status()));
    assert_eq!(futures_util::future::select_all(statuses).await.0, 408);
}

#[tokio::test]
async fn outcome_decides_the_status() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut client = listener.connect().await;
    for (outcome, status) in [
        (Outcome::Filtered, 202),
        (Outcome::DeadLettered(DropCause::BadPayload), 202),
        (Outcome::Refused(Refusal::Rejected), 422),
        (Outcome::Refused(Refusal::TooLarge), 413),
        (Outcome::Refused(Refusal::QueueFull), 503),
        (Outcome::Unavailable, 503),
        (Outcome::Indeterminate, 504),
    ] {
        listener.route.then(outcome.clone());
        assert_eq!(client.post("/in/a", "").await, status, "{outcome:?}");
    }
}

#[tokio::test]
async fn message_that_gets_503_is_not_delivered_later() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut client = listener.connect().await;
    listener.route.pause(true);
    assert_eq!(client.post("/in/paused", "").await, 503);
    listener.route.pause(false);
    listener.route.stall();
    client.send("/in/full", "").await;
    client.assert_silent().await;
    skip_time(Duration::from_secs(25)).await;
    assert_eq!(
        client.response().await.unwrap().get("retry-after"),
        Some("1")
    );
    listener.route.resume();
    assert_eq!(client.post("/in/next", "").await, 202);
    assert_eq!(listener.route.next().await.topic.as_str(), "in/next");
}

#[tokio::test]
async fn invalid_requests_reach_no_route() {
    let listener = TestListener::start("auth = ['anonymous']\nmax_message_bytes = '1KiB'").await;
    for (path, status) in [
        ("/in/%zz", 400),
        ("/in/%00", 400),
        ("/in/a/../secret", 400),
        ("/in/%73ecret/a", 403),
        ("/$SYS/a", 403),
        ("/other", 404),
        ("/", 404),
    ] {
        assert_eq!(listener.post(path, "").await, status, "{path}");
    }
    assert_eq!(
        listener
            .post("/in/a", "origin: https://other.example\r\n")
            .await,
        403
    );
    let post = "POST /in/a HTTP/1.1\r\n";
    let large = "x".repeat(4 << 20);
    for (request, status) in [
        ("GET /in/a HTTP/1.1\r\n\r\n".to_owned(), 405),
        ("\x16\x03\x01 nonsense\r\n\r\n".to_owned(), 400),
        (format!("{post}a: {large}\r\n\r\n"), 431),
        (
            format!("{post}content-length: 1\r\ncontent-length: 2\r\n\r\nab"),
            400,
        ),
        (format!("{post}content-length: 4194304\r\n\r\n{large}"), 413),
        (
            format!("{post}transfer-encoding: chunked\r\n\r\n400000\r\n{large}\r\n0\r\n\r\n"),
            413,
        ),
        (
            format!("{post}transfer-encoding: chunked\r\n\r\n1\r\na\r\nzz\r\n"),
            400,
        ),
    ] {
        let mut client = listener.connect().await;
        client.write(&request).await;
        assert_eq!(client.status().await, status, "{request:.60}");
    }
    assert_eq!(listener.route.seen(), 0);
}

#[tokio::test]
async fn each_request_needs_a_login_and_a_permission() {
    let listener = TestListener::start("auth = ['password']").await;
    let mut client = listener.connect().await;
    assert_eq!(client.post("/in/ann/a", ANN).await, 202);
    assert_eq!(listener.route.next().await.login(), Some("ann"));
    client.send("/in/ann/a", "").await;
    let response = client.response().await.unwrap();
    assert!(
        response
            .get("www-authenticate")
            .unwrap()
            .starts_with("Basic ")
    );
    assert!(client.response().await.is_none());
    for (login, status) in [
        ("Basic YW5uOng=", 401),
        ("Basic !", 401),
        ("Basic Yjpi", 403),
    ] {
        let fields = format!("authorization: {login}\r\n");
        assert_eq!(listener.post("/in/ann/a", &fields).await, status, "{login}");
    }
    assert_eq!(listener.post("/in/bob/a", ANN).await, 403);
    assert_eq!(listener.route.seen(), 1);
}

#[tokio::test]
async fn bearer_token_is_a_password_without_a_user() {
    let listener = TestListener::start("auth = ['jwt', 'anonymous']").await;
    listener.users.set("", "token");
    // The login succeeds, and no ACL rule names this user.
    assert_eq!(
        listener
            .post("/in/a", "authorization: Bearer token\r\n")
            .await,
        403
    );
    assert_eq!(
        listener
            .post("/in/a", "authorization: Bearer wrong\r\n")
            .await,
        401
    );
    assert_eq!(listener.post("/in/a", "").await, 202);
}

#[tokio::test]
async fn revoked_login_cannot_finish_its_request() {
    let listener = TestListener::start("auth = ['password']").await;
    let mut client = listener.connect().await;
    client
        .write(&format!(
            "POST /in/ann/a HTTP/1.1\r\n{ANN}content-length: 2\r\n\r\nh"
        ))
        .await;
    let cx = listener.table.context();
    assert!(eventually(|| !cx.client_registry().clients().is_empty(), TIMEOUT).await);
    listener.users.remove("ann");
    cx.security().sweep();
    client.write("i").await;
    assert_eq!(client.status().await, 403);
    assert!(client.response().await.is_none());
    assert_eq!(listener.route.seen(), 0);
}

#[tokio::test]
async fn reload_applies_the_acl_to_open_connections() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut client = listener.connect().await;
    assert_eq!(client.post("/in/a", "").await, 202);
    let mut next = listener.spec.clone();
    next.acl = vec![parse("principals = ['anonymous']\npublish = ['in/b']")];
    let mut plan = ReloadPlan {
        current: &listener.spec,
        next: &next,
        recreated_routes: &mut HashSet::new(),
    };
    assert_eq!(listener.handle.plan_reload(&mut plan), Reload::InPlace);
    let prepared = listener
        .handle
        .prepare_reload(&plan, listener.table.context());
    prepared.await.unwrap().unwrap().commit().await;
    assert_eq!(client.post("/in/b", "").await, 202);
    assert_eq!(client.post("/in/a", "").await, 403);
}

#[tokio::test]
async fn slow_clients_are_disconnected() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut head = listener.connect().await;
    let mut body = listener.connect().await;
    let mut idle = listener.connect().await;
    head.write("POST /in/a HTTP/1.1\r\n").await;
    body.write("POST /in/a HTTP/1.1\r\ncontent-length: 9\r\n\r\nx")
        .await;
    assert_eq!(idle.post("/in/a", "").await, 202);
    body.assert_silent().await;
    skip_time(Duration::from_secs(10)).await;
    assert!(head.response().await.is_none());
    assert_eq!(body.status().await, 408);
    assert_eq!(idle.post("/in/a", "").await, 202);
    skip_time(Duration::from_secs(75)).await;
    assert!(idle.response().await.is_none());
}

#[tokio::test]
async fn session_limit_counts_only_connections_that_have_logged_in() {
    let listener = TestListener::start("auth = ['password']\nmax_sessions = 1").await;
    let _silent = listener.connect().await;
    let mut first = listener.connect().await;
    assert_eq!(first.post("/in/ann/a", ANN).await, 202);
    assert_eq!(listener.post("/in/ann/a", ANN).await, 503);
    drop(first);
    let registry = listener.table.context().client_registry();
    assert!(eventually(|| registry.clients().is_empty(), TIMEOUT).await);
    assert_eq!(listener.post("/in/ann/a", ANN).await, 202);
}

#[tokio::test]
async fn anonymous_clients_leave_sessions_for_logins() {
    let listener = TestListener::start("auth = ['password', 'anonymous']\nmax_sessions = 4").await;
    let mut clients = Vec::new();
    for status in [202, 202, 202, 503] {
        let mut client = listener.connect().await;
        assert_eq!(client.post("/in/a", "").await, status);
        clients.push(client);
    }
    assert_eq!(listener.post("/in/ann/a", ANN).await, 202);
}

#[tokio::test]
async fn connections_of_one_login_leave_memory_for_another() {
    let listener = TestListener::start("auth = ['password', 'anonymous']").await;
    let accounts = Arc::clone(listener.table.context().security().accounts());
    accounts.set_max_memory(128 << 10);
    let mut clients = Vec::new();
    for status in [202, 202, 202, 503] {
        let mut client = listener.connect().await;
        assert_eq!(client.post("/in/ann/a", ANN).await, status);
        clients.push(client);
    }
    assert_eq!(accounts.refusals()[0].0.as_str(), "user:ann");
    assert_eq!(listener.post("/in/a", "").await, 202);
}

#[tokio::test]
async fn large_bodies_take_turns_that_small_ones_bypass() {
    let listener = TestListener::start(ANONYMOUS).await;
    // One login may reserve three quarters of that, which is six bodies.
    listener.accounts().set_max_upload_bytes(800_000);
    listener.route.hold();
    let body = "x".repeat(100_000);
    let mut uploads = JoinSet::new();
    for number in 0..20 {
        let request = if number % 2 == 0 {
            format!("POST /in/a HTTP/1.1\r\ncontent-length: 100000\r\n\r\n{body}")
        } else {
            let head = "POST /in/a HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n";
            format!("{head}186a0\r\n{body}\r\n0\r\n\r\n")
        };
        let mut client = listener.connect().await;
        uploads.spawn(async move {
            client.write(&request).await;
            client.status().await
        });
    }
    wait_for("bodies have their turns", || listener.route.held() > 0).await;
    assert_eq!(listener.post("/ask", "").await, 202);
    assert!(listener.route.held() <= 7);
    listener.route.release_all();
    assert_eq!(uploads.join_all().await, [202; 20]);
}

#[tokio::test]
async fn reply_becomes_the_response() {
    let listener = TestListener::start(ANONYMOUS).await;
    let mut headers = Headers::new();
    for (name, value) in [
        ("http-status", "201"),
        ("x-a", "1"),
        ("content-length", "0"),
    ] {
        headers.push(name, value).unwrap();
    }
    let reply = |reply| Outcome::Reply(Box::new(reply));
    listener.requests.then(reply(Reply {
        payload: "{}".into(),
        headers,
        ..Reply::default()
    }));
    let mut client = listener.connect().await;
    client.send("/ask", "").await;
    let response = client.response().await.unwrap();
    assert_eq!(
        (&*response.line, &*response.body),
        ("HTTP/1.1 201 Created", "{}")
    );
    assert_eq!(
        (response.get("x-a"), response.get("http-status")),
        (Some("1"), None)
    );
    let failure = Some(RequestFailure::NoReply);
    listener.requests.then(reply(Reply {
        failure,
        ..Reply::default()
    }));
    assert_eq!(client.post("/ask", "").await, 504);
}

#[tokio::test]
async fn responder_cannot_set_site_wide_headers() {
    let listener = TestListener::start(ANONYMOUS).await;
    let names = [
        "Strict-Transport-Security",
        "Alt-Svc",
        "Clear-Site-Data",
        "Set-Cookie",
    ];
    let mut reply = Reply::default();
    for name in names.iter().chain(&names).chain(&["ETag"]) {
        reply.headers.push(name, "1").unwrap();
    }
    listener.requests.then(Outcome::Reply(Box::new(reply)));
    let mut client = listener.connect().await;
    client.send("/ask", "").await;
    let response = client.response().await.unwrap();
    assert_eq!(response.get("etag"), Some("1"));
    for name in names {
        assert_eq!(response.get(&name.to_lowercase()), None, "{name}");
    }
}

fn read_all(mut encoder: impl std::io::Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoder.read_to_end(&mut bytes).unwrap();
    bytes
}

fn gzip(body: &[u8]) -> Vec<u8> {
    read_all(GzEncoder::new(body, Compression::fast()))
}

async fn post_encoded(listener: &TestListener, coding: &str, body: &[u8]) -> u16 {
    let mut client = listener.connect().await;
    let length = body.len();
    let head = format!(
        "POST /in/a HTTP/1.1\r\nhost: x\r\ncontent-encoding: {coding}\r\ncontent-md5: x\r\n\
         content-length: {length}\r\n\r\n"
    );
    (client.0.write_all(&[head.as_bytes(), body].concat()).await).unwrap();
    client.status().await
}

#[tokio::test]
async fn compressed_body_arrives_decompressed() {
    let listener = TestListener::start(ANONYMOUS).await;
    let body = b"21.5".repeat(32 << 10);
    let level = Compression::fast();
    for (coding, compressed) in [
        ("gzip", gzip(&body)),
        (
            "identity, X-GZIP",
            [gzip(&body[..7]), gzip(&body[7..])].concat(),
        ),
        ("deflate", read_all(ZlibEncoder::new(&*body, level))),
        ("deflate", read_all(DeflateEncoder::new(&*body, level))),
    ] {
        assert_eq!(post_encoded(&listener, coding, &compressed).await, 202);
        let message = listener.route.next().await;
        assert!(
            message.payload == body && message.headers.is_empty(),
            "{coding}"
        );
    }
}

#[tokio::test]
async fn body_that_cannot_be_decompressed_within_the_limit_is_refused() {
    let listener = TestListener::start(&format!("{ANONYMOUS}\nmax_message_bytes = '100KiB'")).await;
    let limit = vec![0; 100 << 10];
    let small = gzip(b"21.5");
    let zlib = read_all(ZlibEncoder::new(&*limit, Compression::fast()));
    for (coding, body, status) in [
        ("gzip", &*gzip(&limit), 202),
        ("gzip", &[gzip(&limit), gzip(b"1")].concat(), 413),
        ("gzip", &small[..small.len() - 1], 400),
        ("gzip", b"21.5", 400),
        ("deflate", &zlib[..zlib.len() / 2], 400),
        ("br", &small, 415),
        ("gzip, gzip", &gzip(&small), 415),
    ] {
        assert_eq!(
            post_encoded(&listener, coding, body).await,
            status,
            "{coding}"
        );
    }
}
