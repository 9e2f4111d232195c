//! Generates the README's table of results.

use super::{Better, Figure, ReportError, Role, arrival_note, find, format_amount, median};

/// A row of the table.
pub(super) struct Headline {
    pub(super) benchmark: &'static str,
    pub(super) case: &'static str,
    /// The name of the case for a reader who does not know the benchmarks.
    label: &'static str,
}

/// The cases whose reference is a program that a user would choose instead, whichever wins.
pub(super) const HEADLINES: [Headline; 8] = [
    Headline {
        benchmark: "routes",
        case: "Mosquitto to RabbitMQ, QoS 1",
        label: "Mosquitto to RabbitMQ, CPU time per message",
    },
    Headline {
        benchmark: "gateway",
        case: "devices, bridge, 2 000/s: CPU",
        label: "Bridge 2 000 MQTT messages/s, CPU time per message",
    },
    Headline {
        benchmark: "gateway",
        case: "devices, bridge, 2 000/s: p50",
        label: "The same, median latency",
    },
    Headline {
        benchmark: "gateway",
        case: "devices, listener, 8 000/s: p50",
        label: "Serve 500 devices at 8 000 messages/s, median latency",
    },
    Headline {
        benchmark: "mqtt",
        case: "login storm, Mosquitto's hashes",
        label: "Log in 8 000 devices at once, with Mosquitto's password hashes",
    },
    Headline {
        benchmark: "mqtt",
        case: "19 000 connections: memory",
        label: "19 000 MQTT clients without TLS, memory",
    },
    Headline {
        benchmark: "mqtt",
        case: "memory of an idle TLS connection",
        label: "Memory per MQTT client with TLS",
    },
    Headline {
        benchmark: "zmq",
        case: "PUSH to PULL, 64 B",
        label: "`weida-zmq`, PUSH to PULL",
    },
];

/// Returns whether the README shows the case with this name.
#[must_use]
pub fn is_headline(case: &str) -> bool {
    HEADLINES.iter().any(|headline| headline.case == case)
}

const HEADER: &str = "| Workload | This project | Alternative | Ratio |
| --- | --- | --- | --- |
";

/// Returns the README `previous` with its table of results replaced.
///
/// # Errors
/// Returns [`ReportError::MissingCase`] or [`ReportError::MissingTable`].
pub fn readme(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> Result<String, ReportError> {
    let mut rows = String::new();
    for headline in HEADLINES {
        let figure = find(benchmarks, headline.benchmark, headline.case)?;
        rows.push_str(&row(headline.label, figure));
    }
    let start = previous.find("\n| Workload |");
    let (before, table) = previous.split_at(start.ok_or(ReportError::MissingTable)? + 1);
    let after = table.find("\n\n").map_or("", |end| &table[end + 1..]);
    Ok([before, HEADER, &rows, after].concat())
}

fn row(label: &str, figure: &Figure) -> String {
    let samples = &figure.samples;
    let amount = |values: &[f64]| rounded_median(values).map_or_else(String::new, format_rounded);
    let [our_note, reference_note, third_note] = samples.arrived.map(loss_note);
    let baseline = match &figure.third {
        Some(third) if third.is == Role::Baseline && !samples.third.is_empty() => {
            format!("; {}: {}{third_note}", third.name, amount(&samples.third))
        }
        Some(_) | None => String::new(),
    };
    let verdict = if is_loss(samples.arrived[0]) {
        "worse (lost messages)".to_owned()
    } else {
        comparison(figure)
    };
    format!(
        "| {label} | {} {}{our_note} | {}: {}{reference_note}{baseline} | {verdict} |\n",
        amount(&samples.ours),
        figure.unit,
        figure.reference,
        amount(&samples.reference),
    )
}

fn is_loss(arrived: Option<f64>) -> bool {
    arrived.is_some_and(|share| share < 1.0)
}

/// Returns the text that follows a result. It is empty unless a round lost messages.
fn loss_note(arrived: Option<f64>) -> String {
    if is_loss(arrived) {
        arrival_note(arrived)
    } else {
        String::new()
    }
}

/// Describes the ratio of the two figures in a row, if all rounds have the same winner.
fn comparison(figure: &Figure) -> String {
    let ours = rounded_median(&figure.samples.ours);
    let reference = rounded_median(&figure.samples.reference);
    let (Some(rounds), Some(ours), Some(reference)) = (figure.ratio(), ours, reference) else {
        return "–".to_owned();
    };
    if rounds.lowest <= 1.0 && rounds.highest >= 1.0 {
        return "no clear difference".to_owned();
    }
    let ratio = format_rounded(round(ours / reference));
    if (rounds.median > 1.0) == (figure.better == Better::Higher) {
        format!("{ratio} (better)")
    } else {
        format!("{ratio} (worse)")
    }
}

fn rounded_median(values: &[f64]) -> Option<f64> {
    median(values.to_vec()).map(round)
}

/// Rounds to three significant digits.
fn round(value: f64) -> f64 {
    format!("{value:.2e}").parse().unwrap_or(value)
}

/// Formats a rounded value with all of its three digits.
fn format_rounded(value: f64) -> String {
    if value <= 0.0 || value >= 1.0 {
        return format_amount(value);
    }
    let decimals = (2.0 - value.log10().floor()) as usize;
    format!("{value:.decimals$}")
}
