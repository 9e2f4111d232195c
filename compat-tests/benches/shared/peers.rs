//! Weida peers at the ends of a case, and how copies are sent and counted.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weida_testkit::eventually;
use weida_testkit::load::{Length, Load, Target};

use super::client::Arrived;
use super::harness;

/// What weida publishers and clients of servers send to.
pub(crate) const SUBJECT: &str = "bench.topic";
/// Messages on their way at most, below every drop bound.
const ON_THE_WAY: u64 = 256;
/// How long the first message may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) fn runtime() -> weida::Runtime {
    weida::Runtime::new(weida::RuntimeConfig::default()).unwrap()
}

/// Listens for weida peers; the address names the path of the case.
pub(crate) async fn bind(runtime: &weida::Runtime) -> (weida::Listener, weida::Binding, String) {
    let listener = runtime.listener();
    let identity = weida::Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(anywhere, identity).await.unwrap();
    let url = format!("weida://{fingerprint}@{}/bench", binding.local_addr());
    (listener, binding, url)
}

/// Whoever counts what arrives, until it is dropped.
pub(crate) struct Receiver {
    pub(crate) arrived: Arc<Arrived>,
    _counting: JoinSet<()>,
}

impl Receiver {
    pub(crate) fn new<C: Future<Output = ()> + Send + 'static>(
        count: impl FnOnce(Arc<Arrived>) -> C,
    ) -> Self {
        let arrived = Arc::new(Arrived::default());
        let mut counting = JoinSet::new();
        counting.spawn(count(arrived.clone()));
        Self {
            arrived,
            _counting: counting,
        }
    }

    /// At a weida publisher.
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

    /// Where others push to.
    pub(crate) fn pulls(puller: weida::Puller) -> Self {
        Self::new(async move |arrived| {
            while let Ok(transfer) = puller.recv().await {
                transfer.collect(1 << 20).await.unwrap();
                arrived.add(1);
            }
        })
    }
}

/// Whoever sends copies to [`SUBJECT`].
pub(crate) trait Sender: Send + Sync + 'static {
    fn send(&self, payload: &Bytes) -> impl Future<Output = Result<(), String>> + Send;
}

impl Sender for weida::Publisher {
    async fn send(&self, payload: &Bytes) -> Result<(), String> {
        let published = self.publish(SUBJECT, payload.clone());
        published.map(drop).map_err(|error| error.to_string())
    }
}

struct Paced<S> {
    sender: S,
    sent: u64,
    arrived: Arc<Arrived>,
}

impl<S: Sender> Target for Paced<S> {
    type Error = String;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), String> {
        self.sender.send(payload).await?;
        self.sent += 1;
        let least = self.sent.saturating_sub(ON_THE_WAY);
        self.arrived.reach(least).await;
        Ok(())
    }
}

/// Copies of so many bytes that arrive in a second.
pub(crate) async fn copies(
    sender: impl Sender,
    receiver: &Receiver,
    payload_bytes: usize,
    length: Length,
) -> Result<f64, String> {
    let probe = Bytes::from_static(b"probe");
    stands(&receiver.arrived, async || {
        sender.send(&probe).await.unwrap();
    })
    .await?;
    let mut paced = Some(Paced {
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

/// Copies are lost until everybody has subscribed: sends until one arrives, and begins to count when none is on its way.
pub(crate) async fn stands(arrived: &Arrived, mut probe: impl AsyncFnMut()) -> Result<(), String> {
    let arrives = async {
        while arrived.get() == 0 {
            probe().await;
            sleep(Duration::from_millis(20)).await;
        }
    };
    let stands = timeout(PATIENCE, arrives).await;
    stands.map_err(|_| "no message arrived".to_owned())?;
    let quiet = AtomicU64::new(u64::MAX);
    let is_quiet = || quiet.swap(arrived.get(), Ordering::Relaxed) == arrived.get();
    eventually(is_quiet, PATIENCE).await;
    arrived.reset();
    Ok(())
}

/// Between two weida peers.
pub(crate) async fn weida_alone(payload_bytes: usize, length: Length) -> Result<f64, String> {
    let (one, other) = (runtime(), runtime());
    let (listener, _binding, url) = bind(&one).await;
    let publisher = listener.publisher("/bench").unwrap();
    let receiver = Receiver::weida(&other, &url).await;
    let rate = copies(publisher, &receiver, payload_bytes, length).await;
    drop(receiver);
    other.shutdown().await;
    one.shutdown().await;
    rate
}
