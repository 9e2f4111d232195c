//! `weida send`: pushes one message and waits for its transport receipt.
//! `docs/internals/wire-protocol.md#dispatch` defines receipts.

use std::time::Duration;

use weida::{CursorLevel, Cursors, REFUSED_LEVEL, TransferMeta};

use crate::args::{AckLevel, DialArgs, MessageArgs, SendArgs};
use crate::body::PayloadSource;
use crate::client;
use crate::exit::CliError;
use crate::text::{print_topic_hint, status};

/// Runs the command.
pub(crate) async fn run(args: &SendArgs) -> Result<(), CliError> {
    let source = PayloadSource::new(args.content.message.as_deref(), args.file.as_deref()).await?;
    let meta = transfer_meta(&args.content, &args.dial, source.len())?;
    let runtime = client::runtime()?;
    let pusher = runtime.pusher(client::tls_config(&args.dial)?);
    client::dial(&args.dial, &args.url, pusher.connect(&args.url)).await?;

    // A short message has its receipt before the peer can stop it, so only a report shows a refusal.
    let levels = args.wait.map(|level| [level.into(), REFUSED_LEVEL]);
    let meta = meta.with_report(levels.into_iter().flatten());
    let mut transfer = pusher
        .open(meta)
        .await
        .map_err(|error| CliError::weida(&args.url, &error))?;
    let bytes = source
        .copy_into(&mut transfer)
        .await?
        .map_err(|error| CliError::weida(&args.url, &error))?;
    let reports = transfer.cursors();
    let delivery = transfer
        .finish()
        .map_err(|error| CliError::weida(&args.url, &error))?;
    delivery
        .delivered()
        .await
        .map_err(|error| CliError::weida(&args.url, &error))?;
    if !args.dial.json {
        status!("receipt: the peer's transport holds {bytes} bytes");
    }
    if let (Some(level), Some(reports)) = (args.wait, reports) {
        wait_for_level(args, level, reports, bytes).await?;
    }
    if args.dial.json {
        let mut line = serde_json::json!({ "schema": 1, "receipt": true, "bytes": bytes });
        if let Some(level) = args.wait {
            line["reported"] = level.name().into();
        }
        status!("{line}");
    } else if let Some(level) = args.wait {
        status!("{}", level.name());
    }
    drop(pusher);
    client::finish(runtime).await;
    Ok(())
}

/// Waits until the receiver reports `level` for all `bytes`.
async fn wait_for_level(
    args: &SendArgs,
    level: AckLevel,
    mut reports: Cursors,
    bytes: u64,
) -> Result<(), CliError> {
    let cursor_level = CursorLevel::from(level);
    let unconfirmed = |reason: &str| Err(CliError::unconfirmed(&args.url, level.name(), reason));
    let reported = async {
        while let Some(cursors) = reports.changed().await {
            if cursors.offset(cursor_level) >= Some(bytes) {
                return Ok(());
            }
            if let Some(code) = cursors.offset(REFUSED_LEVEL) {
                return Err(CliError::refused(&args.url, code));
            }
        }
        unconfirmed("the receiver did not confirm it, or the connection was lost")
    };
    let limit = Duration::from_secs(args.wait_timeout);
    let result = tokio::time::timeout(limit, reported).await;
    result.unwrap_or_else(|_| unconfirmed(&format!("no report within {} s", args.wait_timeout)))
}

/// Builds the transfer metadata from the options.
pub(crate) fn transfer_meta(
    args: &MessageArgs,
    dial: &DialArgs,
    len: Option<u64>,
) -> Result<TransferMeta, CliError> {
    if let Some(topic) = &args.topic {
        print_topic_hint("--topic", topic, dial);
    }
    let meta = TransferMeta {
        topic: args.topic.clone(),
        content_type: args.content_type.clone(),
        content_len: len,
        ..TransferMeta::default()
    };
    if args.headers.is_empty() {
        return Ok(meta);
    }
    let headers = args.headers.iter().map(|(name, value)| (&**name, &**value));
    meta.with_headers(headers)
        .map_err(|_| CliError::usage("--header: a message has at most 32 headers"))
}
