//! Generates the README's table of results.

use super::{Better, Figure, ReportError, Role, find, format_amount, median};

/// A row of the table.
pub(super) struct Headline {
    pub(super) benchmark: &'static str,
    pub(super) case: &'static str,
    /// The name of the case for a reader who does not know the benchmarks.
    label: &'static str,
}

/// The cases whose reference is a program that a user would choose instead, whichever wins.
pub(super) const HEADLINES: [Headline; 5] = [
    Headline {
        benchmark: "routes",
        case: "Mosquitto to RabbitMQ, QoS 1",
        label: "A flood from Mosquitto to RabbitMQ: CPU time per message, without the brokers",
    },
    Headline {
        benchmark: "gateway",
        case: "devices, bridge, 2,000/s: CPU",
        label: "Bridge 2,000 single readings a second: CPU time for each, with the brokers",
    },
    Headline {
        benchmark: "links",
        case: "backlog, cellular",
        label: "Send a site's backlog to its hub over a cellular line",
    },
    Headline {
        benchmark: "mqtt",
        case: "login storm, Mosquitto's hashes",
        label: "Log in 8,000 devices at once, with Mosquitto's password hashes",
    },
    Headline {
        benchmark: "gateway",
        case: "devices, bridge, 6,000/s: p50",
        label: "Median latency of a bridge at 6,000 a second, with batching, our worst result",
    },
];

const HEADER: &str = "| Workload | This project | Alternative | Ratio |
| --- | --- | --- | --- |
";

/// Returns the README `previous` with its table of results replaced. A benchmark without results
/// keeps its rows, as it keeps its table in the book.
///
/// # Errors
/// Returns [`ReportError::MissingCase`] or [`ReportError::MissingTable`].
pub fn readme(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> Result<String, ReportError> {
    let start = previous.find("\n| Workload |");
    let (before, table) = previous.split_at(start.ok_or(ReportError::MissingTable)? + 1);
    let after = table.find("\n\n").map_or("", |end| &table[end + 1..]);
    let mut rows = String::new();
    for headline in HEADLINES {
        rows += &match find(benchmarks, headline.benchmark, headline.case) {
            Ok(figure) => row(headline.label, figure),
            Err(missing) => {
                let first_cell = format!("| {} |", headline.label);
                let mut lines = table.split_inclusive('\n');
                let kept = lines.find(|line| line.starts_with(&first_cell));
                kept.ok_or(missing)?.to_owned()
            }
        };
    }
    Ok([before, HEADER, &rows, after].concat())
}

fn row(label: &str, figure: &Figure) -> String {
    let samples = &figure.samples;
    let amount = |values: &[f64]| median(values.to_vec()).map_or_else(String::new, format_amount);
    let [our_note, reference_note, third_note] = samples.arrival_notes();
    let baseline = match &figure.third {
        Some(third) if third.is == Role::Baseline && !samples.third.is_empty() => {
            format!("; {}: {}{third_note}", third.name, amount(&samples.third))
        }
        Some(_) | None => String::new(),
    };
    format!(
        "| {label} | {} {}{our_note} | {}: {}{reference_note}{baseline} | {}{} |\n",
        amount(&samples.ours),
        figure.unit,
        figure.reference,
        amount(&samples.reference),
        figure.format_ratio(),
        verdict(figure),
    )
}

/// Returns the text that follows the ratio. It is empty unless all rounds have the same winner.
fn verdict(figure: &Figure) -> &'static str {
    if figure.samples.arrived[0].is_some_and(|share| share < 1.0) {
        return ", worse (lost messages)";
    }
    let Some(ratio) = figure.ratio() else {
        return "";
    };
    if ratio.lowest <= 1.0 && ratio.highest >= 1.0 {
        ""
    } else if (ratio.median > 1.0) == (figure.better == Better::Higher) {
        ", better"
    } else {
        ", worse"
    }
}
