//! Generates the README's table of results.

use super::{Better, Figure, Ratio, ReportError, format_amount, median};

/// The benchmarks and cases that the table always shows. It also shows every missed target.
pub(super) const HEADLINES: [(&str, &str); 10] = [
    ("mqtt", "memory of an idle connection with a subscription"),
    ("gateway", "MQTT to a second broker, QoS 1"),
    ("gateway", "spooling to disk, QoS 1"),
    ("gateway", "memory of an idle process with one MQTT bridge"),
    ("routes", "MQTT client to NATS subject, QoS 0"),
    ("routes", "NATS subject to NATS subject"),
    ("routes", "Mosquitto to JetStream stream, QoS 1"),
    ("runtime", "request/reply 64 B, 16 in flight"),
    ("zmq", "PUSH to PULL, 64 B"),
    ("zmq", "PUB to 8 SUB, 64 B"),
];

const HEADER: &str = "| Workload | This project | Compared with | Ratio | Target |
| --- | --- | --- | --- | --- |
";

/// Returns the README `previous` with its table of results replaced.
///
/// # Errors
/// Returns [`ReportError::MissingCase`] or [`ReportError::MissingTable`].
pub fn readme(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> Result<String, ReportError> {
    let figures = benchmarks
        .iter()
        .flat_map(|(name, figures)| figures.iter().map(move |figure| (*name, figure)));
    let mut headlines = String::new();
    for (benchmark, case) in HEADLINES {
        let mut all = figures.clone();
        let found = all.find(|(name, figure)| *name == benchmark && figure.name == case);
        let (_, figure) = found.ok_or(ReportError::MissingCase(case))?;
        headlines.extend(rows(benchmark, figure, true));
    }
    let misses: String = figures
        .filter(|(name, figure)| !HEADLINES.contains(&(name, &figure.name)))
        .flat_map(|(name, figure)| rows(name, figure, false))
        .collect();
    let start = previous.find("\n| Workload |");
    let (before, table) = previous.split_at(start.ok_or(ReportError::MissingTable)? + 1);
    let after = table.find("\n\n").map_or("", |end| &table[end + 1..]);
    Ok([before, HEADER, &headlines, &misses, after].concat())
}

/// Returns a row for each contender against which the case misses a target. A headline always has
/// the row for its reference.
fn rows(benchmark: &str, figure: &Figure, is_headline: bool) -> Vec<String> {
    let ours = median(figure.samples.ours.clone());
    let unit = &figure.unit;
    let better = figure.better;
    let ratio_target = |target: Option<f64>, ratio: Option<Ratio>| {
        let target = target?;
        let is_met = ratio.is_some_and(|ratio| better.meets_target(ratio.median, target));
        Some((format!("{} {target}", better.sign()), is_met))
    };
    let bound = figure.aim.at_most.map(|bound| {
        let is_met = ours.is_some_and(|ours| Better::Lower.meets_target(ours, bound));
        (format!("≤ {bound} {unit}"), is_met)
    });
    let row = |other: &str, ratio, targets: [Option<(String, bool)>; 2], is_always_shown: bool| {
        let (targets, results): (Vec<_>, Vec<_>) = targets.into_iter().flatten().unzip();
        let is_missed = results.contains(&false);
        let verdict = match (is_missed, targets.is_empty()) {
            (true, _) => ": **missed**",
            (false, false) => ": met",
            (false, true) => "none",
        };
        (is_missed || is_always_shown).then(|| {
            format!(
                "| {}: {} | {} {unit} | {other} | {} | {}{verdict} |\n",
                subject(benchmark),
                figure.name,
                ours.map_or_else(String::new, format_amount),
                comparison(ratio, better),
                targets.join(", "),
            )
        })
    };
    let targets = [ratio_target(figure.aim.ratio, figure.ratio()), bound];
    let reference = row(&figure.reference, figure.ratio(), targets, is_headline);
    let third = figure.third.as_ref().and_then(|third| {
        let targets = [ratio_target(figure.aim.of_third, figure.of_third()), None];
        row(&third.name, figure.of_third(), targets, false)
    });
    reference.into_iter().chain(third).collect()
}

/// Describes a ratio. It is shown only if all rounds have the same winner.
fn comparison(ratio: Option<Ratio>, better: Better) -> String {
    match ratio {
        None => "–".to_owned(),
        Some(ratio) if ratio.lowest <= 1.0 && ratio.highest >= 1.0 => {
            "no clear difference".to_owned()
        }
        Some(Ratio { median, .. }) => {
            if (median > 1.0) == (better == Better::Higher) {
                format!("{median:.2} (better)")
            } else {
                format!("{median:.2} (worse)")
            }
        }
    }
}

/// Returns what a benchmark measures.
fn subject(benchmark: &str) -> &str {
    match benchmark {
        "runtime" => "Runtime",
        "mqtt" => "MQTT listener",
        "zmq" => "`weida-zmq`",
        "gateway" | "amqp" => "Gateway",
        "routes" => "Gateway, CPU time per message",
        "cluster" => "Cluster",
        other => other,
    }
}
