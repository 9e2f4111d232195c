//! The reports of a site about its health. See `docs/internals/wire-protocol.md#health-reports`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::adapter::{SiteAlarm, SiteHealth};
use weida_engine::message::untrusted::is_printable;

use super::fields::{Fields, Malformed, PutFields};

/// With these limits, a report fits a block of the control stream.
const MAX_ALARMS: usize = 5;
const MAX_WORD_BYTES: usize = 32;
const MAX_SUBJECT_BYTES: usize = 64;
const MAX_MESSAGE_BYTES: usize = 240;

// The tags of a report.
const HEALTHY: u64 = 0;
const STATE: u64 = 1;
const VERSION: u64 = 2;
const CONFIG_HASH: u64 = 3;
const DEAD_LETTERS: u64 = 4;
const ALARM_COUNT: u64 = 5;
const ALARM: u64 = 6;

// The tags of an alarm.
const CODE: u64 = 0;
const SUBJECT: u64 = 1;
const MESSAGE: u64 = 2;

/// Reports may use one byte per second, and this many bytes in advance.
const BURST_BYTES: u64 = 16 << 10;

/// The headers of a report's packet, and its acknowledgement.
const PACKET_BYTES: u64 = 170;

pub(super) fn encode(health: &SiteHealth) -> Vec<u8> {
    let mut out = Vec::new();
    for (tag, text) in [
        (STATE, &health.state),
        (VERSION, &health.version),
        (CONFIG_HASH, &health.config_hash),
    ] {
        out.put_tagged(tag, word(text.as_bytes()));
    }
    for (tag, number) in [
        (HEALTHY, health.healthy.into()),
        (DEAD_LETTERS, health.dead_letters),
        (ALARM_COUNT, health.alarm_count),
    ] {
        let mut value = Vec::new();
        value.put_number(number);
        out.put_tagged(tag, value);
    }
    for alarm in health.alarms.iter().take(MAX_ALARMS) {
        let mut value = Vec::new();
        value.put_tagged(CODE, word(alarm.code.as_bytes()));
        value.put_tagged(SUBJECT, line(alarm.subject.as_bytes(), MAX_SUBJECT_BYTES));
        value.put_tagged(MESSAGE, line(alarm.message.as_bytes(), MAX_MESSAGE_BYTES));
        out.put_tagged(ALARM, value);
    }
    out
}

/// Decodes a report. Skips unknown fields, and whatever exceeds the limits.
pub(super) fn decode(mut fields: Fields<'_>) -> Result<SiteHealth, Malformed> {
    let mut health = SiteHealth::default();
    while let Some((tag, mut value)) = fields.tagged()? {
        match tag {
            HEALTHY => health.healthy = value.number()? != 0,
            STATE => health.state = word(value.0),
            VERSION => health.version = word(value.0),
            CONFIG_HASH => health.config_hash = word(value.0),
            DEAD_LETTERS => health.dead_letters = value.number()?,
            ALARM_COUNT => health.alarm_count = value.number()?,
            ALARM if health.alarms.len() < MAX_ALARMS => health.alarms.push(decode_alarm(value)?),
            _ => {}
        }
    }
    Ok(health)
}

fn decode_alarm(mut fields: Fields<'_>) -> Result<SiteAlarm, Malformed> {
    let mut alarm = SiteAlarm::default();
    while let Some((tag, value)) = fields.tagged()? {
        match tag {
            CODE => alarm.code = word(value.0),
            SUBJECT => alarm.subject = line(value.0, MAX_SUBJECT_BYTES),
            MESSAGE => alarm.message = line(value.0, MAX_MESSAGE_BYTES),
            _ => {}
        }
    }
    Ok(alarm)
}

/// Returns text that is safe as the label of a metric.
fn word(bytes: &[u8]) -> String {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"._+-".contains(byte);
    let allowed = bytes.iter().copied().filter(is_allowed);
    allowed.take(MAX_WORD_BYTES).map(char::from).collect()
}

