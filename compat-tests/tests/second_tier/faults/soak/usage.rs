//! Samples what a gateway uses, decides whether that grows, and plots it.

use std::fmt::Write as _;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plotters::prelude::*;

use crate::faults::TestResult;
use crate::faults::site::Site;

/// The name of each value of a sample, and by how much it may grow.
///
/// The history of each route and the buffer of events fill slowly, up to their limits. The store
/// frees its files of 4 MiB only as a whole.
const RESOURCES: [(&str, f64); 3] = [
    ("anonymous resident memory, MiB", 4.0),
    ("file descriptors", 8.0),
    ("data folder, MiB", 6.0),
];

/// The quarters of the run whose medians are compared. The first is a warm-up.
const QUARTERS: [usize; 2] = [1, 3];

const MIB: f64 = 1024.0 * 1024.0;

/// The samples of one gateway.
pub(super) struct Usage {
    name: String,
    pid: u32,
    data: PathBuf,
    samples: Vec<Sample>,
}

impl Usage {
    pub(super) fn new(gateway: &Site) -> Self {
        Self {
            name: gateway.name.clone(),
            pid: gateway.pid(),
            data: gateway.dir.join("data"),
            samples: Vec::new(),
        }
    }

    pub(super) fn sample(&mut self, time: Duration) -> TestResult {
        let sample = Sample::read(time, self.pid, &self.data);
        let sample = sample.map_err(|error| format!("{} has ended: {error}", self.name))?;
        self.samples.push(sample);
        Ok(())
    }

    /// Writes a plot into `folder`. Returns a section of the report, and an error if a resource
    /// has grown too much.
    pub(super) fn report(&self, folder: &Path) -> (String, TestResult) {
        let name = &self.name;
        plot(&folder.join(format!("{name}.svg")), &self.samples).unwrap();
        let (table, growth) = assess(&self.samples);
        let section = format!(
            "## `{name}`\n\n![Memory, file descriptors and disk use]({name}.svg)\n\n{table}\n"
        );
        (
            section,
            growth.map_err(|error| format!("{name}: {error}").into()),
        )
    }
}

struct Sample {
    minute: f64,
    /// In the order of [`RESOURCES`].
    values: [f64; 3],
}

impl Sample {
    /// Reads `/proc`, so that the gateway does no work for a sample.
    fn read(time: Duration, pid: u32, data: &Path) -> io::Result<Self> {
        // The rest of the resident memory is the program's file, which the system may evict.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        let memory = kib.ok_or(io::ErrorKind::NotFound)? / 1024.0;
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        Ok(Self {
            minute: time.as_secs_f64() / 60.0,
            values: [memory, descriptors as f64, disk_use(data) as f64 / MIB],
        })
    }
}

/// Returns the allocated bytes below `path`. A file that is deleted meanwhile counts as empty.
fn disk_use(path: &Path) -> u64 {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let below: u64 = entries.map(|entry| disk_use(&entry.path())).sum();
    below + path.metadata().map_or(0, |file| file.blocks() * 512)
}

fn quarter(samples: &[Sample], index: usize) -> &[Sample] {
    &samples[samples.len() * index / 4..samples.len() * (index + 1) / 4]
}

/// Returns NaN if there are no samples.
fn median(samples: &[Sample], resource: usize) -> f64 {
    let mut values = Vec::from_iter(samples.iter().map(|sample| sample.values[resource]));
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns a Markdown table of the medians, and an error if one has grown too much.
fn assess(samples: &[Sample]) -> (String, TestResult) {
    let mut table = "| Median | Second quarter | Last quarter | Allowed growth |\n\
                     | --- | ---: | ---: | ---: |\n"
        .to_owned();
    let mut grown = Vec::new();
    for (resource, (name, allowed)) in RESOURCES.into_iter().enumerate() {
        let [early, late] = QUARTERS.map(|index| median(quarter(samples, index), resource));
        writeln!(table, "| {name} | {early:.1} | {late:.1} | {allowed} |").unwrap();
        if early.is_nan() || late > early + allowed {
            grown.push(format!("{name}: grew from {early:.1} to {late:.1}"));
        }
    }
    if grown.is_empty() {
        (table, Ok(()))
    } else {
        (table, Err(grown.join("\n").into()))
    }
}

/// Writes an SVG file with one chart per resource.
fn plot(file: &Path, samples: &[Sample]) -> TestResult {
    const FONT: (&str, i32) = ("sans-serif", 15);
    const LINE: RGBColor = RGBColor(0x1f, 0x5f, 0xa8);
    let end = samples.last().map_or(0.0, |sample| sample.minute).max(1.0);
    let root = SVGBackend::new(file, (1200, 780)).into_drawing_area();
    root.fill(&WHITE)?;
    for (resource, area) in root.split_evenly((3, 1)).iter().enumerate() {
        let (name, allowed) = RESOURCES[resource];
        let point = |sample: &Sample| (sample.minute, sample.values[resource]);
        let points = Vec::from_iter(samples.iter().map(point));
        let limit = median(quarter(samples, QUARTERS[0]), resource) + allowed;
        let values = points.iter().map(|point| point.1).chain([limit]);
        let mut chart = ChartBuilder::on(area)
            .margin_top(34)
            .margin_right(30)
            .x_label_area_size(30)
            .y_label_area_size(60)
            .build_cartesian_2d(0.0..end, 0.0..values.fold(1.0, f64::max) * 1.1)?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .y_labels(5)
            .label_style(FONT)
            .x_label_formatter(&|minute| format!("{} min", (minute * 10.0).round() / 10.0))
            .y_label_formatter(&|value| format!("{value:.0}"))
            .draw()?;
        chart.draw_series([PathElement::new(points, LINE.stroke_width(2))])?;
        let [early, late] = QUARTERS.map(|index| quarter(samples, index));
        for (part, level, colour) in [
            (early, median(early, resource), BLACK),
            (late, median(late, resource), BLACK),
            (late, limit, RED),
        ] {
            if let ([first, .., last], false) = (part, level.is_nan()) {
                let line = [(first.minute, level), (last.minute, level)];
                chart.draw_series([PathElement::new(line, colour.stroke_width(2))])?;
            }
        }
        let title = format!("{name} (black: medians; red: the limit for the last one)");
        let style = ("sans-serif", 17).into_font().color(&BLACK);
        area.draw_text(&title, &style, (60, 10))?;
    }
    Ok(root.present()?)
}

#[test]
fn steady_growth_fails_but_a_warm_up_and_a_peak_pass() {
    let passes = |memory: fn(f64) -> f64| {
        let sample = |minute| Sample {
            minute,
            values: [memory(minute), 50.0, 4.0],
        };
        let samples = Vec::from_iter((0..60).map(f64::from).map(sample));
        assess(&samples).1.is_ok()
    };
    assert!(passes(|minute| minute.min(15.0)));
    assert!(passes(|minute| if minute > 57.0 { 99.0 } else { 20.0 }));
    assert!(!passes(|minute| 20.0 + minute / 5.0));
    assert!(assess(&[]).1.is_err());
}
