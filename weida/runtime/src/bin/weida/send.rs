//! `weida send`: one payload, one way, and the transport's receipt.

use std::time::Duration;

use weida::{CursorLevel, Cursors, TransferMeta};

use crate::args::{Level, SendArgs};
use crate::body::Source;
use crate::client;
use crate::exit::Failure;
use crate::text::{hint, tell};

/// Runs the command.
pub(crate) async fn run(args: &SendArgs) -> Result<(), Failure> {
    if let Some(topic) = &args.topic {
        hint("--topic", topic, &args.dial);
    }
    let source = Source::open(args.file.as_deref()).await?;
    let runtime = client::runtime()?;
    let pusher = runtime.pusher(client::terms(&args.dial)?);
    client::dial(&args.dial, &args.url, pusher.connect(&args.url)).await?;

    let meta = meta(
        args.topic.as_deref(),
        args.content_type.as_deref(),
        source.len(),
    )
    .with_report(args.wait.map(CursorLevel::from));
    let mut transfer = pusher
        .open(meta)
        .await
        .map_err(|error| Failure::weida(&args.url, &error))?;
    let bytes = source
        .copy_into(&mut transfer)
        .await?
        .map_err(|error| Failure::weida(&args.url, &error))?;
    let reports = transfer.cursors();
    let delivery = transfer
        .finish()
        .map_err(|error| Failure::weida(&args.url, &error))?;
    delivery
        .delivered()
        .await
        .map_err(|error| Failure::weida(&args.url, &error))?;
    if !args.dial.json {
        tell!("receipt: the peer's transport holds {bytes} bytes");
    }
    if let (Some(level), Some(reports)) = (args.wait, reports) {
        reported(args, level, reports, bytes).await?;
    }
    if args.dial.json {
        let mut line = serde_json::json!({ "schema": 1, "receipt": true, "bytes": bytes });
        if let Some(level) = args.wait {
            line["reported"] = level.name().into();
        }
        tell!("{line}");
    } else if let Some(level) = args.wait {
        tell!("{}", level.name());
    }
    drop(pusher);
    client::finish(runtime).await;
    Ok(())
}

/// Waits until `level` is reported of all `bytes`.
async fn reported(
    args: &SendArgs,
    level: Level,
    mut reports: Cursors,
    bytes: u64,
) -> Result<(), Failure> {
    let wanted = CursorLevel::from(level);
    let coming = async {
        while let Some(said) = reports.changed().await {
            if said.offset(wanted).is_some_and(|offset| offset >= bytes) {
                return true;
            }
        }
        false
    };
    let unknown = |why: &str| Err(Failure::unreported(&args.url, level.name(), why));
    match tokio::time::timeout(Duration::from_secs(args.wait_timeout), coming).await {
        Ok(true) => Ok(()),
        Ok(false) => unknown("the receiver did not confirm it, or the connection was lost"),
        Err(_) => unknown(&format!("no report within {} s", args.wait_timeout)),
    }
}

/// Metadata that the options name.
pub(crate) fn meta(
    topic: Option<&str>,
    content_type: Option<&str>,
    len: Option<u64>,
) -> TransferMeta {
    let mut meta = TransferMeta::default();
    if let Some(topic) = topic {
        meta = meta.with_topic(topic);
    }
    if let Some(content_type) = content_type {
        meta = meta.with_content_type(content_type);
    }
    if let Some(len) = len {
        meta = meta.with_content_len(len);
    }
    meta
}
