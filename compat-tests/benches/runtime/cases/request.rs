//! The request/reply case of the runtime benchmark.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::pair::RuntimePair;
use super::{MAX_BODY_BYTES, imp};
use crate::baseline::load;
use crate::plan::Transport;

struct RequestTarget(Arc<imp::Requester>);

impl Target for RequestTarget {
    type Error = imp::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), imp::Error> {
        self.0
            .request(payload)
            .await?
            .collect(MAX_BODY_BYTES)
            .await
            .map(drop)
    }
}

/// Measures requests to an echo server, with `in_flight` concurrent requests.
pub(crate) async fn request_reply(
    length: RunLength,
    transport: Transport,
    body_bytes: usize,
    in_flight: usize,
) -> RunResult {
    let pair = RuntimePair::new(transport).await;
    let replier = pair.listener.replier("/bench").unwrap();
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut replying = JoinSet::new();
        while let Ok(mut request) = replier.accept().await {
            while replying.try_join_next().is_some() {}
            replying.spawn(async move {
                let body = request.body().read_capped(MAX_BODY_BYTES).await.unwrap();
                let mut reply = request.reply(imp::TransferMeta::default()).await.unwrap();
                reply.write_all(&body).await.unwrap();
                drop(reply.finish().unwrap());
            });
        }
    });
    let requester = Arc::new(pair.client.requester(imp::Trust::by_address()));
    requester.connect(&pair.url("/bench")).await.unwrap();
    let run = load(length, body_bytes, in_flight)
        .run(|_| RequestTarget(requester.clone()))
        .await;
    drop(requester);
    serving.shutdown().await;
    pair.close().await;
    run
}
