//! `mqtt-relay SOURCE_PORT DESTINATION_PORT`: the baseline for a process between two MQTT brokers.
//!
//! It connects to both brokers, subscribes to `plant/#` at the source, and then only copies bytes.
//! The destination reads the source's PUBLISH packets as the relay's own, and its PUBACKs return
//! the same way.
#![expect(clippy::print_stdout, reason = "the benchmark waits for a line")]

use std::error::Error;
use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;

/// MQTT 5, a clean start, no keep alive, a Receive Maximum of 1,024, and the client ID `relay`.
const CONNECT: &[u8] = b"\x10\x15\x00\x04MQTT\x05\x02\x00\x00\x03\x21\x04\x00\x00\x05relay";
/// `plant/#` at QoS 1.
const SUBSCRIBE: &[u8] = b"\x82\x0d\x00\x01\x00\x00\x07plant/#\x01";
const BUFFER_BYTES: usize = 64 * 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [source_port, destination_port] = arguments.as_slice() else {
        return Err("usage: mqtt-relay SOURCE_PORT DESTINATION_PORT".into());
    };
    let mut source = connect(source_port.parse()?).await?;
    let mut destination = connect(destination_port.parse()?).await?;
    request(&mut source, SUBSCRIBE).await?;
    println!("subscribed");
    copy_bidirectional_with_sizes(&mut source, &mut destination, BUFFER_BYTES, BUFFER_BYTES)
        .await?;
    Ok(())
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    request(&mut stream, CONNECT).await?;
    Ok(stream)
}

/// Sends a packet and skips the response, which must be short enough for a length of one byte.
async fn request(stream: &mut TcpStream, packet: &[u8]) -> io::Result<()> {
    stream.write_all(packet).await?;
    let [_, length] = stream.read_u16().await?.to_be_bytes();
    let mut body = vec![0; usize::from(length)];
    stream.read_exact(&mut body).await?;
    Ok(())
}
