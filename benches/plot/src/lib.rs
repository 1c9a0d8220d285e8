//! Draws the charts of Krita's benchmarks. Each function takes plain data and returns the contents of an image file.
//!
//! | Function | Caller |
//! |---|---|
//! | [`curve`] | `cargo xtask curves` |
//! | [`timeline`] | `cargo xtask compare --steady` |
//! | [`runs`] | `krita-bench` |
//! | [`space_amplification`] | `benches/storage` |
//!
//! It depends on no other crate of Krita, so that `xtask` can use it.

mod canvas;
mod panel;
#[cfg(test)]
mod tests;

use std::ops::Range;

use plotters::coord::Shift;
use plotters::prelude::*;

use canvas::Canvas;
use panel::{Axis, DrawResult, FONT, Legend, Line, Panel, Style, Ticks};

/// Colors that color-blind readers can distinguish (Okabe and Ito, 2008), and gray.
#[allow(missing_docs, reason = "the names describe the colors")]
pub mod color {
    pub use plotters::style::RGBColor as Color;

    pub const BLACK: Color = Color(0, 0, 0);
    pub const BLUE: Color = Color(0, 114, 178);
    pub const GRAY: Color = Color(120, 120, 120);
    pub const GREEN: Color = Color(0, 158, 115);
    pub const ORANGE: Color = Color(230, 159, 0);
    pub const PURPLE: Color = Color(204, 121, 167);
    pub const SKY_BLUE: Color = Color(86, 180, 233);
    pub const VERMILION: Color = Color(213, 94, 0);
}

/// The throughput and tail latency at one position on the x axis.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The position on the x axis.
    pub x: f64,
    /// Operations per second.
    pub per_second: f64,
    /// The p99 latency, in microseconds.
    pub p99_us: f64,
}

/// The samples of one operation or system.
#[derive(Clone, Debug)]
pub struct Series<'a> {
    /// The name in the legend.
    pub name: &'a str,
    /// The color of its lines.
    pub color: color::Color,
    /// The samples, ordered by `x`.
    pub samples: Vec<Sample>,
}

/// One row of a [`timeline`]: several systems under the same workload.
#[derive(Clone, Debug)]
pub struct Workload<'a> {
    /// The prefix of the title of each panel in this row.
    pub title: String,
    /// The length of the x axis.
    pub minutes: f64,
    /// One series per system, with `x` in minutes.
    pub series: Vec<Series<'a>>,
}

/// One run of a load generator.
pub struct Run<'a> {
    /// The name in the legend.
    pub name: String,
    /// Returns the latency at a quantile from 0 to 1, in microseconds.
    pub latency_us: Box<dyn Fn(f64) -> u64 + 'a>,
    /// The throughput in each second.
    pub per_second: &'a [f64],
}

