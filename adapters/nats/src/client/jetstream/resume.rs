//! Decides where a consumer starts that replaces a lost one.

use serde_json::Value;
use weida_engine::store::key_hash;

use super::stored::parse_time;

/// The place in a stream before which a consumer has had every message acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    /// See [`fingerprint_in_stream`].
    pub(crate) fingerprint: [u8; 16],
    pub(crate) next_seq: u64,
}

/// The start of a consumer that continues at a [`ResumePoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Resumption {
    /// `None` for the start of the stream.
    pub(super) start_seq: Option<u64>,
    /// Whether the stream is known to have kept every message from there on.
    pub(crate) is_complete: bool,
}

/// Extends a consumer's fingerprint by the creation time of its stream, from `STREAM.INFO`. A
/// stream of the same name at another server, or one that was created again, has other sequences.
pub(crate) fn fingerprint_in_stream(consumer: [u8; 16], info: &Value) -> Option<[u8; 16]> {
    // The fraction can change when an old server restarts.
    let created_secs = parse_time(&info["created"])? / 1_000_000_000;
    Some(key_hash(&[&consumer[..], &created_secs.to_be_bytes()[..]]))
}

impl ResumePoint {
    /// Returns how the `consumer` with this fingerprint continues, or `None` if the point does not
    /// belong to the stream that `info` describes.
    pub(super) fn resumption(&self, consumer: [u8; 16], info: &Value) -> Option<Resumption> {
        let first_seq = info["state"]["first_seq"].as_u64()?;
        let last_seq = info["state"]["last_seq"].as_u64()?;
        let is_same_stream = fingerprint_in_stream(consumer, info)? == self.fingerprint;
        // A stream that was restored from a backup uses its later sequences again.
        if !is_same_stream || self.next_seq > last_seq.saturating_add(1) {
            return None;
        }
        let config = &info["config"];
        // Such streams remove messages that are not their first.
        let may_have_holes =
            config["retention"] == "interest" || config["max_msgs_per_subject"].as_i64() > Some(0);
        // A work queue has only unacknowledged messages, and allows no other start.
        let is_work_queue = config["retention"] == "workqueue";
        Some(Resumption {
            start_seq: (!is_work_queue).then_some(self.next_seq),
            is_complete: first_seq <= self.next_seq && !may_have_holes,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn consumer_resumes_only_in_the_same_stream() {
        let info = |second: u8, retention: &str, first_seq: u64, last_seq: u64| {
            json!({
                "created": format!("2026-12-24T10:00:0{second}.5Z"),
                "config": { "retention": retention, "max_msgs_per_subject": -1 },
                "state": { "first_seq": first_seq, "last_seq": last_seq },
            })
        };
        let point = ResumePoint {
            fingerprint: fingerprint_in_stream([1; 16], &info(0, "limits", 0, 0)).unwrap(),
            next_seq: 21,
        };
        for (info, expected) in [
            (info(0, "limits", 1, 20), Some((Some(21), true))),
            (info(0, "limits", 22, 30), Some((Some(21), false))),
            (info(0, "interest", 21, 30), Some((Some(21), false))),
            (info(0, "workqueue", 21, 30), Some((None, true))),
            (info(0, "limits", 1, 19), None),
            (info(1, "limits", 1, 30), None),
        ] {
            let found = point.resumption([1; 16], &info);
            let found = found.map(|found| (found.start_seq, found.is_complete));
            assert_eq!(found, expected, "{info}");
            assert_eq!(point.resumption([2; 16], &info), None);
        }
    }
}
