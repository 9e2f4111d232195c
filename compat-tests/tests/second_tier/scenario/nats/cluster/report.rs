//! Writes the result of a run as Markdown, with a plot.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use plotters::prelude::*;

use super::ledger::{Flow, Invariant};
use super::load::{Observations, Sample};
use super::plan::Plan;

/// A fault. Its times are relative to the start of the run.
pub(super) struct Incident {
    pub(super) description: String,
    started: Duration,
    pub(super) repaired: Duration,
    pub(super) recovered: Duration,
    pub(super) fencings: usize,
}

impl Incident {
    pub(super) const fn new(description: String, started: Duration) -> Self {
        Self {
            description,
            started,
            repaired: started,
            recovered: started,
            fencings: 0,
        }
    }

    /// Returns the time until the last outage that began before the repair ended, and the longest
    /// outage before `next`.
    fn outages(
        &self,
        next: Duration,
        pulses: &[Vec<Duration>],
        shortest: Duration,
    ) -> [Option<Duration>; 2] {
        let gaps = pulses.iter().flat_map(|times| times.windows(2));
        let outages = gaps
            .map(|pair| (pair[0].max(self.started), pair[1]))
            .filter(|(start, end)| *end >= *start + shortest && *start + shortest / 2 < next);
        let own = outages.clone().filter(|(start, _)| *start <= self.repaired);
        [
            own.map(|(_, end)| end - self.started).max(),
            outages.map(|(start, end)| end - start).max(),
        ]
    }
}

/// Writes the report and its plot to `folder`, and returns the Markdown.
pub(super) fn write(
    folder: &Path,
    plan: &Plan,
    incidents: &[Incident],
    seen: &Observations,
) -> String {
    let text = markdown(plan, incidents, seen).unwrap();
    std::fs::write(folder.join("report.md"), &text).unwrap();
    plot(&folder.join("plot.svg"), incidents, &seen.samples).unwrap();
    text
}

fn markdown(
    plan: &Plan,
    incidents: &[Incident],
    seen: &Observations,
) -> Result<String, std::fmt::Error> {
    let Plan { seed, lease, .. } = plan;
    let Observations {
        clients,
        reconnects,
        takeovers,
        ledger,
        ..
    } = seen;
    let verdict = if ledger.violations.is_empty() {
        "passed"
    } else {
        "FAILED"
    };
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let acknowledged: u32 = ledger
        .sources
        .iter()
        .map(|source| source.acknowledged)
        .sum();
    let mut text = format!(
        "# Cluster fault test: {verdict}\n\n\
         Three gateways with a lease of {lease:?}, three NATS servers and \
         HAProxy ran in network namespaces on one machine with {cores} cores. {clients} persistent \
         MQTT clients had {acknowledged} QoS 1 messages acknowledged in {} s, and reconnected \
         {reconnects} times. {takeovers} session takeovers were checked. The seed was {seed}.\n\n\
         ![Messages per second and connected clients](plot.svg)\n\n\
         ## Invariants\n\n| Invariant | Result |\n| --- | --- |\n",
        ledger.clock
    );
    for (invariant, statement) in Invariant::ALL {
        let needs_end = invariant == Invariant::NoLoss;
        let result = match ledger.violations.get(&invariant) {
            Some(found) => format!(
                "**{} violations**: {}",
                found.count,
                found.examples.join("; ")
            ),
            None if needs_end && !seen.has_finished => "not checked".to_owned(),
            None => "holds".to_owned(),
        };
        writeln!(text, "| {statement} | {result} |")?;
    }
    text += "\n## Deliveries\n\n| Path | Messages | Duplicates |\n| --- | ---: | ---: |\n";
    for (flow, name) in Flow::ALL {
        let deliveries = ledger.deliveries.get(&flow).copied().unwrap_or_default();
        writeln!(
            text,
            "| {name} | {} | {} |",
            deliveries.first, deliveries.duplicates
        )?;
    }
    let shortest = 5 * plan.pace;
    text += &format!(
        "\n## Faults\n\n\
        Times are in seconds after the fault, and a dash means no pause of {shortest:?} or more.\n\n\
        - The cluster serves when a client behind the balancer gets PUBACKs for messages \
        that must be stored.\n\
        - A device's PUBACKs also wait for the route's stream.\n\
        - The longest pauses include elections after the repair.\n\
        - The cluster has recovered when all clients are connected and have their PUBACKs, and \
        JetStream's replicas are current.\n\n\
        | | At | Fault | Cluster serves | Longest pause | Longest pause of a device \
        | Repaired | Recovered | Gateways fenced |\n\
        | ---: | ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: |\n"
    );
    let seconds = |time: Duration| format!("{:.1}", time.as_secs_f64());
    for (index, incident) in incidents.iter().enumerate() {
        let Incident {
            description,
            started,
            fencings,
            ..
        } = incident;
        let next = incidents
            .get(index + 1)
            .map_or(Duration::MAX, |next| next.started);
        let [serving, pause] = incident.outages(next, std::slice::from_ref(&seen.pulses), shortest);
        let [_, wait] = incident.outages(next, &seen.device_pulses, shortest);
        let [serving, pause, wait] =
            [serving, pause, wait].map(|time| time.map_or_else(|| "-".to_owned(), seconds));
        let [repaired, recovered] =
            [incident.repaired, incident.recovered].map(|time| seconds(time - *started));
        let number = index + 1;
        let at = started.as_secs();
        writeln!(
            text,
            "| {number} | {at} | {description} | {serving} | {pause} | {wait} | \
             {repaired} | {recovered} | {fencings} |"
        )?;
    }
    Ok(text)
}

