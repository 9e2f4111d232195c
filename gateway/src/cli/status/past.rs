//! The recent past in `status`: the alarms that have ended, and the starts.

use serde_json::Value;

use crate::cli::admin_client::{as_array, sanitize};
use crate::cli::screen::{BOLD, Screen, short_duration};

/// The most alarms and starts that are shown. They count apart, so that restarts hide no outage.
const MAX_ALARMS: usize = 5;
const MAX_STARTS: usize = 3;

/// Formats the recent alarms and starts in a response of `/api/v1/status`, newest first.
pub(super) fn recent(screen: Screen, status: &Value) -> String {
    let alarms = as_array(&status["recent_alarms"]).iter();
    let alarms = alarms.filter(|entry| entry["until"].is_string() && entry["caused_by"].is_null());
    let mut alarms = Vec::from_iter(alarms);
    // If there are too many, those that cost messages or were critical matter most.
    alarms.sort_by_key(|entry| entry["lost"] == 0 && entry["alarm"]["severity"] != "critical");
    let hidden = alarms.len().saturating_sub(MAX_ALARMS);
    let starts = as_array(&status["recent_starts"]).iter().take(MAX_STARTS);
    let mut events = Vec::from_iter(starts.map(start));
    events.extend(alarms.into_iter().take(MAX_ALARMS).map(alarm));
    events.sort_by(|(left, _), (right, _)| right.cmp(left));
    let lines = events
        .iter()
        .map(|(time, text)| screen.paragraph(BOLD, time, text, 2));
    let mut lines = Vec::from_iter(lines);
    if lines.is_empty() {
        return String::new();
    }
    lines.insert(0, screen.paint(BOLD, "HISTORY"));
    if hidden > 0 {
        lines.push(format!("The dashboard and `--json` list {hidden} more."));
    }
    lines.join("\n")
}

/// Returns the time and the description of a past alarm.
fn alarm(entry: &Value) -> (String, String) {
    let [code, subject, message] =
        ["code", "subject", "message"].map(|key| sanitize(&entry["alarm"][key]));
    let [seconds, count, backlog, lost] = ["seconds", "count", "largest_backlog", "lost"]
        .map(|key| entry[key].as_u64().unwrap_or_default());
    let is_interrupted = entry["interrupted"] == true;
    // After a crash, the time until the next start is included.
    let bound = if is_interrupted { "up to " } else { "" };
    let mut text = format!("{code} {subject}, for {bound}{}", short_duration(seconds));
    if count > 1 {
        text += &format!(" in {count} periods");
    }
    if is_interrupted {
        text += " until the gateway stopped";
    }
    if backlog > 0 {
        text += &format!(", backlog up to {backlog}");
    }
    if backlog > 0 || lost > 0 {
        text += &format!(", {lost} lost");
    }
    (sanitize(&entry["since"]), format!("{text}: {message}"))
}

/// Returns the time and the description of a start.
fn start(start: &Value) -> (String, String) {
    let mut text = sanitize(&start["message"]);
    if let Some(lost @ 1..) = start["lost_at_stop"].as_u64() {
        text += &format!(", {lost} lost at the stop");
    }
    (sanitize(&start["at"]), text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn outage_is_shown_among_later_warnings_and_starts() {
        let ended = |code, minute: u32, lost: u64| {
            json!({
                "alarm": { "code": code, "severity": "warning", "subject": "a", "message": "why" },
                "since": format!("03:{minute:02}"), "until": "04:00", "count": 2, "seconds": 600,
                "largest_backlog": lost * 2, "lost": lost,
            })
        };
        let mut alarms = Vec::from_iter((11..16).rev().map(|at| ended("route_paused", at, 0)));
        alarms.push(ended("broker_down", 0, 376));
        let starts = json!([{ "at": "03:05", "message": "started", "lost_at_stop": 4 }]);
        let status = json!({ "recent_alarms": alarms, "recent_starts": starts });
        let text = recent(Screen::default(), &status);
        assert_eq!(
            Vec::from_iter(text.lines().skip(4)),
            [
                "03:12 route_paused a, for 10m in 2 periods: why",
                "03:05 started, 4 lost at the stop",
                "03:00 broker_down a, for 10m in 2 periods, backlog up to 752, 376 lost: why",
                "The dashboard and `--json` list 1 more.",
            ]
        );
    }
}
