//! The gateways that connect to this one: their names, presence and health.
//!
//! A key is a *site* if it has a `[[peer]]` entry, or if an ACL rule names it and it has once
//! connected as a gateway. The store keeps when each was last seen, and whether it was gone.
//! A site with two keys is kept under the first.

mod metrics;
mod unknown;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida::{ConnectionId, Fingerprint, RawConnection, codes};
use weida_engine::access::acl::AclRule;
use weida_engine::access::auth::{ClientInfo, Identity, Security};
use weida_engine::adapter::{DeniedPeer, Incident, IncidentKind, SiteHealth, SiteInfo, UnknownKey};
use weida_engine::config::{LinkSettings, NamedPeer};
use weida_engine::message::reserved::PEER_NAME_HEADER;
use weida_engine::metrics::{MetricsScope, RefusedOp};
use weida_engine::store::{RowEncoding, SingleRow, Table};
use weida_engine::{Envelope, Principal, Store};

use self::metrics::SiteMetrics;
use self::unknown::UnknownKeys;
use crate::link::dialer::transport;
use crate::peer_path::OWN_NAME;
use crate::runtime::link_timeout;

/// An offline site is *gone* this long after its last packet, or after the gateway's start.
const GONE_AFTER: Duration = Duration::from_mins(1);

/// It also gets this long to reconnect from when it can know that it has to.
const RECONNECT_TIME: Duration = Duration::from_secs(30);

/// After an outage, a site's first report still has the alarms of the routes that have waited.
const UNHEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The number of denials that are shown, and for how long.
const MAX_DENIALS: usize = 16;
const DENIAL_LIFETIME: Duration = Duration::from_mins(2);

const KEY: Bytes = Table::Gateway.fixed(b"!sites");
const ENCODING: RowEncoding = RowEncoding::Record(3);

/// The least time between two writes to the store, and the most while a site is online. After a
/// crash, the time at which a site was last seen can be too early by the latter.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SAVE_INTERVAL: Duration = Duration::from_mins(1);
/// One row holds all sites, so that time grows by as much for each further batch of this size.
const SITES_PER_INTERVAL: usize = 1000;

/// How long a stop waits for its write.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The sites of a gateway. It is a [shared value](weida_engine::ComponentContext::shared).
#[derive(Default)]
pub(crate) struct Sites {
    peers: ArcSwap<HashMap<Fingerprint, NamedPeer>>,
    state: Mutex<State>,
    /// Signals that a site or hub has come online or is gone, or that a site's health has changed.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The keys that the configuration names.
    sites: HashMap<Fingerprint, Site>,
    /// The connections of all gateways, whether they are sites or not.
    links: HashMap<ConnectionId, Link>,
    denials: VecDeque<(DeniedPeer, Instant)>,
    /// The sites that were online in the last run, and were removed or renamed before this one.
    former: BTreeMap<String, Fingerprint>,
    unknown: UnknownKeys,
    /// Whether each hub of this gateway is connected.
    hubs: BTreeMap<String, bool>,
}

/// The state of a site, as `$sites` announces it.
#[derive(PartialEq, Eq)]
pub(crate) struct Presence {
    pub(crate) key: Fingerprint,
    pub(crate) is_online: bool,
    pub(crate) health: Option<Arc<SiteHealth>>,
}

impl Presence {
    pub(crate) const fn gone(key: Fingerprint) -> Self {
        Self {
            key,
            is_online: false,
            health: None,
        }
    }
}

/// The messages that this gateway has for one key.
#[derive(Default)]
pub(crate) struct SiteMessages {
    /// Those in its queues, and those that wait in routes because a queue is full.
    pub(crate) waiting: u64,
    /// Those that its queues have lost since the start.
    pub(crate) lost: u64,
}

struct Site {
    /// The key with which it has last connected.
    used_key: Fingerprint,
    /// The address from which it has last connected in this run.
    address: Option<IpAddr>,
    health: Option<Arc<SiteHealth>>,
    unhealthy_since: Option<Instant>,
    last_seen: Option<SystemTime>,
    keep_alive: Duration,
    gone_at: Instant,
    /// Whether it is online or gone. It is `None` until either is known.
    is_present: Option<bool>,
    bytes_sent: u64,
    bytes_received: u64,
    backlog: u64,
    metrics: Option<SiteMetrics>,
}

/// A site in the store.
#[derive(PartialEq, Serialize, Deserialize)]
struct SavedSite {
    name: String,
    /// In seconds since 1970.
    last_seen: u64,
    keep_alive_seconds: u64,
    is_gone: bool,
}

