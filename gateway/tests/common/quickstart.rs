//! A `quickstart` process, and a client of its admin API.

use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use weida_testkit::gateway::GatewayBuilder;
use weida_testkit::{Gateway, Process, Signal, TIMEOUT, block_on, wait_for};

/// A `quickstart` process, whose standard output is read line by line.
pub(crate) struct Quickstart {
    pub(crate) process: Process,
    pub(crate) lines_read: usize,
}

impl Quickstart {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        Self::start_with(&Gateway::builder().arguments(arguments))
    }

    pub(crate) fn start_with(builder: &GatewayBuilder) -> Self {
        let process = block_on(builder.process().spawn()).expect("the binary starts");
        Self {
            process,
            lines_read: 0,
        }
    }

    pub(crate) async fn line(&mut self) -> String {
        wait_for("a line", || self.process.stdout().len() > self.lines_read).await;
        let line = self.process.stdout().swap_remove(self.lines_read);
        self.lines_read += 1;
        line
    }

    pub(crate) async fn json(&mut self) -> Value {
        serde_json::from_str(&self.line().await).expect("a line of JSON")
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) async fn stop(mut self) -> ExitStatus {
        self.signal(Signal::Term);
        self.wait().await
    }

    /// Waits for the process to exit, and returns its exit code and its stderr.
    pub(crate) async fn output(mut self) -> (Option<i32>, String) {
        let code = self.wait().await.code();
        let lines = self.process.stderr().into_iter();
        (code, lines.map(|line| line + "\n").collect())
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        self.process.signal(signal).expect("the process is running");
    }

    pub(crate) async fn wait(&mut self) -> ExitStatus {
        self.process
            .wait(TIMEOUT)
            .await
            .unwrap()
            .expect("the gateway ends")
    }
}

pub(crate) fn quickstart<'a>(folder: &'a Path, more: &[&'a str]) -> Vec<&'a str> {
    let folder = folder.to_str().expect("temporary folders are UTF-8");
    let mut arguments = vec!["quickstart", "--data-dir", folder];
    for flag in ["--mqtt", "--weida", "--admin"] {
        if !more.contains(&flag) {
            arguments.extend([flag, "127.0.0.1:0"]);
        }
    }
    arguments.extend(more);
    arguments
}

/// Applies replacements to the generated configuration.
pub(crate) fn edit(folder: &Path, replacements: &[(&str, &str)]) {
    let file = folder.join("gateway.toml");
    let mut text = std::fs::read_to_string(&file).expect("the file exists");
    for (old, new) in replacements {
        assert!(text.contains(old), "no {old:?} in {text}");
        text = text.replace(old, new);
    }
    std::fs::write(file, text).expect("the file is writable");
}

/// A client of the admin API.
pub(crate) struct Api {
    pub(crate) address: String,
    /// An `Authorization` header line, or nothing.
    pub(crate) authorization: String,
}

impl Api {
    /// Starts `quickstart` with text output, as a user does, and with stderr piped.
    pub(crate) async fn start(folder: &Path, more: &[&str]) -> (Quickstart, Self) {
        let mut gateway = Quickstart::start(&quickstart(folder, more));
        loop {
            if let Some((_, address)) = gateway.line().await.split_once("http://") {
                let address = address.trim_end_matches('/').to_owned();
                let token = std::fs::read_to_string(folder.join("admin_token")).expect("a token");
                return (
                    gateway,
                    Self {
                        address,
                        authorization: format!("Authorization: Bearer {}\r\n", token.trim_end()),
                    },
                );
            }
        }
    }

    pub(crate) async fn send(&self, method: &str, path: &str, headers: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address)
            .await
            .expect("the API listens");
        let request = format!(
            "{method} /api/v1/{path} HTTP/1.0\r\n{}{headers}\r\n\r\n",
            self.authorization
        );
        stream
            .write_all(request.as_bytes())
            .await
            .expect("the request is sent");
        stream
    }

    /// Returns the status code and the body.
    pub(crate) async fn request(&self, method: &str, path: &str, headers: &str) -> (String, Value) {
        let mut stream = self.send(method, path, headers).await;
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .await
            .expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        (
            head[9..12].to_owned(),
            serde_json::from_str(body).expect("JSON"),
        )
    }

    /// The headers that a browser sends for the dashboard.
    pub(crate) fn same_origin(&self) -> String {
        format!(
            "Host: {0}\r\nOrigin: http://{0}\r\nSec-Fetch-Site: same-origin",
            self.address
        )
    }

    pub(crate) async fn call(&self, method: &str, path: &str) -> Value {
        let (status, body) = self.request(method, path, &self.same_origin()).await;
        assert_eq!(status, "200", "{method} {path}: {body}");
        body
    }

    pub(crate) async fn list(&self, path: &str) -> Vec<Value> {
        let page = self.call("GET", path).await;
        page["items"].as_array().expect("a list").clone()
    }

    /// Waits until each of the routes has delivered several more messages.
    pub(crate) async fn wait_for_traffic(&self, routes: &[&str]) {
        let delivered = async |route: &str| {
            let route = self.call("GET", &format!("routes/{route}")).await;
            route["delivered"].as_u64().expect("a count")
        };
        for route in routes {
            let target = delivered(route).await + 2;
            let deadline = Instant::now() + TIMEOUT;
            while delivered(route).await < target {
                assert!(Instant::now() < deadline, "{route} delivers nothing");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
