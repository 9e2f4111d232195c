//! Sends the messages of a forwarding engine to shard 0, and returns the results to the engine.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use weida_bridge::cluster::PRIMARY_SHARD;
use weida_bridge::engine::ForwardHandle;

use super::ForwardContext;
use super::wire::{self, BATCH_FRAMES, Reader, Request, Response, VERSION, Writer};

/// The pause after a channel has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long messages wait for a channel before that is logged.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// How long publishers wait for a channel before they are refused. A takeover of shard 0 after the
/// default lease takes less.
const REFUSE_AFTER: Duration = Duration::from_secs(30);
/// The interval at which new messages are refused from then on.
const REFUSE_INTERVAL: Duration = Duration::from_millis(100);

/// Forwards messages. It connects only when there are any.
pub(super) async fn run(cx: &ForwardContext, handle: &ForwardHandle, service: &str) -> Infallible {
    loop {
        handle.ready().await;
        let channel = (cx.network).connect_from(cx.shard, PRIMARY_SHARD, service, VERSION);
        let (reader, writer) = tokio::select! {
            channel = channel => wire::framed(channel),
            never = report_outage(cx, handle, service) => match never {},
        };
        handle.connected();
        let send = async {
            // After a failed write, the last results can still be read.
            let _: io::Result<Infallible> = send(handle, writer).await;
            pending().await
        };
        let result = tokio::select! {
            result = receive(handle, reader) => result,
            result = send => result,
        };
        if let Err(error) = &result {
            debug!(service, %error, "channel to shard 0 ended");
        }
        handle.disconnected(result.is_err());
        sleep(RECONNECT_DELAY).await;
    }
}

/// Logs that there is no channel, and later answers the publishers.
async fn report_outage(cx: &ForwardContext, handle: &ForwardHandle, service: &str) -> Infallible {
    sleep(WARN_AFTER).await;
    warn!(
        code = "RTE018",
        service,
        shard = cx.shard.index,
        "messages are waiting for a route on shard 0"
    );
    sleep(REFUSE_AFTER - WARN_AFTER).await;
    loop {
        handle.refuse_queued();
        sleep(REFUSE_INTERVAL).await;
    }
}

async fn send(handle: &ForwardHandle, mut writer: Writer) -> io::Result<Infallible> {
    let mut batch = Vec::new();
    loop {
        handle.recv_many(&mut batch, BATCH_FRAMES).await;
        for item in batch.drain(..) {
            let frame = wire::encode(&Request::new(&item, Instant::now()))?;
            writer.feed(frame).await?;
        }
        futures_util::SinkExt::<bytes::Bytes>::flush(&mut writer).await?;
    }
}

/// Returns `Ok` if the receiver has closed the channel in an orderly way.
async fn receive(handle: &ForwardHandle, reader: Reader) -> io::Result<()> {
    let (mut batches, mut results) = (reader.ready_chunks(BATCH_FRAMES), Vec::new());
    while let Some(frames) = batches.next().await {
        let end = frames.into_iter().find_map(|frame| {
            match frame.and_then(|frame| wire::decode(&frame)) {
                Ok(Response::Ack(id, action, outcome)) => results.push((id, action, outcome)),
                Ok(Response::Closing) => return Some(Ok(())),
                Err(error) => return Some(Err(error)),
            }
            None
        });
        handle.complete(results.drain(..));
        if let Some(end) = end {
            return end;
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
