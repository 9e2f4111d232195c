//! The weida peers that act as source or destination in benchmarks, and helpers that send and count
//! messages.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weida_testkit::eventually;
use weida_testkit::load::{Load, RunLength, Target};

use super::client::ArrivalCounter;
use super::harness;
use crate::harness::{BenchResult, BoxError};

/// The topic that benchmark clients publish on.
pub(crate) const SUBJECT: &str = "bench.topic";
/// Maximum number of undelivered messages. It is below every drop threshold.
const MAX_IN_FLIGHT: u64 = 256;
/// Timeout for the first message.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn runtime() -> weida::Runtime {
    weida::Runtime::new(weida::RuntimeConfig::default()).unwrap()
}

/// Binds a weida listener. The returned URL has the path `/bench`.
pub(crate) async fn bind(runtime: &weida::Runtime) -> (weida::Listener, weida::Binding, String) {
    let listener = runtime.listener();
    let identity = weida::Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let any_port = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(any_port, identity).await.unwrap();
    let url = format!("weida://{fingerprint}@{}/bench", binding.local_addr());
    (listener, binding, url)
}

/// A task that counts arriving messages until it is dropped.
pub(crate) struct Receiver {
    pub(crate) arrived: Arc<ArrivalCounter>,
    _counting: JoinSet<()>,
}

impl Receiver {
    pub(crate) fn new<C: Future<Output = ()> + Send + 'static>(
        count: impl FnOnce(Arc<ArrivalCounter>) -> C,
    ) -> Self {
        let arrived = Arc::new(ArrivalCounter::default());
        let mut counting = JoinSet::new();
        counting.spawn(count(arrived.clone()));
        Self {
            arrived,
            _counting: counting,
        }
    }

    /// Subscribes to a weida publisher and counts its messages.
    pub(crate) async fn weida(runtime: &weida::Runtime, url: &str) -> Self {
        let subscriber = runtime.subscriber(weida::Trust::by_address());
        subscriber.subscribe("").await.unwrap();
        subscriber.connect(url).await.unwrap();
        Self::new(async move |arrived| {
            while let Ok(transfer) = subscriber.recv().await {
                transfer.collect(1 << 20).await.unwrap();
                arrived.add(1);
            }
        })
    }

    /// Counts the messages of a puller.
    pub(crate) fn from_puller(puller: weida::Puller) -> Self {
        Self::new(async move |arrived| {
            while let Ok(transfer) = puller.recv().await {
                transfer.collect(1 << 20).await.unwrap();
                arrived.add(1);
            }
        })
    }
}

/// A client that publishes to [`SUBJECT`].
pub(crate) trait Sender: Send + Sync + 'static {
    fn send(&self, payload: &Bytes) -> impl Future<Output = BenchResult> + Send;
}

impl Sender for weida::Publisher {
    async fn send(&self, payload: &Bytes) -> BenchResult {
        let published = self.publish(SUBJECT, payload.clone());
        published.map(drop).map_err(Into::into)
    }
}

struct PacedTarget<S> {
    sender: S,
    sent: u64,
    arrived: Arc<ArrivalCounter>,
}

impl<S: Sender> Target for PacedTarget<S> {
    type Error = BoxError;

    async fn op(&mut self, payload: &Bytes, _: u64) -> BenchResult {
        self.sender.send(payload).await?;
        self.sent += 1;
        let min_arrived = self.sent.saturating_sub(MAX_IN_FLIGHT);
        self.arrived.wait_for(min_arrived).await;
        Ok(())
    }
}

/// Returns the rate at which messages of `payload_bytes` arrive at `receiver`.
pub(crate) async fn measure_publish_rate(
    sender: impl Sender,
    receiver: &Receiver,
    payload_bytes: usize,
    length: RunLength,
) -> BenchResult<f64> {
    let probe = Bytes::from_static(b"probe");
    wait_until_flowing(&receiver.arrived, async || {
        sender.send(&probe).await.unwrap();
    })
    .await?;
    let mut paced = Some(PacedTarget {
        sender,
        sent: 0,
        arrived: receiver.arrived.clone(),
    });
    let load = Load {
        warm_up: 2000,
        ..harness::load(length, payload_bytes, 1)
    };
    harness::rate(&load.run(|_| paced.take().unwrap()).await)
}

/// Sends probes until one arrives, because messages are lost until the path is connected. Then
/// waits for the remaining probes and resets the counter.
pub(crate) async fn wait_until_flowing(
    arrived: &ArrivalCounter,
    mut probe: impl AsyncFnMut(),
) -> BenchResult {
    let arrives = async {
        while arrived.get() == 0 {
            probe().await;
            sleep(Duration::from_millis(20)).await;
        }
    };
    let result = timeout(TIMEOUT, arrives).await;
    result.map_err(|_| "no message arrived")?;
    let quiet = AtomicU64::new(u64::MAX);
    let is_quiet = || quiet.swap(arrived.get(), Ordering::Relaxed) == arrived.get();
    eventually(is_quiet, TIMEOUT).await;
    arrived.reset();
    Ok(())
}

/// Measures two weida peers without a gateway.
pub(crate) async fn weida_direct(payload_bytes: usize, length: RunLength) -> BenchResult<f64> {
    let one = runtime();
    let other = runtime();
    let (listener, _binding, url) = bind(&one).await;
    let publisher = listener.publisher("/bench").unwrap();
    let receiver = Receiver::weida(&other, &url).await;
    let rate = measure_publish_rate(publisher, &receiver, payload_bytes, length).await;
    drop(receiver);
    other.shutdown().await;
    one.shutdown().await;
    rate
}
