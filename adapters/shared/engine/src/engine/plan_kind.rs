//! The kinds of plan that the simulation of guarantees draws. A test of the gateway checks that they
//! include the plan of every pair of ends.

use std::time::Duration;

use super::guarantee::DeliveryPlan;
use super::settings::{Lifetime, Overflow, RouteSettings, SpoolPlan, Unroutable};
use crate::message::terms::{Keeps, MaxWait};

/// The settings of a route that decide what happens to a message, without sizes and durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanKind {
    /// See [`RouteSettings::plan`].
    pub plan: DeliveryPlan,
    /// See [`RouteSettings::spool`].
    pub spool: SpoolPlan,
    /// See [`RouteSettings::overflow`].
    pub overflow: Overflow,
    /// See [`RouteSettings::on_unroutable`].
    pub on_unroutable: Unroutable,
    /// See [`RouteSettings::lifetime`]. A timeout is always [`TIMEOUT`](Self::TIMEOUT).
    pub lifetime: Lifetime,
}

impl PlanKind {
    /// Stands for any explicit `timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(8);

    /// Returns the kind of a route's plan.
    #[must_use]
    pub const fn of(settings: &RouteSettings) -> Self {
        Self {
            plan: settings.plan,
            spool: settings.spool,
            overflow: settings.overflow,
            on_unroutable: settings.on_unroutable,
            lifetime: match settings.lifetime {
                Lifetime::Unlimited => Lifetime::Unlimited,
                Lifetime::Timeout(_) => Lifetime::Timeout(Self::TIMEOUT),
                Lifetime::ShortUnless(_) => Lifetime::ShortUnless(&[]),
            },
        }
    }

    /// Returns the kinds that the simulation draws.
    #[must_use]
    pub fn simulated() -> Vec<Self> {
        let spill_from_queue = SpoolPlan {
            while_stopped: false,
            ..SpoolPlan::SPILL
        };
        let mut bases = vec![
            (
                DeliveryPlan::AtMostOnce,
                SpoolPlan::TO_UNBLOCK,
                Overflow::Block,
            ),
            (
                DeliveryPlan::AtMostOnce,
                SpoolPlan::TO_UNBLOCK,
                Overflow::DropNewest,
            ),
            (DeliveryPlan::AtMostOnce, spill_from_queue, Overflow::Spill),
        ];
        for plan in [DeliveryPlan::AtLeastOnce, DeliveryPlan::UntilSent] {
            bases.extend([
                (
                    plan(Keeps::Acknowledged),
                    SpoolPlan::TO_UNBLOCK,
                    Overflow::Block,
                ),
                (
                    plan(Keeps::Acknowledged),
                    SpoolPlan::DEFAULT,
                    Overflow::Block,
                ),
                (
                    plan(Keeps::Acknowledged),
                    SpoolPlan::IN_OUTAGE,
                    Overflow::Block,
                ),
                (plan(Keeps::All), SpoolPlan::IN_OUTAGE, Overflow::Block),
                (plan(Keeps::All), SpoolPlan::DEFAULT, Overflow::Block),
                (plan(Keeps::All), SpoolPlan::SPILL, Overflow::Spill),
                (plan(Keeps::All), spill_from_queue, Overflow::Spill),
            ]);
        }
        for (max_wait, spool) in [
            (MaxWait::None, SpoolPlan::DEFAULT),
            (MaxWait::Brief, SpoolPlan::DEFAULT),
            (MaxWait::WhileMoving, SpoolPlan::DEFAULT),
            (MaxWait::Unlimited, SpoolPlan::TO_UNBLOCK),
            (MaxWait::Unlimited, SpoolPlan::IN_OUTAGE),
        ] {
            let plan = DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(max_wait));
            bases.push((plan, spool, Overflow::Block));
        }
        let policies = [
            Unroutable::Retry,
            Unroutable::Filter,
            Unroutable::DeadLetter,
            Unroutable::Drop,
        ];
        let lifetimes = [
            Lifetime::Unlimited,
            Lifetime::Timeout(Self::TIMEOUT),
            Lifetime::ShortUnless(&[]),
        ];
        let mut kinds = Vec::new();
        for lifetime in lifetimes {
            for on_unroutable in policies {
                kinds.extend(bases.iter().map(|&(plan, spool, overflow)| Self {
                    plan,
                    spool,
                    overflow,
                    on_unroutable,
                    lifetime,
                }));
            }
        }
        kinds
    }
}