fn plot(file: &Path, incidents: &[Incident], samples: &[Sample]) -> Result<(), Box<dyn Error>> {
    const FONT: (&str, i32) = ("sans-serif", 15);
    let rate = |total: fn(&Sample) -> u64| {
        // Each point covers two seconds.
        let points = samples.windows(3).map(|window| {
            let old = &window[0];
            let new = &window[2];
            let period = (new.time - old.time).as_secs_f64().max(1.0);
            (
                window[1].time.as_secs_f64(),
                (total(new) - total(old)) as f64 / period,
            )
        });
        Vec::from_iter(points)
    };
    let connected = samples
        .iter()
        .map(|sample| (sample.time.as_secs_f64(), sample.connected as f64));
    let panels = [
        (
            "messages acknowledged per second",
            rate(|sample| sample.acknowledged),
        ),
        (
            "messages delivered to clients per second",
            rate(|sample| sample.delivered),
        ),
        ("connected clients", connected.collect()),
    ];
    let end = samples
        .last()
        .map_or(1.0, |sample| sample.time.as_secs_f64());
    let root = SVGBackend::new(file, (1400, 980)).into_drawing_area();
    root.fill(&WHITE)?;
    let (labels, charts) = root.split_vertically(240);
    for (area, (title, points)) in charts.split_evenly((3, 1)).iter().zip(panels) {
        let top = points.iter().map(|point| point.1).fold(1.0, f64::max) * 1.2;
        let mut chart = ChartBuilder::on(area)
            .margin_right(30)
            .x_label_area_size(30)
            .y_label_area_size(60)
            .build_cartesian_2d(0.0..end, 0.0..top)?;
        (chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .y_labels(5)
            .label_style(FONT))
        .x_label_formatter(&|time| format!("{time:.0} s"))
        .y_label_formatter(&|value| format!("{value:.0}"))
        .draw()?;
        for (index, incident) in incidents.iter().enumerate() {
            let [start, repair] =
                [incident.started, incident.repaired].map(|time| time.as_secs_f64());
            let band = Rectangle::new([(start, 0.0), (repair, top)], RED.mix(0.1).filled());
            chart.draw_series([band])?;
            chart.draw_series([PathElement::new([(start, 0.0), (start, top)], RED.mix(0.6))])?;
            if title.starts_with("messages acknowledged") {
                let style = FONT
                    .into_font()
                    .transform(FontTransform::Rotate270)
                    .color(&BLACK);
                let (x, _) = chart.backend_coord(&(start, 0.0));
                let text = format!("{} {}", index + 1, incident.description);
                labels.draw_text(&text, &style, (x - 4, 236))?;
            }
        }
        chart.draw_series([PathElement::new(
            points,
            RGBColor(0x1f, 0x5f, 0xa8).stroke_width(2),
        )])?;
        area.draw_text(
            title,
            &("sans-serif", 17).into_font().color(&BLACK),
            (70, 6),
        )?;
    }
    Ok(root.present()?)
}
