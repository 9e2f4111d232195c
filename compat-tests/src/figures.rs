//! Benchmark results, their targets, and the generators of `docs/reference/benchmarks.md` and of
//! the README's table and the chart of links.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

mod link_chart;
mod page;
mod plot;
mod readme;

pub use link_chart::link_chart;
pub use page::page;
pub use plot::{PlotError, plot};
pub use readme::readme;

/// The benchmarks, in the order of the report.
pub const BENCHMARKS: [&str; 11] = [
    "runtime", "mqtt", "zmq", "gateway", "routes", "amqp", "cluster", "links", "lines", "postgres",
    "costs",
];

/// The reason why results cannot be published.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// The results are not from a commit, or the tree had uncommitted changes.
    #[error("`{0}` was not measured on a clean tree; commit, and run `compat-tests/bench all`")]
    Dirty(String),
    /// Two results, each given as a benchmark and its commit, are from different commits.
    #[error("the results are from different commits ({0}, {1}); run `compat-tests/bench all`")]
    DifferentCommits(String, String),
    /// A case that the README shows has no result.
    #[error("the README shows the case {0:?}, which has no result; run `compat-tests/bench all`")]
    MissingCase(&'static str),
    /// The README has no table to replace.
    #[error("the README has no table whose first column is `Workload`")]
    MissingTable,
}

/// Checks that all results were measured on the same commit, without uncommitted changes.
///
/// # Errors
/// Returns [`ReportError::Dirty`] or [`ReportError::DifferentCommits`].
pub fn check_commit(benchmarks: &[(&str, Vec<Figure>)]) -> Result<(), ReportError> {
    let mut first = None;
    for (name, figures) in benchmarks {
        for Figure { commit, .. } in figures {
            if commit.is_empty() || commit.ends_with('+') {
                return Err(ReportError::Dirty((*name).to_owned()));
            }
            let (first_name, first_commit) = *first.get_or_insert((name, commit));
            if commit != first_commit {
                return Err(ReportError::DifferentCommits(
                    format!("`{first_name}`: {first_commit}"),
                    format!("`{name}`: {commit}"),
                ));
            }
        }
    }
    Ok(())
}

/// Returns the result of a case that the README shows.
fn find<'a>(
    benchmarks: &'a [(&str, Vec<Figure>)],
    benchmark: &str,
    case: &'static str,
) -> Result<&'a Figure, ReportError> {
    benchmarks
        .iter()
        .filter(|(name, _)| *name == benchmark)
        .flat_map(|(_, figures)| figures)
        .find(|figure| figure.name == case)
        .ok_or(ReportError::MissingCase(case))
}

/// The fraction by which a result may miss its target and still count as met. Runs on one machine
/// vary by that much.
pub const TOLERANCE: f64 = 0.03;

/// The result of one benchmark case: this project compared with a reference, and optionally with a
/// baseline or a second reference. The contenders run in alternation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// The name of the case.
    pub name: String,
    /// The unit of all samples, such as `requests/s`.
    pub unit: String,
    /// Whether higher or lower values are better.
    pub better: Better,
    /// The name of the reference.
    pub reference: String,
    /// The baseline or second reference, if one was measured.
    pub third: Option<ThirdContender>,
    /// The target.
    pub aim: BenchTarget,
    /// One sample per round and contender.
    pub samples: Samples,
    /// A description of the machine.
    pub machine: String,
    /// The one-minute load average before the run.
    pub load: f64,
    /// The measured commit.
    pub commit: String,
}

/// The direction in which a result improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Better {
    /// Higher is better, as for a rate.
    Higher,
    /// Lower is better, as for time or memory.
    Lower,
}

/// The target of a benchmark case. A run prints a miss, which the book does not show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct BenchTarget {
    /// The target ratio of our result to the reference's.
    pub ratio: Option<f64>,
    /// The target ratio of our result to the third contender's.
    pub of_third: Option<f64>,
    /// An absolute upper bound on our result, in its unit.
    pub at_most: Option<f64>,
}

/// A third contender, measured in addition to this project and its reference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThirdContender {
    /// The name.
    pub name: Cow<'static, str>,
    /// Whether it is a baseline or a second reference.
    pub is: Role,
}

/// The role of the third contender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A baseline: a simple program that moves the same data.
    Baseline,
    /// A second reference.
    Reference,
}

impl ThirdContender {
    /// Creates a baseline.
    #[must_use]
    pub const fn baseline(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            is: Role::Baseline,
        }
    }

    /// Creates a second reference.
    #[must_use]
    pub const fn reference(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            is: Role::Reference,
        }
    }
}

/// The samples of each contender, by round.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Samples {
    /// This project's samples.
    pub ours: Vec<f64>,
    /// The reference's samples, one per round.
    pub reference: Vec<f64>,
    /// The third contender's samples, one per round, or none.
    pub third: Vec<f64>,
    /// For a latency, the lowest share of messages that arrived in any round, in the order above.
    #[serde(default)]
    pub arrived: [Option<f64>; 3],
}

impl Samples {
    /// Returns the text that follows each contender's result. It is empty unless it lost messages.
    fn arrival_notes(&self) -> [String; 3] {
        self.arrived.map(arrival_note)
    }
}

