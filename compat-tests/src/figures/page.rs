//! Generates `docs/reference/benchmarks.md`.

use std::collections::BTreeSet;

use super::{BENCHMARKS, Figure, Role, format_amount, median};

/// The name of the section that has the cases of the README's table.
pub const README_SECTION: &str = "readme";

/// Returns the page. A benchmark without results keeps its section of the `previous` page.
#[must_use]
pub fn page(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> String {
    let mut page = String::from(HEAD);
    for name in [README_SECTION].into_iter().chain(BENCHMARKS) {
        let mut sections = previous.split("\n## ");
        if let Some((_, figures)) = benchmarks.iter().find(|(other, _)| *other == name) {
            page += &section(name, figures);
        } else if let Some(kept) = sections.find(|text| text.lines().next() == Some(name)) {
            page += &format!("\n## {kept}");
        }
    }
    page
}

const HEAD: &str = "# Benchmarks

Each table compares this project (**ours**) with a **reference**: another program or setup that does
the same job. Some cases add a second reference or a **baseline**, a simple program that moves the
same data. A baseline is not tuned, so it is no upper limit.

The programs take turns, and results are medians over the rounds. **Ratio** is ours divided by the
reference in each round, with its range in parentheses. Higher is better for rates, lower for time
and memory. A latency comes with the share of messages that arrived in the worst round.

The [benchmark notes](benchmarks-notes.md) explain the unfavourable rows.

`compat-tests/bench all` writes this page, and `compat-tests/bench mqtt --case NAME` runs one row.
The test machine also runs the clients and brokers. Mosquitto is version 2.0.20.
";

const README: &str = "
The cases in the README's table, from one run of `compat-tests/bench readme`. The sections below
describe them, and can be from an earlier commit or another machine. The README divides the two
medians of a row, so its ratios can differ from these.
";

const RUNTIME: &str = "
The weida runtime compared with the published `weida` crate. The baseline uses QUIC or Unix sockets
directly, without weida's headers, paths or endpoints. All three run on a loopback interface with an
MTU of 1 500 bytes, as on Ethernet.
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
is per reading, for all of these programs together. Mosquitto has its default queue of 1 000
messages. A rate is without loss if all readings arrive, at most a tenth of the run behind schedule.

Mosquitto's bridge runs inside a broker, whereas the gateway is a third process. The baseline shows
what that alone costs: it is a process that only copies bytes between the two brokers.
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
        README_SECTION => README,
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

/// A column of a table, with one cell for each case.
struct Column {
    heading: String,
    cells: Vec<String>,
}

impl Column {
    fn new(heading: &str, figures: &[Figure], cell: impl Fn(&Figure) -> String) -> Self {
        Self {
            heading: heading.to_owned(),
            cells: figures.iter().map(cell).collect(),
        }
    }

    /// Creates the column of another program. If all cases compare with the same program, the
    /// heading names it instead of each cell.
    fn of_contender(
        heading: &str,
        figures: &[Figure],
        result: fn(&Figure) -> Option<ContenderResult<'_>>,
    ) -> Self {
        let results = figures.iter().filter_map(result);
        let names = BTreeSet::from_iter(results.map(|result| result.name));
        let is_shared = names.len() == 1;
        let heading = match names.first() {
            Some(name) if is_shared => format!("{heading} ({name})"),
            Some(_) | None => heading.to_owned(),
        };
        Self::new(&heading, figures, |figure| match result(figure) {
            Some(ContenderResult { amount, note, .. }) if is_shared => format!("{amount}{note}"),
            Some(ContenderResult { name, amount, note }) => format!("{amount} ({name}){note}"),
            None => String::new(),
        })
    }
}

/// The result of another program in one case.
struct ContenderResult<'a> {
    name: &'a str,
    amount: String,
    note: String,
}

fn section(name: &str, figures: &[Figure]) -> String {
    let Some(first) = figures.first() else {
        return String::new();
    };
    let loads = figures.iter().map(|figure| figure.load);
    let lowest = loads.clone().fold(f64::INFINITY, f64::min);
    let highest = loads.fold(0.0, f64::max);
    let mut columns = vec![
        Column::new("Case", figures, |figure| figure.name.clone()),
        Column::new("Ours", figures, our_cell),
        Column::of_contender("Reference", figures, reference_result),
        Column::new("Ratio", figures, ratio_cell),
    ];
    let mut charts = format!("\n![Ratio to the reference](benchmarks/{name}-reference.svg)\n");
    if let Some(figure) = figures.iter().find(|figure| figure.of_third().is_some()) {
        let role = third_role(figure);
        let heading = match role {
            Role::Baseline => "Baseline",
            Role::Reference => "Second reference",
        };
        columns.push(Column::of_contender(heading, figures, third_result));
        let third = role.label();
        charts += &format!("\n![Ratio to the {third}](benchmarks/{name}-third.svg)\n");
    }
    format!(
        "\n## {name}\n{}\nCommit {} on {}.\nRounds: {}. Load average: {lowest:.1} to {highest:.1}.\n\n{}{charts}",
        introduction(name),
        first.commit,
        first.machine,
        first.samples.ours.len(),
        table(&columns, figures.len()),
    )
}

fn table(columns: &[Column], rows: usize) -> String {
    let mut table = row(columns.iter().map(|column| column.heading.as_str()));
    table += &row(columns.iter().map(|_| "---"));
    for index in 0..rows {
        table += &row(columns.iter().map(|column| column.cells[index].as_str()));
    }
    table
}

fn row<'a>(cells: impl Iterator<Item = &'a str>) -> String {
    format!("| {} |\n", Vec::from_iter(cells).join(" | "))
}

fn format_median(samples: &[f64]) -> Option<String> {
    median(samples.to_vec()).map(format_amount)
}

fn our_cell(figure: &Figure) -> String {
    let [note, _, _] = figure.samples.arrival_notes();
    let amount = format_median(&figure.samples.ours).unwrap_or_else(dash);
    format!("{amount} {}{note}", figure.unit)
}

fn reference_result(figure: &Figure) -> Option<ContenderResult<'_>> {
    let [_, note, _] = figure.samples.arrival_notes();
    Some(ContenderResult {
        name: &figure.reference,
        amount: format_median(&figure.samples.reference)?,
        note,
    })
}

fn third_result(figure: &Figure) -> Option<ContenderResult<'_>> {
    let [_, _, note] = figure.samples.arrival_notes();
    Some(ContenderResult {
        name: &figure.third.as_ref()?.name,
        amount: format_median(&figure.samples.third)?,
        note,
    })
}

fn ratio_cell(figure: &Figure) -> String {
    match figure.ratio() {
        Some(ratio) if figure.samples.ours.len() == 1 => format!("{:.2}", ratio.median),
        Some(ratio) => ratio.to_string(),
        None => dash(),
    }
}

fn dash() -> String {
    "–".to_owned()
}

fn third_role(figure: &Figure) -> Role {
    let third = figure.third.as_ref();
    third.map_or(Role::Baseline, |third| third.is)
}
