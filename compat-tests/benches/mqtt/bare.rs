//! The limit of connects: a server that answers without looking at what it is told. What is left is the kernel and the reactor.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Makes this program that server.
pub(crate) const FLAG: &str = "--serve-bare";

/// Until the process is ended.
pub(crate) async fn serve(address: &str) -> io::Result<()> {
    // As a task: `main` is in another thread than the reactor.
    let mut accepting = JoinSet::new();
    accepting.spawn(accept(TcpListener::bind(address).await?));
    accepting.join_all().await.into_iter().collect()
}

async fn accept(listener: TcpListener) -> io::Result<()> {
    let mut clients = JoinSet::new();
    loop {
        clients.spawn(answer(listener.accept().await?.0));
        while clients.try_join_next().is_some() {}
    }
}

async fn answer(mut client: TcpStream) -> io::Result<usize> {
    let mut said = [0; 64];
    if client.read(&mut said).await? > 0 {
        client.write_all(&[0x20, 2, 0, 0]).await?;
    }
    client.read(&mut said).await
}
