//! One coordinate system with its lines. Every chart consists of one or more panels.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, ValueFormatter};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

pub(crate) const FONT: &str = "sans-serif";

pub(crate) type DrawResult<B> = Result<(), DrawingAreaErrorKind<<B as DrawingBackend>::ErrorType>>;

pub(crate) struct Panel<'a> {
    /// The text and its font size.
    pub(crate) title: Option<(&'a str, u32)>,
    pub(crate) x: Axis<'a>,
    pub(crate) y: Axis<'a>,
    pub(crate) lines: Vec<Line<'a>>,
}

pub(crate) struct Line<'a> {
    pub(crate) name: &'a str,
    pub(crate) color: RGBColor,
    /// The points, ordered by x.
    pub(crate) points: Vec<(f64, f64)>,
}

/// The appearance of a panel. Sizes are in pixels, and `None` selects plotters' default.
#[derive(Clone, Copy)]
pub(crate) struct Style {
    /// The top, right, bottom and left margins.
    pub(crate) margins: [u32; 4],
    /// The height of the x axis' label area, and the width of the y axis' label area.
    pub(crate) label_areas: (u32, u32),
    /// The font sizes of tick labels and of axis titles.
    pub(crate) font_sizes: Option<(u32, u32)>,
    pub(crate) major_grid: Option<RGBColor>,
    pub(crate) has_minor_grid: bool,
    pub(crate) line_width: u32,
    pub(crate) has_markers: bool,
    pub(crate) legend: Legend,
}

#[derive(Clone, Copy)]
pub(crate) enum Legend {
    None,
    SmallRight,
    LargeUpperLeft,
}

/// An axis of any scale. plotters has one type per scale, which would need one drawing function per pair of scales.
pub(crate) struct Axis<'a> {
    scale: Scale,
    title: Option<&'a str>,
    ticks: Ticks,
    label: Box<dyn Fn(f64) -> String + 'a>,
}

enum Scale {
    Linear(RangedCoordf64),
    Logarithmic(LogCoord<f64>),
}

pub(crate) enum Ticks {
    Automatic,
    AtMost(usize),
    At(Vec<f64>),
}

impl<'a> Axis<'a> {
    pub(crate) fn linear(range: Range<f64>) -> Self {
        Self::new(Scale::Linear(range.into()))
    }

    pub(crate) fn logarithmic(range: Range<f64>) -> Self {
        Self::new(Scale::Logarithmic(range.log_scale().into()))
    }

    fn new(scale: Scale) -> Self {
        let label = Box::new(|value| RangedCoordf64::format(&value));
        Self { scale, title: None, ticks: Ticks::Automatic, label }
    }

    pub(crate) fn title(self, title: &'a str) -> Self {
        Self { title: Some(title), ..self }
    }

    pub(crate) fn ticks(self, ticks: Ticks) -> Self {
        Self { ticks, ..self }
    }

    pub(crate) fn labels(self, label: impl Fn(f64) -> String + 'a) -> Self {
        Self { label: Box::new(label), ..self }
    }
}

impl Ranged for &Axis<'_> {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, limit: (i32, i32)) -> i32 {
        match &self.scale {
            Scale::Linear(scale) => scale.map(value, limit),
            Scale::Logarithmic(scale) => scale.map(value, limit),
        }
    }

    fn key_points<H: KeyPointHint>(&self, hint: H) -> Vec<f64> {
        match (&self.ticks, &self.scale) {
            (Ticks::At(ticks), _) => ticks.clone(),
            (Ticks::Automatic | Ticks::AtMost(_), Scale::Linear(scale)) => scale.key_points(hint),
            (Ticks::Automatic | Ticks::AtMost(_), Scale::Logarithmic(scale)) => scale.key_points(hint),
        }
    }

    fn range(&self) -> Range<f64> {
        match &self.scale {
            Scale::Linear(scale) => scale.range(),
            Scale::Logarithmic(scale) => scale.range(),
        }
    }
}

impl ValueFormatter<f64> for &Axis<'_> {
    fn format_ext(&self, value: &f64) -> String {
        (self.label)(*value)
    }
}

type Chart<'a, 'b, B> = ChartContext<'a, B, Cartesian2d<&'b Axis<'b>, &'b Axis<'b>>>;

impl Panel<'_> {
    pub(crate) fn draw<B: DrawingBackend>(
        &self,
        area: &DrawingArea<B, Shift>,
        style: Style,
    ) -> DrawResult<B> {
        let [top, right, bottom, left] = style.margins;
        let mut builder = ChartBuilder::on(area);
        builder.margin_top(top).margin_right(right).margin_bottom(bottom).margin_left(left);
        builder.x_label_area_size(style.label_areas.0).y_label_area_size(style.label_areas.1);
        if let Some((title, size)) = self.title {
            builder.caption(title, (FONT, size));
        }
        let mut chart = builder.build_cartesian_2d(&self.x, &self.y)?;
        self.draw_axes(&mut chart, style)?;

        let sample_width = match style.legend {
            Legend::None | Legend::SmallRight => 20,
            Legend::LargeUpperLeft => 24,
        };
        for Line { name, color, points } in &self.lines {
            if style.has_markers {
                chart.draw_series(points.iter().map(|point| Circle::new(*point, 4, color.filled())))?;
            }
            let stroke = color.stroke_width(style.line_width);
            chart
                .draw_series(LineSeries::new(points.iter().copied(), stroke))?
                .label(*name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + sample_width, y)], stroke));
        }

        let mut legend = chart.configure_series_labels();
        legend.border_style(BLACK);
        match style.legend {
            Legend::None => Ok(()),
            Legend::SmallRight => legend.background_style(WHITE).draw(),
            Legend::LargeUpperLeft => legend
                .label_font((FONT, 18))
                .background_style(WHITE.mix(0.9))
                .position(SeriesLabelPosition::UpperLeft)
                .draw(),
        }
    }

    fn draw_axes<B: DrawingBackend>(&self, chart: &mut Chart<'_, '_, B>, style: Style) -> DrawResult<B> {
        let mut mesh = chart.configure_mesh();
        if let Some(color) = style.major_grid {
            mesh.bold_line_style(color);
        }
        if !style.has_minor_grid {
            mesh.light_line_style(TRANSPARENT);
        }
        if let Some((labels, titles)) = style.font_sizes {
            mesh.label_style((FONT, labels)).axis_desc_style((FONT, titles));
        }
        if let Some(title) = self.x.title {
            mesh.x_desc(title);
        }
        if let Some(title) = self.y.title {
            mesh.y_desc(title);
        }
        if let Ticks::AtMost(count) = self.x.ticks {
            mesh.x_labels(count);
        }
        if let Ticks::AtMost(count) = self.y.ticks {
            mesh.y_labels(count);
        }
        mesh.draw()
    }
}
