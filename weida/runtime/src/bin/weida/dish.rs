//! `weida dish`: prints the newest of each topic until the count is reached or the process is stopped.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use weida::{DEFAULT_DATAGRAM_RECEIVE_BYTES, JoinTerms, Received, Runtime, RuntimeConfig};

use crate::args::DishArgs;
use crate::client;
use crate::exit::Failure;
use crate::framing::{self, Printed};
use crate::sub::{stopped, watch};
use crate::text::{Escaped, hint, tell};

/// Runs the command.
pub(crate) async fn run(args: &DishArgs) -> Result<(), Failure> {
    let mut config = RuntimeConfig::default();
    // A radio may send packets as well as streams.
    config.limits.datagram_receive_bytes = DEFAULT_DATAGRAM_RECEIVE_BYTES;
    let runtime =
        Runtime::new(config).map_err(|error| Failure::usage(format!("cannot start: {error}")))?;
    let dish = runtime.dish(client::terms(&args.dial)?);
    let failed = |error| Failure::weida(&args.url, &error);
    let mut events = dish.events();
    let terms = JoinTerms {
        max_age: args.max_age.map(Duration::from_millis),
        max_layer: args.max_layer,
    };
    // Before the dial: the join then rides the first connection.
    hint("--filter", &args.filter, &args.dial);
    let joined = dish.join(&args.filter, terms).await;
    joined.map_err(|error| Failure::usage(format!("--filter: {error}")))?;
    client::dial(&args.dial, &args.url, dish.connect(&args.url)).await?;
    let mut out = tokio::io::stdout();
    let mut printed = 0u64;
    let stop = stopped();
    tokio::pin!(stop);
    while args.print.count.is_none_or(|count| printed < count) {
        let received = tokio::select! {
            biased;
            () = &mut stop => break,
            ended = watch(&mut events, &args.url, "reconnecting; messages sent in the meantime will be missed") => return Err(ended),
            received = dish.recv() => received.map_err(failed)?,
        };
        tokio::select! {
            biased;
            () = &mut stop => break,
            done = print(args, received, &mut out) => if done? { printed += 1 },
        }
    }
    let (stale, overflow) = (dish.stale(), dish.overflow());
    if stale + overflow > 0 {
        tell!("missed: {stale} stale, {overflow} dropped on buffer overflow");
    }
    drop(dish);
    client::finish(runtime).await;
    Ok(())
}

/// Prints one segment; false when it was not whole, which is reported and not counted. It is held until it is: a part of what
/// was superseded is of no use.
async fn print(
    args: &DishArgs,
    received: Received,
    out: &mut tokio::io::Stdout,
) -> Result<bool, Failure> {
    let max_bytes = args.print.max_bytes;
    let (name, held) = match received {
        Received::Datagram {
            topic,
            segment,
            payload,
            ..
        } => (format!("{} {segment}", Escaped(&topic)), payload.to_vec()),
        Received::Segment(mut transfer) => {
            let meta = transfer.meta();
            let topic = meta.topic.as_deref().unwrap_or_default();
            let number = meta.segment.unwrap_or_default();
            let name = match meta.layer {
                Some(layer) if layer > 0 => format!("{} {number}.{layer}", Escaped(topic)),
                _ => format!("{} {number}", Escaped(topic)),
            };
            match framing::hold(&mut transfer, max_bytes).await {
                Ok(Some(held)) => (name, held),
                Ok(None) => {
                    tell!("skipped: {name} is longer than {max_bytes} bytes (--max-bytes)");
                    return Ok(false);
                }
                Err(error) => {
                    tell!("lost: {name} is incomplete: {error}");
                    return Ok(false);
                }
            }
        }
        _ => return Ok(false),
    };
    tell!("{name}");
    let framed = framing::write(args.print.framing, &mut &held[..], out, max_bytes).await;
    let framed = framed.map_err(|error| Failure::io("write to stdout", error))?;
    out.flush()
        .await
        .map_err(|error| Failure::io("write to stdout", error))?;
    Ok(matches!(framed, Printed::Whole(_)))
}
