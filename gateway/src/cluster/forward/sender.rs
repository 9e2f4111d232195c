//! Sends the messages of a forwarding engine to shard 0, and returns the results to the engine.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use weida_bridge::RouteId;
use weida_bridge::cluster::{Channel, PRIMARY_SHARD};
use weida_bridge::engine::ForwardHandle;

use super::directory::service_name;
use super::wire::{self, BATCH_FRAMES, Reader, Request, Response, VERSION, Writer};
use super::{RouteShared, ShardForwarder};

/// The pause after a channel has ended.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long messages wait for a channel before that is logged.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// How long publishers wait for a channel before they are refused. A takeover of shard 0 after the
/// default lease takes less.
const REFUSE_AFTER: Duration = Duration::from_secs(30);
/// The interval at which new messages are refused from then on.
const REFUSE_INTERVAL: Duration = Duration::from_millis(100);

/// Forwards messages. It connects only when there are any.
pub(super) async fn run(
    cx: &ShardForwarder,
    route: &RouteShared,
    name: &RouteId,
    handle: &ForwardHandle,
) -> Infallible {
    loop {
        handle.ready().await;
        let (offer, (reader, writer)) = tokio::select! {
            (offer, channel) = connect(cx, name) => (offer, wire::framed(channel)),
            never = report_outage(cx, route, handle) => match never {},
        };
        handle.connected();
        let send = async {
            // After a failed write, the last results can still be read.
            let _: io::Result<()> = send(handle, writer, cx.next_target(name, Some(offer))).await;
            pending().await
        };
        let result = tokio::select! {
            result = receive(handle, reader) => result,
            result = send => result,
        };
        if let Err(error) = &result {
            debug!(route = %route.name(), %error, "channel to shard 0 ended");
        }
        handle.disconnected(result.is_err());
        sleep(RECONNECT_DELAY).await;
    }
}

/// Opens a channel to the offer that the engine `name` is paired with.
async fn connect(cx: &ShardForwarder, name: &RouteId) -> (u64, Channel) {
    loop {
        let Some(offer) = cx.next_target(name, None).await else {
            continue;
        };
        let service = service_name(offer);
        tokio::select! {
            channel = cx.network.connect_from(cx.shard, PRIMARY_SHARD, &service, VERSION) => {
                return (offer, channel);
            }
            _ = cx.next_target(name, Some(offer)) => {}
        }
    }
}

/// Logs that there is no channel, and later answers the publishers.
async fn report_outage(
    cx: &ShardForwarder,
    route: &RouteShared,
    handle: &ForwardHandle,
) -> Infallible {
    sleep(WARN_AFTER).await;
    warn!(
        code = "RTE018",
        route = %route.name(),
        shard = cx.shard.index,
        "messages are waiting for a route on shard 0"
    );
    sleep(REFUSE_AFTER - WARN_AFTER).await;
    loop {
        handle.refuse_queued();
        sleep(REFUSE_INTERVAL).await;
    }
}

/// Sends messages until the engine is `unpaired` from the channel's offer.
async fn send(handle: &ForwardHandle, mut writer: Writer, unpaired: impl Future) -> io::Result<()> {
    let (mut batch, mut unpaired) = (Vec::new(), pin!(unpaired));
    loop {
        tokio::select! {
            biased;
            _ = &mut unpaired => break,
            () = handle.recv_many(&mut batch, BATCH_FRAMES) => {}
        }
        for item in batch.drain(..) {
            let frame = wire::encode(&Request::new(&item, Instant::now()))?;
            writer.feed(frame).await?;
        }
        futures_util::SinkExt::<bytes::Bytes>::flush(&mut writer).await?;
    }
    writer.send(wire::encode(&Request::Close)?).await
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
