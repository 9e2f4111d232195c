//! The gateways that connect to this one: their names, and whether they are online.
//!
//! A key is a *site* if it has a `[[peer]]` entry, or if an ACL rule names it and it has once
//! connected as a gateway. The store keeps when each was last seen.

mod metrics;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;
use weida::{ConnectionId, Fingerprint, RawConnection, codes};
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{DeniedPeer, SiteInfo};
use weida_engine::config::NamedPeer;
use weida_engine::message::reserved::PEER_NAME_HEADER;
use weida_engine::metrics::{MetricsScope, RefusedOp};
use weida_engine::store::{Batch, record};
use weida_engine::{Envelope, Store};

use self::metrics::SiteMetrics;
use crate::link::dialer::transport;

/// An offline site is *gone* this long after its last packet, or after the gateway's start.
const GONE_AFTER: Duration = Duration::from_mins(1);

/// The number of denials that are shown, and for how long.
const MAX_DENIALS: usize = 16;
const DENIAL_LIFETIME: Duration = Duration::from_mins(2);

const KEY: Bytes = Bytes::from_static(b"!sites");
const VERSION: u8 = 1;

/// The least time between two writes to the store, and the most while a site is online.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SAVE_INTERVAL: Duration = Duration::from_hours(1);

/// The sites of a gateway. It is a [shared value](weida_engine::ComponentContext::shared).
#[derive(Default)]
pub(crate) struct Sites {
    peers: ArcSwap<HashMap<Fingerprint, NamedPeer>>,
    state: Mutex<State>,
    /// Signals that a site has come online or is gone.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The keys that the configuration names.
    sites: HashMap<Fingerprint, Site>,
    /// The connections of all gateways, whether they are sites or not.
    links: HashMap<ConnectionId, Link>,
    denials: VecDeque<(DeniedPeer, Instant)>,
}

struct Site {
    last_seen: Option<SystemTime>,
    gone_at: Instant,
    /// Whether it is online or gone. It is `None` until either is known.
    is_present: Option<bool>,
    bytes_sent: u64,
    bytes_received: u64,
    backlog: u64,
    metrics: Option<SiteMetrics>,
}

struct Link {
    connection: RawConnection,
    instance: u64,
    successor: Arc<Notify>,
    timeout: Duration,
    last_packet: Instant,
    bytes_sent: u64,
    bytes_received: u64,
}

/// Returns the keys that `rules` name one by one.
pub(crate) fn literal_keys(rules: &[AclRule]) -> impl Iterator<Item = Fingerprint> {
    let principals = rules.iter().flat_map(|rule| &rule.principals);
    principals.filter_map(|principal| principal.parts().0.strip_prefix("peer:")?.parse().ok())
}

fn key_of(connection: &RawConnection) -> Option<Fingerprint> {
    connection.peer()?.key()
}

impl Sites {
    pub(crate) fn configure(&self, peers: &[NamedPeer], rules: &[AclRule]) {
        self.peers.store(Arc::new(
            peers.iter().map(|peer| (peer.key, peer.clone())).collect(),
        ));
        let keys: HashSet<_> = literal_keys(rules)
            .chain(peers.iter().map(|peer| peer.key))
            .collect();
        let mut state = self.state.lock();
        state.sites.retain(|key, _| keys.contains(key));
        for key in keys {
            state.sites.entry(key).or_insert_with(|| Site {
                last_seen: None,
                gone_at: Instant::now() + GONE_AFTER,
                is_present: None,
                bytes_sent: 0,
                bytes_received: 0,
                backlog: 0,
                metrics: None,
            });
        }
        // The new rules may allow these.
        state.denials.clear();
        self.changed.send_replace(());
    }

    /// Gives a message the value of `{peer}`, if its sender has a name.
    pub(crate) fn add_name(&self, envelope: &mut Envelope) {
        if let Some(key) = envelope.peer.and_then(|peer| peer.key())
            && let Some(peer) = self.peers.load().get(&key)
        {
            // At the size limit, a template with `{peer}` makes the message a dead letter.
            let _: Result<(), _> = envelope.headers.push(PEER_NAME_HEADER, &*peer.name);
        }
    }

    /// Adds the connection of a gateway, and closes the one that it replaces. The returned signal
    /// fires when another process has connected with the same key.
    pub(crate) fn connect(
        &self,
        connection: &RawConnection,
        instance: u64,
        timeout: Duration,
    ) -> Arc<Notify> {
        let mut state = self.state.lock();
        for (id, old) in &state.links {
            if *id >= connection.id() || old.connection.peer() != connection.peer() {
                continue;
            }
            if old.instance == instance {
                old.connection.close(codes::SHUTDOWN, "replaced");
            } else {
                old.successor.notify_one();
            }
        }
        let link = state.links.entry(connection.id()).or_insert_with(|| Link {
            connection: connection.clone(),
            instance,
            successor: Arc::default(),
            timeout,
            last_packet: Instant::now(),
            bytes_sent: 0,
            bytes_received: 0,
        });
        Arc::clone(&link.successor)
    }

    pub(crate) fn set_backlog(&self, connection: &RawConnection, messages: u64) {
        if let Some(key) = key_of(connection)
            && let Some(site) = self.state.lock().sites.get_mut(&key)
        {
            site.backlog = messages;
        }
    }

    pub(crate) fn record_denial(&self, key: Fingerprint, op: RefusedOp, path: &str) {
        let denied = DeniedPeer {
            key: key.to_string(),
            operation: op.as_str().to_owned(),
            path: path.to_owned(),
        };
        let denials = &mut self.state.lock().denials;
        denials.retain(|(other, _)| *other != denied);
        denials.truncate(MAX_DENIALS - 1);
        denials.push_front((denied, Instant::now()));
    }

