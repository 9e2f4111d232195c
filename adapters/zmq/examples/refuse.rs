//! A publisher that admits only `public.` topics, and a subscriber that subscribes to another
//! topic. Then a second subscriber loses one of its prefixes, and keeps the other.
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use weida_zmq::{Context, SocketOptions, SubSocket, XPubEvent, XPubSocket};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let context = Context::new();
    let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new())?;
    let endpoint = publisher.bind("tcp://127.0.0.1:*")?;

    let subscriber = SubSocket::new(&context)?;
    subscriber.subscribe("secret.")?;
    subscriber.connect(&endpoint)?;

    if let XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
        if prefix.starts_with(b"public.") {
            publisher.admit(token, &prefix);
        } else {
            // Fails only if the peer has already disconnected.
            publisher.refuse("not allowed").ok();
        }
    }
    if let Err(error) = subscriber.recv().await {
        println!("{error}"); // refused by tcp://127.0.0.1:PORT: not allowed
    }

    let customer = SubSocket::new(&context)?;
    customer.subscribe("public.news")?;
    customer.subscribe("public.prices")?;
    customer.connect(&endpoint)?;
    while publisher.topics_count() < 2 {
        if let XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
            publisher.admit(token, &prefix);
        }
    }
    // `refuse` would end all subscriptions of the connection.
    for peer in publisher.peers() {
        publisher.revoke(peer.token(), "public.prices");
    }
    publisher.send("public.prices").await?;
    publisher.send("public.news").await?;
    let message = customer.recv().await?;
    println!("{}", String::from_utf8_lossy(message.first())); // public.news
    Ok(())
}
