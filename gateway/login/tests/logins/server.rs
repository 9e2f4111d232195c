//! An HTTP server with a response that the test can change.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

pub(crate) struct Server {
    pub(crate) url: String,
    pub(crate) state: Arc<Mutex<State>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
pub(crate) struct State {
    /// The bytes of each response. While it is `None`, the server hangs.
    pub(crate) response: Option<String>,
    /// Whether the server closes each connection after one response, without announcing it.
    pub(crate) closes: bool,
    pub(crate) requests: Vec<String>,
    pub(crate) connections: usize,
}

impl Server {
    pub(crate) async fn start(status: u16, body: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/auth?v=1", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let mut task = JoinSet::new();
        let shared = Arc::clone(&state);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                shared.lock().connections += 1;
                connections.spawn(serve(BufReader::new(stream), Arc::clone(&shared)));
            }
        });
        let server = Self {
            url,
            state,
            _task: task,
        };
        server.respond(status, body);
        server
    }

    pub(crate) fn respond(&self, status: u16, body: &str) {
        let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}", body.len());
        self.state.lock().response = Some(format!("{head}\r\n\r\n{body}"));
    }

    pub(crate) fn request_count(&self) -> usize {
        self.state.lock().requests.len()
    }
}

async fn serve(mut stream: BufReader<TcpStream>, state: Arc<Mutex<State>>) -> Option<()> {
    loop {
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            (stream.read_line(&mut request).await.ok()? > 0).then_some(())?;
        }
        let len = (request.lines()).find_map(|line| line.strip_prefix("content-length: "));
        let mut body = (&mut stream).take(len.map_or(0, |len| len.parse().unwrap()));
        body.read_to_string(&mut request).await.ok()?;
        let (response, closes) = {
            let mut state = state.lock();
            state.requests.push(request);
            (state.response.clone(), state.closes)
        };
        if let Some(response) = response {
            stream.write_all(response.as_bytes()).await.ok()?;
            (!closes).then_some(())?;
        }
    }
}
