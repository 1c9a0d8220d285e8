//! Draws the SVG chart of `--plot`.

use std::error::Error;
use std::path::Path;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::report::Row;

/// The upper panel's x axis shows the number of nines in the percentile, and ends at the 99.999th.
const NINES_MAX: f64 = 5.0;
const STEPS: u32 = 200;
const LATENCY_US_MIN: f64 = 10.0;

/// One line of a chart.
struct Line {
    /// The name in the legend.
    name: String,
    /// The points, ordered by x.
    points: Vec<(f64, f64)>,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), Box<dyn Error>>;

/// The title of an x axis, and the number that it shows at a position.
type XAxis = (&'static str, fn(f64) -> f64);

const SECONDS: XAxis = ("second", |second| second);
const PERCENTILES: XAxis = ("percentile", |nines| 100.0 - 100.0 / 10f64.powf(nines));

/// Writes two panels: latency by percentile at the top, and throughput over time below it.
pub(crate) fn write(path: &Path, title: &str, rows: &[Row]) -> Drawn {
    let mut latencies = Vec::new();
    let mut rates = Vec::new();
    for row in rows {
        let name = format!("{} clients: {:.0} per second", row.clients, row.rate());
        let times = row.tally.times();
        let nines = (0..=STEPS).map(|step| NINES_MAX * f64::from(step) / f64::from(STEPS));
        let points = nines.map(|nines| (nines, times.value_at_quantile(1.0 - 10f64.powf(-nines)) as f64));
        latencies.push(Line { name: name.clone(), points: points.collect() });
        rates.push(Line { name, points: (1..).map(f64::from).zip(row.per_second.iter().copied()).collect() });
    }
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, (960, 900)).into_drawing_area();
        area.fill(&WHITE)?;
        let (upper, lower) = area.titled(title, ("sans-serif", 24))?.split_vertically(500);
        let range = LATENCY_US_MIN..maximum(&latencies).1.max(LATENCY_US_MIN) * 1.2;
        draw(&upper, PERCENTILES, ("microseconds", range.log_scale()), &latencies)?;
        draw(&lower, SECONDS, ("operations per second", 0.0..maximum(&rates).1 * 1.1), &rates)?;
        area.present()?;
    }
    Ok(std::fs::write(path, text)?)
}

fn draw<Y>(area: &Area<'_>, (x_title, x_label): XAxis, (y_title, y): (&str, Y), lines: &[Line]) -> Drawn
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
            .label(&line.name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], stroke));
    }
    Ok(chart.configure_series_labels().border_style(BLACK).background_style(WHITE).draw()?)
}

/// Returns the highest x and y. Both are positive, so that no axis is empty.
fn maximum(lines: &[Line]) -> (f64, f64) {
    lines
        .iter()
        .flat_map(|line| &line.points)
        .fold((2.0, 1.0), |(x, y), point| (point.0.max(x), point.1.max(y)))
}
