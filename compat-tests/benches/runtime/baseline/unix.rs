//! The baseline cases on raw Unix sockets, with one connection per message like `weida`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::{load, max_in_flight};
use crate::plan::Transport;

fn listen() -> (TempDir, PathBuf, UnixListener) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raw.sock");
    let listener = UnixListener::bind(&path).unwrap();
    (dir, path, listener)
}

struct RequestTarget(PathBuf);

impl Target for RequestTarget {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        let mut stream = UnixStream::connect(&self.0).await?;
        stream.write_all(payload).await?;
        stream.shutdown().await?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await.map(drop)
    }
}

/// Measures echo requests with one connection each.
pub(super) async fn request_reply(
    length: RunLength,
    body_bytes: usize,
    in_flight: usize,
) -> RunResult {
    let (_dir, path, listener) = listen();
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut replying = JoinSet::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            while replying.try_join_next().is_some() {}
            replying.spawn(async move {
                let mut body = Vec::new();
                stream.read_to_end(&mut body).await.unwrap();
                stream.write_all(&body).await.unwrap();
            });
        }
    });
    let run = load(length, body_bytes, in_flight)
        .run(|_| RequestTarget(path.clone()))
        .await;
    serving.shutdown().await;
    run
}

struct PushTarget {
    path: PathBuf,
    sent: u64,
    received: Arc<AtomicU64>,
}

impl Target for PushTarget {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        while self.sent - self.received.load(Ordering::Relaxed) >= max_in_flight(Transport::Unix) {
            tokio::task::yield_now().await;
        }
        self.sent += 1;
        let mut stream = UnixStream::connect(&self.path).await?;
        stream.write_all(payload).await
    }
}

/// Measures pushes with one connection each.
pub(super) async fn push(length: RunLength, body_bytes: usize) -> RunResult {
    let (_dir, path, listener) = listen();
    let received = Arc::new(AtomicU64::new(0));
    let counted = received.clone();
    let mut receiving = JoinSet::new();
    receiving.spawn(async move {
        let mut body = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            body.clear();
            stream.read_to_end(&mut body).await.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let mut pushing = Some(PushTarget {
        path,
        sent: 0,
        received,
    });
    let run = load(length, body_bytes, 1)
        .run(|_| pushing.take().unwrap())
        .await;
    receiving.shutdown().await;
    run
}
