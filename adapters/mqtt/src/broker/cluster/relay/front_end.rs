//! The state of a listener at a front end, and its requests to the shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::access::auth::Admission;
use weida_bridge::cluster::{Channel, ShardNetwork, shard_of};

use super::protocol::{ACCEPTED, Action, Request};
use super::{with_more_handshakes, without_rates};
use crate::config::Limits;

/// The limit on connections that have not logged in, as a multiple of `limits.max_handshakes`. A
/// client that has sent CONNECT waits for a round trip to its shard, and a burst of such clients
/// must not evict each other.
const PENDING_FACTOR: usize = 4;
/// The pause before a request is repeated that a shard has not accepted.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a client without an ID waits for one shard before it tries the next.
const ANY_SHARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a listener at a front end.
#[derive(Debug)]
pub(crate) struct FrontEnd {
    id: u64,
    network: Arc<ShardNetwork>,
    service: String,
    next_number: AtomicU64,
    /// Applies `limits.max_handshakes` to the connections that have not sent CONNECT.
    pub(crate) silent: Arc<Admission>,
    /// Each client that has logged in holds a clone.
    pub(crate) clients: Arc<()>,
    /// Cancelled when a reload removes the listener.
    pub(crate) removed: CancellationToken,
    /// The channel that has announced the shutdown, for each shard.
    shutdowns: Box<[OnceCell<Channel>]>,
}

impl FrontEnd {
    pub(super) fn new(network: Arc<ShardNetwork>, service: String) -> Self {
        Self {
            id: rand::random(),
            shutdowns: (0..network.shards()).map(|_| OnceCell::new()).collect(),
            network,
            service,
            next_number: AtomicU64::new(0),
            silent: Admission::new(&Limits::default()),
            clients: Arc::default(),
            removed: CancellationToken::new(),
        }
    }

    pub(super) fn set_limits(&self, admission: &Admission, limits: &Limits) {
        admission.set_limits(&with_more_handshakes(limits, PENDING_FACTOR));
        self.silent.set_limits(&without_rates(limits.clone()));
    }

    /// Returns the number for a new connection.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of clients that have logged in.
    pub(crate) fn client_count(&self) -> usize {
        Arc::strong_count(&self.clients) - 1
    }

    /// Opens a channel to the shard of `client_id`, and waits for as long as that has no owner. A
    /// client without an ID can use any shard, and prefers those of this process.
    pub(crate) async fn connect(&self, client_id: &str) -> (usize, Channel) {
        let (network, service, count) = (&self.network, &self.service, self.network.shards());
        if !client_id.is_empty() {
            let shard = shard_of(client_id.as_bytes(), count);
            return (shard, network.connect(shard, service).await);
        }
        let mut next = rand::random_range(0..count);
        loop {
            let mut shards = (next..count).chain(0..next);
            let local = shards.find(|shard| network.service(*shard, service).is_some());
            let shard = local.unwrap_or(next);
            if let Ok(channel) = timeout(ANY_SHARD_TIMEOUT, network.connect(shard, service)).await {
                return (shard, channel);
            }
            next = (shard + 1) % count;
        }
    }

    /// Sends `action` and `rest` on a new channel, and returns whether the shard has accepted them.
    /// A failure is reported after a pause, so that the caller can try again at once.
    pub(crate) async fn request(&self, channel: &mut Channel, action: Action, rest: &[u8]) -> bool {
        let request = Request {
            front_end: self.id,
            action,
        };
        let is_accepted = request.write(channel, rest).await.is_ok()
            && matches!(channel.read_u8().await, Ok(ACCEPTED));
        if !is_accepted {
            sleep(RETRY_DELAY).await;
        }
        is_accepted
    }

    /// Repeats an action until `shard` accepts it.
    pub(crate) async fn notify(&self, shard: usize, action: impl Fn() -> Action) -> Channel {
        loop {
            let mut channel = self.network.connect(shard, &self.service).await;
            if self.request(&mut channel, action(), &[]).await {
                return channel;
            }
        }
    }

    /// Waits until `shard` knows that the front end is shutting down. All connections to that shard
    /// share one request.
    pub(crate) async fn announce_shutdown(&self, shard: usize, ack_timeout: Duration) {
        let notify = || self.notify(shard, || Action::Shutdown { ack_timeout });
        self.shutdowns[shard].get_or_init(notify).await;
    }
}
