//! Interprets a server's response.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use http::header::{DATE, LOCATION, RETRY_AFTER};
use http::{HeaderMap, StatusCode};
use serde_json::Value;
use weida_engine::{DropCause, Outcome, Refusal, Untrusted, remedy};
use weida_net::{BrokerUrl, CHECK_PROXY};

use super::secrets::RequestSecrets;

/// The longest `Retry-After` that is obeyed, which covers a monthly quota.
pub(crate) const MAX_PAUSE: Duration = Duration::from_hours(31 * 24);
/// The pause after a 429 response without `Retry-After`.
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);
/// The most bytes of a body that an error shows. [`Untrusted`] would cut InfluxDB's report of a
/// type conflict before the name of the field or its type.
const MAX_QUOTED_BYTES: usize = 320;
/// The fields in which servers explain an error, from the summary to the details.
const MESSAGE_FIELDS: [&str; 15] = [
    "error",
    "title",
    "message",
    "Message",
    "msg",
    "text",
    "errorMessage",
    "error_message",
    "error_description",
    "description",
    "reason",
    "detail",
    "errors",
    "caused_by",
    "data",
];

/// Returns the outcome of a one-way message. `is_throttled` means that the server has asked for a
/// [`pause`].
pub(crate) const fn outcome(status: StatusCode, is_throttled: bool) -> Outcome {
    match status.as_u16() {
        200..=299 => Outcome::Accepted,
        400 | 422 => Outcome::Refused(Refusal::Rejected),
        413 => Outcome::Refused(Refusal::TooLarge),
        414 => Outcome::Dropped(DropCause::NameTooLong),
        431 => Outcome::Dropped(DropCause::HeadersTooLarge),
        300..=399 | 401 | 402 | 407 | 408 | 425 | 429 | 502..=504 | 507 => Outcome::Unavailable,
        _ if is_throttled => Outcome::Unavailable,
        _ => Outcome::Uncertain,
    }
}

/// Returns what an operator can do about an unsuccessful response from `url`.
pub(crate) fn remedy(status: StatusCode, body: &[u8], url: &BrokerUrl) -> Option<&'static str> {
    Some(match status.as_u16() {
        300..=399 => "Write the target of the redirect in `url` or `path`.",
        400 if asks_for_tls(body, url) => "Start `url` with https://, or correct its port.",
        401 => "Correct `username` and the password, or `token` or `oauth`, and reload.",
        402 => "Check the plan and the balance of the account at the service.",
        403 => "At the server, give the gateway's login the permission for this request.",
        404 | 410 => "Correct the path and query in `url` and the route, or create what they name.",
        405 => "Set `to.method` to one that the server allows, or correct the path.",
        407 => CHECK_PROXY,
        413 => "Raise the server's limit for the size of a request, or send smaller messages.",
        414 => "Shorten the route's `path`, or raise the server's limit.",
        415 => "Set a `Content-Type` that the server accepts in `http.headers`.",
        421 => "Correct the host in `url`, or `tls.server_name`.",
        429 => remedy::RAISE_QUOTA,
        431 => "Remove headers with the route's `headers.remove`, or raise the server's limit.",
        502 | 504 => "Check the service behind the proxy or load balancer that has answered.",
        507 => "Free disk space at the server.",
        511 => "Log this machine in to its network, which intercepts the requests.",
        _ => return None,
    })
}

/// Returns whether a 400 response is the page of nginx, Apache or Go for a plain request to a TLS
/// port. HTTP has no status for that.
pub(crate) fn asks_for_tls(body: &[u8], url: &BrokerUrl) -> bool {
    if url.tls {
        return false;
    }
    let body = String::from_utf8_lossy(body);
    // Only the start counts, because other servers quote the message that they refuse.
    body.starts_with("<html>\r\n<head><title>400 The plain HTTP request was sent to HTTPS port")
        || body == "Client sent an HTTP request to an HTTPS server.\n"
        || (body.starts_with("<!DOCTYPE HTML")
            && body.contains("speaking plain HTTP to an SSL-enabled server port.<br"))
}

/// Returns how long the route must send nothing after an unsuccessful response (RFC 9110 §10.2.3).
pub(crate) fn pause(status: StatusCode, fields: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| fields.get(name)?.to_str().ok();
    let date = |text| httpdate::parse_http_date(text).ok();
    let requested = text(RETRY_AFTER).and_then(|value| {
        value.parse().map(Duration::from_secs).ok().or_else(|| {
            // The server's clock may differ from ours.
            let now = text(DATE).and_then(date).unwrap_or(now);
            date(value)?.duration_since(now).ok()
        })
    });
    let default = (status == StatusCode::TOO_MANY_REQUESTS).then_some(DEFAULT_PAUSE);
    requested.or(default).map(|pause| pause.min(MAX_PAUSE))
}