    pub(crate) fn denials(&self) -> Vec<DeniedPeer> {
        let denials = &mut self.state.lock().denials;
        denials.retain(|(_, at)| at.elapsed() < DENIAL_LIFETIME);
        denials.iter().map(|(denied, _)| denied.clone()).collect()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns, by name, the key of each site that is online or gone, and which of the two it is.
    pub(crate) fn presence(&self) -> BTreeMap<String, (Fingerprint, bool)> {
        let state = self.state.lock();
        state
            .sites
            .iter()
            .filter_map(|(key, site)| Some((self.name(key), (*key, site.is_present?))))
            .collect()
    }

    fn name(&self, key: &Fingerprint) -> String {
        self.peers
            .load()
            .get(key)
            .map_or_else(|| key.to_string(), |peer| peer.name.to_string())
    }

    /// Updates the sites and their metrics, and describes them. `queued` has the messages that wait
    /// for each key. Call this every second.
    pub(crate) fn sample(
        &self,
        queued: &HashMap<Fingerprint, u64>,
        metrics: &MetricsScope,
    ) -> Vec<SiteInfo> {
        let peers = self.peers.load();
        let now = Instant::now();
        let mut state = self.state.lock();
        let online = state.sample_links(now);
        let mut infos = Vec::new();
        for (key, site) in &mut state.sites {
            let peer = peers.get(key);
            if peer.is_none() && site.last_seen.is_none() {
                continue;
            }
            let connection = online.get(key);
            let info = SiteInfo {
                name: self.name(key),
                key: key.to_string(),
                groups: peer.map(|peer| peer.groups.clone()).unwrap_or_default(),
                online: connection.is_some(),
                gone: connection.is_none() && site.last_seen.is_some() && now >= site.gone_at,
                last_seen_seconds: site
                    .last_seen
                    .map(|at| at.elapsed().unwrap_or_default().as_secs()),
                transport: connection.map(|connection| transport(connection).to_owned()),
                rtt_seconds: connection
                    .and_then(RawConnection::stats)
                    .map(|stats| stats.path.rtt.as_secs_f64()),
                bytes_sent: site.bytes_sent,
                bytes_received: site.bytes_received,
                site_backlog: site.backlog,
                hub_backlog: queued.get(key).copied().unwrap_or(0),
            };
            if (info.online || info.gone) && site.is_present != Some(info.online) {
                site.is_present = Some(info.online);
                info!(code = "WEI012", site = info.name, %key, online = info.online,
                    "site state changed");
                self.changed.send_replace(());
            }
            SiteMetrics::refresh(&mut site.metrics, metrics, &info);
            infos.push(info);
        }
        infos.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        infos
    }

    /// Reads when the sites were last seen, and then keeps that up to date. Never returns.
    pub(crate) async fn keep_in(&self, store: &dyn Store) {
        // A row that cannot be read is ignored, because the sites connect again.
        let row = store.get(KEY).await.ok().flatten();
        let mut saved: BTreeMap<String, u64> = row
            .and_then(|row| record::decode(&KEY, VERSION, &row).ok())
            .unwrap_or_default();
        for (key, site) in &mut self.state.lock().sites {
            let stored = saved
                .get(&key.to_string())
                .and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(*seconds)));
            site.last_seen = site.last_seen.or(stored);
        }
        let mut changes = self.changes();
        loop {
            let current = self.last_seen();
            if current != saved {
                let batch = Batch::new()
                    .put(KEY, record::encode(&KEY, VERSION, &current))
                    .with_reserve();
                match async { store.batch(batch).await?.await }.await {
                    Ok(()) => saved = current,
                    Err(_) => changes.mark_changed(),
                }
                sleep(MIN_SAVE_INTERVAL).await;
            }
            let _: Result<_, _> = timeout(MAX_SAVE_INTERVAL, changes.changed()).await;
        }
    }

    fn last_seen(&self) -> BTreeMap<String, u64> {
        let seconds =
            |site: &Site| Some(site.last_seen?.duration_since(UNIX_EPOCH).ok()?.as_secs());
        let state = self.state.lock();
        state
            .sites
            .iter()
            .filter_map(|(key, site)| Some((key.to_string(), seconds(site)?)))
            .collect()
    }
}

impl State {
    /// Adds the traffic of each link to its site, and returns the newest open connection by key.
    fn sample_links(&mut self, now: Instant) -> HashMap<Fingerprint, RawConnection> {
        let mut online = HashMap::<_, RawConnection>::new();
        self.links.retain(|id, link| {
            let connection = &link.connection;
            let Some(stats) = connection.stats() else {
                return false;
            };
            let sent = stats.tx.bytes - std::mem::replace(&mut link.bytes_sent, stats.tx.bytes);
            let received =
                stats.rx.bytes - std::mem::replace(&mut link.bytes_received, stats.rx.bytes);
            if received > 0 {
                link.last_packet = now;
            } else if now - link.last_packet > link.timeout {
                // QUIC's own timer starts again with the first packet that the hub sends.
                connection.close(codes::SHUTDOWN, "idle timeout");
            }
            let is_open = !connection.is_closed();
            if let Some(key) = key_of(connection)
                && let Some(site) = self.sites.get_mut(&key)
            {
                site.bytes_sent += sent;
                site.bytes_received += received;
                if received > 0 || site.last_seen.is_none() {
                    site.last_seen = Some(SystemTime::now());
                    site.gone_at = now + GONE_AFTER;
                }
                if is_open && online.get(&key).is_none_or(|other| other.id() < *id) {
                    online.insert(key, connection.clone());
                }
            }
            is_open
        });
        online
    }
}
