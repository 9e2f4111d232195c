//! The recent past in `status`: the alarms that have ended, and the starts.

use weida_engine::message::untrusted::escape;

use crate::admin::Status;
use crate::cli::screen::{BOLD, Screen, short_duration};
use crate::monitor::{RaisedAlarm, Severity, StartInfo};

/// The most alarms and starts that are shown. They count apart, so that restarts hide no outage.
const MAX_ALARMS: usize = 5;
const MAX_STARTS: usize = 3;

/// Formats the recent alarms and starts, newest first.
pub(super) fn recent(screen: Screen, status: &Status) -> String {
    let alarms = status.recent_alarms.iter();
    let alarms = alarms.filter(|entry| entry.until.is_some() && entry.caused_by.is_none());
    let mut alarms = Vec::from_iter(alarms);
    // If there are too many, those that cost messages or were critical matter most.
    alarms.sort_by_key(|entry| entry.lost == 0 && entry.alarm.severity != Severity::Critical);
    let hidden = alarms.len().saturating_sub(MAX_ALARMS);
    let starts = status.recent_starts.iter().take(MAX_STARTS);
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
fn alarm(entry: &RaisedAlarm) -> (String, String) {
    let alarm = &entry.alarm;
    // After a crash, the time until the next start is included.
    let bound = if entry.interrupted { "up to " } else { "" };
    let duration = short_duration(entry.seconds);
    let code = alarm.code.as_str();
    let mut text = format!("{code} {}, for {bound}{duration}", alarm.subject);
    if entry.count > 1 {
        text += &format!(" in {} periods", entry.count);
    }
    if entry.interrupted {
        text += " until the gateway stopped";
    }
    if entry.largest_backlog > 0 {
        text += &format!(", backlog up to {}", entry.largest_backlog);
    }
    if entry.largest_backlog > 0 || entry.lost > 0 {
        text += &format!(", {} lost", entry.lost);
    }
    text.extend([": ", &alarm.message]);
    (escape(&entry.since), escape(&text))
}

/// Returns the time and the description of a start.
fn start(start: &StartInfo) -> (String, String) {
    let mut text = escape(&start.message);
    if start.lost_at_stop > 0 {
        text += &format!(", {} lost at the stop", start.lost_at_stop);
    }
    (escape(&start.at), text)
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
                "largest_backlog": lost * 2, "lost": lost, "interrupted": false,
            })
        };
        let mut alarms = Vec::from_iter((11..16).rev().map(|at| ended("route_paused", at, 0)));
        alarms.push(ended("broker_down", 0, 376));
        let starts = json!([{
            "at": "03:05", "name": "a", "version": "1", "previous_run": "stopped",
            "message": "started", "lost_at_stop": 4,
        }]);
        let status = json!({ "recent_alarms": alarms, "recent_starts": starts });
        let text = recent(Screen::default(), &serde_json::from_value(status).unwrap());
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
