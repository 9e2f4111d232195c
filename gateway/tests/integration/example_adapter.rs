//! Runs the example of `docs/internals/writing-an-adapter.md` in a real gateway.

mod failures;
mod lines;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::AnyAdapter;
use weida_engine::config::Diagnostics;
use weida_gateway::config::{self, Config, ConfigInput};
use weida_gateway::process::ExitStatus;
use weida_testkit::TIMEOUT;

/// A toy server with one queue to read. It passes every command except `GET` to the test, and drops
/// the connection at the first `PUT`.
struct Server {
    queue: Mutex<VecDeque<&'static str>>,
    has_failed: Mutex<bool>,
    commands: mpsc::Sender<String>,
}

impl Server {
    async fn serve(self: Arc<Self>, stream: TcpStream) -> Option<()> {
        let mut lines = BufReader::new(stream).lines();
        loop {
            let line = lines.next_line().await.ok()??;
            let next = self.queue.lock().unwrap().front().copied();
            let response = match (line.split(' ').next(), next) {
                (Some("GET"), Some(payload)) => payload,
                (Some("GET"), None) => continue,
                (Some("PUT"), _)
                    if !std::mem::replace(&mut self.has_failed.lock().unwrap(), true) =>
                {
                    return None;
                }
                (verb, _) => {
                    if verb == Some("ACK") {
                        self.queue.lock().unwrap().pop_front();
                    }
                    self.commands.send(line).await.ok()?;
                    "OK"
                }
            };
            lines
                .get_mut()
                .write_all(format!("{response}\n").as_bytes())
                .await
                .ok()?;
        }
    }
}

fn load(folder: &std::path::Path, port: u16, from: &str) -> Result<Config, Diagnostics> {
    let text = format!(
        "admin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'\n\
         [[broker]]\nname = 'toy'\nurl = 'lines://127.0.0.1:{port}'\n\
         [[route]]\nname = 'copy'\nfrom = {{ broker = 'toy', {from} }}\n\
         to = {{ broker = 'toy', queue = 'done/{{topic}}' }}\n"
    );
    let input = ConfigInput {
        file: folder.join("gateway.toml"),
        adapters: vec![AnyAdapter::new::<lines::Lines>()],
        ..ConfigInput::default()
    };
    std::fs::write(&input.file, text).unwrap();
    config::load(&input).map(|(config, _)| config)
}

#[tokio::test(flavor = "multi_thread")]
async fn example_adapter_delivers_before_it_acknowledges() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let config = load(
        folder.path(),
        listener.local_addr().unwrap().port(),
        "queue = 'jobs'",
    )
    .unwrap();
    let (commands, mut received) = mpsc::channel(16);
    let server = Arc::new(Server {
        queue: Mutex::new(["one", "two"].into()),
        has_failed: Mutex::new(false),
        commands,
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(Arc::clone(&server).serve(stream));
        }
    });

    let stop = CancellationToken::new();
    let observe = async {
        let _stop_afterwards = stop.clone().drop_guard();
        for expected in ["PUT done/jobs one", "ACK", "PUT done/jobs two", "ACK"] {
            let command = tokio::time::timeout(TIMEOUT, received.recv());
            assert_eq!(command.await.unwrap().unwrap(), expected);
        }
    };
    let (report, ()) = tokio::join!(
        Box::pin(weida_gateway::start(config, stop.clone(), drop)),
        observe
    );
    assert_eq!(report.exit, ExitStatus::Drained);
}

#[test]
fn example_adapter_gets_diagnostics_for_its_keys() {
    let folder = tempfile::tempdir().unwrap();
    let text = load(folder.path(), 1, "qeue = 'jobs'")
        .unwrap_err()
        .to_text(false);
    assert!(
        text.contains("gateway.toml:8:26") && text.contains("did you mean `queue`?"),
        "{text}"
    );
}

#[test]
fn guide_quotes_the_example() {
    let words = |text: &str| text.split_whitespace().collect::<String>();
    let example = words(include_str!("example_adapter/lines.rs"));
    let guide = include_str!("../../../docs/internals/writing-an-adapter.md");
    let blocks: Vec<_> = guide
        .split("```rust\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
        .collect();
    assert!(blocks.len() >= 5);
    for block in blocks {
        assert!(example.contains(&words(block)), "not in lines.rs:\n{block}");
    }
}