fn arrival_note(arrived: Option<f64>) -> String {
    // Rounded down, so that a loss never shows as 100 %.
    let note = |share: f64| format!(", {} % arrived", (share * 1e4).floor() / 100.0);
    let lossy = arrived.filter(|share| *share < 1.0);
    lossy.map_or_else(String::new, note)
}

/// The result of one contender in one round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    /// The result, in the unit of its case.
    pub value: f64,
    /// For a latency, the share of messages that arrived, from 0 to 1.
    pub arrived: Option<f64>,
}

impl Sample {
    /// Creates the sample of a run that would have failed if a message had been lost.
    #[must_use]
    pub fn lossless(value: f64, is_latency: bool) -> Self {
        Self {
            value,
            arrived: is_latency.then_some(1.0),
        }
    }
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self {
            value,
            arrived: None,
        }
    }
}

/// The median and the range of the per-round ratios.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ratio {
    /// The median.
    pub median: f64,
    /// The minimum.
    pub lowest: f64,
    /// The maximum.
    pub highest: f64,
}

/// Whether a result meets its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The target is met, within [`TOLERANCE`].
    Met,
    /// The target is missed.
    Missed,
    /// The case has no target.
    NoTarget,
}

impl Figure {
    /// Returns the per-round ratio of our result to the reference's.
    #[must_use]
    pub fn ratio(&self) -> Option<Ratio> {
        Ratio::of(&self.samples.ours, &self.samples.reference)
    }

    /// Returns the per-round ratio of our result to the third contender's.
    #[must_use]
    pub fn of_third(&self) -> Option<Ratio> {
        Ratio::of(&self.samples.ours, &self.samples.third)
    }

    /// Formats [`ratio`](Self::ratio) for the page and the README.
    fn format_ratio(&self) -> String {
        match self.ratio() {
            Some(ratio) if self.samples.ours.len() == 1 => format!("{:.2}", ratio.median),
            Some(ratio) => ratio.to_string(),
            None => "–".to_owned(),
        }
    }

    /// Checks every part of the target. A part that was not measured counts as missed.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let of = |ratio: Option<Ratio>| ratio.map(|ratio| ratio.median);
        let parts = [
            (self.aim.ratio, self.better, of(self.ratio())),
            (self.aim.of_third, self.better, of(self.of_third())),
            (
                self.aim.at_most,
                Better::Lower,
                median(self.samples.ours.clone()),
            ),
        ];
        let mut verdict = Verdict::NoTarget;
        for (aim, better, actual) in parts {
            let Some(target) = aim else { continue };
            if !actual.is_some_and(|actual| better.meets_target(actual, target)) {
                return Verdict::Missed;
            }
            verdict = Verdict::Met;
        }
        verdict
    }
}

impl std::fmt::Display for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let amount =
            |samples: &[f64]| median(samples.to_vec()).map_or_else(String::new, format_amount);
        let [our_note, reference_note, third_note] = self.samples.arrival_notes();
        write!(f, "{}: ", self.name)?;
        if let Some(ratio) = self.ratio() {
            write!(f, "ratio {ratio}, ")?;
        }
        write!(
            f,
            "ours {} {}{our_note}, {} {}{reference_note}",
            amount(&self.samples.ours),
            self.unit,
            self.reference,
            amount(&self.samples.reference)
        )?;
        if let (Some(third), Some(of_third)) = (&self.third, self.of_third()) {
            let theirs = amount(&self.samples.third);
            write!(
                f,
                "\n    {} {theirs}{third_note}: ours is at {of_third} of it",
                third.name
            )?;
        }
        if self.verdict() == Verdict::Missed {
            write!(f, "\n    missed: {:?}", self.aim)?;
        }
        write!(
            f,
            "\n    {}, load {:.1}, commit {}",
            self.machine, self.load, self.commit
        )
    }
}

impl Better {
    /// Returns whether `actual` meets `target`, within [`TOLERANCE`].
    #[must_use]
    pub fn meets_target(self, actual: f64, target: f64) -> bool {
        match self {
            Self::Higher => actual >= target * (1.0 - TOLERANCE),
            Self::Lower => actual <= target * (1.0 + TOLERANCE),
        }
    }
}

impl Ratio {
    /// Computes the ratios of the rounds that both have. Returns `None` if there are none, or if
    /// one is not finite.
    fn of(ours: &[f64], other: &[f64]) -> Option<Self> {
        let ratios: Vec<f64> = ours
            .iter()
            .zip(other)
            .map(|(ours, other)| ours / other)
            .collect();
        if !ratios.iter().all(|ratio| ratio.is_finite()) {
            return None;
        }
        Some(Self {
            lowest: ratios.iter().copied().reduce(f64::min)?,
            highest: ratios.iter().copied().reduce(f64::max)?,
            median: median(ratios)?,
        })
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.2} ({:.2}–{:.2})",
            self.median, self.lowest, self.highest
        )
    }
}

/// Returns the median, or `None` for an empty list.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let upper = *values.get(middle)?;
    Some(if values.len() % 2 == 1 {
        upper
    } else {
        (values[middle - 1] + upper) / 2.0
    })
}

/// Formats a number with three significant digits or as an integer, grouping thousands.
fn format_amount(value: f64) -> String {
    let digits = match value.abs() {
        small if small < 10.0 => 2,
        small if small < 100.0 => 1,
        _ => 0,
    };
    let plain = format!("{value:.digits$}");
    let (whole, rest) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + rest
}

#[cfg(test)]
mod tests;
