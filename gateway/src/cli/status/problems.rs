//! The problems in `status`: the alarms with their remedies, followed by the brokers and routes
//! that wait for a reason that no alarm gives yet.

use serde_json::Value;
use weida_engine::message::untrusted::escape_name;

use crate::cli::admin_client::{as_array, sanitize};
use crate::cli::file_changes::FileChanges;
use crate::cli::screen::{BOLD, Screen, merge_names, short_duration, state_style};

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

/// Formats the problems in a response of `/api/v1/status`, the most severe first.
pub(in crate::cli) fn problems(screen: Screen, status: &Value) -> String {
    let items = |key: &str| as_array(&status[key]).iter();
    let alarms = items("alarms").filter(|alarm| has_own_cause(alarm, status));
    let mut all = Vec::from_iter(alarms.map(alarm));
    let cluster = sanitize(&status["cluster"]["problem"]);
    if !cluster.is_empty()
        && !all
            .iter()
            .any(|(_, alarm)| alarm.message.contains(&cluster))
    {
        all.push(("cluster".to_owned(), Problem::new("waiting", cluster)));
    }
    let is_down = |broker: &&Value| broker["state"] != "running" && broker["reason"].is_string();
    let down = Vec::from_iter(items("brokers").filter(is_down));
    // A broker that is down is one problem, however many routes wait for it.
    let routes = items("routes")
        .filter(|route| !down.iter().any(|broker| waits_for(route, &broker["name"])));
    for item in down.iter().copied().chain(routes) {
        let [name, state, reason] = ["name", "state", "reason"].map(|key| sanitize(&item[key]));
        let explains = |(subject, alarm): &(String, Problem)| {
            (*subject == name || item["id"] == *subject) && alarm.message.contains(&reason)
        };
        if !reason.is_empty() && !all.iter().any(explains) {
            let problem = Problem {
                remedy: sanitize(&item["remedy"]),
                ..Problem::new(&state, reason + &duration(item))
            };
            all.push((name, problem));
        }
    }
    all.extend(items("denied_peers").map(denial));
    all.extend(items("paths").filter_map(path_warning));
    all.sort_by_key(|(_, problem)| match &*problem.label {
        "critical" => 0,
        "warning" => 1,
        "info" => 3,
        _ => 2,
    });
    let merged = merge_names(all).into_iter();
    Vec::from_iter(merged.map(|(subjects, problem)| problem.render(screen, &subjects))).join("\n")
}

fn alarm(alarm: &Value) -> (String, Problem) {
    let [subject, label, code, message, remedy] =
        ["subject", "severity", "code", "message", "remedy"].map(|key| sanitize(&alarm[key]));
    (
        subject,
        Problem {
            label,
            code,
            message,
            remedy,
        },
    )
}

/// Returns `false` for the alarm of a route that only waits for a broker with an alarm.
fn has_own_cause(alarm: &Value, status: &Value) -> bool {
    let items = |key: &str| as_array(&status[key]).iter();
    let code = alarm["code"].as_str().unwrap_or_default();
    if !matches!(code, "route_stuck" | "route_failing" | "messages_waiting") {
        return true;
    }
    let mut outages = items("alarms").filter(|other| other["code"] == "broker_down");
    let route = items("routes").find(|route| route["name"] == alarm["subject"]);
    route.is_none_or(|route| !outages.any(|outage| waits_for(route, &outage["subject"])))
}

fn waits_for(route: &Value, broker_name: &Value) -> bool {
    let is_at = |end: &str| {
        let end = &route["definition"][end];
        end["broker"] == *broker_name || end["socket"] == *broker_name
    };
    let is_waiting = matches!(
        route["state"].as_str(),
        Some("retrying" | "blocked" | "broken")
    );
    is_waiting && (is_at("from") || is_at("to"))
}

/// Formats how long a route or a broker has been in its state, if that is known.
fn duration(item: &Value) -> String {
    match ["waiting_seconds", "for_seconds"]
        .iter()
        .find_map(|key| item[*key].as_f64())
    {
        Some(seconds) if seconds >= 1.0 => format!(" (for {})", short_duration(seconds as u64)),
        Some(_) | None => String::new(),
    }
}

fn path_warning(path: &Value) -> Option<(String, Problem)> {
    let [path, warning] = ["path", "warning"].map(|key| sanitize(&path[key]));
    (!warning.is_empty()).then(|| (path, Problem::new("warning", warning)))
}

fn denial(denied: &Value) -> (String, Problem) {
    let [key, operation] = ["key", "operation"].map(|key| sanitize(&denied[key]));
    // Any stranger can choose the path.
    let path = escape_name(denied["path"].as_str().unwrap_or_default());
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
pub(super) fn refusals(screen: Screen, status: &Value) -> String {
    const MAX_CAUSES: usize = 3;

    let mut listeners = Vec::from_iter(as_array(&status["listeners"]));
    listeners.dedup_by_key(|listener| listener["name"].clone());
    let mut lines = Vec::new();
    for listener in listeners {
        let name = sanitize(&listener["name"]);
        for refusals in as_array(&listener["recent_refusals"])
            .iter()
            .take(MAX_CAUSES)
        {
            let ago = short_duration(refusals["last_seen_seconds"].as_u64().unwrap_or_default());
            let message = sanitize(&refusals["message"]);
            let text = format!("listener {name}, until {ago} ago, {message}");
            lines.push(screen.paragraph(BOLD, "refused:", &text, 2));
        }
    }
    lines.join("\n")
}

/// Formats a hint for each route that has matched nothing.
pub(in crate::cli) fn hints(screen: Screen, status: &Value) -> String {
    let hints = as_array(&status["routes"]).iter().filter_map(|route| {
        let hint = &route["unmatched"];
        let message = sanitize(hint.get("message")?);
        let mut text = format!("route {} {message}", sanitize(&route["name"]));
        let topics = Vec::from_iter(as_array(&hint["similar_topics"]).iter().map(sanitize));
        if !topics.is_empty() {
            text += &format!("; similar topics seen: `{}`", topics.join("`, `"));
        }
        Some(screen.paragraph(BOLD, "hint:", &text, 2))
    });
    Vec::from_iter(hints).join("\n")
}
