//! `ordering`, `rate`, `breaker`, `dedup`. `[gateway.md 2.2, 9]`

use std::time::Duration;

use weida_bridge::{Template, WEIDA};

use super::super::super::report::Report;
use super::super::super::valid::{Breaker, Dedup, Flow, Ordering, RouteRate};
use super::super::listen::Built;
use super::super::view::View;
use super::ends::{self, Ends};

pub(super) fn flow(
    view: &View<'_>,
    ends: &Ends,
    listen: &[Built],
    tenant: Option<&str>,
    report: &mut Report,
) -> Flow {
    let ordering = match view.text("ordering").map(|it| it.text) {
        Some("per-key") => Ordering::PerKey,
        Some("total") => Ordering::Total,
        _ => Ordering::None,
    };
    Flow {
        key: key(view, (ordering, tenant), ends, listen, report),
        ordering,
        rate: rate(view),
        breaker: view.table("breaker").map(|it| Breaker {
            failures: it.int("failures").unwrap_or(20),
            open_for: it.duration("open_for").unwrap_or(Duration::from_secs(5)),
            probes: it.int("probes").unwrap_or(3),
        }),
        dedup: view.table("dedup").map(|it| Dedup {
            window: it.duration("window").unwrap_or(Duration::from_secs(300)),
            entries: it.int("entries").unwrap_or(100_000),
            header: it.text("header").map_or("message-id", |it| it.text).into(),
        }),
    }
}

fn rate(view: &View<'_>) -> Option<RouteRate> {
    let rate = view.table("rate")?;
    let per_second = rate.int("per_second").filter(|it| *it > 0)?;
    let burst = rate.int("burst").filter(|it| *it > 0);
    Some(RouteRate {
        per_second,
        burst: burst.unwrap_or_else(|| (per_second / 10).max(1)),
    })
}

fn key(
    view: &View<'_>,
    (ordering, tenant): (Ordering, Option<&str>),
    ends: &Ends,
    listen: &[Built],
    report: &mut Report,
) -> Option<Template> {
    let text = view.text("key")?;
    let path = view.key_path("key");
    if ordering == Ordering::Total {
        let message = "`key` has no effect with `ordering = \"total\"`";
        let help = "`ordering = \"per-key\"`, or remove `key`";
        report.error("E031", view.key_at("key"), &path, message, help);
        return None;
    }
    let template = match Template::parse(&ends::of_tenant(text.text, tenant, &WEIDA), &WEIDA) {
        Ok(template) => template,
        Err(error) => {
            let message = format!("{:?} is no template: {error}", text.text);
            let help = "`{topic}`, `{1}`, `{rest}`, `{user}`, `{meta.NAME}` between literal text";
            report.error("E036", text.at, &path, message, help);
            return None;
        }
    };
    if let Some(problem) = ends::unfillable(&template, ends, listen) {
        let message = format!("{:?} can never be filled in: {problem}", text.text);
        let help =
            "use what the source has: `{1}` is its first one-segment wildcard, `{user}` a login";
        report.error("E036", text.at, &path, message, help);
        return None;
    }
    Some(template)
}
