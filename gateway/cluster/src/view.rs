//! Derives from the announcements what this gateway should do, and what it reports.

use std::cmp::Reverse;

use weida_bridge::adapter::members::{GatewayPhase, GatewayView, ShardView};

use crate::Checkpoints;
use crate::announcement::{Announcement, Role, ShardReport};
use crate::placement::{Assignment, Holders, place};
use crate::roster::{Health, Roster};

/// A gateway's view of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Whether this gateway has found the others, and its settings match theirs.
    pub has_joined: bool,
    /// The known gateways, including this one, ordered by name.
    pub gateways: Vec<GatewayView>,
    /// All shards, in order. It is empty until the coordinator runs.
    pub shards: Vec<ShardView>,
    /// Why this gateway cannot read or write one of its logs at the moment.
    pub problem: Option<String>,
    /// The checkpoints of all shards, in order. Save them, and give them to the next coordinator.
    /// A closed copy without a checkpoint can be deleted.
    pub checkpoints: Vec<Checkpoints>,
}

/// The cluster at one moment.
pub(crate) struct View<'a> {
    own: &'a Announcement,
    members: Vec<(&'a Announcement, Health)>,
    /// The gateways that can be given shards.
    candidates: Vec<&'a Announcement>,
    /// The gateways that get no shards, each with a candidate that it is not connected to.
    excluded: Vec<(&'a Announcement, &'a Announcement)>,
    /// Whether this gateway is excluded, and has fewer connections than a candidate.
    pub(crate) is_cut_off: bool,
    shards: Vec<ShardReports<'a>>,
    /// This is empty if there is no candidate.
    assignments: Vec<Assignment>,
}

#[derive(Clone, Default)]
struct ShardReports<'a> {
    owner: Option<(&'a Announcement, &'a ShardReport)>,
    /// Orders gateways that report the same shard as theirs.
    rank: (bool, u64),
    /// The owner as a candidate, unless it is giving the shard up.
    holder: Option<usize>,
    is_owned: bool,
    is_lost: bool,
    /// The candidates that follow the shard.
    followers: Vec<(usize, &'a ShardReport)>,
}

const fn is_caught_up(report: &ShardReport) -> bool {
    matches!(report.role, Role::Follower { is_caught_up: true })
}

fn reaches(from: &Announcement, to: &Announcement) -> bool {
    from.id == to.id || (from.reaches.as_ref()).is_none_or(|ids| ids.contains(&to.id))
}

fn is_available((member, health): &(&Announcement, Health)) -> bool {
    *health == Health::Responsive
        && matches!(member.phase, GatewayPhase::Joining | GatewayPhase::Running)
}

impl<'a> View<'a> {
    pub(crate) fn new(roster: &'a Roster) -> Self {
        let (members, shard_count) = (roster.members(), roster.own.checkpoints.len());
        // The candidates are all connected to each other. The gateways that are easiest to reach
        // come first, and among those the owners.
        let available = members.iter().copied().filter(is_available);
        let available = Vec::from_iter(available.map(|member| member.0));
        let rank = |member: &Announcement| {
            let reaching = available.iter().filter(|other| reaches(other, member));
            let both_ways = reaching.clone().filter(|other| reaches(member, other));
            (both_ways.count(), reaching.count())
        };
        let mut ranked = available.clone();
        ranked.sort_by_cached_key(|member| {
            let mut roles = member.shards.iter().map(|report| report.role);
            let is_owner = roles.any(|role| matches!(role, Role::Owner { .. }));
            Reverse((rank(member), is_owner))
        });
        let (mut candidates, mut excluded) = (Vec::<&Announcement>::new(), Vec::new());
        for member in ranked {
            let is_apart =
                |other: &&&Announcement| !reaches(member, other) || !reaches(other, member);
            match candidates.iter().find(is_apart) {
                Some(other) => excluded.push((member, *other)),
                None => candidates.push(member),
            }
        }
        candidates.sort_by_key(|member| member.id);
        let is_cut_off = (excluded.iter())
            .any(|(member, other)| member.id == roster.own.id && rank(member) < rank(other));

        let mut shards = vec![ShardReports::default(); shard_count];
        for &(member, health) in members.iter().filter(|member| member.1 != Health::Silent) {
            let is_responsive = health == Health::Responsive;
            let candidate = candidates.iter().position(|other| other.id == member.id);
            for report in (member.shards.iter()).filter(|report| report.index < shard_count) {
                let shard = &mut shards[report.index];
                match report.role {
                    Role::Follower { .. } if report.is_lost => shard.is_lost = true,
                    Role::Follower { .. } => {
                        shard.followers.extend(candidate.map(|at| (at, report)));
                    }
                    // Epochs start again if a shard's log is deleted, so they come second.
                    Role::Owner {
                        epoch,
                        is_releasing,
                    } if (is_responsive, epoch) > shard.rank => {
                        (shard.owner, shard.rank) =
                            (Some((member, report)), (is_responsive, epoch));
                        shard.is_owned = is_available(&(member, health)) && !is_releasing;
                        shard.holder = candidate.filter(|_| !is_releasing);
                    }
                    Role::Owner { .. } => {}
                }
            }
        }
        let rebalance = members.iter().all(|member| member.1 != Health::Overdue)
            && (shards.iter()).all(|shard| shard.is_owned == shard.holder.is_some());
        let holders = Vec::from_iter(shards.iter().map(|shard| Holders {
            owner: shard.holder,
            followers: shard.followers.iter().map(|(at, _)| *at).collect(),
        }));
        let assignments = place(&holders, candidates.len(), rebalance);
        Self {
            own: &roster.own,
            members,
            candidates,
            excluded,
            is_cut_off,
            shards,
            assignments,
        }
    }

