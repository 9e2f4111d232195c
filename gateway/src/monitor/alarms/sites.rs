//! The alarms about sites, and the entries of their absences in the history.

use std::collections::HashMap;

use weida_engine::Reason;
use weida_engine::adapter::SiteInfo;

use super::past::{Past, Raise, timestamp};
use super::{Alarm, AlarmCode, MANY_SITES, alarm};
use crate::monitor::history::Impact;

/// The most sites that get an alarm each. More share one.
const MAX_NAMED: usize = 5;

/// Returns the alarms of the sites that are gone or unhealthy.
pub(super) fn alarms(sites: &[SiteInfo]) -> Vec<Alarm> {
    let gone = Vec::from_iter(sites.iter().filter(|site| site.gone));
    let unhealthy = Vec::from_iter(sites.iter().filter(|site| site.unhealthy && !site.gone));
    let mut alarms = Vec::new();
    if gone.len() > MAX_NAMED {
        alarms.push(many_offline(&gone, sites.len()));
    } else {
        alarms.extend(gone.iter().map(|site| offline(&site.name, site.banned)));
    }
    if unhealthy.len() > MAX_NAMED {
        let message = summarize(&unhealthy, "unhealthy", sites.len());
        alarms.push(alarm(AlarmCode::SiteUnhealthy, MANY_SITES, message));
    } else {
        alarms.extend(unhealthy.into_iter().map(reported_problem));
    }
    alarms
}

fn offline(site: &str, is_banned: bool) -> Alarm {
    let cause = if is_banned {
        Reason::advised(
            "the site is offline, because it is banned",
            "To admit it again, lift the ban that `weida-gateway bans` shows. If it is gone for \
             good, remove its `[[peer]]` entry.",
        )
    } else {
        Reason::new("the site is offline")
    };
    alarm(AlarmCode::SiteOffline, site, cause)
}

fn many_offline(gone: &[&SiteInfo], total: usize) -> Alarm {
    let message = summarize(gone, "offline", total);
    let cause = match gone.iter().filter(|site| site.banned).count() {
        0 => Reason::from(message),
        banned if banned < gone.len() => Reason::from(format!("{message}; banned: {banned}")),
        _ => Reason::from(format!("{message}; all are banned")).with_remedy(
            "To admit them again, lift the bans that `weida-gateway bans` shows. If they are gone \
             for good, remove their `[[peer]]` entries.",
        ),
    };
    alarm(AlarmCode::SiteOffline, MANY_SITES, cause)
}

fn reported_problem(site: &SiteInfo) -> Alarm {
    let health = site.health.as_ref();
    let message = match health.and_then(|health| health.alarms.first()) {
        Some(worst) => format!(
            "the site reports {} for {}: {}",
            worst.code, worst.subject, worst.message
        ),
        None => "the site reports that it is unhealthy".to_owned(),
    };
    alarm(AlarmCode::SiteUnhealthy, &site.name, message)
}

/// Describes many sites that are in the same `state`.
fn summarize(sites: &[&SiteInfo], state: &str, total: usize) -> String {
    let names = Vec::from_iter(sites.iter().take(MAX_NAMED).map(|site| &*site.name)).join(", ");
    let count = sites.len();
    format!("{count} of {total} sites are {state}, among them {names}")
}

/// Keeps the history's entries for `site_offline`: one for each absence of a site, and one for each
/// shared alarm.
///
/// A site without an alarm of its own gets its entry when it returns. An active entry is evicted
/// last, so those of hundreds of sites would displace all others.
#[derive(Debug, Default)]
pub(super) struct Absences {
    /// The state at the last sample, by name.
    sites: HashMap<String, SiteSample>,
    has_shared_entry: bool,
}

#[derive(Debug, Default)]
struct SiteSample {
    /// For a site that is gone, when it was last seen, in seconds since the Unix epoch.
    gone_since: Option<u64>,
    is_banned: bool,
    has_entry: bool,
    total_lost: u64,
    /// The impact since the site went offline that its own entry does not have yet.
    unrecorded: Impact,
    /// The losses since then that no sample of the gone sites has counted yet.
    unshared_lost: u64,
}

