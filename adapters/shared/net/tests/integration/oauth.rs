//! A token source against a scripted token endpoint.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use weida_engine::config::{BrokerConfig, Diagnostics, Secret, testing};
use weida_net::oauth::TokenSource;
use weida_testkit::skip_time;

#[derive(Default)]
struct Endpoint {
    /// The `Authorization` and the body of each request.
    requests: Vec<(Option<String>, String)>,
    /// Replaces the next token.
    response: Option<(u16, &'static str)>,
    refuses_basic: bool,
}

async fn start() -> (TokenSource, Arc<Mutex<Endpoint>>, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let section = testing::section(&format!(
        "token_url = 'http://{}/token'\nclient_id = 'a:b'\nclient_secret = 'S3 cret+'\n\
         scope = 'x y'\nparams.audience = 'https://api'",
        listener.local_addr().unwrap()
    ));
    let config = section.parse(&mut Diagnostics::default()).unwrap();
    let endpoint = Arc::<Mutex<Endpoint>>::default();
    let mut tasks = JoinSet::new();
    let shared = Arc::clone(&endpoint);
    let respond = move |request: Request<Incoming>| {
        let endpoint = Arc::clone(&shared);
        async move {
            let login = request.headers().get("authorization");
            let login = login.map(|login| login.to_str().unwrap().to_owned());
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let mut endpoint = endpoint.lock();
            let refusal = (endpoint.refuses_basic && login.is_some()).then_some((401, ""));
            (endpoint.requests).push((login, String::from_utf8(body.into()).unwrap()));
            let token = r#"{"access_token": "Token-N", "expires_in": "1000"}"#;
            let (status, text) = refusal.or(endpoint.response).unwrap_or((200, token));
            let text = text.replace("-N", &format!("-{}", endpoint.requests.len()));
            let response = Response::builder().status(status);
            response.body(Full::<Bytes>::from(text))
        }
    };
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let stream = TokioIo::new(stream);
            let service = service_fn(respond.clone());
            connections.spawn(http1::Builder::new().serve_connection(stream, service));
        }
    });
    let tokens = TokenSource::new(&config, &BrokerConfig::default()).unwrap();
    (tokens, endpoint, tasks)
}

async fn token(tokens: &TokenSource) -> String {
    match tokens.token().await {
        Ok(token) => token.secret.expose().to_owned(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn callers_share_a_token_that_is_renewed_before_it_expires() {
    let (tokens, endpoint, _tasks) = start().await;
    let first = join_all((0..8).map(|_| token(&tokens))).await;
    assert_eq!(first, ["Token-1"; 8]);
    let login = data_encoding::BASE64.encode(b"a%3Ab:S3+cret%2B");
    let form = "audience=https%3A%2F%2Fapi&grant_type=client_credentials&scope=x+y";
    let expected = (Some(format!("Basic {login}")), form.to_owned());
    assert_eq!(endpoint.lock().requests, [expected]);
    assert_eq!(Secret::redact_all("bad Token-1"), "bad ***");
    skip_time(Duration::from_secs(700)).await;
    assert_eq!(token(&tokens).await, "Token-1");
    skip_time(Duration::from_secs(100)).await;
    assert_eq!(token(&tokens).await, "Token-2");
}

#[tokio::test]
async fn old_token_is_used_while_the_endpoint_is_down_but_not_after_it_expires() {
    let (tokens, endpoint, _tasks) = start().await;
    assert_eq!(token(&tokens).await, "Token-1");
    endpoint.lock().response = Some((503, ""));
    skip_time(Duration::from_secs(800)).await;
    assert_eq!(token(&tokens).await, "Token-1");
    skip_time(Duration::from_secs(200)).await;
    assert!(token(&tokens).await.contains("503 Service Unavailable"));
    endpoint.lock().response = None;
    skip_time(Duration::from_secs(1)).await;
    assert_eq!(token(&tokens).await, "Token-4");
}

#[tokio::test]
async fn rejected_token_is_replaced_at_once_but_rejections_do_not_flood_the_endpoint() {
    let (tokens, endpoint, _tasks) = start().await;
    let first = tokens.token().await.unwrap();
    tokens.reject(&first);
    assert_eq!(token(&tokens).await, "Token-2");
    tokens.reject(&first);
    skip_time(Duration::from_secs(2)).await;
    assert_eq!(token(&tokens).await, "Token-2");
    for _ in 0..300 {
        tokens.reject(&tokens.token().await.unwrap());
        skip_time(Duration::from_secs(1)).await;
    }
    let requests = endpoint.lock().requests.len();
    assert!((8..16).contains(&requests), "{requests}");
}

#[tokio::test]
async fn login_moves_to_the_body_for_a_server_without_basic_authentication() {
    let (tokens, endpoint, _tasks) = start().await;
    endpoint.lock().refuses_basic = true;
    assert_eq!(token(&tokens).await, "Token-2");
    skip_time(Duration::from_secs(800)).await;
    assert_eq!(token(&tokens).await, "Token-3");
    let (_, form) = endpoint.lock().requests.pop().unwrap();
    assert!(form.contains("client_id=a%3Ab&client_secret=S3+cret%2B"));
}

#[tokio::test]
async fn error_has_the_servers_words_without_the_secret() {
    let (tokens, endpoint, _tasks) = start().await;
    let echo = r#"{"error": "invalid_client", "error_description": "S3 cret+, S3+cret%2B"}"#;
    for (response, expected) in [
        ((401, echo), "\"invalid_client: ***, ***\""),
        ((200, r#"{"access_token": "a\r\nb"}"#), "no valid"),
        ((200, "[]"), "no valid"),
    ] {
        endpoint.lock().response = Some(response);
        let error = tokens.token().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.needs_operator, response.0 == 401);
        skip_time(Duration::from_secs(1)).await;
    }
}
