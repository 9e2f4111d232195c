//! The harness that all benchmarks share: command-line options, interleaved rounds and reporting.

use std::time::Duration;

use weida_compat_tests::figures::{BenchTarget, Better, Figure, Sample, Samples, ThirdContender};
use weida_testkit::load::{Load, Machine, RunLength, RunResult};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type BenchResult<T = ()> = Result<T, BoxError>;

/// The implementation to measure: ours, the one to compare with, or an optional third.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    Ours,
    Reference,
    Third,
}

impl Contender {
    const ALL: [Self; 3] = [Self::Ours, Self::Reference, Self::Third];

    /// Returns the name used on the command line.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Reference => "reference",
            Self::Third => "third",
        }
    }

    pub(crate) fn parse(name: &str) -> BenchResult<Self> {
        let found = Self::ALL
            .into_iter()
            .find(|contender| contender.as_str() == name);
        found.ok_or_else(|| format!("{name} is not ours, reference or third").into())
    }
}

/// A benchmark case: its name, unit, performance target and workload.
#[derive(Debug)]
pub(crate) struct Case<W> {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) better: Better,
    pub(crate) reference: &'static str,
    pub(crate) third: Option<ThirdContender>,
    pub(crate) aim: BenchTarget,
    pub(crate) workload: W,
}

/// The command-line options.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The full name of a case, or a substring that selects several.
    pub(crate) case: Option<String>,
    pub(crate) only: Option<Contender>,
    pub(crate) rounds: usize,
    pub(crate) window: Duration,
    /// A fixed number of operations to run instead of the time window, for profiling.
    pub(crate) operations: Option<u64>,
    pub(crate) json: Option<String>,
    /// Only checks that every case runs. The results are meaningless.
    pub(crate) is_smoke: bool,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> BenchResult<Self> {
        let mut options = Self {
            case: None,
            only: None,
            rounds: 5,
            window: Duration::from_secs(3),
            operations: None,
            json: None,
            is_smoke: false,
        };
        while let Some(argument) = arguments.next() {
            let mut value = || {
                arguments
                    .next()
                    .ok_or_else(|| format!("{argument} takes a value"))
            };
            let invalid_number = |error: &dyn std::fmt::Display| format!("{argument}: {error}");
            match argument.as_str() {
                "--case" => options.case = Some(value()?),
                "--only" => options.only = Some(Contender::parse(&value()?)?),
                "--pairs" => {
                    options.rounds = value()?.parse().map_err(|error| invalid_number(&error))?;
                }
                "--seconds" => {
                    let seconds = value()?.parse().map_err(|error| invalid_number(&error))?;
                    options.window = Duration::try_from_secs_f64(seconds)
                        .map_err(|error| invalid_number(&error))?;
                }
                "--operations" => {
                    let total = value()?.parse().map_err(|error| invalid_number(&error))?;
                    options.operations = Some(total);
                }
                "--json" => options.json = Some(value()?),
                "--smoke" => {
                    options.is_smoke = true;
                    options.rounds = 1;
                    options.window = Duration::from_millis(50);
                }
                // Arguments that cargo adds.
                "--bench" | "--test" => {}
                other => return Err(format!("unknown argument {other}").into()),
            }
        }
        Ok(options)
    }

    /// Returns the length of each run.
    pub(crate) fn length(&self) -> RunLength {
        self.operations
            .map_or(RunLength::Time(self.window), RunLength::Operations)
    }
}

/// Runs the selected cases, prints each result, and writes all of them to the JSON file if one is
/// given.
///
/// `sample` runs a case once, and returns `None` if the case does not apply to the contender.
pub(crate) async fn run<W, S: Into<Sample>>(
    cases: &[Case<W>],
    options: &Options,
    mut sample: impl AsyncFnMut(&Case<W>, Contender) -> BenchResult<Option<S>>,
) -> BenchResult {
    let name = options.case.as_deref();
    // An exact match takes precedence over substring matches.
    let exact = cases.iter().any(|case| Some(case.name) == name);
    let is_selected = |case: &&Case<W>| {
        name.is_none_or(|name| case.name == name || !exact && case.name.contains(name))
    };
    let mut take_sample = async |case: &Case<W>, contender| {
        if contender == Contender::Third && case.third.is_none() {
            return Ok(None);
        }
        let result = sample(case, contender).await;
        let result = result.map(|sample| sample.map(Into::<Sample>::into));
        result.map_err(|error| format!("{}, {}: {error}", case.name, contender.as_str()).into())
    };
    let selected: Vec<_> = cases.iter().filter(is_selected).collect();
    if selected.is_empty() {
        return Err("no case has that name".into());
    }
    let mut figures = Vec::new();
    for (index, case) in selected.iter().enumerate() {
        println!("case {} of {}: {}", index + 1, selected.len(), case.name);
        if let Some(contender) = options.only {
            if let Some(Sample { value, arrived }) = take_sample(case, contender).await? {
                println!(
                    "{}: {} {value:.1} {}",
                    case.name,
                    contender.as_str(),
                    case.unit
                );
                if let Some(share) = arrived {
                    println!("    {:.3} % arrived", 100.0 * share);
                }
            }
            continue;
        }
        let machine = Machine::detect();
        let samples = run_rounds(options.rounds, async |contender| {
            take_sample(case, contender).await
        })
        .await?;
        let figure = Figure {
            name: case.name.to_owned(),
            unit: case.unit.to_owned(),
            better: case.better,
            reference: case.reference.to_owned(),
            third: case.third.clone(),
            aim: case.aim,
            samples,
            load: machine.load[0],
            commit: machine.commit.clone(),
            machine: machine.host(),
        };
        println!("{figure}");
        figures.push(figure);
    }
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&figures)?;
        std::fs::write(path, text).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

/// Takes the samples. The order rotates each round, so that drift in machine speed affects all
/// contenders equally.
async fn run_rounds(
    rounds: usize,
    mut take_sample: impl AsyncFnMut(Contender) -> BenchResult<Option<Sample>>,
) -> BenchResult<Samples> {
    let mut samples = Samples::default();
    for round in 0..rounds.max(1) {
        for offset in 0..Contender::ALL.len() {
            let contender = Contender::ALL[(round + offset) % Contender::ALL.len()];
            let Some(sample) = take_sample(contender).await? else {
                continue;
            };
            if let Some(share) = sample.arrived {
                let lowest = samples.arrived[contender as usize].get_or_insert(share);
                *lowest = lowest.min(share);
            }
            match contender {
                Contender::Ours => samples.ours.push(sample.value),
                Contender::Reference => samples.reference.push(sample.value),
                Contender::Third => samples.third.push(sample.value),
            }
        }
    }
    Ok(samples)
}

/// Returns a run's rate, or an error if any operation failed.
pub(crate) fn rate(run: &RunResult) -> BenchResult<f64> {
    match &run.first_error {
        Some(error) => Err(format!("{} operations failed: {error}", run.errors).into()),
        None => Ok(run.per_second()),
    }
}

/// Returns the closed-loop load that all contenders use.
pub(crate) fn load(length: RunLength, payload_bytes: usize, workers: usize) -> Load {
    let expected = match length {
        RunLength::Time(time) => time,
        // Runs with a fixed operation count are meant for profilers, which can be very slow.
        RunLength::Operations(_) => Duration::from_secs(3600),
    };
    Load {
        workers,
        payload_bytes,
        warm_up: 200,
        length,
        timeout: expected + Duration::from_secs(30),
    }
}