    fn is_self(&self, candidate: usize) -> bool {
        self.candidates[candidate].id == self.own.id
    }

    fn assigned_follower(&self, index: usize) -> Option<usize> {
        self.assignments.get(index)?.follower
    }

    /// Returns whether the shard has an owner that is responsive and not giving it up.
    pub(crate) fn is_owned(&self, index: usize) -> bool {
        self.shards[index].is_owned && !self.is_lost(index)
    }

    /// Returns whether a gateway has found that the shard's log has lost changes.
    pub(crate) fn is_lost(&self, index: usize) -> bool {
        self.shards[index].is_lost
    }

    /// Returns why a gateway gets no shards.
    fn problem(&self, id: u64) -> Option<String> {
        let &(member, other) = self.excluded.iter().find(|(member, _)| member.id == id)?;
        let (from, to) = match reaches(other, member) {
            true => (&member.profile, &other.profile),
            false => (&other.profile, &member.profile),
        };
        Some(format!(
            "gets no shards, because {} cannot reach {} at {}; allow UDP to that address, or set \
             `cluster.bind` and `cluster.advertise`",
            from.name,
            to.name,
            to.address.as_deref().unwrap_or_default()
        ))
    }

    /// Returns whether this gateway should start to follow the shard.
    pub(crate) fn should_follow(&self, index: usize) -> bool {
        (self.assigned_follower(index)).is_some_and(|follower| self.is_self(follower))
    }

    /// Returns whether this gateway can stop following the shard without delaying a takeover.
    pub(crate) fn is_relieved(&self, index: usize) -> bool {
        let mut followers = self.shards[index].followers.iter();
        self.is_owned(index)
            && !self.should_follow(index)
            && followers.any(|(follower, report)| {
                self.assigned_follower(index) == Some(*follower) && is_caught_up(report)
            })
    }

    /// Returns whether a shard of this gateway belongs elsewhere, and a release would get it there.
    pub(crate) fn should_move(&self, index: usize) -> bool {
        let [(follower, report)] = self.shards[index].followers[..] else {
            return false;
        };
        (self.shards[index].holder).is_some_and(|owner| self.is_self(owner))
            && self.assignments[index].target == follower
            && is_caught_up(report)
    }

    /// Returns whether a leaving owner would gain nothing by keeping the shard a little longer.
    pub(crate) fn is_ready_for_release(&self, index: usize) -> bool {
        let mut followers = self.shards[index].followers.iter();
        self.candidates.is_empty() || followers.any(|(_, report)| is_caught_up(report))
    }

    pub(crate) fn status(&self, has_joined: bool, problem: Option<String>) -> ClusterStatus {
        let mut gateways =
            Vec::from_iter(self.members.iter().map(|(member, health)| GatewayView {
                name: member.profile.name.clone(),
                address: member.profile.address.clone(),
                is_self: member.id == self.own.id,
                state: match health {
                    Health::Responsive | Health::Overdue => member.phase,
                    Health::Silent => GatewayPhase::Silent,
                },
                shards: Vec::from_iter((0..self.shards.len()).filter(|index| {
                    (self.shards[*index].owner).is_some_and(|(owner, _)| owner.id == member.id)
                })),
                problem: self.problem(member.id),
                notes: member.notes.clone(),
            }));
        gateways.sort_by(|left, right| left.name.cmp(&right.name));
        ClusterStatus {
            has_joined,
            gateways,
            shards: Vec::from_iter((0..self.shards.len()).map(|index| self.shard_status(index))),
            problem,
            checkpoints: self.own.checkpoints.clone(),
        }
    }

    fn shard_status(&self, index: usize) -> ShardView {
        let shard = &self.shards[index];
        let (owner, followers) = (shard.owner, shard.followers.iter());
        let own = followers.clone().find(|(at, _)| self.is_self(*at));
        let standby = own.or_else(|| followers.max_by_key(|(_, report)| is_caught_up(report)));
        let reports = owner.map(|owner| owner.1).into_iter();
        let mut reports = reports.chain(standby.map(|standby| standby.1));
        let position = match own {
            Some((_, report)) => Some(report.position),
            None => reports.clone().map(|report| report.position).max(),
        };
        let copy = |member: &Announcement| member.checkpoints.get(index)?.copy;
        let running = (self.members.iter()).filter(|(_, health)| *health != Health::Silent);
        let latest = running.max_by_key(|(member, _)| copy(member));
        let latest = latest.map(|(member, _)| *member).filter(|_| shard.is_lost);
        let later = latest.filter(|latest| copy(latest) > copy(self.own));
        let lost = latest.map(|latest| {
            format!(
                "its stream has lost acknowledged records; run `weida-gateway cluster recover` on {}",
                latest.profile.name
            )
        });
        ShardView {
            index,
            owner: owner.map(|(owner, _)| owner.profile.name.clone()),
            is_local: owner.is_some_and(|(owner, _)| owner.id == self.own.id),
            standby: standby.map(|(standby, _)| self.candidates[*standby].profile.name.clone()),
            position: position.unwrap_or(0),
            lag: standby.map_or(0, |(_, report)| report.lag),
            problem: lost.or_else(|| reports.find_map(|report| report.problem.clone())),
            is_lost: shard.is_lost,
            later_copy: later.map(|later| later.profile.name.clone()),
        }
    }
}
