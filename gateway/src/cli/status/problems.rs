//! The problems in `status`: the alarms with their remedies, followed by the brokers and routes
//! that wait for a reason that no alarm gives yet.

use std::collections::BTreeMap;

use weida_engine::adapter::DeniedPeer;
use weida_engine::message::untrusted::{escape, escape_name};

use crate::admin::{BrokerInfo, PathView, RouteView, Status};
use crate::cli::admin_client::escape_optional;
use crate::cli::file_changes::FileChanges;
use crate::cli::screen::{BOLD, Screen, join_names, merge_names, short_duration, state_style};
use crate::monitor::{Alarm, AlarmCode};

/// A problem without its subject, so that the subjects that share it can be listed together.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Problem {
    /// The severity of an alarm, or else the state of the subject.
    label: String,
    /// The code of an alarm.
    code: String,
    message: String,
    remedy: String,
}

impl Problem {
    fn new(label: &str, message: String) -> Self {
        Self {
            label: label.to_owned(),
            message,
            ..Self::default()
        }
    }

    fn render(&self, screen: Screen, subjects: &str) -> String {
        let label = match &*self.code {
            "" => self.label.clone(),
            code => format!("{}[{code}]", self.label),
        };
        let style = state_style(&self.label).bold();
        let message = &self.message;
        let text = screen.paragraph(style, &label, &format!("{subjects}: {message}"), 2);
        match &*crate::hints::complete(&self.remedy) {
            "" => text,
            remedy => format!("{text}\n{}", screen.paragraph(BOLD, "  fix:", remedy, 7)),
        }
    }
}

/// A broker or a route that waits.
struct Wait<'a> {
    name: &'a str,
    /// An alarm can have this subject instead of the name.
    id: &'a str,
    state: &'a str,
    reason: &'a str,
    remedy: Option<&'a String>,
    seconds: u64,
}

impl<'a> Wait<'a> {
    fn of_broker(broker: &'a BrokerInfo) -> Option<Self> {
        if broker.state == "running" {
            return None;
        }
        Some(Self {
            name: &broker.name,
            id: &broker.name,
            state: &broker.state,
            reason: broker.reason.as_deref()?,
            remedy: broker.remedy.as_ref(),
            seconds: broker.for_seconds,
        })
    }

    fn of_route(route: &'a RouteView) -> Option<Self> {
        Some(Self {
            name: &route.name,
            id: &route.id,
            state: &route.state,
            reason: route.reason.as_deref()?,
            remedy: route.remedy.as_ref(),
            seconds: route.waiting_seconds.unwrap_or_default() as u64,
        })
    }

    fn to_problem(&self) -> Problem {
        let mut message = escape(self.reason);
        if self.seconds > 0 {
            message += &format!(" (for {})", short_duration(self.seconds));
        }
        Problem {
            remedy: escape_optional(self.remedy),
            ..Problem::new(&escape(self.state), message)
        }
    }
}

/// Formats the problems, the most severe first.
pub(in crate::cli) fn problems(screen: Screen, status: &Status) -> String {
    let alarms = status.alarms.iter();
    let alarms = alarms.filter(|alarm| has_own_cause(alarm, status));
    let mut all = Vec::from_iter(alarms.map(alarm));
    if let Some(cluster) = &status.cluster
        && let Some(problem) = cluster.problem.as_deref().map(escape)
        && !all
            .iter()
            .any(|(_, alarm)| alarm.message.contains(&problem))
    {
        all.push(("cluster".to_owned(), Problem::new("waiting", problem)));
    }
    let down = Vec::from_iter(status.brokers.iter().filter_map(Wait::of_broker));
    // A broker that is down is one problem, however many routes wait for it.
    let routes = status.routes.iter();
    let routes = routes.filter(|route| !down.iter().any(|broker| waits_for(route, broker.name)));
    let routes = Vec::from_iter(routes.filter_map(Wait::of_route));
    for wait in down.iter().chain(&routes) {
        let reason = escape(wait.reason);
        let explains = |(subject, alarm): &(String, Problem)| {
            (subject == wait.name || subject == wait.id) && alarm.message.contains(&reason)
        };
        if !reason.is_empty() && !all.iter().any(explains) {
            all.push((escape(wait.name), wait.to_problem()));
        }
    }
    all.extend(status.denied_peers.iter().map(denial));
    all.extend(status.paths.iter().filter_map(path_warning));
    all.sort_by_key(|(_, problem)| match &*problem.label {
        "critical" => 0,
        "warning" => 1,
        "info" => 3,
        _ => 2,
    });
    let merged = merge_names(all).into_iter();
    Vec::from_iter(merged.map(|(subjects, problem)| problem.render(screen, &subjects))).join("\n")
}