/// Draws throughput and p99 latency against a parameter, on logarithmic axes, as a PNG. `ticks` has the position and
/// label of every measured point, from left to right.
///
/// # Errors
/// There are no ticks, or drawing failed.
pub fn curve(
    heading: &str,
    x_title: &str,
    ticks: &[(f64, String)],
    series: &[Series<'_>],
) -> Result<Vec<u8>, String> {
    /// More labels than this would overlap.
    const LABELS_MAX: usize = 6;
    let (Some((first, _)), Some((last, _))) = (ticks.first(), ticks.last()) else {
        return Err("cannot draw the chart: it has no points".to_owned());
    };
    let padding = (last / first).max(2.0).powf(0.04);
    let labeled = ticks.iter().step_by(ticks.len().div_ceil(LABELS_MAX));
    let label = |x: f64| ticks.iter().find(|tick| tick.0 == x).map(|tick| tick.1.clone()).unwrap_or_default();
    let style = Style { label_areas: (50, 56), has_markers: true, ..SIDE_BY_SIDE };
    canvas::png((WIDTH, 400), |area| {
        let legend = series.iter().map(|series| (series.name, series.color));
        let body = draw_heading(area, heading, legend.zip((850..).step_by(70)))?;
        for (metric, half) in METRICS.iter().zip(body.split_evenly((1, METRICS.len()))) {
            let lines = metric.lines(series);
            let range = logarithmic_range(y_values(&lines));
            let y = Axis::logarithmic(range.clone()).ticks(Ticks::At(round_ticks(&range))).labels(abbreviate);
            let positions = Ticks::At(labeled.clone().map(|tick| tick.0).collect());
            let x = Axis::logarithmic(first / padding..last * padding)
                .title(x_title)
                .ticks(positions)
                .labels(label);
            Panel { title: Some((metric.title, 18)), x, y, lines }.draw(&half, style)?;
        }
        Ok(())
    })
}

/// Draws throughput and p99 latency over time, with one row per workload, as a PNG. `legend` lists the systems.
///
/// # Errors
/// Drawing failed.
pub fn timeline(
    heading: &str,
    legend: &[(&str, color::Color)],
    rows: &[Workload<'_>],
) -> Result<Vec<u8>, String> {
    let axis = |end: f64| Axis::linear(0.0..end).ticks(Ticks::AtMost(6)).labels(|value| value.to_string());
    canvas::png((WIDTH, HEADING_HEIGHT + ROW_HEIGHT * rows.len() as u32), |area| {
        let from_right = (1..).map(|column| WIDTH as i32 - 90 * column);
        let body = draw_heading(area, heading, legend.iter().copied().rev().zip(from_right))?;
        for (workload, row) in rows.iter().zip(body.split_evenly((rows.len(), 1))) {
            for (metric, half) in METRICS.iter().zip(row.split_evenly((1, METRICS.len()))) {
                let title = format!("{}: {}", workload.title, metric.title);
                let lines = metric.lines(&workload.series);
                let x = axis(workload.minutes).title("minutes");
                let y = axis(y_values(&lines).fold(1e-3, f64::max) * 1.1);
                Panel { title: Some((&title, 17)), x, y, lines }.draw(&half, SIDE_BY_SIDE)?;
            }
        }
        Ok(())
    })
}

/// Draws an SVG with two panels: latency by percentile at the top, and throughput over time below it.
///
/// # Errors
/// Drawing failed.
pub fn runs(title: &str, runs: &[Run<'_>]) -> Result<String, String> {
    let mut svg = String::new();
    draw_runs(&SVGBackend::with_string(&mut svg, (960, 900)).into_drawing_area(), title, runs)
        .map_err(|error| format!("cannot draw the chart: {error}"))?;
    Ok(svg)
}

/// The space amplification of one store.
#[derive(Clone, Debug)]
pub struct Amplification {
    /// The name in the legend.
    pub name: String,
    /// The points, ordered by x. x is the number of overwrites divided by the number of keys, and y is the
    /// amplification.
    pub points: Vec<(f64, f64)>,
}

/// Draws the space amplification of several stores against the number of overwrites, as a PNG.
///
/// # Errors
/// Drawing failed.
pub fn space_amplification(title: &str, stores: &[Amplification]) -> Result<Vec<u8>, String> {
    let colors = [color::VERMILION, color::BLUE, color::GREEN, color::BLACK, color::PURPLE, color::SKY_BLUE];
    let lines: Vec<Line<'_>> = (stores.iter().zip(colors.into_iter().cycle()))
        .map(|(store, color)| Line { name: &store.name, color, points: store.points.clone() })
        .collect();
    let x_max = stores.iter().flat_map(|store| &store.points).map(|point| point.0).fold(1.0, f64::max);
    let y_max = y_values(&lines).fold(2.0, f64::max) * 1.1;
    let x = Axis::linear(0.0..x_max).title("overwrites, as a multiple of the number of keys");
    let y = Axis::linear(0.0..y_max).title("bytes on disk / live bytes");
    canvas::png((1200, 700), |area| Panel { title: Some((title, 24)), x, y, lines }.draw(area, SINGLE))
}

/// The dimensions of a chart with two panels side by side, in pixels.
const WIDTH: u32 = 1000;
const HEADING_HEIGHT: u32 = 40;
const ROW_HEIGHT: u32 = 320;

const SIDE_BY_SIDE: Style = Style {
    margins: [0, 24, 8, 8],
    label_areas: (46, 64),
    font_sizes: Some((16, 17)),
    major_grid: Some(RGBColor(225, 225, 225)),
    has_minor_grid: false,
    line_width: 2,
    has_markers: false,
    legend: Legend::None,
};

const STACKED: Style = Style {
    margins: [16; 4],
    label_areas: (40, 80),
    font_sizes: None,
    major_grid: None,
    has_minor_grid: true,
    ..SIDE_BY_SIDE
};

const SINGLE: Style = Style {
    margins: [20; 4],
    label_areas: (50, 70),
    font_sizes: Some((16, 18)),
    major_grid: None,
    line_width: 3,
    legend: Legend::LargeUpperLeft,
    ..SIDE_BY_SIDE
};

/// The metric that one panel of a two-panel chart shows.
struct Metric {
    title: &'static str,
    value: fn(&Sample) -> f64,
}

const METRICS: [Metric; 2] = [
    Metric { title: "operations per second", value: |sample| sample.per_second },
    Metric { title: "99th percentile of their times, ms", value: |sample| sample.p99_us / 1e3 },
];

impl Metric {
    fn lines<'a>(&self, series: &[Series<'a>]) -> Vec<Line<'a>> {
        let line = |series: &Series<'a>| Line {
            name: series.name,
            color: series.color,
            points: series.samples.iter().map(|sample| (sample.x, (self.value)(sample))).collect(),
        };
        series.iter().map(line).collect()
    }
}

