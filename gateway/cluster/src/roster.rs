//! The gateways of the cluster, as their announcements describe them.
//!
//! A peer's silence is measured only when this gateway commits an announcement of its own, which
//! proves that the log works and has been read to its end. An outage makes no peer look dead.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_engine::adapter::members::GatewayPhase;

use crate::announcement::{Announcement, LogReport};
use crate::{Checkpoint, ClusterError, heartbeat_interval};

/// How long a gateway that joins waits for the answers of the gateways in the log's history.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of leases for which a silent gateway is still reported.
const REMEMBERED_LEASES: u32 = 3;

/// The number of late announcements in a row that reset the peers' timeouts. The limit ensures that
/// a failed peer is detected even if the log is always slow.
const MAX_DELAYS: u32 = 3;

/// The number of restarted gateways that are remembered.
const MAX_ENDED: usize = 256;

/// A test for gateways whose process has ended.
pub trait PortProbe: Send + Sync + Debug {
    /// Returns whether the gateway at `address` has responded before, and its machine now reports
    /// that the port is closed. A call may start a probe, whose result a later call returns.
    fn is_closed(&self, address: &str) -> bool;
}

/// How recently a peer has announced itself. Any announcement makes it `Responsive` again.
///
/// ```text
/// Responsive --one announcement missed--> Overdue --half the lease--> Silent --> forgotten
///                                                  or port closed
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    Responsive,
    /// If it is the active gateway, the standbys read the store's log more often.
    Overdue,
    Silent,
}

#[derive(Debug)]
struct Peer {
    announcement: Announcement,
    health: Health,
    seen_at: Instant,
    /// Whether it is only known from the records that were written before this gateway's first.
    is_historic: bool,
    /// Whether it is not historic, and has the same settings as this gateway.
    is_member: bool,
    /// Whether it announced itself before this gateway did, and has not been silent since.
    is_senior: bool,
    /// Whether its port is closed. This no longer changes once it is silent.
    is_closed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Roster {
    pub(crate) own: Announcement,
    /// Whether `own` should be appended without waiting for the interval.
    pub(crate) is_urgent: bool,
    /// Whether the log contains an announcement of this gateway.
    pub(crate) has_announced: bool,
    /// Why the members log cannot be used at the moment.
    pub(crate) problem: Option<String>,
    peers: BTreeMap<u64, Peer>,
    /// The IDs of the gateways whose lock a later one has taken, newest first.
    ended: VecDeque<u64>,
    lease: Duration,
    /// When the last committed announcement was sent, unless records may have been missed since.
    committed_at: Option<Instant>,
    /// The number of announcements in a row that were committed late.
    delays: u32,
}

impl Roster {
    pub(crate) fn new(own: Announcement, lease: Duration) -> Self {
        Self {
            own,
            lease,
            ..Self::default()
        }
    }

    fn interval(&self) -> Duration {
        heartbeat_interval(self.lease)
    }

    /// Returns by how much an announcement may be late.
    fn tolerance(&self) -> Duration {
        ANSWER_TIMEOUT.max(self.lease / 20)
    }

    fn overdue_at(&self, peer: &Peer) -> Instant {
        if peer.is_historic {
            peer.seen_at + ANSWER_TIMEOUT
        } else {
            peer.seen_at + self.interval() + self.tolerance()
        }
    }

    pub(crate) fn set_phase(&mut self, phase: GatewayPhase) {
        self.is_urgent |= phase != self.own.phase;
        self.own.phase = phase;
    }

    /// Replaces this gateway's progress. The position and the lag alone can wait for the interval.
    pub(crate) fn set_report(&mut self, report: LogReport) {
        let summary = |log: &LogReport| (log.epoch, log.problem.is_some(), log.is_lost);
        self.is_urgent |= summary(&report) != summary(&self.own.log);
        self.own.log = report;
    }

    pub(crate) fn set_notes(&mut self, notes: serde_json::Value) {
        self.is_urgent |= notes != self.own.notes;
        self.own.notes = notes;
    }

    /// Tests the ports of the peers whose announcement is late.
    pub(crate) fn probe_late_peers(&mut self, probe: &dyn PortProbe, now: Instant) {
        let late = self.interval() + self.tolerance() / 4;
        for peer in self.peers.values_mut() {
            let profile = &peer.announcement.profile;
            // A connection to this gateway's own address would succeed, but end here.
            if let Some(address) = &profile.address
                && profile.address != self.own.profile.address
                && peer.is_member
                && peer.health != Health::Silent
            {
                let is_late = peer.seen_at + late <= now && self.problem.is_none();
                peer.is_closed = is_late && probe.is_closed(address);
            }
        }
    }

    /// Records that the store's log has had this change.
    pub(crate) fn advance(&mut self, checkpoint: Checkpoint) {
        let known = &mut self.own.checkpoints.known;
        *known = checkpoint.max(*known);
    }

