//! The HTTP client against a hyper server on loopback.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use weida_engine::config::{ClientTlsConfig, Diagnostics, testing};
use weida_net::http::{
    BodyError, HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpTls, full_body, read_body,
};
use weida_net::{Disconnect, ServerTls};
use weida_testkit::{TIMEOUT, TestCa, eventually, free_port};

use crate::common::{client, post, request, serve, start};

#[tokio::test]
async fn failure_closes_idle_connections_while_another_request_is_slow() {
    let (client, counts, _server) = start(HttpOptions::default()).await;
    join_all((0..4).map(|_| post(&client, "/"))).await;
    let open = || counts.opened.load(SeqCst) - counts.closed.load(SeqCst);
    let fail_and_continue = async {
        assert!(eventually(|| counts.requests.load(SeqCst) == 5, TIMEOUT).await);
        post(&client, "/close").await.unwrap_err();
        post(&client, "/").await.unwrap();
        assert!(eventually(|| open() == 2, TIMEOUT).await, "{}", open());
    };
    tokio::select! {
        _ = post(&client, "/hang") => panic!("the slow request was interrupted"),
        () = fail_and_continue => {}
    }
}

#[tokio::test]
async fn busy_connection_is_replaced_after_a_minute() {
    let (client, counts, _server) = start(HttpOptions::default()).await;
    for opened in [1, 1, 1, 2] {
        post(&client, "/").await.unwrap();
        assert_eq!(counts.opened.load(SeqCst), opened);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(31)).await;
        tokio::time::resume();
    }
}

#[tokio::test]
async fn only_a_repeatable_request_on_a_reused_connection_is_sent_twice() {
    let (client, counts, _server) = start(HttpOptions::default()).await;
    for (is_reused, is_repeatable, sent) in [(true, false, 1), (false, true, 1), (true, true, 2)] {
        if is_reused {
            post(&client, "/").await.unwrap();
        }
        counts.requests.store(0, SeqCst);
        let error = if is_repeatable {
            client.send_repeatable(request("/close")).await.unwrap_err()
        } else {
            post(&client, "/close").await.unwrap_err()
        };
        let expected = is_reused && !is_repeatable;
        assert!(matches!(error, HttpError::Lost { was_reused, .. } if was_reused == expected));
        assert_eq!(counts.requests.load(SeqCst), sent);
    }
}

#[tokio::test]
async fn error_says_whether_the_request_may_have_arrived() {
    let options = || HttpOptions {
        response_timeout: Duration::from_millis(50),
        ..HttpOptions::default()
    };
    let (hanging, counts, _server) = start(options()).await;
    let error = post(&hanging, "/hang").await.unwrap_err();
    assert!(matches!(error, HttpError::TimedOut(_)), "{error}");
    assert!(eventually(|| counts.closed.load(SeqCst) == 1, TIMEOUT).await);

    let closed = client(&format!("http://127.0.0.1:{}", free_port()), options());
    assert_eq!(
        post(&closed, "/").await.unwrap_err().to_string(),
        "cannot connect: the server cannot be reached: connection refused"
    );

    // The handshake outlasts the response timeout.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", silent.local_addr().unwrap());
    let options = HttpOptions {
        connect_timeout: Duration::from_secs(1),
        ..options()
    };
    let error = post(&client(&url, options), "/").await.unwrap_err();
    assert!(matches!(error, HttpError::Connect(cause) if cause == Disconnect::TIMED_OUT));
}

#[tokio::test]
async fn http2_over_tls_returns_trailers_once_the_ca_file_is_renewed() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let certificate = ca.server(&["127.0.0.1"]).unwrap();
    let (chain, key) = certificate.write_to(folder.path(), "server").unwrap();
    let section = testing::section(&format!("cert_file = {chain:?}\nkey_file = {key:?}"));
    let config = section.parse(&mut Diagnostics::default()).unwrap();
    let tls = ServerTls::load(&config, &[b"h2"]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let mut server = JoinSet::new();
    server.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok((stream, _)) = tls.accept(stream).await {
                assert_eq!(stream.session().alpn_protocol(), Some(&b"h2"[..]));
                serve(stream, true, Arc::default()).await;
            }
        }
    });
    let other_ca = TestCa::new().unwrap().write_to(folder.path()).unwrap();
    let options = HttpOptions {
        tls: HttpTls::Standard(ClientTlsConfig {
            ca_file: Some(other_ca.into()),
            ..ClientTlsConfig::default()
        }),
        http2: true,
        ..HttpOptions::default()
    };
    let client = client(&url, options);
    client.check_reachable().await.unwrap_err();

    ca.write_to(folder.path()).unwrap();
    let response = client.send_repeatable(request("/a")).await;
    let mut body = Vec::new();
    let trailers = read_body(response.unwrap().into_body(), 1024, &mut body).await;
    assert_eq!(trailers.unwrap().unwrap()["end"], "1");
    assert!(body.starts_with(format!("{url}/a ").as_bytes()));
}

