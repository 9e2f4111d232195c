//! A weida puller that is not a gateway, and sends delivery reports.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::task::JoinSet;
use weida::{
    Acknowledgement, Binding, ClientTrust, Identity, IncomingRequest, IncomingTransfer,
    PeerIdentity, REFUSED_LEVEL, Runtime, RuntimeConfig, ServerTls, TransferMeta, codes,
};
use weida_engine::BoxFuture;

use super::{Peer, with_replies};
use crate::common::contract::script::{Answer, Script};

static IDENTITY: LazyLock<Identity> = LazyLock::new(|| Identity::generate().unwrap());

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        Box::pin(async move {
            let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
            let listener = runtime.listener();
            let puller = listener.puller("/in").unwrap();
            let tls = ServerTls::new(IDENTITY.clone()).require_client(ClientTrust::AnyKey);
            let binding = listener.bind_quic(address, tls).await.unwrap();
            let mut task = JoinSet::new();
            let replier = listener.replier("/in/calls").unwrap();
            let worker = script.clone();
            task.spawn(async move {
                let mut calls = JoinSet::new();
                while let Ok(request) = replier.accept().await {
                    calls.spawn(reply(request, worker.clone()));
                }
            });
            task.spawn(async move {
                let _running = (runtime, listener);
                while let Ok(transfer) = puller.recv().await {
                    Box::pin(answer(transfer, &binding, &script)).await;
                }
            });
            task
        })
    }

    fn url(&self, address: &str, _: bool) -> String {
        format!("weida://{}@{address}/in", IDENTITY.fingerprint().unwrap())
    }

    fn broker_keys(&self, _: bool) -> Option<&'static str> {
        None
    }

    fn route_keys(&self, url: &str) -> String {
        // The streams to a peer that is not a gateway can overtake each other.
        format!("to = {{ weida = '{url}', pattern = 'push' }}\nordering = 'per-key'")
    }

    fn call_keys(&self, url: &str, timeout: &str) -> (String, String) {
        let to = format!("to = {{ weida = '{url}/calls', pattern = 'request' }}");
        (with_replies(&to, timeout), String::new())
    }

    fn linger(&self) -> Duration {
        // The pool keeps an unused connection for this long.
        RuntimeConfig::default().limits.idle_timeout
    }
}

async fn reply(mut request: IncomingRequest, script: Script) -> Option<()> {
    let payload = request.body().read_capped(64).await.ok()?;
    script.work().await;
    let mut reply = request.reply(TransferMeta::default()).await.ok()?;
    reply.write_all(&payload).await.ok()?;
    reply.finish().ok().map(drop)
}

async fn answer(transfer: IncomingTransfer, binding: &Binding, script: &Script) -> Option<()> {
    let mut reporter = transfer.reporter()?;
    let gateway = transfer.meta().peer.as_ref().and_then(PeerIdentity::key)?;
    let payload = transfer.collect(64).await.ok()?;
    let closed = script.connection();
    let (level, value) = match script.on_message(&payload) {
        Answer::Accept => (Acknowledgement::Accepted.into(), payload.len() as u64),
        Answer::Throttle => (REFUSED_LEVEL, codes::LIMIT_EXCEEDED),
        Answer::Missing => (REFUSED_LEVEL, codes::UNKNOWN_ENDPOINT),
        Answer::Reject => (REFUSED_LEVEL, codes::REJECTED),
        Answer::Unknown(number) => (REFUSED_LEVEL, number.into()),
        Answer::Ignore => {
            closed.cancelled().await;
            binding.disconnect(gateway);
            return None;
        }
        Answer::HangUp => {
            binding.disconnect(gateway);
            return None;
        }
    };
    reporter.report(level, value).await.ok()?;
    reporter.finish().await.ok()
}
