//! Generates `docs/reference/benchmarks.md`.

use std::collections::BTreeSet;

use super::{BENCHMARKS, Figure, Role, format_amount, median};

/// The start of the part of a section that comes from a run.
const RUN_PREFIX: &str = "\n*`compat-tests/bench ";

/// Returns the page. A benchmark without results keeps those of the `previous` page.
#[must_use]
pub fn page(previous: &str, benchmarks: &[(&str, Vec<Figure>)]) -> String {
    let mut page = String::from(HEAD);
    for name in BENCHMARKS {
        let results = match benchmarks.iter().find(|(other, _)| *other == name) {
            Some((_, figures)) => results(name, figures),
            None => previous_results(previous, name).map(str::to_owned),
        };
        if let Some(results) = results {
            page += &format!("\n## {name}\n{}{results}", introduction(name));
        }
    }
    page
}

fn previous_results<'a>(page: &'a str, name: &str) -> Option<&'a str> {
    let mut sections = page.split("\n## ");
    let section = sections.find(|text| text.lines().next() == Some(name))?;
    Some(&section[section.find(RUN_PREFIX)?..])
}

const HEAD: &str = "# Benchmarks

Each table compares this project with a **reference** that does the same job. A **baseline** is a
simple, untuned program that moves the same data. Clients and brokers run on the same machine.

The programs take turns, and results are medians over the rounds. **Ratio** is the median of ours
divided by the reference in each round, with its range. Higher is better for rates, lower for time and
memory. A latency names the share of messages that arrived if any were lost.

Each table names its command, commit and machine. Compare figures only within a table: Mosquitto
(2.0.20) needs system calls for each message, so its peak rates differ widely between machines.
`compat-tests/bench all` measures every table and writes this page. `--case NAME` runs one row.
";

const RUNTIME: &str = "
The runtime against the published `weida` crate, with both ends in one process and an MTU of 1,500.
Unlike the baseline, a push has a header, a path lookup and a queue, and a request one more task.
";

const MQTT: &str = "
The gateway as a broker, with one publisher and 64 B payloads. For `MQTT to weida`, Mosquitto delivers
to an MQTT subscriber. It keeps persistent sessions in memory, and the gateway on disk. A server
that parses nothing shows the highest connect rate that the load generator reaches. An idle connection
has no buffers.

The 19,000 clients have one subscription each, and together receive 1,000 QoS 1 messages a second for
two minutes. After a restart, each reconnects within a second. Only `max_sessions` is raised.

In a login storm, 8,000 devices connect at once, each with its own address and login. A device waits
10 s, and retries after a second. Mosquitto uses its own hashes. The argon2id row covers the first 30 s.
";

const ZMQ: &str = "
`weida-zmq` against libzmq 4.3.4, called from C. Publishers block instead of dropping. A round trip
mostly waits for a CPU to wake; sending from `main` instead of a spawned task doubles it. CURVE is
limited by the Salsa20 and Poly1305 crates, which process one block at a time.
";

const GATEWAY: &str = "
Routes with 64 B payloads. Both brokers use `set_tcp_nodelay`, and the second one's single thread
limits the rate. The latency rows add the gateway to a path through Mosquitto. The bare HTTP client
receives no messages, and one topic in order has one request in flight. Most of an idle process's
memory is pages of its file, which the kernel can reclaim.

**For devices that send single readings, go by the `devices` rows**, because a flood shares each system
call among many messages. 500 clients send 200 B at QoS 1 on a schedule, with default settings. CPU
time is per reading, for the gateway and the brokers together. Mosquitto's bridge runs inside a
broker; the relay shows what a separate process costs. Without loss, all readings arrive at most a
tenth of the run late.
";

