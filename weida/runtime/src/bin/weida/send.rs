//! `weida send`: pushes one message and waits for its transport receipt and its report.
//! `docs/internals/wire-protocol.md#dispatch` defines receipts.

use std::time::Duration;

use tokio::time::timeout;
use weida::{CursorLevel, Cursors, REFUSED_LEVEL, TransferMeta};

use crate::args::{AckLevel, DialArgs, MessageArgs, SendArgs};
use crate::body::PayloadSource;
use crate::client;
use crate::exit::CliError;
use crate::text::{print_topic_hint, status};

/// How long to wait for a refusal from a receiver that may never report.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the command.
pub(crate) async fn run(args: &SendArgs) -> Result<(), CliError> {
    let source = PayloadSource::new(args.content.message.as_deref(), args.file.as_deref()).await?;
    let meta = transfer_meta(&args.content, &args.dial, source.len())?;
    let runtime = client::runtime()?;
    let pusher = runtime.pusher(client::tls_config(&args.dial)?);
    client::dial(&args.dial, &args.url, pusher.connect(&args.url)).await?;

    // A short message has its receipt before the peer can stop it, so only a report shows a refusal.
    let level = args.wait.unwrap_or(AckLevel::Accepted);
    let meta = meta.with_report([level.into(), REFUSED_LEVEL]);
    let is_report_required = args.wait.is_some() || pusher.has_gateway_peer();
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
    let limit = if is_report_required {
        Duration::from_secs(args.wait_timeout)
    } else {
        REFUSAL_TIMEOUT
    };
    let unconfirmed = |reason: &str| CliError::unconfirmed(&args.url, level.name(), reason);
    let is_reported = match timeout(limit, read_report(reports, level, bytes)).await {
        Ok(Report::Reached) => true,
        Ok(Report::Refused(code)) => return Err(CliError::refused(&args.url, code)),
        Ok(Report::Ended) | Err(_) if !is_report_required => false,
        Ok(Report::Ended) => {
            return Err(unconfirmed(
                "the receiver did not confirm it, or the connection was lost",
            ));
        }
        Err(_elapsed) => {
            return Err(unconfirmed(&format!(
                "no report within {} s; it may still be delivered",
                args.wait_timeout
            )));
        }
    };
    if args.dial.json {
        let mut line = serde_json::json!({ "schema": 1, "receipt": true, "bytes": bytes });
        if is_reported {
            line["reported"] = level.name().into();
        }
        status!("{line}");
    } else if is_reported {
        status!("{}", level.name());
    }
    drop(pusher);
    client::finish(runtime).await;
    Ok(())
}

/// The receiver's report on a message.
enum Report {
    /// The whole payload has reached the requested level.
    Reached,
    /// The message was refused with this code.
    Refused(u64),
    /// The report or its connection has ended without either.
    Ended,
}

/// Waits until the receiver reports `level` for all `bytes`, or ends its report.
async fn read_report(reports: Option<Cursors>, level: AckLevel, bytes: u64) -> Report {
    let Some(mut reports) = reports else {
        return Report::Ended;
    };
    while let Some(cursors) = reports.changed().await {
        if cursors.offset(CursorLevel::from(level)) >= Some(bytes) {
            return Report::Reached;
        }
        if let Some(code) = cursors.offset(REFUSED_LEVEL) {
            return Report::Refused(code);
        }
    }
    Report::Ended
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
