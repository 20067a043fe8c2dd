//! Draws the ratios as bars that start at 1×. The scale is logarithmic, so that half and double
//! have the same length.

use std::path::Path;

use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::comparison::{Comparison, Verdict};
use super::format::number;
use crate::suite::Row;

const WIDTH: i32 = 860;
const MARGIN: i32 = 20;
const ROWS_TOP: i32 = 76;
const ROW_HEIGHT: i32 = 30;
const FOOTER_HEIGHT: i32 = 40;
const PEER_LEFT: i32 = 330;
/// The position of 1×.
const AXIS: i32 = 630;
const LONGEST_BAR: f64 = 145.0;
const INK: RGBColor = RGBColor(31, 35, 40);
const GREY: RGBColor = RGBColor(89, 99, 110);
const STRIPE: RGBColor = RGBColor(243, 245, 248);

pub(super) fn draw(path: &Path, bars: &[(&Row, Comparison)]) -> Result<()> {
    let bottom = ROWS_TOP + ROW_HEIGHT * bars.len() as i32;
    let canvas =
        SVGBackend::new(path, (WIDTH as u32, (bottom + FOOTER_HEIGHT) as u32)).into_drawing_area();
    // With its own background, the chart is readable on a dark page too.
    canvas.fill(&WHITE)?;
    let write = |text: &str, size: u32, color: &RGBColor, anchor: HPos, at: (i32, i32)| {
        let style = TextStyle::from(("sans-serif", size))
            .color(color)
            .pos(Pos::new(anchor, VPos::Center));
        canvas.draw_text(text, &style, at)
    };
    write(
        "Corriere's throughput, as a multiple of the fastest measured peer's",
        22,
        &INK,
        HPos::Left,
        (MARGIN, 26),
    )?;
    let heading = ROWS_TOP - 14;
    write("Peer", 16, &GREY, HPos::Left, (PEER_LEFT, heading))?;
    write("slower", 16, &GREY, HPos::Right, (AXIS - 30, heading))?;
    write("1×", 16, &GREY, HPos::Center, (AXIS, heading))?;
    write("faster", 16, &GREY, HPos::Left, (AXIS + 30, heading))?;

    let extremes = bars
        .iter()
        .flat_map(|(_, comparison)| [comparison.ratio.min, comparison.ratio.max]);
    let doublings = extremes.map(|ratio| ratio.log2().abs()).fold(1.0, f64::max);
    let position = |ratio: f64| AXIS + (LONGEST_BAR * ratio.log2() / doublings).round() as i32;
    for (index, (row, Comparison { ratio, verdict, .. })) in bars.iter().enumerate() {
        let top = ROWS_TOP + ROW_HEIGHT * index as i32;
        let middle = top + ROW_HEIGHT / 2;
        if index % 2 == 0 {
            canvas.draw(&Rectangle::new(
                [(0, top), (WIDTH, top + ROW_HEIGHT)],
                STRIPE.filled(),
            ))?;
        }
        write(&row.title, 17, &INK, HPos::Left, (MARGIN, middle))?;
        write(&row.peer, 17, &GREY, HPos::Left, (PEER_LEFT, middle))?;
        let color = match verdict {
            Verdict::Ahead => RGBColor(84, 140, 240),
            Verdict::Level => RGBColor(160, 168, 178),
            Verdict::Behind => RGBColor(236, 150, 50),
        };
        let end = position(ratio.median);
        let corners = [(AXIS.min(end), middle - 9), (AXIS.max(end), middle + 9)];
        canvas.draw(&Rectangle::new(corners, color.filled()))?;
        canvas.draw(&PathElement::new(
            [(position(ratio.min), middle), (position(ratio.max), middle)],
            INK,
        ))?;
        write(
            &format!("{}×", number(ratio.median)),
            17,
            &INK,
            HPos::Right,
            (WIDTH - MARGIN, middle),
        )?;
    }
    canvas.draw(&PathElement::new([(AXIS, ROWS_TOP), (AXIS, bottom)], GREY))?;
    let legend = "A bar is the median of the rounds, and its line their range. Grey: the rounds disagree. The scale is logarithmic.";
    write(
        legend,
        15,
        &GREY,
        HPos::Left,
        (MARGIN, bottom + FOOTER_HEIGHT / 2),
    )?;
    Ok(canvas.present()?)
}
