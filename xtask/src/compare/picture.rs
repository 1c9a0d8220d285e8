//! The picture of steady loads: operations per second on the left, their 99th percentile on the right, a line for each
//! target, and a row for each number of clients.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::Target;
use super::steady::{STRETCH_SECONDS, Steady, Stretch};
use crate::canvas::{Canvas, bytes_of, png};

const WIDTH: u32 = 1000;
const HEAD: u32 = 40;
const ROW: u32 = 320;

const GRID: RGBColor = RGBColor(225, 225, 225);

/// One half of a row.
struct Panel {
    title: &'static str,
    figure: fn(&Stretch) -> f64,
}

const PANELS: [Panel; 2] = [
    Panel { title: "operations per second", figure: |stretch| stretch.per_second },
    Panel { title: "99th percentile of their times, ms", figure: |stretch| stretch.p99_us / 1e3 },
];

/// Also the colour-blind tell them apart (Okabe and Ito, 2008).
fn colour(target: Target) -> RGBColor {
    match target {
        Target::Krita => RGBColor(213, 94, 0),
        Target::KritaGrpc => RGBColor(230, 159, 0),
        Target::KritaRest => RGBColor(204, 121, 167),
        Target::KritaAuto => RGBColor(0, 0, 0),
        Target::Etcd => RGBColor(0, 114, 178),
        Target::Nats => RGBColor(0, 158, 115),
        Target::Redis => RGBColor(86, 180, 233),
        Target::Floor => RGBColor(120, 120, 120),
    }
}

/// Draws loads, of which there is at least one, as a PNG file. `conditions` is what they have in common.
pub(super) fn draw(conditions: &str, all: &[Steady]) -> Result<Vec<u8>, String> {
    let mut loads: Vec<(&str, u32)> = Vec::new();
    for steady in all {
        let load = (steady.operation.as_str(), steady.clients);
        if !loads.contains(&load) {
            loads.push(load);
        }
    }
    let size = (WIDTH, HEAD + ROW * u32::try_from(loads.len()).map_err(|error| error.to_string())?);
    let mut pixels = vec![255; bytes_of(size)];
    draw_on(Canvas::new(size, &mut pixels), conditions, &loads, all)
        .map_err(|error| format!("cannot draw what was steady: {error}"))?;
    png(size, &pixels).map_err(|error| format!("cannot pack what was steady: {error}"))
}

fn draw_on(
    canvas: Canvas<'_>,
    conditions: &str,
    loads: &[(&str, u32)],
    all: &[Steady],
) -> Result<(), Box<dyn Error>> {
    let area = canvas.into_drawing_area();
    let style = ("sans-serif", 17).into_font().color(&BLACK);
    area.draw_text(conditions, &style, (16, 12))?;
    let mut targets: Vec<Target> = all.iter().map(|steady| steady.target).collect();
    targets.sort_unstable();
    targets.dedup();
    for (target, x) in targets.iter().rev().zip((1..).map(|place| WIDTH as i32 - 90 * place)) {
        area.draw(&Circle::new((x, 21), 5, colour(*target).filled()))?;
        area.draw_text(target.name(), &style, (x + 12, 12))?;
    }
    let (_, area) = area.split_vertically(HEAD);
    for (row, load) in area.split_evenly((loads.len(), 1)).iter().zip(loads) {
        let lines: Vec<&Steady> =
            all.iter().filter(|steady| (steady.operation.as_str(), steady.clients) == *load).collect();
        for (panel, half) in PANELS.iter().zip(row.split_evenly((1, PANELS.len()))) {
            draw_panel(&half, panel, *load, &lines)?;
        }
    }
    area.present()?;
    Ok(())
}

fn draw_panel(
    area: &DrawingArea<Canvas<'_>, Shift>,
    panel: &Panel,
    (operation, clients): (&str, u32),
    lines: &[&Steady],
) -> Result<(), Box<dyn Error>> {
    let minutes = |stretches: usize| stretches as f64 * f64::from(STRETCH_SECONDS) / 60.0;
    let longest = lines.iter().map(|steady| steady.stretches.len()).max().unwrap_or(1);
    let figures = lines.iter().flat_map(|steady| &steady.stretches).map(panel.figure);
    let highest = figures.fold(0.0, f64::max).max(1e-3);
    let mut chart = ChartBuilder::on(area)
        .caption(format!("{operation}, {clients} clients: {}", panel.title), ("sans-serif", 17))
        .margin_left(8)
        .margin_right(24)
        .margin_bottom(8)
        .x_label_area_size(46)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..minutes(longest), 0.0..highest * 1.1)?;
    chart
        .configure_mesh()
        .bold_line_style(GRID)
        .light_line_style(TRANSPARENT)
        .label_style(("sans-serif", 16))
        .axis_desc_style(("sans-serif", 17))
        .x_desc("minutes")
        .x_labels(6)
        .y_labels(6)
        .x_label_formatter(&|minutes: &f64| format!("{minutes}"))
        .y_label_formatter(&|figure: &f64| format!("{figure}"))
        .draw()?;
    for steady in lines {
        let line = (0..).zip(&steady.stretches).map(|(at, stretch)| (minutes(at), (panel.figure)(stretch)));
        chart.draw_series(LineSeries::new(line, colour(steady.target).stroke_width(2)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_of_clients_has_a_row() {
        let stretches: Vec<Stretch> =
            (1..=60).map(|at| Stretch::plain(9_000.0 + f64::from(at), 8e3)).collect();
        let of = |clients, target| Steady {
            operation: "put".to_owned(),
            clients,
            target,
            stretches: stretches.clone(),
        };
        let one = draw("3 nodes", &[of(64, Target::Krita), of(64, Target::Etcd)]).unwrap();
        let two = draw("3 nodes", &[of(64, Target::Krita), of(256, Target::Krita)]).unwrap();
        // A PNG file says its height in bytes 20 to 23.
        let height = |png: &[u8]| u32::from_be_bytes([png[20], png[21], png[22], png[23]]);
        assert_eq!((height(&one), height(&two)), (HEAD + ROW, HEAD + 2 * ROW));
    }
}
