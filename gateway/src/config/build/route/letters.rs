//! `dead_letter.to` as a table: what nobody takes goes to another destination, over a route that the file does not spell out.
//! `[gateway.md 2.2, reconciled R10, R15]`

use weida_bridge::{Level, Pattern};

use super::super::super::report::Report;
use super::super::super::tree::{Entry, Node, Origin, Table, Value};
use super::super::super::valid::{Broker, DEAD_SUFFIX, End, ForeignEnd};
use super::super::listen::Built;
use super::super::view::View;
use super::ends::{self, Ends};
use super::{BuiltRoute, across};

/// The table of the route that carries the dead letters of this one; `None` where they stay here. It belongs to the same tenant.
pub(super) fn table(route: &View<'_>, built: &[BuiltRoute]) -> Option<(Table, Origin, String)> {
    let name = route.text("name")?;
    let carried = built
        .iter()
        .find(|it| it.config.route.id.as_str() == name.text)?;
    let dead = route.table("dead_letter")?;
    let to = dead
        .entry("to")
        .filter(|it| matches!(it.node.value, Value::Table(_)))?;
    let at = to.origin.clone();
    let entry = |key: &str, value| Entry {
        key: key.to_owned(),
        origin: at.clone(),
        node: Node {
            value,
            origin: at.clone(),
        },
    };
    let of = |entries| Value::Table(Table { entries });
    let text = |text: &str| Value::Str(text.to_owned());
    let mut entries = vec![
        entry("name", text(&format!("{}{DEAD_SUFFIX}", name.text))),
        entry("from", of(vec![entry("letters", text(name.text))])),
        to.clone(),
        entry("delivery", text("at-least-once")),
        // The letter stays in this route's store, so that it does not hold up its source.
        entry("on_unroutable", text("dead-letter")),
        // A few at a time: what comes next waits where it is.
        entry(
            "buffer",
            of(vec![
                entry("messages", Value::Int(256)),
                entry("bytes", text("4MiB")),
            ]),
        ),
    ];
    // What that destination refuses is kept here, within the same bounds.
    let bounds = ["max_attempts", "max_messages", "max_bytes", "on_full"];
    let bounds = bounds.iter().filter_map(|key| dead.entry(key));
    entries.push(entry("dead_letter", of(bounds.cloned().collect())));
    let tenant = carried.config.route.tenant.as_ref();
    entries.extend(tenant.map(|it| entry("tenant", text(it))));
    entries.extend(route.entry("cross_tenant").cloned());
    Some((Table { entries }, at, dead.path))
}

/// The ends of such a route.
pub(super) fn ends(
    of: &str,
    to: &View<'_>,
    listen: &[Built],
    brokers: &[Broker],
    report: &mut Report,
) -> Option<Ends> {
    let from = End::Foreign(ForeignEnd::Letters(of.into()));
    if to.has("weida") {
        let (pattern, weida) = ends::weida(to, true, listen, report)?;
        if pattern != Pattern::Push {
            let message = "only `push` says of a dead letter that it has arrived";
            let help = "`pattern = \"push\"` and the address of a puller";
            report.error(
                "E031",
                to.at("pattern"),
                &to.key_path("pattern"),
                message,
                help,
            );
            return None;
        }
        return Some(Ends {
            pattern,
            sink_pattern: pattern,
            from,
            to: End::Weida(weida),
        });
    }
    let end = across::end(to, false, listen, brokers, report)?;
    let (most, why) = end.gives();
    if most < Level::Receipt {
        let message = format!("a dead letter would be lost there: {why}");
        let help = "choose a destination that acknowledges, or `to = \"store\"`";
        report.error("E038", to.at, &to.path, message, help);
        return None;
    }
    Some(Ends {
        pattern: Pattern::Push,
        sink_pattern: end.joins().unwrap_or(Pattern::Pull),
        from,
        to: End::Foreign(end),
    })
}