fn alarm(alarm: &Alarm) -> (String, Problem) {
    let problem = Problem {
        label: alarm.severity.as_str().to_owned(),
        code: alarm.code.as_str().to_owned(),
        message: escape(&alarm.message),
        remedy: escape(&alarm.remedy),
    };
    (escape(&alarm.subject), problem)
}

/// Returns `false` for the alarm of a route that only waits for a broker with an alarm.
fn has_own_cause(alarm: &Alarm, status: &Status) -> bool {
    use AlarmCode::{BrokerDown, MessagesWaiting, RouteFailing, RouteStuck};

    if !matches!(alarm.code, RouteStuck | RouteFailing | MessagesWaiting) {
        return true;
    }
    let mut outages = status
        .alarms
        .iter()
        .filter(|other| other.code == BrokerDown);
    let mut routes = status.routes.iter();
    let route = routes.find(|route| route.name == alarm.subject);
    route.is_none_or(|route| !outages.any(|outage| waits_for(route, &outage.subject)))
}

fn waits_for(route: &RouteView, broker: &str) -> bool {
    // The definition is the user's table, which has no type in the API.
    let is_at = |end: &str| {
        let end = &route.definition[end];
        end["broker"] == broker || end["socket"] == broker
    };
    let is_waiting = matches!(&*route.state, "retrying" | "blocked" | "broken");
    is_waiting && (is_at("from") || is_at("to"))
}

fn path_warning(path: &PathView) -> Option<(String, Problem)> {
    let warning = escape(path.warning.as_deref()?);
    Some((escape(&path.path), Problem::new("warning", warning)))
}

fn denial(denied: &DeniedPeer) -> (String, Problem) {
    let key = escape(&denied.key);
    let operation = escape(&denied.operation);
    // Any stranger can choose the path.
    let path = escape_name(&denied.path);
    let message = format!(
        "peer:{key} has no ACL rule with {operation} = [\"{path}\"], by key or by the `groups` of \
         a [[peer]]"
    );
    (path, Problem::new("denied", message))
}

/// Formats the warning that the file is not the active configuration.
pub(super) fn file_changes(screen: Screen, changes: FileChanges) -> String {
    let problem = Problem {
        remedy: changes.remedy.to_owned(),
        ..Problem::new("warning", changes.description)
    };
    problem.render(screen, "configuration")
}

/// Formats the commonest causes for which each listener has recently refused something.
pub(super) fn refusals(screen: Screen, status: &Status) -> String {
    const MAX_CAUSES: usize = 3;

    let mut listeners = Vec::from_iter(&status.listeners);
    listeners.dedup_by(|one, other| one.name == other.name);
    let mut lines = Vec::new();
    for listener in listeners {
        let name = &listener.name;
        for refusals in listener.recent_refusals.iter().take(MAX_CAUSES) {
            let ago = short_duration(refusals.last_seen_seconds);
            let text = format!("listener {name}, until {ago} ago, {}", refusals.message);
            lines.push(screen.paragraph(BOLD, "refused:", &escape(&text), 2));
        }
    }
    lines.join("\n")
}

/// Formats the topics that nothing has recently taken, with one line for each listener and path.
pub(super) fn unmatched_topics(screen: Screen, status: &Status) -> String {
    const MAX_AGE_SECONDS: u64 = 600;

    let mut by_place = BTreeMap::<&str, Vec<String>>::new();
    for unmatched in &status.unmatched_topics {
        if unmatched.last_seen_seconds <= MAX_AGE_SECONDS {
            let topic = format!("`{}`", escape_name(&unmatched.topic));
            by_place.entry(&unmatched.at).or_default().push(topic);
        }
    }
    let lines = by_place.into_iter().map(|(place, topics)| {
        let place = escape(place);
        let topics = join_names(&topics);
        let text = format!("at {place}, no route or subscriber took {topics}");
        screen.paragraph(BOLD, "unmatched:", &text, 2)
    });
    Vec::from_iter(lines).join("\n")
}

/// Formats a hint for each route that has matched nothing, probably by mistake.
pub(in crate::cli) fn hints(screen: Screen, status: &Status) -> String {
    let hints = status.routes.iter().filter_map(|route| {
        let hint = route.unmatched.as_ref()?;
        let mut text = format!("route {} {}", route.name, hint.message);
        if !hint.similar_topics.is_empty() {
            text += &format!(
                "; similar topics seen: `{}`",
                hint.similar_topics.join("`, `")
            );
        }
        Some(screen.paragraph(BOLD, "hint:", &escape(&text), 2))
    });
    Vec::from_iter(hints).join("\n")
}
