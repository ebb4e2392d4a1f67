//! Draws SVG line charts with several curves over the same labelled points.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 400.0;
const LEFT: f64 = 60.0;
const RIGHT: f64 = 150.0;
const TOP: f64 = 40.0;
const BOTTOM: f64 = 50.0;
const COLOURS: [&str; 4] = ["#1b6ca8", "#c0392b", "#2e8b57", "#8e44ad"];

/// Scale of the vertical axis.
#[derive(Clone, Copy)]
pub enum Scale {
    /// Linear from 0 to 1. Larger values are clamped.
    Fraction,
    /// Logarithmic, between these two powers of ten.
    Decades(i32, i32),
}

impl Scale {
    /// Returns the position of a value on the axis, from 0 to 1.
    fn height(self, value: f64) -> f64 {
        match self {
            Self::Fraction => value.clamp(0.0, 1.0),
            Self::Decades(first, last) => {
                ((value.log10() - f64::from(first)) / f64::from(last - first)).clamp(0.0, 1.0)
            }
        }
    }

    fn ticks(self) -> Vec<(f64, String)> {
        match self {
            Self::Fraction => {
                (0..=5).map(|step| f64::from(step) / 5.0).map(|at| (at, format!("{at:.1}"))).collect()
            }
            Self::Decades(first, last) => {
                (first..=last).map(|power| 10_f64.powi(power)).map(|at| (at, format!("{at}"))).collect()
            }
        }
    }
}

/// A curve: its name, and a value for each point.
pub struct Curve {
    /// Label in the legend.
    pub name: String,
    /// One value per point.
    pub values: Vec<f64>,
}

/// Writes `benches/results/NAME.svg`.
pub fn write(
    name: &str,
    title: &str,
    axis: &str,
    scale: Scale,
    points: &[String],
    curves: &[Curve],
) -> anyhow::Result<PathBuf> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("results");
    fs::create_dir_all(&dir)?;
    let path = dir.join(format!("{name}.svg"));
    fs::write(&path, svg(title, axis, scale, points, curves)?)?;
    Ok(path)
}

fn svg(
    title: &str,
    axis: &str,
    scale: Scale,
    points: &[String],
    curves: &[Curve],
) -> Result<String, std::fmt::Error> {
    let x = |at: usize| LEFT + (WIDTH - LEFT - RIGHT) * at as f64 / (points.len().max(2) - 1) as f64;
    let y = |value: f64| HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * scale.height(value);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n<text x=\"{LEFT}\" y=\"22\" font-size=\"15\">{title}</text>\n"
    );
    for (value, mark) in scale.ticks() {
        let at = y(value);
        let to = WIDTH - RIGHT;
        writeln!(
            out,
            "<path d=\"M{LEFT} {at:.1}H{to}\" stroke=\"#ddd\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{mark}</text>",
            LEFT - 8.0,
            at + 4.0
        )?;
    }
    for (at, point) in points.iter().enumerate() {
        writeln!(
            out,
            "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{point}</text>",
            x(at),
            HEIGHT - BOTTOM + 18.0
        )?;
    }
    let middle = (LEFT + WIDTH - RIGHT) / 2.0;
    writeln!(out, "<text x=\"{middle}\" y=\"{}\" text-anchor=\"middle\">{axis}</text>", HEIGHT - 10.0)?;
    for (number, curve) in curves.iter().enumerate() {
        let colour = COLOURS[number % COLOURS.len()];
        let line: Vec<String> = curve
            .values
            .iter()
            .enumerate()
            .map(|(at, value)| format!("{:.1},{:.1}", x(at), y(*value)))
            .collect();
        writeln!(
            out,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>",
            line.join(" ")
        )?;
        for point in &line {
            let (cx, cy) = point.split_once(',').unwrap_or_default();
            writeln!(out, "<circle cx=\"{cx}\" cy=\"{cy}\" r=\"3\" fill=\"{colour}\"/>")?;
        }
        let at = WIDTH - RIGHT + 12.0;
        let legend_y = TOP + 20.0 * number as f64;
        writeln!(
            out,
            "<path d=\"M{at} {legend_y}h18\" stroke=\"{colour}\" stroke-width=\"2\"/><text x=\"{}\" y=\"{}\">{}</text>",
            at + 24.0,
            legend_y + 4.0,
            curve.name
        )?;
    }
    out.push_str("</svg>\n");
    Ok(out)
}
