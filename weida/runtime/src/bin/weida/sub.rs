//! `weida sub`: prints what arrives until the count is reached or the process is stopped.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout_at};
use weida::{IncomingTransfer, PeerEvent, PeerEvents, PeerIdentity, Subscriber};

use crate::args::SubArgs;
use crate::client;
use crate::exit::Failure;
use crate::framing::{self, Printed};
use crate::text::{Escaped, hint, tell};

/// How long nothing may come before a person is told what that can mean.
const SILENCE: Duration = Duration::from_secs(3);

/// Runs the command.
pub(crate) async fn run(args: &SubArgs) -> Result<(), Failure> {
    let runtime = client::runtime()?;
    let subscriber = runtime.subscriber(client::terms(&args.dial)?);
    let failed = |error| Failure::weida(&args.url, &error);
    let mut events = subscriber.events();
    hint("--filter", &args.filter, &args.dial);
    // Before the dial: the filter then rides the first connection, and nothing published after it is missed.
    let subscribed = subscriber.subscribe(&args.filter).await;
    // Nothing is dialled and nothing else is subscribed: it can only be the filter.
    subscribed.map_err(|error| {
        let why = match &error {
            weida::Error::Protocol(why) => why.clone(),
            other => other.to_string(),
        };
        Failure::usage(format!("--filter: {why}"))
    })?;
    client::dial(&args.dial, &args.url, subscriber.connect(&args.url)).await?;
    let mut silent_until = None;
    if !args.dial.json {
        // Whoever publishes next can wait for this line.
        tell!("subscribed");
        silent_until = Some(Instant::now() + SILENCE);
    }

    let mut out = tokio::io::stdout();
    let mut printed = 0u64;
    let stop = stopped();
    tokio::pin!(stop);
    let mut ended = None;
    while args.count.is_none_or(|count| printed < count) {
        let next = if ended.is_none() {
            tokio::select! {
                biased;
                () = &mut stop => break,
                why = watch(&mut events, &args.url, "reconnecting; messages published in the meantime will be missed") => {
                    ended = Some(why);
                    continue;
                }
                transfer = next(&subscriber, &mut silent_until) => Some(transfer.map_err(failed)?),
            }
        } else {
            // What came before the end is printed all the same.
            subscriber.recv().now_or_never().and_then(Result::ok)
        };
        let Some(transfer) = next else {
            break;
        };
        tokio::select! {
            biased;
            () = &mut stop => break,
            done = print(args, transfer, &mut out) => if done? { printed += 1 },
        }
    }
    let is_done = args.count.is_some_and(|count| printed >= count);
    if let Some(why) = ended.filter(|_| !is_done) {
        return Err(why);
    }
    drop(subscriber);
    client::finish(runtime).await;
    Ok(())
}

/// Waits for a message. When the first is long in coming, says once what that can mean: a subscription is never answered.
async fn next(
    subscriber: &Subscriber,
    silent_until: &mut Option<Instant>,
) -> weida::Result<IncomingTransfer> {
    if let Some(until) = *silent_until {
        let first = timeout_at(until, subscriber.recv()).await;
        *silent_until = None;
        match first {
            Ok(arrived) => return arrived,
            Err(_) => tell!(
                "no messages yet; publishers do not acknowledge subscriptions, so if you \
                 expected messages, check the path, the filter and the publisher's log"
            ),
        }
    }
    subscriber.recv().await
}

/// Prints one message; false when it was lost on the way (reported, not counted).
async fn print(
    args: &SubArgs,
    mut transfer: IncomingTransfer,
    out: &mut tokio::io::Stdout,
) -> Result<bool, Failure> {
    let topic = transfer
        .meta()
        .topic
        .as_deref()
        .unwrap_or_default()
        .to_owned();
    let lost = |error: std::io::Error| {
        if error
            .get_ref()
            .is_some_and(|inner| inner.is::<weida::Error>())
        {
            tell!("lost: incomplete message on '{}': {error}", Escaped(&topic));
            Ok(false)
        } else {
            Err(Failure::io("write to stdout", error))
        }
    };
    if args.dial.json {
        let meta = transfer.meta().clone();
        let payload = match framing::hold(&mut transfer, args.max_bytes).await {
            Ok(Some(payload)) => payload,
            Ok(None) => return Ok(too_long(&topic, args.max_bytes)),
            Err(error) => return lost(error),
        };
        let mut line = serde_json::json!({
            "schema": 1,
            "topic": topic,
            "bytes": payload.len(),
            "content_type": meta.content_type,
            "peer": meta.peer.as_ref().map(peer_text),
        });
        match String::from_utf8(payload) {
            Ok(text) => line["payload"] = text.into(),
            Err(error) => line["payload_hex"] = hex(error.as_bytes()).into(),
        }
        let line = format!("{line}\n");
        out.write_all(line.as_bytes())
            .await
            .map_err(|error| Failure::io("write to stdout", error))?;
        out.flush()
            .await
            .map_err(|error| Failure::io("write to stdout", error))?;
        return Ok(true);
    }
    tell!("{}", Escaped(&topic));
    match framing::write(args.framing, &mut transfer, out, args.max_bytes).await {
        Ok(Printed::Whole(_)) => Ok(true),
        Ok(Printed::TooLong) => Ok(too_long(&topic, args.max_bytes)),
        Err(error) => lost(error),
    }
}

fn too_long(topic: &str, max_bytes: usize) -> bool {
    tell!(
        "skipped: a message on '{}' is longer than {max_bytes} bytes (--max-bytes)",
        Escaped(topic)
    );
    false
}

/// Reports what happens to the connection, and what a loss means; resolves when it will not come back.
pub(crate) async fn watch(events: &mut PeerEvents, url: &str, meaning: &str) -> Failure {
    let mut lost = false;
    loop {
        match events.recv().await {
            Some(PeerEvent::Lost { cause, .. }) => {
                lost = true;
                tell!("lost: {cause}; {meaning}");
            }
            Some(PeerEvent::Connected { .. }) if lost => {
                lost = false;
                tell!("reconnected");
            }
            Some(PeerEvent::Connected { .. }) => tracing::debug!("connected"),
            Some(PeerEvent::Retrying { attempt, delay, .. }) => {
                tracing::debug!(attempt, ?delay, "reconnecting");
            }
            Some(PeerEvent::GaveUp { why, .. }) => {
                return Failure::gave_up(url, &why);
            }
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}

fn peer_text(peer: &PeerIdentity) -> String {
    match peer {
        PeerIdentity::Key(fingerprint) => fingerprint.to_string(),
        other => format!("{other:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            let _: std::fmt::Result = write!(text, "{byte:02x}");
            text
        })
}

/// Resolves on the first SIGINT or SIGTERM from now on, not from the first poll.
pub(crate) fn stopped() -> impl Future<Output = ()> {
    use tokio::signal::unix::{Signal, SignalKind, signal};
    async fn told(signal: std::io::Result<Signal>) {
        match signal {
            Ok(mut signal) => drop(signal.recv().await),
            // It ends the process as if nobody asked for it.
            Err(_) => std::future::pending().await,
        }
    }
    let interrupted = signal(SignalKind::interrupt());
    let terminated = signal(SignalKind::terminate());
    async {
        tokio::select! {
            () = told(interrupted) => {}
            () = told(terminated) => {}
        }
    }
}
