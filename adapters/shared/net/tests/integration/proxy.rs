//! Broker connections and HTTP requests through a scripted forward proxy.

use bytes::Bytes;
use hyper::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use weida_engine::config::{BrokerConfig, Diagnostics, testing};
use weida_net::http::{HttpClient, HttpEndpoint, HttpOptions, HttpProxy, URLS, full_body};
use weida_net::{check, dial_broker};
use weida_testkit::free_address;

/// The login `ann:Secret1`.
const CREDENTIALS: &str = "YW5uOlNlY3JldDE=";

fn broker(keys: &str) -> (BrokerConfig, Diagnostics) {
    let section = testing::section(keys);
    let mut out = Diagnostics::default();
    let config = section.parse(&mut out).unwrap();
    let mut out = Diagnostics::default();
    check::broker(&URLS, &config, section.has("password"), &section, &mut out);
    (config, out)
}

async fn start() -> (TcpListener, BrokerConfig) {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    let keys = format!("proxy = 'http://ann@{address}'\nproxy_password = 'Secret1'");
    let (config, out) = broker(&format!("url = 'http://a.invalid'\n{keys}"));
    assert!(!out.has_errors());
    (proxy, config)
}

/// Answers one request, and returns its head.
async fn answer(proxy: &TcpListener, response: &str) -> (String, TcpStream) {
    let mut stream = proxy.accept().await.unwrap().0;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    stream.write_all(response.as_bytes()).await.unwrap();
    (head, stream)
}

#[tokio::test]
async fn tunnel_keeps_the_greeting_that_follows_the_proxys_response() {
    let (proxy, config) = start().await;
    let url = URLS.parse("http://[fd00::7]:1883").unwrap();
    let response = "HTTP/1.0 200 Connection established\r\nVia: x\r\n\r\nH";
    let (stream, (head, _open)) =
        tokio::join!(dial_broker(&url, &config, &[]), answer(&proxy, response));
    assert!(head.starts_with("CONNECT [fd00::7]:1883 HTTP/1.1\r\n"));
    assert!(head.contains(&format!("Proxy-Authorization: Basic {CREDENTIALS}\r\n")));
    assert_eq!(stream.unwrap().read_u8().await.unwrap(), b'H');
}

#[tokio::test]
async fn refusal_names_the_proxy_and_hides_the_login() {
    let (proxy, config) = start().await;
    let url = URLS.parse("http://a.invalid").unwrap();
    let echo = format!("HTTP/1.1 407 Secret1 {CREDENTIALS}\r\n\r\n");
    for (response, expected, needs_operator) in [
        (&*echo, "\"HTTP/1.1 407 *** ***\"", true),
        ("HTTP/1.1 403 No\r\n\r\n", "does not allow", true),
        ("HTTP/1.1 503 Down\r\n\r\n", "503 Down", false),
        ("SSH-2.0-x 200\r\n\r\n", "did not open a tunnel", false),
        (&"x".repeat(20_000), "too long", false),
    ] {
        let (result, _) = tokio::join!(dial_broker(&url, &config, &[]), answer(&proxy, response));
        let error = result.unwrap_err();
        let address = proxy.local_addr().unwrap();
        let text = error.to_string();
        assert!(text.contains(expected), "{text}");
        assert!(text.contains(&address.to_string()), "{text}");
        assert_eq!(error.needs_operator, needs_operator, "{text}");
    }
    let address = free_address();
    let (config, _) = broker(&format!("url = 'http://a.invalid'\nproxy = '{address}'"));
    let error = dial_broker(&url, &config, &[]).await.unwrap_err();
    let expected = format!("the proxy cannot be reached: http://{address}: connection refused");
    assert_eq!(error.to_string(), expected);
}

#[tokio::test]
async fn only_plain_http1_is_sent_to_the_proxy_itself() {
    let (proxy, config) = start().await;
    for (url, http2, line) in [
        ("http://a.invalid", false, "GET http://a.invalid/in?a=1 "),
        ("http://a.invalid:4317", true, "CONNECT a.invalid:4317 "),
        ("https://a.invalid", false, "CONNECT a.invalid:443 "),
    ] {
        let options = HttpOptions {
            proxy: HttpProxy::of_broker(&config).unwrap(),
            http2,
            ..HttpOptions::default()
        };
        let client = HttpClient::new(HttpEndpoint::Url(URLS.parse(url).unwrap()), options);
        let request = Request::get("/in?a=1").body(full_body(Bytes::new()));
        let response = "HTTP/1.1 502 X\r\ncontent-length: 0\r\n\r\n";
        let (_, (head, _)) = tokio::join!(client.send(request.unwrap()), answer(&proxy, response));
        assert!(
            head.starts_with(line) && head.contains(CREDENTIALS),
            "{head}"
        );
        // The server at the end of a tunnel must not receive the proxy's login.
        let is_forwarded = client.proxy_authorization().is_some();
        assert_eq!(is_forwarded, line.starts_with("GET"));
    }
}

#[test]
fn invalid_proxy_is_reported_without_its_password() {
    for (keys, code) in [
        ("proxy = 'socks5://ann:Secret1@p'", "E044"),
        ("proxy = 'ann:Secret1@p'", "E012"),
        ("proxy = 'http://p'\nproxy_password = 'Secret1'", "E009"),
        ("proxy_password = 'Secret1'", "E045"),
        ("proxy = 'http://p'\npassword = 'Secret1'", "E023"),
    ] {
        let (_, out) = broker(&format!("url = 'http://localhost'\n{keys}"));
        let text = out.to_text(false);
        assert!(text.contains(code) && !text.contains("Secret1"), "{text}");
    }
}
