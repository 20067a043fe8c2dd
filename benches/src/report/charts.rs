//! Draws the SVG charts.

use std::path::Path;

use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::format::number;
use super::score::Comparison;
use crate::suite::{Chart, Row};

const COLORS: [RGBColor; 3] = [RGBColor(37, 99, 235), RGBColor(217, 119, 6), RGBColor(5, 150, 105)];
const TITLE_FONT: (&str, u32) = ("sans-serif", 21);
const FONT: (&str, u32) = ("sans-serif", 16);

/// Draws the summary bar chart, which compares Corriere with the baseline for each scenario in `rows`. Each
/// scenario has its own scale, because throughput differs between scenarios by orders of magnitude.
pub(super) fn summary(path: &Path, rows: &[(&Row, Comparison)]) -> Result<()> {
    const ROW_HEIGHT: usize = 44;
    const BAR_LEFT: i32 = 380;
    const BAR_WIDTH: f64 = 270.0;
    let canvas = SVGBackend::new(path, (820, (56 + ROW_HEIGHT * rows.len()) as u32)).into_drawing_area();
    canvas.fill(&WHITE)?;
    let area =
        canvas.margin(8, 0, 0, 0).titled("Messages per second, from template to listener", TITLE_FONT)?;
    let style = |anchor| TextStyle::from(FONT).pos(Pos::new(anchor, VPos::Center));
    for ((row, result), top) in rows.iter().zip((14..).step_by(ROW_HEIGHT)) {
        area.draw_text(&row.title, &style(HPos::Right), (BAR_LEFT - 10, top + 16))?;
        let baseline = result.baseline.unwrap_or_default();
        for (name, rate, color, top) in
            [("Corriere", result.ours, COLORS[0], top), (&row.peer, baseline, COLORS[1], top + 17)]
        {
            let right = BAR_LEFT + (BAR_WIDTH * rate / result.ours.max(baseline)) as i32;
            area.draw(&Rectangle::new([(BAR_LEFT, top), (right, top + 15)], color.filled()))?;
            area.draw_text(&format!("{name} {}", number(rate)), &style(HPos::Left), (right + 6, top + 8))?;
        }
    }
    Ok(canvas.present()?)
}

/// Draws a line chart with a logarithmic throughput axis. `rates` holds one series of throughput values per
/// line.
pub(super) fn lines(path: &Path, chart: &Chart, rates: &[Vec<f64>]) -> Result<()> {
    let canvas = SVGBackend::new(path, (680, 340)).into_drawing_area();
    canvas.fill(&WHITE)?;
    let all = rates.iter().flatten().copied();
    let range = all.clone().fold(f64::MAX, f64::min) / 10.0..all.fold(1.0, f64::max) * 2.0;
    let mut plot = ChartBuilder::on(&canvas)
        .caption(&chart.title, TITLE_FONT)
        .margin(12)
        .margin_right(30)
        .x_label_area_size(44)
        .y_label_area_size(96)
        .build_cartesian_2d(0..chart.values.len() - 1, range.log_scale())?;
    plot.configure_mesh()
        .light_line_style(TRANSPARENT)
        .label_style(FONT)
        .x_desc(&chart.axis)
        .y_desc("Messages per second")
        .x_label_formatter(&|index| chart.values.get(*index).map(u32::to_string).unwrap_or_default())
        .y_label_formatter(&|rate| number(*rate))
        .draw()?;
    for ((line, points), color) in chart.lines.iter().zip(rates).zip(COLORS.iter().cycle()) {
        let style = color.filled().stroke_width(2);
        plot.draw_series(LineSeries::new(points.iter().copied().enumerate(), style).point_size(3))?
            .label(&line.label)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }
    plot.configure_series_labels().label_font(FONT).position(SeriesLabelPosition::LowerRight).draw()?;
    Ok(canvas.present()?)
}
