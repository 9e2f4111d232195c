//! Generates the guide's chart of the link between sites. Unlike the charts of the benchmarks'
//! page, it shows absolute rates and no targets.

use super::{Figure, ReportError, find, format_amount, median};

/// The cases of the benchmark `links`, each with the label of its line.
pub(super) const LINES: [(&str, &str); 4] = [
    ("backlog, cellular", "Cellular, 1.5 % loss"),
    ("backlog, bad", "Cellular, 10 % loss"),
    ("backlog, satellite", "Satellite, 600 ms"),
    ("backlog, narrow", "64 kbit/s"),
];

/// The length of the bar with the highest rate, in pixels.
const LONGEST_BAR: f64 = 400.0;

const HEAD: &str = r##"<svg xmlns="http://www.w3.org/2000/svg" width="720" height="356" viewBox="0 0 720 356" font-family="sans-serif" font-size="13" fill="#2C3E50">
<rect width="720" height="356" fill="#FFFFFF"/>
<text x="16" y="28" font-size="15" font-weight="bold">A backlog from site to hub, in readings per second</text>
"##;

struct Bar<'a> {
    contender: &'a str,
    colour: &'static str,
    rate: f64,
}

/// Returns the chart as SVG.
///
/// # Errors
/// Returns [`ReportError::MissingCase`].
pub fn link_chart(benchmarks: &[(&str, Vec<Figure>)]) -> Result<String, ReportError> {
    let mut lines = Vec::new();
    for (case, label) in LINES {
        lines.push((label, bars(find(benchmarks, "links", case)?)));
    }
    let rates = lines.iter().flat_map(|(_, bars)| bars).map(|bar| bar.rate);
    let highest_rate = rates.fold(1.0, f64::max);

    let mut elements = vec![HEAD.to_owned()];
    let mut top = 48;
    for (label, bars) in lines {
        elements.push(text(16.0, top + 34, label));
        for bar in bars {
            let length = LONGEST_BAR * bar.rate / highest_rate;
            let colour = bar.colour;
            elements.push(format!(
                "<rect x=\"160\" y=\"{top}\" width=\"{length:.0}\" height=\"17\" fill=\"{colour}\"/>\n"
            ));
            let caption = format!("{} {}", format_amount(bar.rate), bar.contender);
            elements.push(text(166.0 + length, top + 14, &caption));
            top += 20;
        }
        top += 16;
    }
    Ok(elements.concat() + "</svg>\n")
}

/// Returns a bar for each contender that was measured.
fn bars(figure: &Figure) -> Vec<Bar<'_>> {
    let samples = &figure.samples;
    let mut contenders = vec![
        ("weida", "#2E8B57", &samples.ours),
        (figure.reference.as_str(), "#7F8C8D", &samples.reference),
    ];
    if let Some(third) = &figure.third {
        contenders.push((&*third.name, "#BDC3C7", &samples.third));
    }
    let mut bars = Vec::new();
    for (contender, colour, rates) in contenders {
        if let Some(rate) = median(rates.clone()) {
            bars.push(Bar {
                contender,
                colour,
                rate,
            });
        }
    }
    bars
}

fn text(left: f64, baseline: u32, content: &str) -> String {
    format!("<text x=\"{left:.0}\" y=\"{baseline}\">{content}</text>\n")
}
