//! A baseline for the MQTT connect rate: a server that sends CONNACK without parsing its input, so
//! that only the kernel and tokio are measured.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The argument that runs this program as the baseline server.
pub(crate) const FLAG: &str = "--serve-bare";

/// Serves until the process is killed.
pub(crate) async fn serve(address: &str) -> io::Result<()> {
    // Accept in a task, because `block_on` runs outside the worker threads.
    let mut accepting = JoinSet::new();
    accepting.spawn(accept(TcpListener::bind(address).await?));
    accepting.join_all().await.into_iter().collect()
}

async fn accept(listener: TcpListener) -> io::Result<()> {
    let mut clients = JoinSet::new();
    loop {
        clients.spawn(serve_client(listener.accept().await?.0));
        while clients.try_join_next().is_some() {}
    }
}

async fn serve_client(mut client: TcpStream) -> io::Result<usize> {
    let mut input = [0; 64];
    if client.read(&mut input).await? > 0 {
        client.write_all(&[0x20, 2, 0, 0]).await?;
    }
    client.read(&mut input).await
}
