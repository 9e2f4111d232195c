//! Derives the state of the cluster from the announcements.

use weida_engine::adapter::members::{GatewayPhase, GatewayRole, GatewayView};

use crate::Checkpoints;
use crate::announcement::Announcement;
use crate::roster::{Health, Roster};

/// A gateway's view of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The known gateways, including this one, ordered by name. It is empty until the coordinator
    /// runs.
    pub gateways: Vec<GatewayView>,
    /// Why this gateway cannot read or write one of the logs at the moment.
    pub problem: Option<String>,
    /// Set while the store's log has lost acknowledged changes, so that no gateway may be active.
    pub lost_log: Option<LostLog>,
    /// The checkpoints to save, and to give to the next coordinator. A closed copy without a
    /// checkpoint can be deleted.
    pub checkpoints: Checkpoints,
}

/// The best source from which to restore a lost log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLog {
    /// The running gateway with the latest copy. All gateways name the same one.
    pub latest_copy: String,
    /// Whether that copy is later than this gateway's.
    pub is_later: bool,
}

impl ClusterStatus {
    /// Returns the active gateway, if one is known.
    #[must_use]
    pub fn active(&self) -> Option<&GatewayView> {
        let mut gateways = self.gateways.iter();
        gateways.find(|gateway| gateway.role == GatewayRole::Active)
    }

    /// Returns this gateway, once the coordinator runs.
    #[must_use]
    pub fn own(&self) -> Option<&GatewayView> {
        self.gateways.iter().find(|gateway| gateway.is_self)
    }
}

/// The cluster at one moment.
pub(crate) struct View<'a> {
    own: &'a Announcement,
    members: Vec<(&'a Announcement, Health)>,
}

impl<'a> View<'a> {
    pub(crate) fn new(roster: &'a Roster) -> Self {
        Self {
            own: &roster.own,
            members: roster.members(),
        }
    }

    /// Returns the gateways that are not silent.
    fn running(&self) -> impl Iterator<Item = (&'a Announcement, Health)> {
        let members = self.members.iter().copied();
        members.filter(|(_, health)| *health != Health::Silent)
    }

    /// Returns the active gateway. One that has been replaced may still announce an epoch too.
    fn active(&self) -> Option<(&'a Announcement, Health)> {
        // Epochs start again if the log is deleted, so they come second.
        self.running()
            .filter(|(member, _)| member.log.epoch.is_some())
            .max_by_key(|(member, health)| (*health == Health::Responsive, member.log.epoch))
    }

    /// Returns whether the active gateway is missing, overdue or leaving.
    pub(crate) fn expects_takeover(&self) -> bool {
        self.active().is_none_or(|(member, health)| {
            health != Health::Responsive || member.phase == GatewayPhase::Leaving
        })
    }

    /// Returns whether a gateway has found that the store's log has lost changes.
    pub(crate) fn is_lost(&self) -> bool {
        self.running().any(|(member, _)| member.log.is_lost)
    }

    fn lost_log(&self) -> Option<LostLog> {
        if !self.is_lost() {
            return None;
        }
        let running = self.running().map(|(member, _)| member);
        let latest = running.max_by_key(|member| member.checkpoints.copy)?;
        Some(LostLog {
            latest_copy: latest.profile.name.clone(),
            is_later: latest.checkpoints.copy > self.own.checkpoints.copy,
        })
    }

    pub(crate) fn status(&self, problem: Option<String>) -> ClusterStatus {
        let active = self.active().map(|(member, _)| member.id);
        let describe = |(member, health): &(&Announcement, Health)| GatewayView {
            name: member.profile.name.clone(),
            address: member.profile.address.clone(),
            state: match health {
                Health::Responsive | Health::Overdue => member.phase,
                Health::Silent => GatewayPhase::Silent,
            },
            is_self: member.id == self.own.id,
            role: if active == Some(member.id) {
                GatewayRole::Active
            } else {
                GatewayRole::Standby
            },
            position: member.log.position,
            lag: member.log.lag,
            problem: member.log.problem.clone(),
            notes: member.notes.clone(),
        };
        let mut gateways: Vec<_> = self.members.iter().map(describe).collect();
        gateways.sort_by(|left, right| left.name.cmp(&right.name));
        ClusterStatus {
            gateways,
            problem,
            lost_log: self.lost_log(),
            checkpoints: self.own.checkpoints,
        }
    }
}
