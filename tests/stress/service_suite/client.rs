//! The service's neighbour, which sends the jobs and collects the outputs and the dead letters.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere::config::Document;
use corriere::prelude::*;
use corriere_core::identity::MESSAGE_KEY;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::history::{self, Record};
use super::scenario::{Act, Job, Scenario, Work};

pub(super) struct Client {
    app: Application,
    submissions: mpsc::UnboundedSender<Submission>,
    sender: JoinHandle<()>,
    submitted: u64,
    confirmed: Arc<AtomicU64>,
}

struct Submission {
    job: Job,
    group: Option<u64>,
    /// The time until the next send.
    pause: Duration,
}

impl Client {
    pub(super) async fn start(scenario: &Scenario, config: &str, directory: &Path) -> Self {
        let collect = |id: &str, record: fn(u64, &Message) -> Record| {
            let directory = directory.to_owned();
            ListenerDef::new(id, async move |job: Job, message: Message| {
                history::append(&directory, &record(job.id, &message));
            })
        };
        let mut listeners =
            vec![collect("dead_letters", dead_letter).queue(scenario.dead_letter_queue())];
        if scenario.shares_dead_letter_queue {
            let selector = format!("_AMQ_ORIG_ADDRESS = '{}'", scenario.name);
            listeners.push(
                collect("shared_dead_letters", dead_letter)
                    .queue("DLQ")
                    .set("selector", selector),
            );
        }

        if scenario.handler.has_output() {
            listeners.push(collect("outputs", output).queue(scenario.output_queue()));
        }
        let builder = Application::from_document(Document::from_text("client", config).unwrap());
        let app = Box::pin(builder.listeners(listeners).start())
            .await
            .unwrap();
        let ((submissions, receiver), confirmed) =
            (mpsc::unbounded_channel(), Arc::<AtomicU64>::default());
        // The broker gives all dead letters of a group to one consumer, whatever its selector.
        // Scenarios that share a dead-letter queue must therefore not share a group.
        let group_prefix = if scenario.shares_dead_letter_queue {
            format!("{}.", scenario.name)
        } else {
            String::new()
        };
        let sender = Sender {
            template: app.template().unwrap(),
            destination: scenario.destination(),
            group_prefix,
            directory: directory.to_owned(),
            confirmed: Arc::clone(&confirmed),
        };
        Self {
            app,
            submissions,
            sender: tokio::spawn(sender.run(receiver)),
            submitted: 0,
            confirmed,
        }
    }

    /// Sends the jobs in the background, in order and `pause` apart.
    pub(super) fn submit(&mut self, work: Work, groups: u64, pause: Duration) {
        for number in 1..=work.count {
            self.submitted += 1;
            let act = if number % work.every == 0 {
                work.act
            } else {
                Act::Succeed
            };
            let job = Job {
                id: self.submitted,
                millis: work.millis,
                act,
            };
            let group = job
                .id
                .checked_rem(groups)
                .map(|in_turn| work.group.unwrap_or(in_turn));
            self.submissions
                .send(Submission { job, group, pause })
                .unwrap();
        }
    }

    pub(super) fn latest_job(&self) -> u64 {
        self.submitted
    }

    pub(super) fn has_sent_all(&self) -> bool {
        self.confirmed.load(Ordering::SeqCst) == self.submitted
    }

    pub(super) async fn stop(self) {
        self.sender.abort();
        self.app.stop().await;
    }
}

struct Sender {
    template: JmsTemplate,
    destination: String,
    group_prefix: String,
    directory: PathBuf,
    confirmed: Arc<AtomicU64>,
}

impl Sender {
    async fn run(self, mut submissions: mpsc::UnboundedReceiver<Submission>) {
        while let Some(Submission { job, group, pause }) = submissions.recv().await {
            history::append(&self.directory, &Record::Sending { job: job.id, group });
            while let Err(error) = self.send(job, group).await {
                history::append(&self.directory, &Record::Note(error.to_string()));
                history::append(&self.directory, &Record::Resending(job.id));
                sleep(Duration::from_secs(1)).await;
            }
            self.confirmed.store(job.id, Ordering::SeqCst);
            sleep(pause).await;
        }
    }

    async fn send(&self, job: Job, group: Option<u64>) -> Result<(), TemplateError> {
        let mut send = self.template.to(self.destination.clone());
        if let Some(group) = group {
            send = send.group(format!("{}{group}", self.group_prefix));
        }
        send.convert_and_send(&job).await.map(drop)
    }
}

fn dead_letter(job: u64, _: &Message) -> Record {
    Record::DeadLetter(job)
}

fn output(job: u64, message: &Message) -> Record {
    let key = message
        .properties()
        .get(MESSAGE_KEY)
        .map(ToString::to_string);
    Record::Output { job, key }
}