impl SiteSample {
    /// Opens or updates the entry of a site that is gone.
    fn write_entry(&mut self, name: &str, past: &Past) {
        let Some(since) = self.gone_since else {
            return;
        };
        let alarm = offline(name, self.is_banned);
        let impact = std::mem::take(&mut self.unrecorded);
        write_entry(past, &alarm, since, impact, &mut self.has_entry);
    }

    /// Completes the entry of a site that was gone, and has returned or was removed.
    fn end_absence(&mut self, name: &str, past: &Past) {
        if self.gone_since.is_some() {
            self.write_entry(name, past);
            past.clear(AlarmCode::SiteOffline, name, timestamp());
            self.has_entry = false;
        }
    }

    fn update(&mut self, site: &SiteInfo) {
        let previous = std::mem::replace(&mut self.total_lost, site.hub_lost);
        if site.online {
            self.unrecorded = Impact::default();
            self.unshared_lost = 0;
        } else {
            // Commands can expire before the site counts as gone.
            let lost = site.hub_lost.saturating_sub(previous);
            self.unrecorded.lost += lost;
            self.unrecorded.backlog = self.unrecorded.backlog.max(site.hub_backlog);
            self.unshared_lost += lost;
        }
        self.is_banned = site.banned;
        self.gone_since = if site.gone { site.last_seen_at } else { None };
    }
}

/// Adds `impact` to the entry of `alarm`, which this opens unless it `is_open`.
fn write_entry(past: &Past, alarm: &Alarm, since: u64, impact: Impact, is_open: &mut bool) {
    if std::mem::replace(is_open, true) {
        past.update(alarm, || impact);
    } else {
        past.raise(Raise {
            alarm,
            since,
            impact,
            caused_by: None,
        });
    }
}

