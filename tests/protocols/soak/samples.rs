//! Measures the broker once a second, checks that its resources do not grow, and draws the charts.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use plotters::prelude::{
    BLACK, ChartBuilder, Color, IntoDrawingArea, LineSeries, RGBColor, SVGBackend, TRANSPARENT, WHITE,
};

use super::Run;
use super::ledger::Ledger;
use super::server::Server;

/// The name and the title of each series. The first [`RESOURCES`] must not grow.
const SERIES: [(&str, &str); 5] = [
    ("memory", "Memory of the broker without its program code, in MiB"),
    ("descriptors", "Open file descriptors of the broker"),
    ("disk", "Size of the data directory, in MiB"),
    ("backlog", "Confirmed messages that have not arrived yet"),
    ("processed", "Messages processed since the start"),
];
const RESOURCES: usize = 3;
const MAXIMUM_GROWTH_PERCENT: f64 = 10.0;
/// In a shorter run, the broker is still warming up during the final third.
const MINIMUM_LENGTH_FOR_GROWTH: Duration = Duration::from_secs(30 * 60);
const FONT: (&str, u32) = ("sans-serif", 16);

struct Sample {
    minute: f64,
    values: [f64; SERIES.len()],
}

pub(super) struct Samples {
    file: File,
    samples: Vec<Sample>,
    kill_minutes: Vec<f64>,
}

impl Samples {
    pub(super) fn create(output: &Path) -> Self {
        let mut file = File::create(output.join("samples.csv")).unwrap();
        writeln!(file, "minute,{},kills", SERIES.map(|(name, _)| name).join(",")).unwrap();
        Self { file, samples: Vec::new(), kill_minutes: Vec::new() }
    }

    pub(super) fn note_kill(&mut self, elapsed: Duration) {
        self.kill_minutes.push(elapsed.as_secs_f64() / 60.0);
    }

    pub(super) fn take(&mut self, elapsed: Duration, run: &Run, server: &Server) {
        // If the broker has just exited, the supervisor reports that.
        let Some((memory, descriptors)) = measure_process(server.id()) else { return };
        let disk = size_in_bytes(&server.scratch_directory().join("data")) as f64 / (1024.0 * 1024.0);
        let (backlog, processed) = (run.sum(Ledger::missing), run.sum(|ledger| ledger.counts.processed));
        let (minute, values) =
            (elapsed.as_secs_f64() / 60.0, [memory, descriptors, disk, backlog as f64, processed as f64]);
        let columns = values.map(|value| format!("{value:.2}")).join(",");
        writeln!(self.file, "{minute:.3},{columns},{}", self.kill_minutes.len()).unwrap();
        self.samples.push(Sample { minute, values });
    }

    pub(super) fn describe_latest(&self) -> String {
        let Some(sample) = self.samples.last() else { return "no samples".to_owned() };
        let [memory, descriptors, disk, backlog, processed] = sample.values;
        format!(
            "processed {processed}, backlog {backlog}, memory {memory:.1} MiB, descriptors {descriptors}, disk {disk:.1} MiB"
        )
    }

    /// Compares the first and the last quarter of the final third of a long run.
    pub(super) fn check_growth(&self, run: &Run) {
        if run.length < MINIMUM_LENGTH_FOR_GROWTH {
            return;
        }
        let twelfth = run.length.as_secs_f64() / 60.0 / 12.0;
        for (index, (name, _)) in SERIES.iter().enumerate().take(RESOURCES) {
            let [before, after] = [8.0, 11.0].map(|start: f64| {
                let window = start * twelfth..(start + 1.0) * twelfth;
                let samples = self.samples.iter().filter(|sample| window.contains(&sample.minute));
                trimmed_mean(samples.map(|sample| sample.values[index]).collect())
            });
            let percent = (after / before - 1.0) * 100.0;
            let text =
                format!("{name} went from {before:.1} to {after:.1} in the final third ({percent:+.1} %)");
            if percent < MAXIMUM_GROWTH_PERCENT {
                run.log(&text);
            } else {
                run.violation(&text);
            }
        }
    }

    /// Draws one chart for each series, with a grey line at each kill.
    pub(super) fn draw(&self, output: &Path) -> Result<()> {
        let end = self.samples.last().map_or(1.0, |sample| sample.minute);
        for (index, (name, title)) in SERIES.into_iter().enumerate() {
            let points: Vec<(f64, f64)> =
                self.samples.iter().map(|sample| (sample.minute, sample.values[index])).collect();
            let top = points.iter().map(|point| point.1).fold(1.0, f64::max) * 1.1;
            let path = output.join(format!("{name}.svg"));
            let canvas = SVGBackend::new(&path, (820, 300)).into_drawing_area();
            canvas.fill(&WHITE)?;
            let mut plot = ChartBuilder::on(&canvas)
                .caption(title, FONT)
                .margin(12)
                .x_label_area_size(44)
                .y_label_area_size(72)
                .build_cartesian_2d(0.0..end, 0.0..top)?;
            plot.configure_mesh()
                .disable_x_mesh()
                .light_line_style(TRANSPARENT)
                .label_style(FONT)
                .x_desc("Minutes. Vertical lines mark kill -9.")
                .y_label_formatter(&|value| format!("{value:.0}"))
                .draw()?;
            for &minute in &self.kill_minutes {
                plot.draw_series(LineSeries::new(
                    [(minute, 0.0), (minute, top)],
                    BLACK.mix(0.4).stroke_width(1),
                ))?;
            }
            plot.draw_series(LineSeries::new(points, RGBColor(37, 99, 235).stroke_width(1)))?;
            canvas.present()?;
        }
        Ok(())
    }
}

/// Returns the mean without the lowest and the highest tenth. It ignores spikes, and unlike a median it does not jump
/// by a whole journal segment.
fn trimmed_mean(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let kept = &values[values.len() / 10..values.len() - values.len() / 10];
    kept.iter().sum::<f64>() / kept.len() as f64
}

/// Returns the anonymous memory in MiB and the number of descriptors. `VmRSS` could hide a leak, because it falls
/// whenever the kernel evicts unused program code.
fn measure_process(id: u32) -> Option<(f64, f64)> {
    let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
    let kib = |name: &str| status.split_once(name)?.1.split_whitespace().next()?.parse::<f64>().ok();
    let memory = (kib("RssAnon:")? + kib("VmSwap:")?) / 1024.0;
    Some((memory, fs::read_dir(format!("/proc/{id}/fd")).ok()?.count() as f64))
}

/// Files that the broker deletes meanwhile count as empty.
fn size_in_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_in_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}