/// Returns text that is safe in a log or terminal: without line breaks, escape sequences or changes
/// of the writing direction.
fn line(bytes: &[u8], max_bytes: usize) -> String {
    let mut text = String::from_utf8_lossy(bytes).into_owned();
    text.retain(is_printable);
    text.truncate(text.floor_char_boundary(max_bytes));
    text
}

/// The limit on the reports of one connection, which may be a metered line.
pub(super) struct ReportPacer {
    sent: Option<Arc<SiteHealth>>,
    /// The time by which all reports so far would have been sent without a burst.
    due: Instant,
}

impl ReportPacer {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            sent: None,
            due: now,
        }
    }

    /// Returns whether to send `health` now, and counts it if so.
    pub(super) fn admit(&mut self, health: &Arc<SiteHealth>, now: Instant) -> bool {
        let burst = match &self.sent {
            Some(sent) if sent == health => return false,
            // A figure that keeps changing must not delay a new alarm.
            Some(sent) if differs_only_in_details(sent, health) => BURST_BYTES / 2,
            Some(_) | None => BURST_BYTES,
        };
        if self.due > now + Duration::from_secs(burst) {
            return false;
        }
        let bytes = encode(health).len() as u64 + PACKET_BYTES;
        self.due = self.due.max(now) + Duration::from_secs(bytes);
        self.sent = Some(Arc::clone(health));
        true
    }
}

fn differs_only_in_details(old: &SiteHealth, new: &SiteHealth) -> bool {
    let mut alarms = old.alarms.iter().zip(&new.alarms);
    old.state == new.state
        && old.config_hash == new.config_hash
        && old.alarm_count == new.alarm_count
        && alarms.all(|(old, new)| old.code == new.code && old.subject == new.subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_report_is_cleaned_and_fits_the_control_stream() {
        let text = "\u{1b}[2J\"\n\u{202e}ä".repeat(500);
        let mut alarm = Vec::new();
        for tag in [CODE, SUBJECT, MESSAGE] {
            alarm.put_tagged(tag, &text);
        }
        let mut report = Vec::new();
        for tag in [STATE, VERSION, CONFIG_HASH].repeat(3) {
            report.put_tagged(tag, &text);
            report.put_tagged(ALARM, &alarm);
        }
        let health = decode(Fields(&report)).unwrap();
        assert_eq!(health.version, "2J".repeat(16));
        assert_eq!(health.alarms.len(), MAX_ALARMS);
        assert_eq!(health.alarms[0].message, "[2J\"ä".repeat(40));
        assert!(encode(&health).len() < 2000);
    }

    /// Changes a report every second for a day. Returns the bytes sent, and whether a new
    /// configuration is then reported at once.
    fn run_for_a_day(change: fn(&mut SiteHealth)) -> (u64, bool) {
        let mut now = Instant::now();
        let mut pacer = ReportPacer::new(now);
        let mut health = Arc::new(SiteHealth::default());
        let mut bytes = 0;
        for _ in 0..86_400 {
            now += Duration::from_secs(1);
            change(Arc::make_mut(&mut health));
            if pacer.admit(&health, now) {
                bytes += encode(&health).len() as u64 + PACKET_BYTES;
            }
        }
        Arc::make_mut(&mut health).config_hash = "new".into();
        (bytes, pacer.admit(&health, now))
    }

    #[test]
    fn reports_have_a_daily_limit_and_figures_delay_no_other_change() {
        assert!(matches!(run_for_a_day(|_| {}), (1..200, true)));
        let counting = run_for_a_day(|health| health.dead_letters += 1);
        assert!(matches!(counting, (80_000..105_000, true)), "{counting:?}");
        let (flapping, _) = run_for_a_day(|health| health.alarm_count ^= 1);
        assert!(flapping < 105_000, "{flapping}");
    }
}
