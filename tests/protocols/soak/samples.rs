//! Measures each member once a second, checks that its resources do not grow, and draws the charts.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use plotters::prelude::{
    BLACK, ChartBuilder, Color, IntoDrawingArea, LineSeries, RGBColor, SVGBackend, TRANSPARENT,
    WHITE,
};

use super::Run;
use super::ledger::Ledger;
use super::server::Server;

/// The name and the title of each series. The first [`RESOURCES`] have a value for each member, and
/// must not grow.
const SERIES: [(&str, &str); 5] = [
    (
        "memory",
        "Memory of each member without its program code, in MiB",
    ),
    ("descriptors", "Open file descriptors of each member"),
    ("disk", "Size of each data directory, in MiB"),
    ("backlog", "Confirmed messages that have not arrived yet"),
    ("processed", "Messages processed since the start"),
];
const RESOURCES: usize = 3;
const MAXIMUM_GROWTH_PERCENT: f64 = 10.0;
/// In a shorter run, the broker is still warming up during the final third.
const MINIMUM_LENGTH_FOR_GROWTH: Duration = Duration::from_secs(30 * 60);
const COLORS: [RGBColor; 3] = [
    RGBColor(37, 99, 235),
    RGBColor(217, 119, 6),
    RGBColor(5, 150, 105),
];
const FONT: (&str, u32) = ("sans-serif", 16);

struct Sample {
    minute: f64,
    values: [Vec<f64>; SERIES.len()],
}

pub(super) struct Samples {
    file: File,
    members: usize,
    samples: Vec<Sample>,
    kill_minutes: Vec<f64>,
}

impl Samples {
    pub(super) fn create(output: &Path, members: usize) -> Self {
        let mut file = File::create(output.join("samples.csv")).unwrap();
        let mut columns = Vec::new();
        for (name, _) in &SERIES[..RESOURCES] {
            columns.extend((0..members).map(|member| format!("{name}{member}")));
        }
        writeln!(file, "minute,{},backlog,processed,kills", columns.join(",")).unwrap();
        Self {
            file,
            members,
            samples: Vec::new(),
            kill_minutes: Vec::new(),
        }
    }

    pub(super) fn note_kill(&mut self, elapsed: Duration) {
        self.kill_minutes.push(elapsed.as_secs_f64() / 60.0);
    }

    pub(super) fn take(&mut self, elapsed: Duration, run: &Run, server: &Server) {
        let (mut memory, mut descriptors, mut disk) = (Vec::new(), Vec::new(), Vec::new());
        for member in &server.members {
            // If the member has just exited, the supervisor reports that.
            let Some((mebibytes, open_files)) = measure_process(member.id()) else {
                return;
            };
            memory.push(mebibytes);
            descriptors.push(open_files);
            disk.push(size_in_bytes(&member.data_directory()) as f64 / (1024.0 * 1024.0));
        }

        let (backlog, processed) = (
            run.sum(Ledger::missing),
            run.sum(|ledger| ledger.counts.processed),
        );
        let minute = elapsed.as_secs_f64() / 60.0;
        let values = [
            memory,
            descriptors,
            disk,
            vec![backlog as f64],
            vec![processed as f64],
        ];
        let columns = values
            .iter()
            .flatten()
            .map(|value| format!("{value:.2}"))
            .collect::<Vec<_>>()
            .join(",");
        writeln!(
            self.file,
            "{minute:.3},{columns},{}",
            self.kill_minutes.len()
        )
        .unwrap();
        self.samples.push(Sample { minute, values });
    }

    pub(super) fn describe_latest(&self) -> String {
        let Some(sample) = self.samples.last() else {
            return "no samples".to_owned();
        };
        let [memory, descriptors, disk, backlog, processed] = &sample.values;
        format!(
            "processed {}, backlog {}, memory {memory:.1?} MiB, descriptors {descriptors:.0?}, disk {disk:.0?} MiB",
            processed[0], backlog[0]
        )
    }

    /// Compares the first and the last quarter of the final third of a long run.
    pub(super) fn check_growth(&self, run: &Run) {
        if run.length < MINIMUM_LENGTH_FOR_GROWTH {
            return;
        }
        for member in 0..self.members {
            self.check_growth_of(member, run);
        }
    }

    fn check_growth_of(&self, member: usize, run: &Run) {
        let twelfth = run.length.as_secs_f64() / 60.0 / 12.0;
        for (index, (name, _)) in SERIES.iter().enumerate().take(RESOURCES) {
            let [before, after] = [8.0, 11.0].map(|start: f64| {
                let window = start * twelfth..(start + 1.0) * twelfth;
                let samples = self
                    .samples
                    .iter()
                    .filter(|sample| window.contains(&sample.minute));
                trimmed_mean(samples.map(|sample| sample.values[index][member]).collect())
            });
            let percent = (after / before - 1.0) * 100.0;
            let text = format!(
                "member {member}: {name} went from {before:.1} to {after:.1} in the final third ({percent:+.1} %)"
            );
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
            let values = self.samples.iter().flat_map(|sample| &sample.values[index]);
            let top = values.copied().fold(1.0, f64::max) * 1.1;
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
            let lines = if index < RESOURCES { self.members } else { 1 };
            for (line, color) in COLORS.iter().cycle().take(lines).enumerate() {
                let points = self
                    .samples
                    .iter()
                    .map(|sample| (sample.minute, sample.values[index][line]));
                plot.draw_series(LineSeries::new(points, color.stroke_width(1)))?;
            }
            canvas.present()?;
        }
        Ok(())
    }
}

/// Returns the mean without the lowest and the highest tenth. It ignores spikes, and unlike a
/// median it does not jump by a whole journal segment.
fn trimmed_mean(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let kept = &values[values.len() / 10..values.len() - values.len() / 10];
    kept.iter().sum::<f64>() / kept.len() as f64
}

/// Returns the anonymous memory in MiB and the number of descriptors. `VmRSS` could hide a leak,
/// because it falls whenever the kernel evicts unused program code.
fn measure_process(id: u32) -> Option<(f64, f64)> {
    let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
    let kib = |name: &str| {
        status
            .split_once(name)?
            .1
            .split_whitespace()
            .next()?
            .parse::<f64>()
            .ok()
    };
    let memory = (kib("RssAnon:")? + kib("VmSwap:")?) / 1024.0;
    Some((
        memory,
        fs::read_dir(format!("/proc/{id}/fd")).ok()?.count() as f64,
    ))
}

/// Files that the broker deletes meanwhile count as empty.
fn size_in_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| size_in_bytes(&entry.path()))
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}
