//! Runs `order_pipeline --url` as one publisher process and two worker processes.

use std::collections::BTreeSet;
use std::fs;

use tempfile::TempDir;

use crate::examples::data_set::DataSet;
use crate::examples::program::Program;

/// A multi-process run of the pipeline.
pub(crate) struct DistributedRun {
    publisher: Program,
    workers: [Program; 2],
    outbox: TempDir,
    expected_files: BTreeSet<String>,
    expected_dead_letters: usize,
}

impl DistributedRun {
    /// Starts the processes. The publisher sends the orders `repeat` times.
    pub(crate) fn start(url: &str, data: DataSet, repeat: usize) -> Self {
        Self::with_workers_ready(url, data, repeat, || ())
    }

    /// Starts the workers, calls `on_ready` and then starts the publisher.
    pub(crate) fn with_workers_ready(
        url: &str,
        data: DataSet,
        repeat: usize,
        on_ready: impl FnOnce(),
    ) -> Self {
        let DataSet {
            folder,
            valid,
            invalid_count,
        } = data;
        let mut expected_files = BTreeSet::new();
        for id in valid.iter().map(|order| &order["order_id"]) {
            expected_files.insert(format!("order-{id}.eml"));
            expected_files.extend((2..=repeat).map(|round| format!("order-{id}.{round}.eml")));
        }

        let outbox = tempfile::tempdir().unwrap();
        let arguments = [
            "--url",
            url,
            "--role=worker",
            "--outbox",
            outbox.path().to_str().unwrap(),
        ];
        let mut workers = [(); 2].map(|()| Program::start("order_pipeline", arguments));
        for worker in &mut workers {
            worker.wait_for_line("Processing orders until");
        }

        on_ready();
        let input = [
            format!("--orders={}", folder.join("orders.csv").display()),
            format!("--lines={}", folder.join("order_lines.csv").display()),
            format!("--repeat={repeat}"),
        ];
        let arguments = [
            "--url",
            url,
            "--role=publisher",
            "--json",
            "--stall-timeout=180",
        ]
        .map(str::to_owned);
        let publisher = Program::start("order_pipeline", arguments.into_iter().chain(input));
        Self {
            publisher,
            workers,
            outbox,
            expected_files,
            expected_dead_letters: invalid_count * repeat,
        }
    }

    pub(crate) fn expected_emails(&self) -> usize {
        self.expected_files.len()
    }

    /// Waits until the workers have written `count` e-mails, or the publisher has printed its
    /// summary.
    pub(crate) fn wait_for_emails(&mut self, count: usize) {
        let written = || fs::read_dir(self.outbox.path()).unwrap().count();
        self.publisher
            .wait_until(|publisher| written() >= count || !publisher.stdout().is_empty());
    }

    /// Waits for the publisher to exit and stops the workers. Asserts that each valid order
    /// produced an e-mail.
    pub(crate) fn finish(self) {
        let output = self.publisher.wait();
        let workers = self.workers.map(|worker| {
            worker.signal("TERM");
            worker.wait()
        });
        assert!(
            workers.iter().chain([&output]).all(|it| it.code == Some(0)),
            "{output:?}\n{workers:?}"
        );

        let summary = output.json();
        println!("{summary:?}");
        assert_eq!(summary.emails, self.expected_files.len() as u64);
        assert_eq!(summary.dead_letters, self.expected_dead_letters as u64);
        let files = fs::read_dir(self.outbox.path()).unwrap();
        let files: BTreeSet<_> = files
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .collect();
        let differences: Vec<_> = files.symmetric_difference(&self.expected_files).collect();
        assert!(
            differences.is_empty(),
            "missing or unexpected e-mails: {differences:?}"
        );
    }
}
