//! A measured figure: what was run, what it must reach, and whether it does.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

mod page;
mod plot;

pub use page::page;
pub use plot::{PlotError, plots};

/// How far a figure may stay behind its aim and still count as met: runs on one machine differ by as much.
pub const TOLERANCE: f64 = 0.03;

/// One comparison: ours, a peer, and a third that is the limit of both or a second peer, measured in turns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// What was run.
    pub name: String,
    /// Of every sample, such as `requests/s`.
    pub unit: String,
    /// Which way is good.
    pub better: Better,
    /// Whom ours is compared with.
    pub peer: String,
    /// Who else was measured.
    pub third: Option<Third>,
    /// What must be reached.
    pub aim: Aim,
    /// One sample for each round.
    pub samples: Samples,
    /// Machine, as text.
    pub machine: String,
    /// Load average of the minute before.
    pub load: f64,
    /// Commit of the tree that was measured.
    pub commit: String,
}

/// Which way a figure is good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Better {
    /// A rate.
    Higher,
    /// A time, or memory.
    Lower,
}

/// What a figure must reach; without any of it it is shown and not judged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Aim {
    /// Ours over the peer's.
    pub ratio: Option<f64>,
    /// Ours over the third's.
    pub of_third: Option<f64>,
    /// Ours itself, in its unit, whatever anybody else needs.
    pub at_most: Option<f64>,
}

/// Whom ours and its peer are seen beside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Third {
    /// Its name.
    pub name: Cow<'static, str>,
    /// What it is to ours.
    pub is: Role,
}

/// What the third contender is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The bare transport doing the same: nobody can be faster for long.
    Limit,
    /// A second peer.
    Peer,
}

impl Third {
    /// A physical limit.
    #[must_use]
    pub const fn limit(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            is: Role::Limit,
        }
    }

    /// A second peer.
    #[must_use]
    pub const fn peer(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            is: Role::Peer,
        }
    }
}

impl Role {
    /// The word for it on the page.
    const fn word(self) -> &'static str {
        match self {
            Self::Limit => "baseline",
            Self::Peer => "second peer",
        }
    }
}

/// What each contender gave, round by round.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Samples {
    /// Ours.
    pub ours: Vec<f64>,
    /// The peer's; one for each of ours.
    pub peer: Vec<f64>,
    /// The third's; one for each of ours, or none.
    pub third: Vec<f64>,
}

/// The median of the rounds, and how far they lie apart.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ratio {
    /// The one in the middle.
    pub median: f64,
    /// The smallest.
    pub lowest: f64,
    /// The largest.
    pub highest: f64,
}

/// Whether a figure reaches its aim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It does, within [`TOLERANCE`].
    Met,
    /// It does not.
    Missed,
    /// Nothing is asked of it.
    Shown,
}

impl Figure {
    /// Ours over the peer's, of the rounds.
    #[must_use]
    pub fn ratio(&self) -> Option<Ratio> {
        Ratio::of(&self.samples.ours, &self.samples.peer)
    }

    /// Ours over the third's, of the rounds.
    #[must_use]
    pub fn of_third(&self) -> Option<Ratio> {
        Ratio::of(&self.samples.ours, &self.samples.third)
    }

    /// Judges every part of the aim; what was not measured is missed.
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
        let mut verdict = Verdict::Shown;
        for (aim, better, got) in parts {
            let Some(aim) = aim else { continue };
            if !got.is_some_and(|got| better.reaches(got, aim)) {
                return Verdict::Missed;
            }
            verdict = Verdict::Met;
        }
        verdict
    }
}

impl std::fmt::Display for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let amount = |samples: &[f64]| median(samples.to_vec()).map_or_else(String::new, amount);
        write!(f, "{}: ", self.name)?;
        if let Some(ratio) = self.ratio() {
            write!(f, "ratio {ratio}, ")?;
        }
        write!(
            f,
            "ours {} {}, {} {}",
            amount(&self.samples.ours),
            self.unit,
            self.peer,
            amount(&self.samples.peer)
        )?;
        if let (Some(third), Some(of_third)) = (&self.third, self.of_third()) {
            let theirs = amount(&self.samples.third);
            write!(
                f,
                "\n    {} {theirs}: ours is at {of_third} of it",
                third.name
            )?;
        }
        write!(
            f,
            "\n    {}, load {:.1}, commit {}",
            self.machine, self.load, self.commit
        )
    }
}

impl Better {
    /// Whether `got` is as good as `aim`, within [`TOLERANCE`].
    #[must_use]
    pub fn reaches(self, got: f64, aim: f64) -> bool {
        match self {
            Self::Higher => got >= aim * (1.0 - TOLERANCE),
            Self::Lower => got <= aim * (1.0 + TOLERANCE),
        }
    }
}

impl Ratio {
    /// Of the rounds that both have; `None` without one, or when one is not a number.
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
            "{:.2} ({:.2} to {:.2})",
            self.median, self.lowest, self.highest
        )
    }
}

/// The middle one, or the mean of the two in the middle.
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

/// A number as a reader wants it: three digits or whole.
fn amount(value: f64) -> String {
    let digits = match value.abs() {
        small if small < 10.0 => 2,
        small if small < 100.0 => 1,
        _ => 0,
    };
    let plain = format!("{value:.digits$}");
    let (whole, rest) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let mut grouped = String::new();
    for (place, digit) in whole.chars().enumerate() {
        if place > 0 && (whole.len() - place) % 3 == 0 {
            grouped.push(' ');
        }
        grouped.push(digit);
    }
    grouped + rest
}

#[cfg(test)]
mod tests;
