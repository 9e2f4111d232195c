//! Draws benchmark results as bar charts, with each bar's range.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::{Figure, Ratio};

/// The error for a chart that could not be drawn.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw {name}")]
pub struct PlotError {
    name: String,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

/// Returns the chart of a benchmark's ratios to the reference, as SVG.
///
/// # Errors
/// Fails if the drawing library reports an error.
pub fn plot(benchmark: &str, figures: &[Figure]) -> Result<String, PlotError> {
    let bars = figures.iter().filter_map(|figure| {
        Some(Bar {
            label: &figure.name,
            ratio: figure.ratio()?,
        })
    });
    let title = format!("{benchmark}: ratio to the reference (median, lowest and highest round)");
    draw(&title, &Vec::from_iter(bars)).map_err(|source| PlotError {
        name: benchmark.to_owned(),
        source: source.to_string().into(),
    })
}

struct Bar<'a> {
    label: &'a str,
    ratio: Ratio,
}

const WIDTH: i32 = 960;
/// The width of the label column, left of the bars.
const LABEL_WIDTH: i32 = 330;
/// The width of the value column, right of the bars.
const VALUE_WIDTH: i32 = 170;
const TOP: i32 = 56;
const ROW_HEIGHT: i32 = 34;
const FOOTER_HEIGHT: i32 = 56;
const BAR: RGBColor = RGBColor(0x7f, 0xa6, 0xc9);
const INK: RGBColor = RGBColor(0x2c, 0x3e, 0x50);

type DrawResult = Result<(), Box<dyn Error>>;

fn draw(title: &str, bars: &[Bar<'_>]) -> Result<String, Box<dyn Error>> {
    let height = TOP + ROW_HEIGHT * bars.len() as i32 + FOOTER_HEIGHT;
    let mut svg = String::new();
    {
        let area =
            SVGBackend::with_string(&mut svg, (WIDTH as u32, height as u32)).into_drawing_area();
        area.fill(&WHITE)?;
        write(&area, title, (WIDTH / 2, 26), 18, HPos::Center)?;
        let scale = Scale::of(bars);
        axis(&area, &scale, bars.len() as i32)?;
        for (row, bar) in bars.iter().enumerate() {
            draw_bar(&area, &scale, bar, TOP + ROW_HEIGHT * row as i32)?;
        }
        let legend = "For rates, higher is better. For time and memory, lower is better.";
        write(&area, legend, (WIDTH / 2, height - 14), 12, HPos::Center)?;
        area.present()?;
    }
    Ok(svg)
}

/// The mapping from ratios to x coordinates.
struct Scale {
    highest: f64,
    step: f64,
}

impl Scale {
    fn of(bars: &[Bar<'_>]) -> Self {
        let highest = bars.iter().map(|bar| bar.ratio.highest).fold(1.0, f64::max);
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
        let width = f64::from(WIDTH - LABEL_WIDTH - VALUE_WIDTH);
        LABEL_WIDTH + (ratio / self.highest * width).round() as i32
    }
}

fn axis(area: &DrawingArea<SVGBackend<'_>, Shift>, scale: &Scale, rows: i32) -> DrawResult {
    let bottom = TOP + ROW_HEIGHT * rows;
    let mut tick = 0.0;
    while tick <= scale.highest {
        let x = scale.x(tick);
        let line = if (tick - 1.0_f64).abs() < 1e-9 {
            INK.mix(0.7)
        } else {
            INK.mix(0.15)
        };
        area.draw(&PathElement::new(vec![(x, TOP - 6), (x, bottom)], line))?;
        write(area, &format!("{tick}"), (x, bottom + 12), 12, HPos::Center)?;
        tick += scale.step;
    }
    Ok(())
}

fn draw_bar(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    scale: &Scale,
    bar: &Bar<'_>,
    top: i32,
) -> DrawResult {
    let middle = top + ROW_HEIGHT / 2;
    write(area, bar.label, (LABEL_WIDTH - 10, middle), 14, HPos::Right)?;
    let body = [
        (scale.x(0.0), top + 8),
        (scale.x(bar.ratio.median), top + ROW_HEIGHT - 8),
    ];
    area.draw(&Rectangle::new(body, BAR.filled()))?;
    let lowest = scale.x(bar.ratio.lowest);
    let highest = scale.x(bar.ratio.highest);
    area.draw(&PathElement::new(
        vec![(lowest, middle), (highest, middle)],
        INK.stroke_width(2),
    ))?;
    for end in [lowest, highest] {
        let cap = vec![(end, middle - 4), (end, middle + 4)];
        area.draw(&PathElement::new(cap, INK.stroke_width(2)))?;
    }
    let number = format!("{:.2}", bar.ratio.median);
    write(
        area,
        &number,
        (WIDTH - VALUE_WIDTH + 14, middle),
        14,
        HPos::Left,
    )
}

fn write(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    text: &str,
    position: (i32, i32),
    size: u32,
    horizontal: HPos,
) -> DrawResult {
    let style = ("sans-serif", size)
        .into_text_style(area)
        .color(&INK)
        .pos(Pos::new(horizontal, VPos::Center));
    area.draw_text(text, &style, position)?;
    Ok(())
}