/// Draws the heading, and each legend entry at its x coordinate. Returns the area below them.
fn draw_heading<'a, 'c>(
    area: &DrawingArea<Canvas<'c>, Shift>,
    heading: &str,
    legend: impl Iterator<Item = ((&'a str, RGBColor), i32)>,
) -> Result<DrawingArea<Canvas<'c>, Shift>, DrawingAreaErrorKind<std::convert::Infallible>> {
    let style = (FONT, 17).into_font().color(&BLACK);
    area.draw_text(heading, &style, (16, 12))?;
    for ((name, color), x) in legend {
        area.draw(&Circle::new((x, 21), 5, color.filled()))?;
        area.draw_text(name, &style, (x + 12, 12))?;
    }
    Ok(area.split_vertically(HEADING_HEIGHT).1)
}

fn draw_runs<B: DrawingBackend>(
    area: &DrawingArea<B, Shift>,
    title: &str,
    runs: &[Run<'_>],
) -> DrawResult<B> {
    /// The x axis shows the number of nines in the percentile, and ends at the 99.999th.
    const NINES_MAX: f64 = 5.0;
    const STEPS: u32 = 200;
    const LATENCY_US_MIN: u64 = 10;
    let lines = |points: &dyn Fn(&Run<'_>) -> Vec<(f64, f64)>| -> Vec<Line<'_>> {
        let lines = runs.iter().enumerate().map(|(position, run)| {
            let (red, green, blue) = Palette99::pick(position).rgb();
            Line { name: &run.name, color: RGBColor(red, green, blue), points: points(run) }
        });
        lines.collect()
    };
    let integer = |value: f64| format!("{value:.0}");
    area.fill(&WHITE)?;
    let (upper, lower) = area.titled(title, (FONT, 24))?.split_vertically(500);

    let latencies = lines(&|run| {
        let point = |step| {
            let nines = NINES_MAX * f64::from(step) / f64::from(STEPS);
            (nines, (run.latency_us)(1.0 - 1.0 / 10f64.powf(nines)).max(LATENCY_US_MIN) as f64)
        };
        (0..=STEPS).map(point).collect()
    });
    let slowest = runs.iter().map(|run| (run.latency_us)(1.0)).fold(LATENCY_US_MIN, u64::max) as f64;
    let percentile = |nines: f64| (100.0 - 100.0 / 10f64.powf(nines)).to_string();
    let x = Axis::linear(0.0..NINES_MAX).title("percentile").ticks(Ticks::AtMost(6)).labels(percentile);
    let y = Axis::logarithmic(LATENCY_US_MIN as f64..slowest * 1.2).title("microseconds").labels(integer);
    Panel { title: None, x, y, lines: latencies }
        .draw(&upper, Style { legend: Legend::SmallRight, ..STACKED })?;

    let rates = lines(&|run| (1..).map(f64::from).zip(run.per_second.iter().copied()).collect());
    let seconds = runs.iter().map(|run| run.per_second.len()).fold(2, usize::max);
    let fastest = y_values(&rates).fold(1.0, f64::max);
    let x = Axis::linear(1.0..seconds as f64).title("second");
    let y = Axis::linear(0.0..fastest * 1.1).title("operations per second").labels(integer);
    Panel { title: None, x, y, lines: rates }.draw(&lower, STACKED)?;
    area.present()
}

fn y_values(lines: &[Line<'_>]) -> impl Iterator<Item = f64> + Clone {
    lines.iter().flat_map(|line| &line.points).map(|point| point.1)
}

/// Returns a padded range for the values. It spans at least a factor of ten, so that noise does not look like a trend.
fn logarithmic_range(values: impl Iterator<Item = f64> + Clone) -> Range<f64> {
    let low = values.clone().fold(f64::INFINITY, f64::min) / 1.3;
    let high = values.fold(0.0, f64::max) * 1.3;
    let widening = (10.0 * low / high).max(1.0).sqrt();
    low / widening..high * widening
}

/// Returns 1, 2 and 5 times each power of ten within the range, or only the powers if the labels would be crowded.
fn round_ticks(range: &Range<f64>) -> Vec<f64> {
    let powers = range.start.log10().floor() as i32..=range.end.log10().ceil() as i32;
    let multiples = |digits: &[f64]| -> Vec<f64> {
        let all = powers.clone().flat_map(|power| digits.iter().map(move |digit| digit * 10f64.powi(power)));
        all.filter(|tick| range.contains(tick)).collect()
    };
    let fine = multiples(&[1.0, 2.0, 5.0]);
    if fine.len() <= 8 { fine } else { multiples(&[1.0]) }
}

/// Formats a round number, such as "5 k".
fn abbreviate(number: f64) -> String {
    let (number, unit) = match number {
        1e6.. => (number / 1e6, " M"),
        1e3.. => (number / 1e3, " k"),
        _ => (number, ""),
    };
    // Round, because negative powers of ten are inexact in binary.
    format!("{}{unit}", (number * 1e3).round() / 1e3)
}