    /// Records an announcement from the log.
    pub(crate) fn observe(&mut self, announcement: Announcement, now: Instant) {
        if announcement.id == self.own.id {
            self.has_announced = true;
            return;
        }
        let is_compatible = self.own.profile.check(&announcement.profile).is_ok();
        let is_historic = !self.has_announced;
        if is_compatible {
            self.advance(announcement.checkpoints.known);
        }
        if let Some(lock_id) = announcement.profile.lock_id {
            if self.own.profile.lock_id == Some(lock_id) {
                return self.record_end(announcement.id);
            }
            let mut peers = self.peers.values().map(|peer| &peer.announcement);
            if let Some(earlier) = peers.find(|peer| peer.profile.lock_id == Some(lock_id))
                && earlier.id != announcement.id
            {
                self.record_end(earlier.id);
            }
        }
        let previous = self.peers.remove(&announcement.id);
        let known = previous.as_ref().filter(|peer| peer.is_member);
        let gateway = &announcement.profile.name;
        if announcement.phase == GatewayPhase::Silent {
            if known.is_some() {
                info!(code = "CLU012", gateway, "gateway left the cluster");
            }
            return;
        }
        let is_member = is_compatible && !is_historic;
        if is_member && known.is_none_or(|peer| peer.health == Health::Silent) {
            info!(code = "CLU011", gateway, "gateway joined the cluster");
        }
        // A newcomer waits for an answer.
        self.is_urgent |= previous.is_none();
        let peer = Peer {
            health: Health::Responsive,
            seen_at: now,
            is_historic,
            is_member,
            is_closed: false,
            is_senior: previous.map_or(is_historic, |peer| peer.is_senior),
            announcement,
        };
        self.peers.insert(peer.announcement.id, peer);
    }

    fn record_end(&mut self, id: u64) {
        self.peers.remove(&id);
        if !self.ended.contains(&id) {
            self.ended.truncate(MAX_ENDED - 1);
            self.ended.push_front(id);
        }
    }

    /// Returns how long an owner with this ID must be silent before a takeover.
    pub(crate) fn allowed_silence(&self, id: u64) -> Duration {
        match self.peers.get(&id) {
            // A firewall can also report a closed port, but then the heartbeats continue.
            Some(peer) if peer.is_closed && peer.health == Health::Silent => {
                self.interval() * 3 / 2
            }
            None if self.ended.contains(&id) => Duration::ZERO,
            _ => self.lease,
        }
    }

    /// Returns the announcement for the position `sequence`, if one is due. It is also the way to
    /// confirm that a peer is overdue.
    pub(crate) fn take_due(&mut self, sequence: u64, now: Instant) -> Option<Announcement> {
        let is_suspect = |peer: &Peer| match peer.health {
            Health::Responsive => self.overdue_at(peer) <= now,
            Health::Overdue => peer.is_closed,
            Health::Silent => false,
        };
        let is_due = self.is_urgent
            || (self.committed_at).is_none_or(|at| at + self.interval() <= now)
            || self.peers.values().any(is_suspect);
        self.is_urgent = false;
        self.own.sequence = sequence;
        is_due.then(|| self.own.clone())
    }

    /// Records that the log is unavailable. Only a commit shows that the problem is over.
    pub(crate) fn failed(&mut self, problem: String) {
        self.problem = Some(problem);
        self.is_urgent = true;
    }

    /// Records that announcements of the peers may have been lost.
    pub(crate) const fn skipped_records(&mut self) {
        self.committed_at = None;
    }

    /// Records that an announcement that was sent at `sent_at` is committed.
    pub(crate) fn committed(&mut self, sent_at: Instant, now: Instant) {
        self.has_announced = true;
        self.problem = None;
        // A slow log delays the announcements of the other gateways too.
        let allowed = self.interval() + self.tolerance() / 2;
        let was_delayed = (self.committed_at.replace(sent_at)).is_none_or(|at| at + allowed < now);
        self.delays = self.delays.saturating_add(1) * u32::from(was_delayed);
        let resets_timeouts = was_delayed && self.delays <= MAX_DELAYS;
        let silence = (self.lease / 2).max(2 * (self.interval() + self.tolerance()));
        let mut peers = std::mem::take(&mut self.peers);
        peers.retain(|_, peer| {
            match peer.health {
                Health::Responsive if resets_timeouts => peer.seen_at = now,
                Health::Responsive if self.overdue_at(peer) <= sent_at => {
                    peer.health = Health::Overdue;
                }
                Health::Overdue if peer.is_closed || peer.seen_at + silence <= sent_at => {
                    peer.health = Health::Silent;
                    peer.is_senior = false;
                    if !peer.is_historic {
                        let gateway = &peer.announcement.profile.name;
                        warn!(code = "CLU013", gateway, "gateway is silent");
                    }
                }
                Health::Responsive | Health::Overdue | Health::Silent => {}
            }
            peer.health != Health::Silent || sent_at < peer.seen_at + REMEMBERED_LEASES * self.lease
        });
        self.peers = peers;
    }

    /// Returns whether this gateway knows enough about the others to join.
    ///
    /// # Errors
    /// Fails if a running gateway that was there first has other settings.
    pub(crate) fn may_join(&self) -> Result<bool, ClusterError> {
        let mut is_waiting = false;
        let mut is_disputed = false;
        let mut is_confirmed = false;
        for peer in self.peers.values().filter(|peer| peer.is_senior) {
            let is_running = !peer.is_historic && peer.announcement.phase != GatewayPhase::Joining;
            match self.own.profile.check(&peer.announcement.profile) {
                Ok(()) => is_confirmed |= is_running,
                Err(error) if is_running => return Err(error),
                Err(_) => is_disputed = true,
            }
            is_waiting |= peer.is_historic && peer.health == Health::Responsive;
        }
        Ok(self.has_announced && !is_waiting && (is_confirmed || !is_disputed))
    }

    /// Returns the gateways whose settings match, including this one, ordered by ID.
    pub(crate) fn members(&self) -> Vec<(&Announcement, Health)> {
        let peers = self.peers.values().filter(|peer| peer.is_member);
        let mut members = Vec::from_iter(peers.map(|peer| (&peer.announcement, peer.health)));
        members.push((&self.own, Health::Responsive));
        members.sort_by_key(|(member, _)| member.id);
        members
    }
}