const ROUTES: &str = "
CPU time per message, at full load with 64 B payloads. A route adds tracking, a loop check and a second
publish to a direct delivery. nats-server's time includes the delivery. mq-bridge 1.2.0 runs with the
fastest of 1, 2 and 4 workers. Routes to a subject are at-most-once. The rows for senders show the rate
that is left with batching; its latency is in the rows for devices above.
";

const AMQP: &str = "
Routes to and from RabbitMQ, and the AMQP 1.0 listener. The programs with lapin, an AMQP 0-9-1 client,
wait for each write. RabbitMQ limits `MQTT to queue`, and the client's single thread limits fe2o3.
";

const CLUSTER: &str = "
An active gateway and a standby on three NATS servers, against those servers' MQTT listeners. Both keep
three replicas, with the default `sync_interval`. 100 publishers send 64 B to one subscriber. Idle
sessions are connected and have one subscription. CPU and memory are totals of all processes.
";

const LINKS: &str = "
Readings of about 100 B from a site to a hub, encrypted and at least once: two gateways between two
Mosquittos, a NATS leaf node whose stream feeds one at the hub, and Mosquitto's bridge with 1,000
messages in flight. The emulated lines are cellular (80 ms, 5 Mbit/s, 1.5 % loss), bad (10 % loss),
satellite (600 ms, 2 Mbit/s) and narrow (300 ms, 64 kbit/s). Costs are IP bytes in both directions.
";

const LINES: &str = "
The payload rate of 1,000 messages of 2 kB, to a broker (up) and from it (down), over a TCP relay with
500 kbit/s and a round trip of 80 ms. TCP and IP headers would take a further 3.5 %.
";

const POSTGRES: &str = "
300,000 JSON readings drain from the spool into PostgreSQL with its default settings. The gateway reads,
decodes and converts each, whereas `COPY` gets prepared rows.
";

const COSTS: &str = "
The gateway against itself. Rows in µs are CPU time per message; with `to.key`, that includes
PostgreSQL's session. Of the 20 routes with `when`, one takes each message. Readers are routes that
read one path. Rows in ms time a command, against a tenth of the size, so 10 is linear growth.
Deadbands, summaries and files get readings of 200 bytes at QoS 0, and their rows in ms are CPU time.
A tenth of the readings exceed the deadband, and the `when` passes all. `mosquitto_sub` writes to a
file without syncing it. A summary's period is a second, so ten times the topics also fill several times
the periods.
";

/// Returns the method of a benchmark, and the reasons for its unfavourable rows.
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
        "costs" => COSTS,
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

/// Returns the description of a run, its table and its chart.
fn results(name: &str, figures: &[Figure]) -> Option<String> {
    let first = figures.first()?;
    let loads = figures.iter().map(|figure| figure.load);
    let lowest = loads.clone().fold(f64::INFINITY, f64::min);
    let highest = loads.fold(0.0, f64::max);
    let mut columns = vec![
        Column::new("Case", figures, |figure| figure.name.clone()),
        Column::new("Ours", figures, our_cell),
        Column::of_contender("Reference", figures, reference_result),
        Column::new("Ratio", figures, Figure::format_ratio),
    ];
    if let Some(figure) = figures.iter().find(|figure| figure.of_third().is_some()) {
        let heading = match third_role(figure) {
            Role::Baseline => "Baseline",
            Role::Reference => "Second reference",
        };
        columns.push(Column::of_contender(heading, figures, third_result));
    }
    Some(format!(
        "{RUN_PREFIX}{name}` at commit {}, on {}.\nRounds: {}. Load average: {lowest:.1} to \
         {highest:.1}.*\n\n{}\n![Ratios](benchmarks/{name}.svg)\n",
        first.commit,
        first.machine,
        first.samples.ours.len(),
        table(&columns, figures.len()),
    ))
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
    let amount = format_median(&figure.samples.ours).unwrap_or_default();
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

fn third_role(figure: &Figure) -> Role {
    let third = figure.third.as_ref();
    third.map_or(Role::Baseline, |third| third.is)
}
