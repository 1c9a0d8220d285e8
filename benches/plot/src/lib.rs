//! Draws the charts of Krita's benchmarks. Each function takes plain data and returns the text of an SVG file.

use std::error::Error;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

/// One run of a load generator.
pub struct Run<'a> {
    /// The name in the legend.
    pub name: String,
    /// Returns the latency at a quantile from 0 to 1, in microseconds.
    pub latency_us: Box<dyn Fn(f64) -> u64 + 'a>,
    /// The throughput in each second.
    pub per_second: &'a [f64],
}

/// One line of a chart.
pub struct Line<'a> {
    /// The name in the legend.
    pub name: &'a str,
    /// The points, ordered by x.
    pub points: Vec<(f64, f64)>,
}

/// Draws two panels: latency by percentile at the top, and throughput over time below it.
///
/// # Errors
/// Drawing failed.
pub fn runs(title: &str, runs: &[Run<'_>]) -> Result<String, String> {
    /// The x axis shows the number of nines in the percentile, and ends at the 99.999th.
    const NINES_MAX: f64 = 5.0;
    const STEPS: u32 = 200;
    let (mut latencies, mut rates) = (Vec::new(), Vec::new());
    for Run { name, latency_us, per_second } in runs {
        let nines = (0..=STEPS).map(|step| NINES_MAX * f64::from(step) / f64::from(STEPS));
        let points = nines.map(|nines| (nines, latency_us(1.0 - 1.0 / 10f64.powf(nines)) as f64));
        latencies.push(Line { name, points: points.collect() });
        rates.push(Line { name, points: (1..).map(f64::from).zip(per_second.iter().copied()).collect() });
    }
    svg(title, 900, |area| {
        let (upper, lower) = area.split_vertically(500);
        draw_latencies(&upper, PERCENTILES, &latencies)?;
        draw(&lower, SECONDS, ("operations per second", 0.0..maximum(&rates).1 * 1.1), &rates)
    })
}

/// Draws latency over time. In each point, x is in seconds and y in microseconds.
///
/// # Errors
/// Drawing failed.
pub fn latency_over_time(title: &str, lines: &[Line<'_>]) -> Result<String, String> {
    svg(title, 500, |area| draw_latencies(area, SECONDS, lines))
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), Box<dyn Error>>;

/// The title of an x axis, and the number that it shows at a position.
type XAxis = (&'static str, fn(f64) -> f64);

const SECONDS: XAxis = ("second", |second| second);
const PERCENTILES: XAxis = ("percentile", |nines| 100.0 - 100.0 / 10f64.powf(nines));

fn svg(title: &str, height: u32, draw: impl FnOnce(&Area<'_>) -> Drawn) -> Result<String, String> {
    let mut text = String::new();
    let fill = |area: Area<'_>| -> Drawn {
        area.fill(&WHITE)?;
        draw(&area.titled(title, ("sans-serif", 24))?)?;
        Ok(area.present()?)
    };
    fill(SVGBackend::with_string(&mut text, (960, height)).into_drawing_area())
        .map_err(|error| format!("cannot draw the chart: {error}"))?;
    Ok(text)
}

fn draw_latencies(area: &Area<'_>, x: XAxis, lines: &[Line<'_>]) -> Drawn {
    const LATENCY_US_MIN: f64 = 10.0;
    let range = LATENCY_US_MIN..maximum(lines).1.max(LATENCY_US_MIN) * 1.2;
    draw(area, x, ("microseconds", range.log_scale()), lines)
}

fn draw<Y>(area: &Area<'_>, (x_title, x_label): XAxis, (y_title, y): (&str, Y), lines: &[Line<'_>]) -> Drawn
where
    Y: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
{
    let mut builder = ChartBuilder::on(area);
    builder.margin(16).x_label_area_size(40).y_label_area_size(80);
    let mut chart = builder.build_cartesian_2d(0.0..maximum(lines).0, y)?;
    chart
        .configure_mesh()
        .x_desc(x_title)
        .x_labels(6)
        .x_label_formatter(&|x| x_label(*x).to_string())
        .y_desc(y_title)
        .y_label_formatter(&|y| format!("{y:.0}"))
        .draw()?;
    // A logarithmic axis has no position for zero.
    let y_min = chart.y_range().start;
    for (position, line) in lines.iter().enumerate() {
        let stroke = Palette99::pick(position).stroke_width(2);
        chart
            .draw_series(LineSeries::new(line.points.iter().map(|(x, y)| (*x, y.max(y_min))), stroke))?
            .label(line.name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], stroke));
    }
    Ok(chart.configure_series_labels().border_style(BLACK).background_style(WHITE).draw()?)
}

/// Returns the highest x and y. Both are positive, so that no axis is empty.
fn maximum(lines: &[Line<'_>]) -> (f64, f64) {
    lines
        .iter()
        .flat_map(|line| &line.points)
        .fold((2.0, 1.0), |(x, y), point| (point.0.max(x), point.1.max(y)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_chart_is_an_svg_with_title_axes_and_legend() {
        let latency_us = Box::new(|quantile| (quantile * 5_000.0) as u64);
        let run = Run { name: "4 clients".to_owned(), latency_us, per_second: &[100.0, 120.0] };
        let svg = runs("put on krita", &[run]).unwrap();
        assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"));
        for text in ["put on krita", "99.9", "microseconds", "operations per second", "4 clients"] {
            assert!(svg.contains(text), "{text}");
        }
    }

    #[test]
    fn latency_axis_reaches_the_slowest_point() {
        let line = Line { name: "p99", points: vec![(0.0, 0.0), (60.0, 1e6)] };
        let svg = latency_over_time("puts", &[line]).unwrap();
        assert!(svg.contains("p99") && svg.contains("\n1000000\n"), "{svg}");
    }
}
