//! Espresso: monitor the traffic of a pub-sub proxy with a capture socket.
//!
//! A publisher and a subscriber are connected through an XSUB/XPUB proxy. The subscriber leaves
//! after a few messages.
//!
//! The example checks that the subscriber receives only its topics, and that the capture socket
//! sees the forwarded messages, the subscriptions and their cancellations.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use tokio::time::timeout;
use weida_zmq::{
    Context, Error as ZmqError, PairSocket, PubSocket, SubSocket, XPubSocket, XSubSocket, proxy,
};

const TOPICS: [char; 3] = ['A', 'B', 'C'];

/// Receives five messages and disconnects.
async fn receive(context: &Context) -> Result<Vec<String>, ZmqError> {
    let sub = SubSocket::new(context)?;
    sub.subscribe("A")?;
    sub.subscribe("B")?;
    sub.connect("inproc://back")?;
    let mut received = Vec::new();
    while received.len() < 5 {
        received.push(sub.recv().await?.text(0)?.to_owned());
    }
    Ok(received)
}

/// Publishes on every topic until no subscriber is left. Returns the number of rounds.
async fn publish(publisher: &PubSocket) -> Result<usize, ZmqError> {
    publisher.wait_for_subscribers("A", 1).await?;
    publisher.wait_for_subscribers("B", 1).await?;
    let mut rounds = 0;
    while publisher.topics_count() > 0 {
        for topic in TOPICS {
            publisher.send(format!("{topic}{rounds}")).await?;
        }
        rounds += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(rounds)
}

async fn run() -> Result<(), Box<dyn Error>> {
    let context = Context::new();
    let front = XSubSocket::new(&context)?;
    front.bind("inproc://front")?;
    // A proxy forwards every subscription upstream, so this XPUB has no access control.
    let back = XPubSocket::new(&context)?;
    back.bind("inproc://back")?;
    let capture = PairSocket::new(&context)?;
    capture.bind("inproc://tap")?;
    let tap = PairSocket::new(&context)?;
    tap.connect("inproc://tap")?;
    tap.wait_for_peers(1).await?;
    let publisher = PubSocket::new(&context)?;
    publisher.connect("inproc://front")?;

    let scenario = async { tokio::try_join!(receive(&context), publish(&publisher)) };
    let (received, rounds) = tokio::select! {
        scenario = scenario => scenario?,
        result = proxy(&front, &back, Some(&capture)) => {
            return Err(format!("proxy: {result:?}").into());
        }
    };
    assert!(
        received
            .iter()
            .all(|message| message.starts_with(['A', 'B']))
    );

    let mut forwarded = Vec::new();
    let mut subscriptions = Vec::new();
    // The two cancellations are the last messages through the proxy.
    while subscriptions.len() < 4 {
        let message = timeout(Duration::from_secs(5), tap.recv()).await??;
        match message.first().split_first() {
            Some((&subscribed @ (0 | 1), topic)) => {
                subscriptions.push((subscribed == 1, String::from_utf8_lossy(topic).into_owned()));
            }
            _ => forwarded.push(message.text(0)?.to_owned()),
        }
    }
    subscriptions.sort_unstable();
    let both = |subscribed| ["A", "B"].map(|topic| (subscribed, topic.to_owned()));
    assert_eq!(subscriptions, [both(false), both(true)].concat());
    assert!(received.iter().all(|message| forwarded.contains(message)));
    assert!(
        !forwarded.iter().any(|message| message.starts_with('C')),
        "C was forwarded without a subscription"
    );
    let forwarded = forwarded.len();
    let line = format!(
        "{rounds} rounds published, {forwarded} messages forwarded, {} received",
        received.len()
    );
    writeln!(std::io::stdout(), "{line}")?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run().await
}

#[tokio::test(start_paused = true)]
async fn espresso_example_passes() {
    run().await.unwrap();
}
