//! `weida request`: sends a request and reads the reply concurrently, so that large payloads cannot
//! deadlock on flow control.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use weida::{Error, Requester, TransferMeta};

use crate::args::RequestArgs;
use crate::body::{PayloadSource, copy};
use crate::client;
use crate::exit::{CliError, transfer_error};
use crate::send::transfer_meta;
use crate::text::status;

/// Size of the copy buffer for the reply.
const CHUNK_BYTES: usize = 256 * 1024;

/// How long to wait, after sending has failed, for a more specific error on the reply stream.
const ERROR_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command.
pub(crate) async fn run(args: &RequestArgs) -> Result<(), CliError> {
    let source = PayloadSource::new(args.content.message.as_deref(), args.file.as_deref()).await?;
    let mut meta = transfer_meta(&args.content, &args.dial, source.len())?;
    let runtime = client::runtime()?;
    let requester = runtime.requester(client::tls_config(&args.dial)?);
    client::dial(&args.dial, &args.url, requester.connect(&args.url)).await?;

    let failed = |error: Error| CliError::weida(&args.url, &error);
    if let Some((name, number)) = args.producer.as_ref().zip(args.sequence) {
        meta = meta.with_producer_sequence(name, number).map_err(failed)?;
    }
    let exchange = exchange(&requester, &args.url, meta, source);
    let limit = args.timeout.map_or(Duration::MAX, Duration::from_secs_f64);
    let Ok(replied) = tokio::time::timeout(limit, exchange).await else {
        // This tells the replier that nothing waits for the reply any more.
        runtime.close_now().await;
        return Err(CliError::no_reply(&args.url, limit));
    };
    let bytes = replied?;
    if args.dial.json {
        status!(
            "{}",
            serde_json::json!({ "schema": 1, "reply": true, "bytes": bytes })
        );
    }
    drop(requester);
    client::finish(runtime).await;
    Ok(())
}

/// Sends the request, writes the reply to stdout, and returns its size.
async fn exchange(
    requester: &Requester,
    url: &str,
    meta: TransferMeta,
    source: PayloadSource,
) -> Result<u64, CliError> {
    let failed = |error: Error| CliError::weida(url, &error);
    let (mut transfer, reply) = requester.open(meta).await.map_err(failed)?;

    let sending = async {
        match source.copy_into(&mut transfer).await? {
            Ok(_) => Ok(transfer.finish().map(drop)),
            Err(error) => Ok(Err(error)),
        }
    };
    let receiving = async {
        let mut incoming = reply.recv().await.map_err(failed)?;
        let mut stdout = tokio::io::stdout();
        let bytes = copy(&mut incoming, &mut stdout, CHUNK_BYTES)
            .await
            .map_err(|error| copy_error(url, error))?;
        stdout
            .flush()
            .await
            .map_err(|error| CliError::io("write the reply", error))?;
        Ok::<u64, CliError>(bytes)
    };
    tokio::pin!(sending, receiving);

    let bytes = tokio::select! {
        // The reply decides the result, even if the request was not sent completely.
        received = &mut receiving => received?,
        sent = &mut sending => match sent? {
            Ok(()) => receiving.await?,
            Err(error) => match tokio::time::timeout(ERROR_REPLY_TIMEOUT, receiving).await {
                Ok(received) => received?,
                Err(_) => return Err(failed(error)),
            },
        },
    };
    Ok(bytes)
}

/// Converts a copy error, unwrapping the weida error if there is one.
fn copy_error(url: &str, error: std::io::Error) -> CliError {
    match transfer_error(&error) {
        Some(outcome) => CliError::weida(url, outcome),
        None => CliError::io("copy the reply", error),
    }
}