#[tokio::test]
async fn request_over_a_unix_socket_has_a_host_and_a_user_agent() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let server = async { serve(listener.accept().await.unwrap().0, false, Arc::default()).await };
    let client = HttpClient::new(HttpEndpoint::Unix(path), HttpOptions::default());
    let (head, ()) = tokio::join!(async move { post(&client, "/a?b").await.unwrap() }, server);
    for part in ["/a?b {", r#""host": "localhost""#, r#"t": "weida-gateway/"#] {
        assert!(head.contains(part), "{head}");
    }
}

#[tokio::test]
async fn streamed_body_outlives_the_client_and_is_limited() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let client = HttpClient::new(HttpEndpoint::Unix(path), HttpOptions::default());
    let respond = async {
        let (mut server, _) = listener.accept().await.unwrap();
        server.read_u8().await.unwrap();
        server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        server
    };
    let (response, mut server) = tokio::join!(client.send(request("/").map(full_body)), respond);
    drop(client);
    let mut body = response.unwrap().into_body();
    server.write_all(b"first").await.unwrap();
    let frame = body.frame().await.unwrap().unwrap();
    assert_eq!(frame.into_data().unwrap(), "first");
    server.write_all(b"too long").await.unwrap();
    let result = read_body(body, 7, &mut Vec::new()).await;
    assert!(matches!(result, Err(BodyError::TooLarge(7))));
}

#[tokio::test]
async fn public_only_client_does_not_connect_to_a_name_with_a_private_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let options = HttpOptions {
        is_public_only: true,
        ..HttpOptions::default()
    };
    let client = client(&format!("http://localhost:{port}"), options);
    let error = client.check_reachable().await.unwrap_err();
    assert!(error.reason.contains("private address"), "{error}");
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn flawed_response_is_read_unless_it_is_truncated() {
    let folder = tempfile::tempdir().unwrap();
    let ca = TestCa::new().unwrap();
    let certificate = ca.server(&["127.0.0.1"]).unwrap();
    let (chain, key) = certificate.write_to(folder.path(), "server").unwrap();
    let section = testing::section(&format!("cert_file = {chain:?}\nkey_file = {key:?}"));
    let config = section.parse(&mut Diagnostics::default()).unwrap();
    let tls = ServerTls::load(&config, &[]).unwrap();
    let trust = ClientTlsConfig {
        ca_file: Some(ca.write_to(folder.path()).unwrap().into()),
        ..ClientTlsConfig::default()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let many_headers = "Set-Cookie: a\r\n".repeat(500) + "\r\nok";
    for (rest, is_complete) in [
        ("Content-Length : 2\r\n\r\nok, and more", true),
        ("Server: a\r\n b\r\nContent-Length: 2\r\n\r\nok", true),
        ("Two Words: a\r\nContent-Length: 2\r\n\r\nok", true),
        (&many_headers, true),
        ("\r\nok", true),
        ("Content-Length: 3\r\n\r\nok", false),
        ("Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", false),
    ] {
        // Dropping the stream sends no close_notify.
        let respond = async {
            let (socket, _) = listener.accept().await.unwrap();
            let (mut stream, _) = tls.accept(socket).await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let response = format!("HTTP/1.1 200 OK\r\n{rest}");
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        };
        let options = HttpOptions {
            tls: HttpTls::Standard(trust.clone()),
            ..HttpOptions::default()
        };
        let client = client(&url, options);
        let (response, ()) = tokio::join!(client.send(request("/").map(full_body)), respond);
        let mut body = Vec::new();
        let read = read_body(response.expect(rest).into_body(), 1024, &mut body).await;
        assert_eq!(read.is_ok(), is_complete, "{rest}");
        assert_eq!(body, b"ok", "{rest}");
    }
}
