//! The connections to peers, as the admin API shows them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// One connection to a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerConnection {
    /// The peer's key or local principal, or `None` if it is anonymous.
    pub peer: Option<String>,
    /// Whether this gateway opened the connection.
    pub is_outgoing: bool,
    /// The number of the peer's subscriptions.
    pub subscriptions: usize,
    /// The time since the connection opened.
    pub age: Duration,
    /// The bytes sent to the peer.
    pub bytes_sent: u64,
    /// The bytes received from the peer.
    pub bytes_received: u64,
    /// The packets to the peer that were lost.
    pub lost_packets: u64,
    /// The round-trip time, unless the transport is local.
    pub rtt: Option<Duration>,
}

/// A gateway that connects to this one, and has a `[[peer]]` entry or an ACL rule of its own.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct SiteInfo {
    /// The `[[peer]]` name, or else the key.
    pub name: String,
    /// The fingerprint of its key. Of two keys, it is the one that the site has last used.
    pub key: String,
    /// The other key of its entry, during a rotation.
    pub other_key: Option<String>,
    /// Its groups.
    pub groups: Vec<String>,
    /// Whether it is connected.
    pub online: bool,
    /// Whether it has been offline for so long that it raises an alarm.
    pub gone: bool,
    /// Whether it is offline, and a ban matches its key or its last address.
    pub banned: bool,
    /// The time since its last packet. Absent if it has never connected.
    pub last_seen_seconds: Option<u64>,
    /// The time of that packet, in seconds since the Unix epoch.
    pub last_seen_at: Option<u64>,
    /// `udp` or `tcp`, while it is online.
    pub transport: Option<String>,
    /// The round-trip time, while it is online.
    pub rtt_seconds: Option<f64>,
    /// QUIC bytes sent to it since this gateway started.
    pub bytes_sent: u64,
    /// QUIC bytes received from it since this gateway started.
    pub bytes_received: u64,
    /// The messages that wait at the site, as it last reported.
    pub site_backlog: u64,
    /// The messages that wait for it in this gateway's queues, or for room in them.
    pub hub_backlog: u64,
    /// The messages for it that expired or were dropped in those queues since this gateway started.
    pub hub_lost: u64,
    /// Its last report, until it is gone.
    pub health: Option<SiteHealth>,
    /// Whether it has been unhealthy for so long that it raises an alarm.
    pub unhealthy: bool,
}

/// The report of a site about itself. The hub cannot verify it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct SiteHealth {
    /// Whether it has no alarm above `info`, apart from those about the health of its own sites.
    pub healthy: bool,
    /// The `state` of its status.
    pub state: String,
    /// Its version.
    pub version: String,
    /// The hash of its configuration.
    pub config_hash: String,
    /// The number of its alarms.
    pub alarm_count: u64,
    /// Up to five of them.
    pub alarms: Vec<SiteAlarm>,
    /// The number of its stored dead letters.
    pub dead_letters: u64,
}

/// An alarm of a site. Long texts are cut off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteAlarm {
    /// The kind of alarm.
    pub code: String,
    /// The affected part of the site.
    pub subject: String,
    /// The cause.
    pub message: String,
}

/// A gateway that has connected with a key that the configuration does not name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnknownKey {
    /// The fingerprint of the key.
    pub key: String,
    /// The address from which it has connected.
    pub address: Option<String>,
    /// The time since it was last connected.
    pub last_seen_seconds: u64,
}

/// A gateway to which this one has connected.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HubInfo {
    /// Its URL, without the key.
    pub address: String,
    /// `udp` or `tcp`.
    pub transport: String,
    /// The round-trip time.
    pub rtt_seconds: f64,
}

/// An operation of a peer that no ACL rule allows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeniedPeer {
    /// The fingerprint of its key.
    pub key: String,
    /// `publish` or `subscribe`.
    pub operation: String,
    /// The path, which the peer chose.
    pub path: String,
}

/// The links of a gateway.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Links {
    /// The sites, by name.
    pub sites: Vec<SiteInfo>,
    /// The connected hubs.
    pub hubs: Vec<HubInfo>,
    /// The latest denials of the last two minutes.
    pub denied: Vec<DeniedPeer>,
    /// The unknown keys of the last day, in the order of their fingerprints.
    pub unknown: Vec<UnknownKey>,
}

type ListFn = Box<dyn Fn() -> Vec<PeerConnection> + Send>;

/// The list of connections to peers. A component gets this value from
/// [`Process::shared`](super::Process::shared), and installs its function with [`set`](Self::set).
#[derive(Default)]
pub struct Peers {
    connections: Mutex<Option<ListFn>>,
    links: Mutex<Arc<Links>>,
    health: Mutex<Option<Arc<SiteHealth>>>,
}

impl Peers {
    /// Returns the open connections.
    #[must_use]
    pub fn connections(&self) -> Vec<PeerConnection> {
        let list = self.connections.lock();
        list.as_ref().map_or_else(Vec::new, |list| list())
    }

    /// Returns the latest sample of the links. It is at most a second old.
    #[must_use]
    pub fn links(&self) -> Arc<Links> {
        Arc::clone(&self.links.lock())
    }

    /// Replaces that sample.
    pub fn set_links(&self, links: Links) {
        *self.links.lock() = Arc::new(links);
    }

    /// Returns the report of this gateway for its hubs, once there is one.
    #[must_use]
    pub fn health(&self) -> Option<Arc<SiteHealth>> {
        self.health.lock().clone()
    }

    /// Replaces that report.
    pub fn set_health(&self, health: SiteHealth) {
        *self.health.lock() = Some(Arc::new(health));
    }

    /// Replaces the function that lists the connections.
    pub fn set(&self, list: impl Fn() -> Vec<PeerConnection> + Send + 'static) {
        *self.connections.lock() = Some(Box::new(list));
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}
