//! Draws bar charts as SVG.

use std::error::Error;
use std::ops::Range;

use anyhow::{Result, anyhow};
use plotters::coord::ranged1d::SegmentValue;
use plotters::prelude::*;

/// The colour of Redirector's bars.
pub(super) const OWN: RGBColor = RGBColor(37, 99, 235);
/// The colour of its peers' bars.
pub(super) const PEER: RGBColor = RGBColor(217, 119, 6);
const INK: RGBColor = RGBColor(55, 65, 81);
const GRID: RGBColor = RGBColor(229, 231, 235);

const WIDTH: u32 = 860;
const LABEL_WIDTH: u32 = 280;
const BAR_HEIGHT: u32 = 22;
const FONT: &str = "sans-serif";

/// A row of a chart. Without a value it is a heading.
pub(super) struct Bar {
    pub(super) label: String,
    pub(super) colour: RGBColor,
    pub(super) value: Option<f64>,
}

fn font(size: u32) -> TextStyle<'static> {
    (FONT, size, &INK).into_text_style(&(WIDTH, WIDTH))
}

/// Returns the range of an axis: from 0 to slightly more than the greatest value.
fn axis_range(values: impl Iterator<Item = f64>) -> Range<f64> {
    let most = values.fold(0.0, f64::max);
    0.0..if most > 0.0 { most * 1.12 } else { 1.0 }
}

/// Returns an SVG with horizontal bars.
pub(super) fn bars(unit: &str, bars: &[Bar]) -> Result<String> {
    let mut svg = String::new();
    // The errors of the library are not `Send`, since those of other backends might not be.
    draw(&mut svg, unit, bars).map_err(|error| anyhow!("cannot draw: {error}"))?;
    Ok(svg)
}

fn draw(svg: &mut String, unit: &str, bars: &[Bar]) -> Result<(), Box<dyn Error>> {
    let count = bars.len();
    let area = SVGBackend::with_string(svg, (WIDTH, 70 + BAR_HEIGHT * count as u32)).into_drawing_area();
    area.fill(&WHITE)?;

    let values = bars.iter().filter_map(|bar| bar.value);
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .margin_right(64)
        .x_label_area_size(42)
        .y_label_area_size(LABEL_WIDTH)
        .build_cartesian_2d(axis_range(values), (0..count.saturating_sub(1)).into_segmented())?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .disable_y_axis()
        .light_line_style(TRANSPARENT)
        .bold_line_style(GRID)
        .axis_style(INK)
        .x_label_formatter(&|value| super::shape::number(*value))
        .x_desc(unit)
        .label_style(font(13))
        .axis_desc_style(font(13))
        .draw()?;

    // The axis counts upwards, but the first bar is at the top.
    for (bar, at) in bars.iter().zip((0..count).rev()) {
        let (_, middle) = chart.backend_coord(&(0.0, SegmentValue::CenterOf(at)));
        let Some(value) = bar.value else {
            let bold = (FONT, 14, FontStyle::Bold).into_font().color(&INK);
            area.draw(&Text::new(bar.label.clone(), (10, middle - 6), bold))?;
            continue;
        };
        area.draw(&Text::new(bar.label.clone(), (24, middle - 6), font(14)))?;

        let low = SegmentValue::Exact(at);
        let high = SegmentValue::Exact(at + 1);
        let mut body = Rectangle::new([(0.0, low), (value, high)], bar.colour.mix(0.85).filled());
        body.set_margin(4, 4, 0, 0);
        chart.draw_series([body])?;

        let number = Text::new(super::shape::number(value), (5, -6), font(13));
        chart.draw_series([EmptyElement::at((value, SegmentValue::CenterOf(at))) + number])?;
    }
    Ok(area.present()?)
}