/// Describes an unsuccessful response with its status and the server's explanation.
pub(crate) fn describe(
    status: StatusCode,
    fields: &HeaderMap,
    body: &[u8],
    secrets: &RequestSecrets,
) -> String {
    let mut text = status.to_string();
    let location = fields.get(LOCATION).and_then(|value| value.to_str().ok());
    let body = String::from_utf8_lossy(body.trim_ascii());
    // Writing to a string cannot fail.
    let _: std::fmt::Result = match location {
        Some(location) if status.is_redirection() => {
            let without_query = location.split('?').next().unwrap_or_default();
            let location = secrets.redact(without_query);
            let location = Untrusted(&location);
            write!(text, " to {location:?}")
        }
        // An HTML page only repeats the status.
        _ if body.is_empty() || body.starts_with('<') => Ok(()),
        _ => write!(text, ": {}", explanation(&body, secrets)),
    };
    text
}

/// Returns the message of a JSON error, or else the start of `body` in quotes.
pub(crate) fn explanation(body: &str, secrets: &RequestSecrets) -> String {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let mut messages = Vec::new();
    collect_messages(&json, &mut messages);
    messages.dedup();
    let message = messages.join(": ");
    // Secrets are hidden after the JSON is decoded, because the server may have escaped them.
    let text = secrets.redact(if message.is_empty() { body } else { &message });
    let start = &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)];
    let ellipsis = if start.len() < text.len() { "..." } else { "" };
    if message.is_empty() {
        return format!("{start:?}{ellipsis}");
    }
    let mut escaped = String::new();
    for symbol in start.chars() {
        match symbol {
            '"' | '\'' | '\\' => escaped.push(symbol),
            _ => escaped.extend(symbol.escape_debug()),
        }
    }
    escaped + ellipsis
}

/// Appends the texts in the [`MESSAGE_FIELDS`] of `json`. Of a list, it reads the first entry. The
/// parser has limited the depth.
fn collect_messages<'a>(json: &'a Value, messages: &mut Vec<&'a str>) {
    match json {
        Value::String(text) if !text.trim().is_empty() => messages.push(text.trim()),
        Value::Array(entries) if !entries.is_empty() => collect_messages(&entries[0], messages),
        Value::Object(fields) => {
            for value in MESSAGE_FIELDS.iter().filter_map(|name| fields.get(*name)) {
                collect_messages(value, messages);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use weida_net::http::URLS;

    use super::*;

    /// After an uncertain failure, a route also tries the later messages of a topic.
    #[test]
    fn outage_behind_a_proxy_is_not_uncertain() {
        let outcome = |code| outcome(StatusCode::from_u16(code).unwrap(), false);
        assert_eq!(
            [502, 503, 504].map(outcome),
            [const { Outcome::Unavailable }; 3]
        );
        assert_eq!(outcome(500), Outcome::Uncertain);
    }

    #[test]
    fn only_the_page_of_a_tls_port_asks_for_tls() {
        let page =
            b"<html>\r\n<head><title>400 The plain HTTP request was sent to HTTPS port</title>";
        let [plain, secure] = ["http://a", "https://a"].map(|url| URLS.parse(url).unwrap());
        assert!(asks_for_tls(page, &plain));
        assert!(!asks_for_tls(page, &secure));
        let go = b"Client sent an HTTP request to an HTTPS server.\n";
        let apache = b"<!DOCTYPE HTML PUBLIC ...>\n\
                       Reason: You're speaking plain HTTP to an SSL-enabled server port.<br />\n";
        assert!(asks_for_tls(go, &plain) && asks_for_tls(apache, &plain));
        assert!(!asks_for_tls(
            &[b"cannot parse: ".as_slice(), page].concat(),
            &plain
        ));
    }

    #[test]
    fn json_error_appears_as_its_message() {
        let secrets = RequestSecrets::new("/", "key=Secret1", &HeaderMap::new());
        for (body, expected) in [
            (
                r#"{"error":"database not found: \"a\""}"#,
                r#"database not found: "a""#,
            ),
            (r#"{"code":"invalid","message":"no field"}"#, "no field"),
            (
                r#"{"error":{"reason":"bad","caused_by":{"reason":"NaN"}}}"#,
                "bad: NaN",
            ),
            (
                r#"{"detail":"no credit","title":"Refused"}"#,
                "Refused: no credit",
            ),
            (
                r#"{"errors":[{"message":"first"},{"message":"second"}]}"#,
                "first",
            ),
            (
                r#"{"message":"\u0053ecret1\n\u001b[2J"}"#,
                r"***\n\u{1b}[2J",
            ),
            (r#"{"code":7}"#, r#""{\"code\":7}""#),
            ("no id", r#""no id""#),
        ] {
            assert_eq!(explanation(body, &secrets), expected);
        }
        let long = format!(r#"{{"error":"{}"}}"#, "ä".repeat(MAX_QUOTED_BYTES));
        assert_eq!(explanation(&long, &secrets).len(), MAX_QUOTED_BYTES + 3);
    }
}