impl Absences {
    /// Updates the history from a sample of the sites.
    pub(super) fn record(&mut self, sites: &[SiteInfo], past: &Past) {
        let gone = Vec::from_iter(sites.iter().filter(|site| site.gone));
        let is_shared = gone.len() > MAX_NAMED;
        let mut shared = Impact::default();
        let mut previous = std::mem::take(&mut self.sites);
        for site in sites {
            let mut sample = previous.remove(&site.name).unwrap_or_default();
            if !site.gone {
                sample.end_absence(&site.name, past);
            }
            sample.update(site);
            if site.gone {
                shared.backlog += site.hub_backlog;
                shared.lost += std::mem::take(&mut sample.unshared_lost);
                if sample.has_entry || !is_shared {
                    sample.write_entry(&site.name, past);
                }
            }
            self.sites.insert(site.name.clone(), sample);
        }
        for (name, mut removed) in previous {
            removed.end_absence(&name, past);
        }
        // One site that has been away for a month must not date the outage of many.
        let mut times = Vec::from_iter(gone.iter().filter_map(|site| site.last_seen_at));
        times.sort_unstable();
        if let Some(since) = times.get(MAX_NAMED) {
            let alarm = many_offline(&gone, sites.len());
            write_entry(past, &alarm, *since, shared, &mut self.has_shared_entry);
        } else if std::mem::take(&mut self.has_shared_entry) {
            past.clear(AlarmCode::SiteOffline, MANY_SITES, timestamp());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::adapter::Links;
    use weida_engine::metrics::MetricsScope;

    use super::*;
    use crate::monitor::GatewayState;

    fn site(number: u64) -> SiteInfo {
        SiteInfo {
            name: format!("s{number}"),
            ..SiteInfo::default()
        }
    }

    fn gone(number: u64, since: u64) -> SiteInfo {
        SiteInfo {
            gone: true,
            last_seen_at: Some(since),
            ..site(number)
        }
    }

    fn sample(state: &GatewayState, sites: impl IntoIterator<Item = SiteInfo>) {
        state.peers().set_links(Links {
            sites: sites.into_iter().collect(),
            ..Links::default()
        });
        state.sample(Instant::now());
    }

    /// Returns the subject, minutes, largest backlog and losses of each absence, and if it lasts.
    fn history(state: &GatewayState) -> Vec<(String, u64, u64, u64, bool)> {
        let mut entries = state.past().alarms();
        entries.retain(|entry| entry.alarm.code == AlarmCode::SiteOffline);
        Vec::from_iter(entries.into_iter().map(|entry| {
            assert_eq!(entry.count, 1);
            (
                entry.alarm.subject,
                entry.seconds / 60,
                entry.largest_backlog,
                entry.lost,
                entry.until.is_none(),
            )
        }))
    }

    #[test]
    fn unhealthy_sites_are_named_and_many_share_one_alarm() {
        let sites = Vec::from_iter((0..7).map(|number| SiteInfo {
            unhealthy: number > 0,
            ..site(number)
        }));
        for (count, subject) in [(2, "s1"), (7, "sites")] {
            let alarms = alarms(&sites[..count]);
            assert_eq!(alarms.len(), 1);
            assert_eq!(alarms[0].code, AlarmCode::SiteUnhealthy);
            assert_eq!(alarms[0].subject, subject);
        }
    }

    #[test]
    fn advice_about_power_is_given_only_if_a_site_is_not_banned() {
        for (count, banned) in [(1, 0), (1, 1), (7, 0), (7, 3), (7, 7)] {
            let sites = Vec::from_iter((0..count).map(|number| SiteInfo {
                banned: number < banned,
                ..gone(number, 0)
            }));
            let alarm = alarms(&sites).remove(0);
            assert_eq!(alarm.message.contains("banned"), banned > 0, "{alarm:?}");
            assert_eq!(alarm.remedy.contains("power"), banned < count, "{alarm:?}");
        }
    }

    #[tokio::test]
    async fn each_absence_counts_from_the_last_packet_with_the_losses_before_its_alarm() {
        let state = GatewayState::new("hub".into(), None, MetricsScope::default());
        let with = |hub_backlog, hub_lost, site: SiteInfo| {
            [SiteInfo {
                hub_backlog,
                hub_lost,
                ..site
            }]
        };
        let online = || SiteInfo {
            online: true,
            ..site(7)
        };
        let since = timestamp() - 120;
        sample(&state, with(9, 1, online()));
        sample(&state, with(6, 1, site(7)));
        sample(&state, with(0, 7, site(7)));
        sample(&state, with(0, 7, gone(7, since)));
        sample(&state, with(0, 8, gone(7, since)));
        sample(&state, with(0, 8, online()));
        sample(&state, with(2, 8, gone(7, timestamp())));
        assert_eq!(
            history(&state),
            [("s7".into(), 0, 2, 0, true), ("s7".into(), 2, 6, 7, false)]
        );
    }

    #[tokio::test]
    async fn each_absence_has_its_times_and_losses_although_many_sites_share_an_alarm() {
        let state = GatewayState::new("hub".into(), None, MetricsScope::default());
        let now = timestamp();
        let run = |numbers: &[u64], hub_lost| {
            let sites = (0..8).map(|number| {
                let site = if numbers.contains(&number) {
                    gone(number, now - 60 * (10 - number))
                } else {
                    SiteInfo {
                        online: true,
                        ..site(number)
                    }
                };
                SiteInfo { hub_lost, ..site }
            });
            sample(&state, sites);
        };
        run(&[0], 0);
        run(&[0, 1, 2, 3, 4, 5, 6, 7], 1);
        run(&[0, 1, 2, 3, 4, 5, 6, 7], 3);
        assert_eq!(history(&state).len(), 2);
        run(&[0, 1, 2, 3, 4, 5, 6], 3);
        run(&[0, 1], 3);

        let mut entries = history(&state);
        entries.sort();
        let own = (0..8).map(|number| (format!("s{number}"), 10 - number, 0, 3, number < 2));
        let shared = ("sites".to_owned(), 5, 0, 24, false);
        assert_eq!(entries, Vec::from_iter(own.chain([shared])));
    }
}
