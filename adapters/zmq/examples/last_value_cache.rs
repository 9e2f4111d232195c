//! Last-value cache: a new subscriber immediately receives the latest value of its topic.
//!
//! The cache sits between a SUB and an XPUB socket. With `xpub_manual_last_value`, the first
//! message after an admission goes only to the new subscriber.
//!
//! The example checks that a late subscriber gets the value without waiting for the next update,
//! and that no subscriber gets a value twice.

use std::collections::HashMap;
use std::error::Error;
use std::io::Write;
use std::time::Duration;

use tokio::time::timeout;
use weida_zmq::{
    Bytes, Context, Error as ZmqError, Message, PubSocket, SocketOptions, SubSocket, XPubEvent,
    XPubSocket,
};

const FRONT: &str = "inproc://prices";
const BACK: &str = "inproc://cached";

async fn cache(front: SubSocket, mut back: XPubSocket) -> Result<(), ZmqError> {
    let mut last: HashMap<Bytes, Message> = HashMap::new();
    loop {
        tokio::select! {
            message = front.recv() => {
                let message = message?;
                last.insert(message[0].clone(), message.clone());
                back.send(message).await?;
            }
            event = back.recv() => {
                if let XPubEvent::Subscribe { prefix, token, .. } = event?
                    && back.admit(token, &prefix)
                {
                    // The next message goes to the new subscriber only. With no cached value, send
                    // the bare topic so that the next update still reaches all subscribers.
                    let value = last.get(&prefix).cloned().unwrap_or_else(|| prefix.into());
                    back.send(value).await?;
                }
            }
        }
    }
}

fn subscribe(context: &Context, topic: &str) -> Result<SubSocket, ZmqError> {
    let sub = SubSocket::new(context)?;
    sub.subscribe(topic)?;
    sub.connect(BACK)?;
    Ok(sub)
}

/// Returns the value of the next message, or the topic if no value was cached.
async fn recv_value(sub: &SubSocket) -> Result<String, Box<dyn Error>> {
    let message = timeout(Duration::from_secs(5), sub.recv()).await??;
    Ok(message.text(message.len() - 1)?.to_owned())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let publisher = PubSocket::new(&context)?;
    publisher.bind(FRONT)?;
    let front = SubSocket::new(&context)?;
    front.subscribe("")?;
    front.connect(FRONT)?;
    publisher.wait_for_subscribers("", 1).await?;
    let options = SocketOptions::new().xpub_manual_last_value(true);
    let back = XPubSocket::with_admission(&context, options)?;
    back.bind(BACK)?;

    let scenario = async {
        for price in 1..=10 {
            publisher.send(("EUR", price.to_string())).await?;
        }
        // Nothing is published while the subscribers join.
        let mut subs = vec![subscribe(&context, "EUR")?];
        // The first subscriber may still see the last few updates.
        while recv_value(&subs[0]).await? != "10" {}
        for _ in 0..2 {
            let sub = subscribe(&context, "EUR")?;
            assert_eq!(recv_value(&sub).await?, "10", "expected the cached value");
            subs.push(sub);
        }
        publisher.send(["EUR", "11"]).await?;
        for sub in &subs {
            assert_eq!(
                recv_value(sub).await?,
                "11",
                "the cached value was repeated"
            );
        }
        Ok::<_, Box<dyn Error>>(subs.len())
    };
    let served = tokio::select! {
        served = scenario => served?,
        result = cache(front, back) => return Err(format!("cache: {result:?}").into()),
    };
    writeln!(
        std::io::stdout(),
        "{served} late subscribers received the cached value immediately"
    )?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn last_value_cache_example_passes() {
    run().await.unwrap();
}
