//! `weida sub`: prints messages until `--count` is reached or a signal arrives.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout, timeout_at};
use weida::{ForwardedKey, IncomingMeta, IncomingTransfer, PeerIdentity, Subscriber};

use crate::args::SubArgs;
use crate::body::read_bounded;
use crate::client;
use crate::exit::{CliError, transfer_error};
use crate::framing::{self, PrintOutcome};
use crate::output::{Output, read_arrived};
use crate::signal::shutdown_signal;
use crate::text::{Escaped, status};

/// Time without a first message after which a hint is printed.
const HINT_DELAY: Duration = Duration::from_secs(3);

/// How long a blocked stdout may delay the exit after a signal.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Message printed when the connection is lost.
const ON_LOSS: &str = "reconnecting; messages published in the meantime will be missed";

/// Runs the command.
pub(crate) async fn run(args: &SubArgs) -> Result<(), CliError> {
    let runtime = client::runtime()?;
    let subscriber = runtime.subscriber(client::tls_config(&args.dial)?);
    let failed = |error| CliError::weida(&args.url, &error);
    let mut events = subscriber.events();
    client::check_filters(&args.filters, &args.dial)?;
    // Subscribe before connecting, so that the filters are sent as soon as the connection is
    // established.
    for filter in &args.filters {
        subscriber.subscribe(filter).await.map_err(failed)?;
    }
    client::dial(&args.dial, &args.url, subscriber.connect(&args.url)).await?;
    let mut hint_at = None;
    if !args.dial.json {
        // Scripts can wait for this line before they publish.
        status!("subscribed");
        hint_at = Some(Instant::now() + HINT_DELAY);
    }

    let mut out = Output::new();
    let mut printed = 0u64;
    let stop = shutdown_signal();
    tokio::pin!(stop);
    let mut failure = None;
    while args.count.is_none_or(|count| printed < count) {
        let arrived = subscriber.recv().now_or_never().and_then(Result::ok);
        if arrived.is_none() || out.is_full() {
            tokio::select! {
                biased;
                () = &mut stop => break,
                flushed = out.flush() => flushed.map_err(CliError::stdout)?,
            }
        }
        // The messages that arrived before a disconnect are still printed.
        let next = if arrived.is_some() || failure.is_some() {
            hint_at = None;
            arrived
        } else {
            tokio::select! {
                biased;
                () = &mut stop => break,
                error = client::watch_connection(&mut events, &args.url, ON_LOSS) => {
                    failure = Some(error);
                    continue;
                }
                transfer = next_message(&subscriber, &mut hint_at) => {
                    Some(transfer.map_err(failed)?)
                }
            }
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
    if is_done {
        // The signal has not been received yet.
        tokio::select! {
            biased;
            flushed = out.flush() => flushed.map_err(CliError::stdout)?,
            () = &mut stop => {}
        }
    } else if let Ok(flushed) = timeout(LAST_FLUSH_TIMEOUT, out.flush()).await {
        flushed.map_err(CliError::stdout)?;
    }
    if let Some(error) = failure
        && !is_done
    {
        return Err(error);
    }
    drop(subscriber);
    client::finish(runtime).await;
    Ok(())
}

/// Waits for a message. Prints a hint once if the first one is slow to arrive, because a publisher
/// does not report a rejected subscription.
async fn next_message(
    subscriber: &Subscriber,
    hint_at: &mut Option<Instant>,
) -> weida::Result<IncomingTransfer> {
    if let Some(until) = *hint_at {
        let first = timeout_at(until, subscriber.recv()).await;
        *hint_at = None;
        match first {
            Ok(result) => return result,
            Err(_) => status!(
                "no messages yet; publishers do not acknowledge subscriptions, so if you \
                 expected messages, check the path, the filter and the publisher's log"
            ),
        }
    }
    subscriber.recv().await
}

/// Prints one message. Returns `false`, after reporting it, if the message is incomplete or too
/// long.
async fn print(
    args: &SubArgs,
    mut transfer: IncomingTransfer,
    out: &mut Output,
) -> Result<bool, CliError> {
    let topic = transfer
        .meta()
        .topic
        .as_deref()
        .unwrap_or_default()
        .to_owned();
    let lost = |error: std::io::Error| {
        if transfer_error(&error).is_some() {
            status!("lost: incomplete message on '{}': {error}", Escaped(&topic));
            Ok(false)
        } else {
            Err(CliError::stdout(error))
        }
    };
    let is_line = args.dial.json || args.with_topic;
    if !is_line {
        out.push_topic(&topic);
    }
    let (start, is_complete) = read_arrived(&mut transfer);
    let is_ready = is_complete && start.len() <= args.max_bytes;
    if is_ready && !is_line {
        framing::append(args.framing, &start, &mut out.pending);
        return Ok(true);
    }
    if !is_ready {
        out.flush().await.map_err(CliError::stdout)?;
    }
    let mut payload = start.as_slice().chain(&mut transfer);
    if is_line {
        let payload = match read_bounded(&mut payload, args.max_bytes).await {
            Ok(Some(payload)) => payload,
            Ok(None) => return Ok(report_too_long(&topic, args.max_bytes)),
            Err(error) => return lost(error),
        };
        let line = if args.with_topic {
            topic_line(&topic, &payload)
        } else {
            json_line(transfer.meta(), payload).into_bytes()
        };
        out.pending.extend_from_slice(&line);
        return Ok(true);
    }
    match framing::write(args.framing, &mut payload, &mut out.stdout, args.max_bytes).await {
        Ok(PrintOutcome::Complete(_)) => Ok(true),
        Ok(PrintOutcome::TooLong) => Ok(report_too_long(&topic, args.max_bytes)),
        Err(error) => lost(error),
    }
}

/// Formats a message for `--with-topic`, with a final newline.
pub(crate) fn topic_line(topic: &str, payload: &[u8]) -> Vec<u8> {
    [format!("{} ", Escaped(topic)).as_bytes(), payload, b"\n"].concat()
}

/// Formats a message for `--json`, with a final newline.
pub(crate) fn json_line(meta: &IncomingMeta, payload: Vec<u8>) -> String {
    let mut line = serde_json::json!({
        "schema": 1,
        "topic": meta.topic.as_deref().unwrap_or_default(),
        "bytes": payload.len(),
        "content_type": meta.content_type,
        "peer": meta.peer.as_ref().map(peer_text),
    });
    add_origin(&mut line, meta);
    match String::from_utf8(payload) {
        Ok(text) => line["payload"] = text.into(),
        Err(error) => line["payload_hex"] = hex(error.as_bytes()).into(),
    }
    format!("{line}\n")
}

/// Adds the fields that a gateway or queue has set.
fn add_origin(line: &mut serde_json::Value, meta: &IncomingMeta) {
    let claim = |field: &str, value: String, relays: &[ForwardedKey]| {
        let relays = relays.iter().map(ToString::to_string);
        let peers = Vec::from_iter(relays.chain(meta.peer.as_ref().map(peer_text)));
        serde_json::json!({ field: value, "vouched_by": peers })
    };
    if meta.original_topic() != meta.topic.as_deref() {
        line["original_topic"] = meta.original_topic().into();
    }
    if let Some(time) = meta.received_at() {
        line["received_at"] = humantime::format_rfc3339_millis(time).to_string().into();
    }
    if meta.headers().next().is_some() {
        let pairs = meta.headers().map(|(name, value)| vec![name, value]);
        line["headers"] = pairs.collect();
    }
    if let Some(name) = meta.principal() {
        line["principal"] = claim("name", name.unverified().to_string(), name.relays());
    }
    if let Some(id) = meta.client_id() {
        line["client_id"] = id.unverified().into();
    }
    if let Some(key) = meta.producer() {
        line["producer"] = claim("key", key.unverified().to_string(), key.relays());
    }
    if meta.is_redelivery() {
        line["redelivered"] = true.into();
    }
    if meta.missed() > 0 {
        line["missed"] = meta.missed().into();
    }
}

/// Reports a skipped message and returns `false` ("not printed").
fn report_too_long(topic: &str, max_bytes: usize) -> bool {
    status!(
        "skipped: a message on '{}' is longer than {max_bytes} bytes (--max-bytes)",
        Escaped(topic)
    );
    false
}

fn peer_text(peer: &PeerIdentity) -> String {
    match peer {
        PeerIdentity::Key(fingerprint) => fingerprint.to_string(),
        other => format!("{other:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    let digits = |byte: &u8| [digit(byte >> 4), digit(byte & 15)];
    bytes.iter().flat_map(digits).collect()
}
