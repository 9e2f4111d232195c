//! A webhook.

use std::future::pending;
use std::net::SocketAddr;

use data_encoding::BASE64;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::task::JoinSet;
use weida_engine::BoxFuture;

use super::{Peer, Stream, close, listen, write};
use crate::common::contract::script::{Answer, Login, Script};

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, serve)
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "https" } else { "http" })
    }

    fn answer_timeout_key(&self) -> Option<&'static str> {
        Some("http.request_timeout")
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer' }".into()
    }

    fn call_keys(&self, url: &str, timeout: &str) -> (String, String) {
        let broker = format!("http.request_timeout = '{timeout}'");
        (self.route_keys(url), broker)
    }
}

async fn serve(stream: Stream, script: Script) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            stream.read_line(&mut head).await.ok().filter(|n| *n > 0)?;
        }
        let field = |start: &str| head.lines().find_map(|line| line.strip_prefix(start));
        let mut body = vec![0; field("Content-Length: ").map_or(0, |n| n.parse().unwrap())];
        stream.read_exact(&mut body).await.ok()?;
        let basic = BASE64
            .decode(field("Authorization: Basic ")?.as_bytes())
            .unwrap();
        script.work().await;
        let (status, number) = match script.on_login(basic.strip_prefix(b"gateway:")?) {
            Login::Deny => (401, 0),
            Login::Unavailable(number) => (503, number),
            Login::HangUp => return None,
            Login::Accept if head.starts_with("OPTIONS") => (200, 0),
            Login::Accept => match script.on_message(&body) {
                Answer::Accept => (200, 0),
                Answer::Throttle => (429, 0),
                Answer::Missing => (404, 0),
                Answer::Reject => (422, 0),
                Answer::Unknown(number) => (500, number),
                Answer::HangUp => return None,
                Answer::Ignore => return pending().await,
            },
        };
        let body = format!("error {number}");
        // Without `Retry-After`, each 429 would pause the route for a second.
        let pause = if status == 429 {
            "retry-after: 0\r\n"
        } else {
            ""
        };
        let length = body.len();
        let response =
            format!("HTTP/1.1 {status} X\r\n{pause}content-length: {length}\r\n\r\n{body}");
        write(stream.get_mut(), response.as_bytes()).await?;
        // A certificate is presented once per connection.
        if status == 401 && script.certificate.is_some() {
            return close(stream.into_inner()).await;
        }
    }
}
