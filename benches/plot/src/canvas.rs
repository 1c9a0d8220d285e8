//! A bitmap backend for plotters that renders text itself, and its encoding as a PNG.
//!
//! plotters can render text, but only with a Cargo feature that makes every backend require a registered font. That
//! includes the SVG backend, which otherwise needs none.

use std::convert::Infallible;

use ab_glyph::{Font, FontRef, ScaleFont, point};
use plotters::coord::Shift;
use plotters::drawing::{DrawingArea, IntoDrawingArea};
use plotters_backend::text_anchor::{HPos, VPos};
use plotters_backend::{BackendColor, BackendCoord, BackendTextStyle, DrawingBackend, DrawingErrorKind};

use crate::panel::DrawResult;

/// Calls `draw` on a white canvas, and returns the result as a PNG.
pub(crate) fn png(
    size: (u32, u32),
    draw: impl for<'a> FnOnce(&DrawingArea<Canvas<'a>, Shift>) -> DrawResult<Canvas<'a>>,
) -> Result<Vec<u8>, String> {
    let mut pixels = vec![255; bytes_of(size)];
    let font = FontRef::try_from_slice(dejavu::sans::regular()).expect("the embedded font is valid");
    draw(&Canvas { size, pixels: &mut pixels, font }.into_drawing_area())
        .map_err(|error| format!("cannot draw the chart: {error}"))?;
    encode(size, &pixels).map_err(|error| format!("cannot encode the chart: {error}"))
}

pub(crate) struct Canvas<'a> {
    size: (u32, u32),
    /// Red, green and blue of each pixel, row by row.
    pixels: &'a mut [u8],
    font: FontRef<'static>,
}

type BackendResult = Result<(), DrawingErrorKind<Infallible>>;

impl Canvas<'_> {
    fn blend(&mut self, (x, y): BackendCoord, BackendColor { alpha, rgb }: BackendColor) {
        let (Ok(x), Ok(y)) = (u32::try_from(x), u32::try_from(y)) else { return };
        if x >= self.size.0 || y >= self.size.1 {
            return;
        }
        let start = bytes_of((self.size.0, y)) + bytes_of((x, 1));
        for (byte, channel) in self.pixels[start..].iter_mut().zip([rgb.0, rgb.1, rgb.2]) {
            let mixed = f64::from(*byte) * (1.0 - alpha) + f64::from(channel) * alpha;
            *byte = mixed.round() as u8;
        }
    }
}

/// Returns the size of a bitmap, in bytes.
fn bytes_of((width, height): (u32, u32)) -> usize {
    width as usize * height as usize * 3
}

fn width_of<F: Font>(text: &str, scaled: &impl ScaleFont<F>) -> f32 {
    text.chars().map(|character| scaled.h_advance(scaled.glyph_id(character))).sum()
}

impl DrawingBackend for Canvas<'_> {
    type ErrorType = Infallible;

    fn get_size(&self) -> (u32, u32) {
        self.size
    }

    fn ensure_prepared(&mut self) -> BackendResult {
        Ok(())
    }

    fn present(&mut self) -> BackendResult {
        Ok(())
    }

    fn draw_pixel(&mut self, at: BackendCoord, color: BackendColor) -> BackendResult {
        self.blend(at, color);
        Ok(())
    }

    fn estimate_text_size<S: BackendTextStyle>(
        &self,
        text: &str,
        style: &S,
    ) -> Result<(u32, u32), DrawingErrorKind<Infallible>> {
        let scaled = self.font.as_scaled(style.size() as f32);
        Ok((width_of(text, &scaled).ceil() as u32, scaled.height().ceil() as u32))
    }

    fn draw_text<S: BackendTextStyle>(&mut self, text: &str, style: &S, at: BackendCoord) -> BackendResult {
        let font = self.font.clone();
        let scaled = font.as_scaled(style.size() as f32);
        let (width, height) = (width_of(text, &scaled), scaled.height());
        let anchor = style.anchor();
        let mut x = match anchor.h_pos {
            HPos::Left => 0.0,
            HPos::Center => -width / 2.0,
            HPos::Right => -width,
        };
        let top = match anchor.v_pos {
            VPos::Top => 0.0,
            VPos::Center => -height / 2.0,
            VPos::Bottom => -height,
        };
        let (color, transform) = (style.color(), style.transform());
        for character in text.chars() {
            let id = scaled.glyph_id(character);
            // Align the baseline to a pixel, so that all glyphs are equally sharp.
            let glyph = id.with_scale_and_position(scaled.scale(), point(x, (top + scaled.ascent()).round()));
            x += scaled.h_advance(id);
            let Some(outline) = font.outline_glyph(glyph) else { continue };
            let corner = outline.px_bounds().min;
            outline.draw(|right, down, coverage| {
                let (x, y) = (corner.x as i32 + right as i32, corner.y as i32 + down as i32);
                let (x, y) = transform.transform(x, y);
                let alpha = color.alpha * f64::from(coverage.clamp(0.0, 1.0));
                self.blend((at.0 + x, at.1 + y), BackendColor { alpha, ..color });
            });
        }
        Ok(())
    }
}

fn encode((width, height): (u32, u32), pixels: &[u8]) -> Result<Vec<u8>, png::EncodingError> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, width, height);
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_depth(png::BitDepth::Eight);
    encoder.set_compression(png::Compression::High);
    let mut writer = encoder.write_header()?;
    writer.write_image_data(pixels)?;
    writer.finish()?;
    Ok(file)
}
