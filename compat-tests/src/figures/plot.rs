//! The figures as pictures: one bar each, with its spread and its aim.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::{Better, Figure, Ratio, Role, Verdict};

/// Why a picture could not be drawn.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw {name}")]
pub struct PlotError {
    name: String,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

/// The pictures of one benchmark: file name and SVG. One of ours over the peer, and one of ours over the third where a third was
/// measured.
///
/// # Errors
/// When the drawing library refuses.
pub fn plots(benchmark: &str, figures: &[Figure]) -> Result<Vec<(String, String)>, PlotError> {
    let mut drawn = Vec::new();
    let named = figures.iter().find_map(|figure| figure.third.as_ref());
    let third = match named {
        Some(third) if third.is == Role::Peer => format!("ratio to {}", third.name),
        Some(_) | None => "ratio to the baseline".to_owned(),
    };
    for (suffix, title, of) in [
        (
            "peer",
            "ratio to the peer",
            Figure::ratio as fn(&Figure) -> Option<Ratio>,
        ),
        ("third", third.as_str(), Figure::of_third),
    ] {
        let bars: Vec<Bar<'_>> = figures
            .iter()
            .filter_map(|figure| {
                let aim = match suffix {
                    "peer" => figure.aim.ratio,
                    _ => figure.aim.of_third,
                };
                Some(Bar {
                    label: &figure.name,
                    better: figure.better,
                    ratio: of(figure)?,
                    aim,
                })
            })
            .collect();
        if bars.is_empty() {
            continue;
        }
        let name = format!("{benchmark}-{suffix}.svg");
        let title = format!("{benchmark}: {title} (median, lowest and highest round)");
        let svg = draw(&title, &bars).map_err(|source| PlotError {
            name: name.clone(),
            source: source.to_string().into(),
        })?;
        drawn.push((name, svg));
    }
    Ok(drawn)
}

struct Bar<'a> {
    label: &'a str,
    better: Better,
    ratio: Ratio,
    aim: Option<f64>,
}

impl Bar<'_> {
    fn verdict(&self) -> Verdict {
        match self.aim {
            None => Verdict::Shown,
            Some(aim) if self.better.reaches(self.ratio.median, aim) => Verdict::Met,
            Some(_) => Verdict::Missed,
        }
    }

    fn colour(&self) -> RGBColor {
        match self.verdict() {
            Verdict::Met => RGBColor(0x2e, 0x8b, 0x57),
            Verdict::Missed => RGBColor(0xc0, 0x39, 0x2b),
            Verdict::Shown => RGBColor(0x7f, 0x8c, 0x8d),
        }
    }
}

const WIDTH: i32 = 960;
/// Left of the bars, for the names.
const NAMES: i32 = 330;
/// Right of the bars, for the numbers.
const NUMBERS: i32 = 170;
const TOP: i32 = 56;
const ROW: i32 = 34;
const FOOT: i32 = 56;
const INK: RGBColor = RGBColor(0x2c, 0x3e, 0x50);

type Drawn = Result<(), Box<dyn Error>>;

fn draw(title: &str, bars: &[Bar<'_>]) -> Result<String, Box<dyn Error>> {
    let height = TOP + ROW * bars.len() as i32 + FOOT;
    let mut svg = String::new();
    {
        let area =
            SVGBackend::with_string(&mut svg, (WIDTH as u32, height as u32)).into_drawing_area();
        area.fill(&WHITE)?;
        write(&area, title, (WIDTH / 2, 26), 18, HPos::Center)?;
        let scale = Scale::of(bars);
        axis(&area, &scale, bars.len() as i32)?;
        for (row, bar) in bars.iter().enumerate() {
            draw_bar(&area, &scale, bar, TOP + ROW * row as i32)?;
        }
        let legend = "green: target met, red: missed, grey: no target, black mark: target. For time and memory, lower is better.";
        write(&area, legend, (WIDTH / 2, height - 14), 12, HPos::Center)?;
        area.present()?;
    }
    Ok(svg)
}

/// Where a ratio lies.
struct Scale {
    highest: f64,
    step: f64,
}

impl Scale {
    fn of(bars: &[Bar<'_>]) -> Self {
        let highest = bars
            .iter()
            .flat_map(|bar| [bar.ratio.highest, bar.aim.unwrap_or(0.0), 1.0])
            .fold(0.0, f64::max);
        let step = [0.25, 0.5, 1.0, 2.0, 5.0, 10.0]
            .into_iter()
            .find(|step| highest / step <= 8.0)
            .unwrap_or(100.0);
        Self {
            highest: highest * 1.04,
            step,
        }
    }

    fn x(&self, ratio: f64) -> i32 {
        let room = f64::from(WIDTH - NAMES - NUMBERS);
        NAMES + (ratio / self.highest * room).round() as i32
    }
}

fn axis(area: &DrawingArea<SVGBackend<'_>, Shift>, scale: &Scale, rows: i32) -> Drawn {
    let foot = TOP + ROW * rows;
    let mut at = 0.0;
    while at <= scale.highest {
        let x = scale.x(at);
        let line = if (at - 1.0_f64).abs() < 1e-9 {
            INK.mix(0.7)
        } else {
            INK.mix(0.15)
        };
        area.draw(&PathElement::new(vec![(x, TOP - 6), (x, foot)], line))?;
        write(area, &format!("{at}"), (x, foot + 12), 12, HPos::Center)?;
        at += scale.step;
    }
    Ok(())
}

fn draw_bar(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    scale: &Scale,
    bar: &Bar<'_>,
    top: i32,
) -> Drawn {
    let middle = top + ROW / 2;
    write(area, bar.label, (NAMES - 10, middle), 14, HPos::Right)?;
    let body = [
        (scale.x(0.0), top + 8),
        (scale.x(bar.ratio.median), top + ROW - 8),
    ];
    area.draw(&Rectangle::new(body, bar.colour().filled()))?;
    let (lowest, highest) = (scale.x(bar.ratio.lowest), scale.x(bar.ratio.highest));
    area.draw(&PathElement::new(
        vec![(lowest, middle), (highest, middle)],
        INK.stroke_width(2),
    ))?;
    for end in [lowest, highest] {
        let cap = vec![(end, middle - 4), (end, middle + 4)];
        area.draw(&PathElement::new(cap, INK.stroke_width(2)))?;
    }
    let mut number = format!("{:.2}", bar.ratio.median);
    if let Some(aim) = bar.aim {
        let x = scale.x(aim);
        let mark = vec![(x, top + 3), (x, top + ROW - 3)];
        area.draw(&PathElement::new(mark, BLACK.stroke_width(3)))?;
        let sign = match bar.better {
            Better::Higher => '≥',
            Better::Lower => '≤',
        };
        number += &format!("   (target {sign} {aim})");
    }
    write(
        area,
        &number,
        (WIDTH - NUMBERS + 14, middle),
        14,
        HPos::Left,
    )
}

fn write(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    text: &str,
    at: (i32, i32),
    size: u32,
    horizontal: HPos,
) -> Drawn {
    let style = ("sans-serif", size)
        .into_text_style(area)
        .color(&INK)
        .pos(Pos::new(horizontal, VPos::Center));
    area.draw_text(text, &style, at)?;
    Ok(())
}
