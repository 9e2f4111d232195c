//! Generates `docs/reference/benchmarks.md`.

use std::fmt::Write as _;

use super::{BenchTarget, Figure, Ratio, Role, Verdict, format_amount, median};

/// Returns the page, with one section for each of `benchmarks`.
#[must_use]
pub fn page(benchmarks: &[(&str, Vec<Figure>)]) -> String {
    let mut page = String::from(HEAD);
    for (name, figures) in benchmarks {
        section(&mut page, name, figures);
    }
    page
}

const HEAD: &str = "# Benchmarks

Each table compares this project (**ours**) with a **reference**: another program or setup that does
the same job. Some cases add a second reference or a **baseline**, a minimal program that moves the
same data with as little work as possible.

Each round runs the programs one after another, in rotating order. Absolute results are medians over
the rounds. Each ratio is the median of the per-round ratios, so it can differ from the quotient of
the absolute results. The lowest and highest per-round ratios follow in parentheses. A latency comes
with the share of messages that arrived in the worst round.

Higher is better for rates, lower for time and memory. A result within 3 % of its target counts as
met. Absolute numbers apply only to the test machine, which also ran the clients and brokers.

All results are from one commit. The gateway is the default build, from `cargo build --release`. The
libraries are built with `cargo bench`. Mosquitto is version 2.0.20.

`compat-tests/bench all` measures everything, and writes this page and the README's table. To run one
benchmark, pass its heading, as in `compat-tests/bench mqtt`. Add `--case NAME` to run one row. The
[benchmark notes](benchmarks-notes.md) explain the missed targets.
";

const RUNTIME: &str = "
The weida runtime compared with the published `weida` crate. The baseline uses QUIC or Unix sockets
directly, without weida's headers, paths or endpoints.
";

const MQTT: &str = "
The gateway as an MQTT broker, with one publisher and 64 B payloads. In the `MQTT to weida` cases,
Mosquitto delivers to an MQTT subscriber instead. The gateway writes persistent sessions to disk,
whereas Mosquitto keeps them in memory. The no-op server sends CONNACK without parsing its input.

The cases with 19 000 connections run once. Each client has one subscription, and they receive
1 000 messages a second in total, at QoS 1, for two minutes. The broker then restarts, and each
client reconnects within a second. The gateway has its default limits, except `max_sessions`.

In a login storm, 8 000 devices connect at once, each with its own address and login. A device waits
10 s for an answer, and tries again after a second. Mosquitto always has its own hashes. The argon2id
case compares the gateway's rate in the first 30 s with its rate for 200 devices.
";

const ZMQ: &str = "
The `weida-zmq` library compared with libzmq and the `zeromq` crate.
";

const GATEWAY: &str = "
Gateway routes, with 64 B payloads. The p50 and p99 cases compare a path through the gateway and
Mosquitto with a path through Mosquitto alone. In the spooling case the destination is down: the
gateway writes messages to disk, whereas Mosquitto queues them in memory.

In the `devices` cases, 500 clients send single QoS 1 readings of 200 B on a schedule. The gateway has
its default settings, and is either their broker or the bridge between two Mosquittos. The CPU time
is per reading, for all brokers and gateways together. Mosquitto has its default queue of 1 000
messages. A rate is without loss if all readings arrive, at most a tenth of the run behind schedule.
";

const ROUTES: &str = "
CPU time per message, at full load with 64 B payloads. Without a route, the gateway delivers
directly from one MQTT client to another. nats-server's time includes delivery to the subscriber.
mq-bridge 1.2.0, another message bridge, runs with the fastest of 1, 2 and 4 workers. Routes to a
NATS subject are at-most-once.
";

const AMQP: &str = "
Routes to and from RabbitMQ, and the gateway's AMQP 1.0 listener. lapin is an AMQP 0-9-1 client
library. proton and fe2o3 are AMQP 1.0 client libraries.
";

const CLUSTER: &str = "
An active gateway and a standby on three NATS servers, compared with the MQTT listeners of three such
servers. Both keep three replicas, with the default `sync_interval`. 100 publishers each send 64 B
payloads to one subscriber. The idle cases run once: each session is connected and has one
subscription, and CPU use and memory are the totals of all gateways and servers.
";

const LINKS: &str = "
Readings of about 100 bytes from a site to a hub, encrypted and at least once. Two gateways between
two Mosquitto brokers are compared with Mosquitto's bridge (1 000 messages in flight), and with a
NATS leaf node whose stream is the source of one at the hub. The emulated lines are cellular (80 ms,
5 Mbit/s, 1.5 % loss), bad (the same with 10 % loss), satellite (600 ms, 2 Mbit/s) and narrow
(300 ms, 64 kbit/s). Bytes are IP bytes in both directions.
";

const LINES: &str = "
A backlog of 1 000 messages of 2 kB, to a broker (up) and from it (down), over a line with 500 kbit/s
and a round trip of 80 ms. The results count only payload. The line is a TCP relay, so TCP and IP
headers would take a further 3.5 %. Each case runs once.
";

const POSTGRES: &str = "
A backlog of 300 000 JSON readings drains from the spool into PostgreSQL with its default settings.
The reference is one `COPY` of the same rows from a prepared file.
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
        "cluster" => CLUSTER,
        "links" => LINKS,
        "lines" => LINES,
        "postgres" => POSTGRES,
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
        "\n## {name}\n{}\n- machine: {}\n- load average: {lowest:.1} to {highest:.1}\n\
         - commit: {}\n- rounds: {}\n\n",
        introduction(name),
        first.machine,
        first.commit,
        first.samples.ours.len(),
    );
    let named = figures.iter().find(|figure| figure.third.is_some());
    let role = third_role(named.unwrap_or(first));
    let third = role.label();
    let column = match role {
        Role::Baseline => "Baseline",
        Role::Reference => "Second reference",
    };
    let _: std::fmt::Result = writeln!(
        page,
        "| Case | Target | Ours / reference | Ours / {third} | Ours | Reference | {column} \
         | Result |"
    );
    page.push_str("| --- | --- | --- | --- | --- | --- | --- | --- |\n");
    for figure in figures {
        row(page, figure);
    }
    let _: std::fmt::Result = write!(
        page,
        "\n![Ratio to the reference](benchmarks/{name}-reference.svg)\n"
    );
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
    let [our_note, reference_note, third_note] = samples.arrival_notes();
    let third = match &figure.third {
        Some(third) if !samples.third.is_empty() => {
            format!(
                "{} ({}){third_note}",
                format_median(&samples.third),
                third.name
            )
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
        "| {} | {} | {} | {} | {} {}{our_note} | {} ({}){reference_note} | {third} | {verdict} |",
        figure.name,
        format_target(figure),
        figure.ratio().map_or_else(dash, |ratio| ratio.to_string()),
        figure.of_third().map_or_else(dash, percent),
        format_median(&samples.ours),
        figure.unit,
        format_median(&samples.reference),
        figure.reference,
    );
}

fn format_target(figure: &Figure) -> String {
    let BenchTarget {
        ratio,
        of_third,
        at_most,
    } = figure.aim;
    let sign = figure.better.sign();
    let third = third_role(figure).label();
    let parts = [
        ratio.map(|ratio| format!("{sign} {ratio} x reference")),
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
    third.map_or(Role::Baseline, |third| third.is)
}
