//! Generates `docs/benchmarks.md`.

use std::fmt::Write as _;

use super::{BenchTarget, Better, Figure, Ratio, Role, Verdict, format_amount, median};

/// The sections of the page, in order.
const SECTIONS: [&str; 6] = ["runtime", "mqtt", "zmq", "gateway", "routes", "amqp"];

/// Returns the page with the figures of `benchmarks`. Other sections are copied from `previous`.
#[must_use]
pub fn page(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> String {
    let mut page = String::from(HEAD);
    for name in SECTIONS {
        if let Some((_, figures)) = benchmarks.iter().find(|(measured, _)| *measured == name) {
            section(&mut page, name, figures);
        } else if let Some(start) = previous.find(&format!("\n## {name}\n")) {
            let rest = &previous[start..];
            let end = rest[1..].find("\n## ").map_or(rest.len(), |end| end + 1);
            page.push_str(&rest[..end]);
        }
    }
    page
}

const HEAD: &str = "# Benchmarks

Each table compares this project (**ours**) with a **peer**: another program that does the same job.
Some cases add a second peer or a **baseline**, a minimal program that moves the same data with as
little work as possible.

Each round runs the programs one after another, in rotating order. Results are medians over the
rounds, and ratios show the lowest and highest round in parentheses. Higher is better for rates,
lower for time and memory. A result within 3 % of its target counts as met. Absolute numbers apply
only to the test machine, which also ran the clients and brokers.

The `gateway` and `routes` benchmarks measure the gateway from `cargo build --release`. The `mqtt`
and `amqp` benchmarks measure the static binary of the container image, which is built with LTO.

To run a benchmark, pass its heading to `compat-tests/bench`, as in `compat-tests/bench mqtt`. Add
`--case NAME` to run one row. `compat-tests/bench report` updates this page from the last full run
of each benchmark. The [benchmark notes](benchmarks-notes.md) explain the missed targets.
";

const RUNTIME: &str = "
The weida runtime compared with the published `weida` crate. The baseline uses QUIC or Unix sockets
directly, without weida's headers, paths or endpoints. The pub/sub cases have 8 and 256 subscribers.
";

const MQTT: &str = "
The gateway as an MQTT broker, with 64 B payloads. `1 to 10` is one publisher and ten subscribers.
The durable session cases have the subscriber online (`client there`) or offline (`client away`).
`beside the limit` compares with a server that replies without parsing packets. `above none` is the
CPU use in addition to that of a broker with no clients.
";

const ZMQ: &str = "
The `weida-zmq` library compared with libzmq and the `zeromq` crate.
";

const GATEWAY: &str = "
Gateway routes, with 64 B payloads. The latency cases compare a path through the gateway and a
broker with a path through the broker alone. The spill case writes to the spool while the
destination is down.
";

const ROUTES: &str = "
Processor time per message of the gateway or its peer, at full load with 64 B payloads. `no route`
is the same gateway delivering directly from one MQTT client to another. nats-server's time includes
delivery to the subscriber. mq-bridge 1.2.0 runs with the fastest of 1, 2 and 4 workers. Routes to a
NATS subject are at-most-once.
";

const AMQP: &str = "
Routes to and from RabbitMQ, and the gateway's AMQP 1.0 listener. lapin is an AMQP 0-9-1 client
library. proton and fe2o3 are AMQP 1.0 client libraries.
";

/// Returns the paragraph that introduces a benchmark.
fn introduction(benchmark: &str) -> &'static str {
    match benchmark {
        "runtime" => RUNTIME,
        "mqtt" => MQTT,
        "zmq" => ZMQ,
        "gateway" => GATEWAY,
        "routes" => ROUTES,
        "amqp" => AMQP,
        _ => "",
    }
}

fn section(page: &mut String, name: &str, figures: &[Figure]) {
    let Some(first) = figures.first() else { return };
    let loads = figures.iter().map(|figure| figure.load);
    let lowest = loads.clone().fold(f64::INFINITY, f64::min);
    let highest = loads.fold(0.0, f64::max);
    // Writing to a string cannot fail.
    let _: std::fmt::Result = write!(
        page,
        "\n## {name}\n{}\n- machine: {}\n- load average: {lowest:.1} to {highest:.1}\n- commit: {}\n- rounds: {}\n\n",
        introduction(name),
        first.machine,
        first.commit,
        first.samples.ours.len(),
    );
    let named = figures.iter().find(|figure| figure.third.is_some());
    let role = third_role(named.unwrap_or(first));
    let third = role.label();
    let column = match role {
        Role::Limit => "Baseline",
        Role::Peer => "Second peer",
    };
    let _: std::fmt::Result = writeln!(
        page,
        "| Case | Target | Ours / peer | Ours / {third} | Ours | Peer | {column} | Result |"
    );
    page.push_str("| --- | --- | --- | --- | --- | --- | --- | --- |\n");
    for figure in figures {
        row(page, figure);
    }
    let _: std::fmt::Result = write!(page, "\n![Ratio to the peer](benchmarks/{name}-peer.svg)\n");
    if figures.iter().any(|figure| figure.of_third().is_some()) {
        let _: std::fmt::Result = write!(
            page,
            "\n![Ratio to the {third}](benchmarks/{name}-third.svg)\n"
        );
    }
}

fn row(page: &mut String, figure: &Figure) {
    let samples = &figure.samples;
    let format_median = |values: &[f64]| median(values.to_vec()).map_or_else(dash, format_amount);
    let third = match &figure.third {
        Some(third) if !samples.third.is_empty() => {
            format!("{} ({})", format_median(&samples.third), third.name)
        }
        Some(_) | None => dash(),
    };
    let verdict = match figure.verdict() {
        Verdict::Met => "met",
        Verdict::Missed => "**missed**",
        Verdict::NoTarget => "",
    };
    let _: std::fmt::Result = writeln!(
        page,
        "| {} | {} | {} | {} | {} {} | {} ({}) | {third} | {verdict} |",
        figure.name,
        format_target(figure),
        figure.ratio().map_or_else(dash, |ratio| ratio.to_string()),
        figure.of_third().map_or_else(dash, percent),
        format_median(&samples.ours),
        figure.unit,
        format_median(&samples.peer),
        figure.peer,
    );
}

fn format_target(figure: &Figure) -> String {
    let BenchTarget {
        ratio,
        of_third,
        at_most,
    } = figure.aim;
    let sign = match figure.better {
        Better::Higher => '≥',
        Better::Lower => '≤',
    };
    let third = third_role(figure).label();
    let parts = [
        ratio.map(|ratio| format!("{sign} {ratio} x peer")),
        of_third.map(|share| format!("{sign} {:.0} % of {third}", 100.0 * share)),
        at_most.map(|limit| format!("≤ {limit} {}", figure.unit)),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        dash()
    } else {
        parts.join(", ")
    }
}

fn percent(ratio: Ratio) -> String {
    format!(
        "{:.0} % ({:.0} to {:.0})",
        100.0 * ratio.median,
        100.0 * ratio.lowest,
        100.0 * ratio.highest
    )
}

fn dash() -> String {
    "–".to_owned()
}

fn third_role(figure: &Figure) -> Role {
    let third = figure.third.as_ref();
    third.map_or(Role::Limit, |third| third.is)
}
