//! Tests of the axes, and of the size and contents of each chart.

use super::*;

fn series(name: &str, color: RGBColor, points: u32) -> Series<'_> {
    let sample = |x: f64| Sample { x, per_second: 900.0 * x * x, p99_us: 6e4 / x };
    Series { name, color, samples: (1..=points).map(f64::from).map(sample).collect() }
}

/// Returns the dimensions of a PNG, and whether any pixel has the color.
fn inspect(file: &[u8], color: RGBColor) -> ((u32, u32), bool) {
    let mut reader = png::Decoder::new(std::io::Cursor::new(file)).read_info().unwrap();
    let mut pixels = vec![0; reader.output_buffer_size().unwrap()];
    let frame = reader.next_frame(&mut pixels).unwrap();
    ((frame.width, frame.height), pixels.chunks(3).any(|pixel| pixel == [color.0, color.1, color.2]))
}

#[test]
fn logarithmic_ticks_are_round_numbers() {
    assert_eq!(round_ticks(&(15.0..220.0)), [20.0, 50.0, 100.0, 200.0]);
    assert_eq!(round_ticks(&(0.3..30_000.0)), [1.0, 10.0, 100.0, 1_000.0, 10_000.0]);
    assert_eq!(["0.05", "20", "5 k", "1 M"], [0.05, 20.0, 5_000.0, 1e6].map(abbreviate)[..]);
}

#[test]
fn logarithmic_range_spans_at_least_a_factor_of_ten() {
    let flat = logarithmic_range([100.0, 101.0].into_iter());
    assert!((flat.end / flat.start - 10.0).abs() < 1e-9 && flat.contains(&100.0), "{flat:?}");
    let wide = logarithmic_range([1.0, 1_000.0].into_iter());
    assert!(wide.contains(&1.0) && wide.contains(&1_000.0) && wide.end < 2_000.0, "{wide:?}");
}

#[test]
fn curve_chart_is_encoded_as_a_small_png() {
    for points in [1, 9] {
        let ticks: Vec<_> = (1..=points).map(|x| (f64::from(x), x.to_string())).collect();
        let series = [series("put", color::VERMILION, points), series("get", color::BLUE, points - 1)];
        let file = curve("3 nodes", "clients", &ticks, &series).unwrap();
        assert_eq!(inspect(&file, color::VERMILION), ((WIDTH, 400), true));
        assert!(file.len() < 60_000, "{}", file.len());
    }
}

#[test]
fn curve_without_points_is_rejected() {
    assert!(curve("3 nodes", "clients", &[], &[]).is_err());
}

#[test]
fn timeline_has_one_row_per_workload() {
    let row =
        Workload { title: "put".to_owned(), minutes: 10.0, series: vec![series("etcd", color::BLUE, 10)] };
    for rows in [1, 2] {
        let file = timeline("3 nodes", &[], &vec![row.clone(); rows as usize]).unwrap();
        assert_eq!(inspect(&file, color::BLUE), ((WIDTH, HEADING_HEIGHT + rows * ROW_HEIGHT), true));
    }
}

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
fn space_amplification_chart_has_one_color_per_store() {
    let store = |name: &str, y| Amplification { name: name.to_owned(), points: vec![(0.0, 1.0), (2.0, y)] };
    let file = space_amplification("Title", &[store("one", 1.7), store("two", 3.0)]).unwrap();
    assert_eq!(inspect(&file, color::BLUE), ((1200, 700), true));
    assert!(!inspect(&file, color::GREEN).1);
}
