//! `weida dish`: prints the latest messages ("segments") of each topic from a radio, until
//! `--count` is reached or a signal arrives. See `docs/internals/wire-protocol.md#segments`.

use std::time::Duration;

use weida::{DEFAULT_DATAGRAM_RECEIVE_BYTES, JoinTerms, Received, RuntimeConfig};

use crate::args::DishArgs;
use crate::body::read_bounded;
use crate::client;
use crate::exit::CliError;
use crate::framing::{self, PrintOutcome};
use crate::signal::shutdown_signal;
use crate::text::{Escaped, status};

/// Message printed when the connection is lost.
const ON_LOSS: &str = "reconnecting; messages sent in the meantime will be missed";

/// Runs the command.
pub(crate) async fn run(args: &DishArgs) -> Result<(), CliError> {
    let mut config = RuntimeConfig::default();
    // A radio may send datagrams as well as streams.
    config.limits.datagram_receive_bytes = DEFAULT_DATAGRAM_RECEIVE_BYTES;
    let runtime = client::runtime_with(config)?;
    let dish = runtime.dish(client::tls_config(&args.dial)?);
    let failed = |error| CliError::weida(&args.url, &error);
    let mut events = dish.events();
    let options = JoinTerms {
        max_age: args.max_age.map(Duration::from_millis),
        max_layer: args.max_layer,
    };
    // Join before connecting, so that the subscription is sent on the first connection.
    client::check_filters(&args.filters, &args.dial)?;
    for filter in &args.filters {
        dish.join(filter, options).await.map_err(failed)?;
    }
    client::dial(&args.dial, &args.url, dish.connect(&args.url)).await?;
    let mut out = tokio::io::stdout();
    let mut printed = 0u64;
    let stop = shutdown_signal();
    tokio::pin!(stop);
    while args.print.count.is_none_or(|count| printed < count) {
        let received = tokio::select! {
            biased;
            () = &mut stop => break,
            failure = client::watch_connection(&mut events, &args.url, ON_LOSS) => {
                return Err(failure);
            }
            received = dish.recv() => received.map_err(failed)?,
        };
        tokio::select! {
            biased;
            () = &mut stop => break,
            done = print(args, received, &mut out) => if done? { printed += 1 },
        }
    }
    let stale = dish.stale();
    let overflow = dish.overflow();
    if stale + overflow > 0 {
        status!("missed: {stale} stale, {overflow} dropped on buffer overflow");
    }
    drop(dish);
    client::finish(runtime).await;
    Ok(())
}

/// Prints one segment. Returns `false`, after reporting it, if the segment is incomplete or too
/// long.
///
/// The segment is buffered first, so that a superseded one is not printed in part.
async fn print(
    args: &DishArgs,
    received: Received,
    out: &mut tokio::io::Stdout,
) -> Result<bool, CliError> {
    let max_bytes = args.print.max_bytes;
    let (name, payload) = match received {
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
            match read_bounded(&mut transfer, max_bytes).await {
                Ok(Some(payload)) => (name, payload),
                Ok(None) => {
                    status!("skipped: {name} is longer than {max_bytes} bytes (--max-bytes)");
                    return Ok(false);
                }
                Err(error) => {
                    status!("lost: {name} is incomplete: {error}");
                    return Ok(false);
                }
            }
        }
        _ => return Ok(false),
    };
    status!("{name}");
    let framed = framing::write(args.print.framing, &mut &payload[..], out, max_bytes).await;
    let framed = framed.map_err(CliError::stdout)?;

    Ok(matches!(framed, PrintOutcome::Complete(_)))
}
