//! A `weida-zmq` publisher that admits one subscriber of the `zeromq` crate and refuses another.
//!
//! Run `cargo run --example zeromq`.

#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::error::Error;

use weida_zmq::{Context, SocketOptions, XPubEvent, XPubSocket};
use zeromq::{Socket, SocketRecv};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new())?;
    let endpoint = publisher.bind("tcp://127.0.0.1:*")?;

    let mut reader = zeromq::SubSocket::new();
    reader.connect(endpoint.as_str()).await?;
    reader.subscribe("public.").await?;
    admit_or_refuse(&mut publisher).await?;

    let mut intruder = zeromq::SubSocket::new();
    intruder.connect(endpoint.as_str()).await?;
    intruder.subscribe("secret.").await?;
    admit_or_refuse(&mut publisher).await?;

    publisher.send("secret.plans").await?;
    publisher.send("public.weather").await?;
    for frame in reader.recv().await?.into_vec() {
        println!("received {}", String::from_utf8_lossy(&frame));
    }
    Ok(())
}

/// Receives a subscription, and admits it only if it is for `public.` topics.
async fn admit_or_refuse(publisher: &mut XPubSocket) -> Result<(), weida_zmq::Error> {
    if let XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
        let name = String::from_utf8_lossy(&prefix);
        if prefix.starts_with(b"public.") {
            publisher.admit(token, &prefix);
            println!("admitted {name}");
        } else if publisher.refuse("not allowed").is_ok() {
            // The `zeromq` crate announces ZMTP 3.0, so it is disconnected without the reason.
            println!("refused {name}");
        }
    }
    Ok(())
}