struct Link {
    connection: RawConnection,
    /// The key under which its site is kept.
    site: Option<Fingerprint>,
    address: Option<SocketAddr>,
    /// It is kept for any key, because the site does not repeat it when it is added.
    health: Option<Arc<SiteHealth>>,
    instance: u64,
    successor: Arc<Notify>,
    /// When it has answered although another process had connected with its key.
    duplicated_at: Option<Instant>,
    keep_alive: Duration,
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
        let mut state = self.state.lock();
        let by_key = peers
            .iter()
            .flat_map(|peer| peer.keys().map(move |key| (key, peer.clone())));
        self.peers.store(Arc::new(by_key.collect()));
        let keys: HashSet<_> = literal_keys(rules)
            .chain(peers.iter().flat_map(NamedPeer::keys))
            .collect();
        // A site keeps its state for as long as the key that it uses is configured.
        for site in std::mem::take(&mut state.sites).into_values() {
            if keys.contains(&site.used_key) {
                state.sites.insert(self.first_key(site.used_key), site);
            }
        }
        for link in state.links.values_mut() {
            link.site = self.site_of(&link.connection);
        }
        for key in keys {
            state.unknown.remove(&key);
            let key = self.first_key(key);
            state.sites.entry(key).or_insert_with(|| Site {
                used_key: key,
                address: None,
                health: None,
                unhealthy_since: None,
                last_seen: None,
                keep_alive: Duration::ZERO,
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

    fn first_key(&self, key: Fingerprint) -> Fingerprint {
        self.peers.load().get(&key).map_or(key, |peer| peer.key)
    }

    /// Returns the first key of the `[[peer]]` at the far end, or else the key that it has proved.
    pub(crate) fn site_of(&self, connection: &RawConnection) -> Option<Fingerprint> {
        key_of(connection).map(|key| self.first_key(key))
    }

    /// Returns whether `key` is the old one of a site that is connected with its new one.
    pub(crate) fn is_superseded(&self, key: Fingerprint) -> bool {
        let new_key = self.peers.load().get(&key).and_then(|peer| peer.second_key);
        if new_key.is_none_or(|new_key| new_key == key) {
            return false;
        }
        let state = self.state.lock();
        let mut connections = state.links.values().map(|link| &link.connection);
        connections.any(|connection| key_of(connection) == new_key && !connection.is_closed())
    }

    /// Replaces `{peer}` in a path with the name of `key`. No route is at a path that still has it.
    pub(crate) fn resolve(&self, path: &str, key: Option<Fingerprint>) -> String {
        let peers = self.peers.load();
        let peer = key.and_then(|key| peers.get(&key));
        peer.map_or_else(
            || path.to_owned(),
            |peer| path.replacen(OWN_NAME, &peer.name, 1),
        )
    }

    /// Returns the name of the `[[peer]]` that has `key`.
    pub(crate) fn peer_name(&self, key: Fingerprint) -> Option<String> {
        Some(self.peers.load().get(&key)?.name.to_string())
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
        address: Option<SocketAddr>,
        instance: u64,
        keep_alive: Duration,
    ) -> Arc<Notify> {
        let mut state = self.state.lock();
        let site = self.site_of(connection);
        for (id, old) in &state.links {
            if *id >= connection.id() || old.site != site {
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
            site,
            address,
            health: None,
            instance,
            successor: Arc::default(),
            duplicated_at: None,
            keep_alive: keep_alive.min(LinkSettings::MAX_KEEP_ALIVE),
            last_packet: Instant::now(),
            bytes_sent: 0,
            bytes_received: 0,
        });
        Arc::clone(&link.successor)
    }

    /// Records that a connection is still alive after its signal has fired.
    pub(crate) fn record_duplicate(&self, connection: &RawConnection) {
        if let Some(link) = self.state.lock().links.get_mut(&connection.id()) {
            link.duplicated_at.get_or_insert_with(Instant::now);
        }
    }

    /// Returns an incident for each site whose key is used by two running gateways.
    pub(crate) fn incidents(&self) -> Vec<Incident> {
        let state = self.state.lock();
        let mut duplicates = HashMap::new();
        for link in state.links.values() {
            let is_twin = |other: &Link| other.instance != link.instance && other.site == link.site;
            if let Some(since) = link.duplicated_at
                && let Some(key) = link.site
                && state.sites.contains_key(&key)
                && state.links.values().any(is_twin)
            {
                duplicates.insert(key, since);
            }
        }
        let incidents = duplicates.into_iter().map(|(key, since)| Incident {
            kind: IncidentKind::SiteKeyShared,
            subject: self.name(&key).into(),
            message: "two running gateways have this site's key, and only one of them gets its \
                      commands"
                .into(),
            count: since.elapsed().as_secs() + 1,
        });
        incidents.collect()
    }

    pub(crate) fn set_backlog(&self, connection: &RawConnection, messages: u64) {
        if let Some(key) = self.site_of(connection)
            && let Some(site) = self.state.lock().sites.get_mut(&key)
        {
            site.backlog = messages;
        }
    }

    /// Stores a report. It takes effect at the next sample, however often a site sends one.
    pub(crate) fn set_health(&self, connection: &RawConnection, health: Arc<SiteHealth>) {
        if let Some(link) = self.state.lock().links.get_mut(&connection.id()) {
            link.health = Some(health);
        }
    }

    pub(crate) fn set_hubs(&self, hubs: BTreeMap<String, bool>) {
        let mut state = self.state.lock();
        if state.hubs != hubs {
            state.hubs = hubs;
            self.changed.send_replace(());
        }
    }

    pub(crate) fn hubs(&self) -> BTreeMap<String, bool> {
        self.state.lock().hubs.clone()
    }

    pub(crate) fn unknown_keys(&self) -> Vec<UnknownKey> {
        self.state.lock().unknown.list(Instant::now())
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

    /// Returns each site that is online or gone, by name.
    pub(crate) fn presence(&self) -> BTreeMap<String, Presence> {
        let state = self.state.lock();
        let former = state.former.iter();
        let mut presence: BTreeMap<_, _> = former
            .map(|(name, key)| (name.clone(), Presence::gone(*key)))
            .collect();
        for (key, site) in &state.sites {
            if let Some(is_present) = site.is_present {
                let current = Presence {
                    key: site.used_key,
                    is_online: is_present,
                    health: site.health.clone(),
                };
                presence.insert(self.name(key), current);
            }
        }
        presence
    }

    pub(crate) fn name(&self, key: &Fingerprint) -> String {
        self.peers
            .load()
            .get(key)
            .map_or_else(|| key.to_string(), |peer| peer.name.to_string())
    }

    /// Updates the sites and their metrics, and describes them. Call this every second.
    pub(crate) fn sample(
        &self,
        messages: &HashMap<Fingerprint, SiteMessages>,
        security: &Security,
        metrics: &MetricsScope,
    ) -> Vec<SiteInfo> {
        let peers = self.peers.load();
        let now = Instant::now();
        let mut state = self.state.lock();
        let online = state.sample_links(now);
        let mut infos = Vec::new();
        let State { sites, links, .. } = &mut *state;
        for (key, site) in sites {
            let peer = peers.get(key);
            if peer.is_none() && site.last_seen.is_none() {
                continue;
            }
            let connection = online.get(key);
            let gone = connection.is_none() && site.last_seen.is_some() && now >= site.gone_at;
            let used_key = connection.and_then(key_of).unwrap_or(site.used_key);
            let report = connection.and_then(|newest| links.get(&newest.id())?.health.clone());
            if site.update_health(report, gone, now) || used_key != site.used_key {
                self.changed.send_replace(());
            }
            site.used_key = used_key;
            let other_key = peer.and_then(|peer| peer.keys().find(|key| *key != used_key));
            let keys = other_key.iter().chain([&used_key]);
            let messages = keys.filter_map(|key| messages.get(key));
            let info = SiteInfo {
                name: self.name(key),
                key: used_key.to_string(),
                other_key: other_key.map(|key| key.to_string()),
                groups: peer.map(|peer| peer.groups.clone()).unwrap_or_default(),
                online: connection.is_some(),
                gone,
                banned: connection.is_none() && site.is_banned(security),
                last_seen_seconds: site
                    .last_seen
                    .map(|at| at.elapsed().unwrap_or_default().as_secs()),
                last_seen_at: site.last_seen_at(),
                transport: connection.map(|connection| transport(connection).to_owned()),
                rtt_seconds: connection
                    .and_then(RawConnection::stats)
                    .map(|stats| stats.path.rtt.as_secs_f64()),
                bytes_sent: site.bytes_sent,
                bytes_received: site.bytes_received,
                site_backlog: site.backlog,
                hub_backlog: messages.clone().map(|messages| messages.waiting).sum(),
                hub_lost: messages.map(|messages| messages.lost).sum(),
                health: site.health.as_deref().cloned(),
                unhealthy: site
                    .unhealthy_since
                    .is_some_and(|since| now >= since + UNHEALTHY_AFTER),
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

    /// Reads when the sites were last seen, and then keeps that up to date until `stop`.
    pub(crate) async fn keep_in(&self, store: &dyn Store, stop: &CancellationToken) {
        let row = SingleRow::new("sites", KEY, ENCODING);
        let Some(saved) = stop.run_until_cancelled(row.load_or_default(store)).await else {
            return;
        };
        // A row that cannot be read is ignored, because the sites connect again.
        let mut saved = saved.unwrap_or_default();
        self.restore(&saved);
        self.changed.send_replace(());
        let mut changes = self.changes();
        let save_changes = async {
            loop {
                let current = self.to_saved();
                if current != saved {
                    match row.save(store, || &current).await {
                        Ok(()) => saved = current,
                        Err(_) => changes.mark_changed(),
                    }
                    sleep(MIN_SAVE_INTERVAL).await;
                }
                let batches = saved.len().div_ceil(SITES_PER_INTERVAL).clamp(1, 60);
                let interval = MAX_SAVE_INTERVAL * u32::try_from(batches).unwrap_or(1);
                let _: Result<_, _> = timeout(interval, changes.changed()).await;
            }
        };
        let _: Option<()> = stop.run_until_cancelled(save_changes).await;
        let last = self.to_saved();
        if last != saved {
            // After a failure, the next start has the times of the previous write.
            let _: Result<_, _> = timeout(LAST_SAVE_TIMEOUT, row.save(store, || &last)).await;
        }
    }

    fn restore(&self, saved: &BTreeMap<String, SavedSite>) {
        let mut state = self.state.lock();
        for (key, saved) in saved {
            let Ok(used_key) = key.parse::<Fingerprint>() else {
                continue;
            };
            let key = self.first_key(used_key);
            let is_current = state.sites.contains_key(&key) && self.name(&key) == saved.name;
            if !is_current && !saved.is_gone {
                state.former.insert(saved.name.clone(), key);
            }
            if let Some(site) = state.sites.get_mut(&key)
                && site.last_seen.is_none()
            {
                site.used_key = used_key;
                site.restore(saved, Instant::now());
            }
        }
    }

    fn to_saved(&self) -> BTreeMap<String, SavedSite> {
        let state = self.state.lock();
        state
            .sites
            .iter()
            .filter_map(|(key, site)| {
                Some((site.used_key.to_string(), site.to_saved(self.name(key))?))
            })
            .collect()
    }
}

impl Site {
    /// Returns whether the health has changed. The last report holds while the site reconnects.
    fn update_health(
        &mut self,
        report: Option<Arc<SiteHealth>>,
        is_gone: bool,
        now: Instant,
    ) -> bool {
        if report == self.health || report.is_none() && !is_gone {
            return false;
        }
        if report.as_ref().is_some_and(|report| !report.healthy) {
            self.unhealthy_since.get_or_insert(now);
        } else {
            self.unhealthy_since = None;
        }
        self.health = report;
        true
    }

    fn is_banned(&self, security: &Security) -> bool {
        let identity = Identity::new(Principal::key("peer", &self.used_key.to_string()));
        let client = ClientInfo {
            address: self.address,
            ..ClientInfo::default()
        };
        security.is_banned(Some(&identity), client)
    }

    /// Returns the time of the last packet, in seconds since 1970.
    fn last_seen_at(&self) -> Option<u64> {
        Some(self.last_seen?.duration_since(UNIX_EPOCH).ok()?.as_secs())
    }

    fn to_saved(&self, name: String) -> Option<SavedSite> {
        Some(SavedSite {
            name,
            last_seen: self.last_seen_at()?,
            keep_alive_seconds: self.keep_alive.as_secs(),
            is_gone: self.is_present == Some(false),
        })
    }

    fn restore(&mut self, saved: &SavedSite, now: Instant) {
        self.last_seen = UNIX_EPOCH.checked_add(Duration::from_secs(saved.last_seen));
        self.keep_alive =
            Duration::from_secs(saved.keep_alive_seconds).min(LinkSettings::MAX_KEEP_ALIVE);
        if saved.is_gone {
            self.is_present = Some(false);
            self.gone_at = now;
        } else {
            // An idle site learns of a crash only from the answer to its next keep-alive.
            self.gone_at = self.gone_at.max(now + self.keep_alive + RECONNECT_TIME);
        }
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
            } else if now - link.last_packet > link_timeout(link.keep_alive) {
                // QUIC's own timer starts again with the first packet that the hub sends.
                connection.close(codes::SHUTDOWN, "idle timeout");
            }
            let is_open = !connection.is_closed();
            if let Some(key) = link.site
                && let Some(site) = self.sites.get_mut(&key)
            {
                site.bytes_sent += sent;
                site.bytes_received += received;
                if received > 0 || site.last_seen.is_none() {
                    site.last_seen = Some(SystemTime::now());
                    site.gone_at = now + GONE_AFTER;
                }
                // With a long keep-alive, the last packet of a healthy site can be minutes old.
                if is_open && now - link.last_packet <= link.keep_alive {
                    site.gone_at = site.gone_at.max(now + RECONNECT_TIME);
                }
                site.keep_alive = link.keep_alive;
                site.address = link.address.map(|address| address.ip());
                if is_open && online.get(&key).is_none_or(|other| other.id() < *id) {
                    online.insert(key, connection.clone());
                }
            } else if let Some(key) = link.site {
                self.unknown.record(key, link.address, now);
            }
            is_open
        });
        online
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;

    use super::*;

    const KEEP_ALIVE: Duration = Duration::from_mins(5);

    /// Starts a hub with one site, and runs it until it has read the store and written its changes.
    async fn start(store: &MemoryStore, edit: impl FnOnce(&mut Site)) -> Sites {
        let sites = Sites::default();
        let peer = NamedPeer {
            name: "s7".into(),
            key: Fingerprint::from_bytes([7; 32]),
            second_key: None,
            groups: Vec::new(),
        };
        sites.configure(&[peer], &[]);
        edit(sites.state.lock().sites.values_mut().next().unwrap());
        save(&sites, store).await;
        sites
    }

    async fn save(sites: &Sites, store: &MemoryStore) {
        let stop = CancellationToken::new();
        let _: Result<(), _> = timeout(Duration::from_secs(1), sites.keep_in(store, &stop)).await;
    }

    fn describe(sites: &Sites) -> SiteInfo {
        let metrics = MetricsScope::default();
        let mut infos = sites.sample(&HashMap::new(), &Security::default(), &metrics);
        infos.remove(0)
    }

    fn is_gone(sites: &Sites) -> bool {
        describe(sites).gone
    }

    #[tokio::test(start_paused = true)]
    async fn restart_neither_invents_nor_forgets_that_a_site_is_gone() {
        let store = MemoryStore::new(64, 1 << 16);
        start(&store, |site| {
            site.last_seen = Some(SystemTime::now());
            site.keep_alive = KEEP_ALIVE;
        })
        .await;

        let sites = start(&store, |_| {}).await;
        sleep(KEEP_ALIVE).await;
        assert!(!is_gone(&sites));
        sleep(RECONNECT_TIME).await;
        assert!(is_gone(&sites));
        save(&sites, &store).await;

        assert!(is_gone(&start(&store, |_| {}).await));
    }

    #[tokio::test(start_paused = true)]
    async fn last_seen_is_saved_every_minute_and_at_a_stop() {
        let store = MemoryStore::new(64, 1 << 16);
        let sites = start(&store, |_| {}).await;
        let see = |seconds| {
            let mut state = sites.state.lock();
            let site = state.sites.values_mut().next().unwrap();
            site.last_seen = Some(UNIX_EPOCH + Duration::from_secs(seconds));
        };
        let restored = async || describe(&start(&store, |_| {}).await).last_seen_at;
        let stop = CancellationToken::new();
        let run = async {
            sleep(Duration::from_secs(1)).await;
            see(100);
            sleep(Duration::from_mins(1)).await;
            assert_eq!(restored().await, Some(100));
            see(200);
            stop.cancel();
        };
        tokio::join!(sites.keep_in(&store, &stop), run);
        assert_eq!(restored().await, Some(200));
    }

    #[tokio::test(start_paused = true)]
    async fn site_that_was_removed_between_two_runs_does_not_stay_online() {
        let store = MemoryStore::new(64, 1 << 16);
        start(&store, |site| site.last_seen = Some(SystemTime::now())).await;
        assert!(start(&store, |_| {}).await.presence().is_empty());

        let sites = Sites::default();
        save(&sites, &store).await;
        assert!(!sites.presence()["s7"].is_online);
    }

    #[tokio::test(start_paused = true)]
    async fn site_is_unhealthy_from_shortly_after_its_report_until_it_is_gone() {
        let sites = start(&MemoryStore::new(64, 1 << 16), |site| {
            site.last_seen = Some(SystemTime::now());
            site.update_health(Some(Arc::default()), false, Instant::now());
        })
        .await;
        let is_unhealthy = || describe(&sites).unhealthy;
        assert!(!is_unhealthy());
        sleep(UNHEALTHY_AFTER).await;
        assert!(is_unhealthy());
        sleep(GONE_AFTER).await;
        assert!(!is_unhealthy());
    }
}
