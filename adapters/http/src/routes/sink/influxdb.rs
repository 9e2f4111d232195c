//! Adds timestamps to InfluxDB's line protocol.
//!
//! InfluxDB gives the lines of a request that have no timestamp the same time, keeps only the last
//! of each series, and reports success. Adding the arrival time is what the server would have done
//! if it had received each message directly.

use weida_engine::Envelope;

/// The precision of a write endpoint of InfluxDB, in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Precision(u64);

impl Precision {
    /// Recognizes `/write?db=NAME` and `/api/v2/write?bucket=NAME`. `query` starts with `?`.
    pub(super) fn of(path: &str, query: &str) -> Option<Self> {
        let value = |name: &str| {
            let mut pairs = query
                .split(['?', '&'])
                .filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(other, value)| (other == name).then_some(value))
        };
        path.strip_suffix("/write")?;
        value("db").or_else(|| value("bucket"))?;
        Some(Self(match value("precision") {
            None | Some("n" | "ns") => 1,
            Some("u" | "us") => 1_000,
            Some("ms") => 1_000_000,
            Some("s") => 1_000_000_000,
            Some(_) => return None,
        }))
    }

    /// Returns `payload` with the message's arrival time added to each point that has no timestamp.
    /// Returns `None` if there is no such point, or if a line break may be part of a quoted value.
    pub(super) fn add_timestamp(self, payload: &[u8], envelope: &Envelope) -> Option<Vec<u8>> {
        let text = str::from_utf8(payload).ok()?.trim_ascii_end();
        let mut before_breaks = text.rsplit('\n').skip(1);
        if before_breaks.any(ends_in_quotes) || !text.lines().any(lacks_timestamp) {
            return None;
        }
        let timestamp = envelope.arrival_nanos() / self.0;
        let lines = text.lines().map(|line| {
            if lacks_timestamp(line) {
                format!("{} {timestamp}", line.trim_ascii_end())
            } else {
                line.to_owned()
            }
        });
        Some(Vec::from_iter(lines).join("\n").into())
    }
}

/// Without a timestamp, a point ends with a field, or with the rest of a quoted value.
fn lacks_timestamp(line: &str) -> bool {
    let last = line.trim_ascii_end().rsplit_once(' ');
    last.is_some_and(|(_, last)| last.contains('=') || last.ends_with('"'))
}

fn ends_in_quotes(line: &str) -> bool {
    let quotes = line
        .replace(r"\\", "")
        .replace("\\\"", "")
        .matches('"')
        .count();
    !quotes.is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::topic::TOPICS;

    #[test]
    fn only_a_write_endpoint_with_a_known_precision_is_recognized() {
        for (path, query, nanos) in [
            ("/write", "?db=a", Some(1)),
            (
                "/api/v2/write",
                "?org=a&bucket=b&precision=s",
                Some(1_000_000_000),
            ),
            ("/write", "?db=a&precision=h", None),
            ("/write", "", None),
            ("/rewrite", "?db=a", None),
        ] {
            assert_eq!(
                Precision::of(path, query),
                nanos.map(Precision),
                "{path}{query}"
            );
        }
    }

    #[test]
    fn only_a_point_without_a_timestamp_gets_one() {
        let topic = weida_engine::Topic::new(&TOPICS, "t");
        let mut envelope = Envelope::new(topic, bytes::Bytes::new(), tokio::time::Instant::now());
        envelope.arrival = std::num::NonZeroU64::new(7_999);
        for (line, expected) in [
            ("m v=1\n", Some("m v=1 7")),
            ("m,t=a\\ b v=\"a 1\"", Some("m,t=a\\ b v=\"a 1\" 7")),
            ("m v=1 -5", None),
            ("m v=\"a\nb\"", None),
            ("m v=\"a\\\"\nb\"", None),
            (
                "a v=\"x\"\r\nb v=2 5\nc v=3",
                Some("a v=\"x\" 7\nb v=2 5\nc v=3 7"),
            ),
            ("21.5", None),
        ] {
            let stamped = Precision(1_000).add_timestamp(line.as_bytes(), &envelope);
            assert_eq!(stamped.as_deref(), expected.map(str::as_bytes), "{line}");
        }
    }
}
