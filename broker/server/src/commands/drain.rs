//! `corriere migrate --drain`: moves the backlog of a running ActiveMQ into a running Corriere
//! broker.
//!
//! The drain imports each batch of messages through the admin API. It removes the batch from
//! ActiveMQ only after Corriere has stored the batch. Each message has a duplicate id, by which
//! Corriere deduplicates a repeated import, so the command keeps no state between runs. An import
//! bypasses routing, so a message reaches only the queue or subscription that held it.
//!
//! - A *pass* visits the whole backlog once. A pass is *busy* if it moves a message, and *idle*
//!   otherwise.
//! - A *survey* reads ActiveMQ's advisories to learn which queues, consumers and clients exist.
//! - A *job* is a message in ActiveMQ's scheduler. A *delivery* of a job is the message that the
//!   scheduler sends when the job comes due.
//! - A *section* is the record in an import that names the queue, subscription or schedule to which
//!   the following messages belong.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::io::{self, IsTerminal};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use corriere_activemq::backlog::{Reader, Source, Subscription, Survey, Transfer};
use corriere_broker_admin::model::{
    EXPORT_VERSION, ImportResult, MessageData, Overview, Record, SubscriptionDefinition,
};
use corriere_core::broker_url::split_options;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::ProviderError;
use corriere_core::schedule::JOB_ID;
use corriere_core::{Clock, ConnectionFactory, Destination, Message, Schedule, Timestamp};
use indicatif::ProgressBar;
use serde::Serialize;
use ureq::http::Method;

use super::Incomplete;
use crate::api::{Api, Endpoint, parse};
use crate::terminal::{Terminal, progress};

/// The limit on passes that move messages. Messages can arrive during a pass, as dead letters or
/// from the scheduler.
const MAX_BUSY_PASSES: u32 = 5;
/// The wait after an idle pass that has left something behind. If an earlier drain was killed,
/// ActiveMQ needs this time to notice that the connections of that drain have ended.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const SURVEY_FAILURE: &str = "cannot read ActiveMQ's advisories";
const RESUME_WARNING: &str = "Corriere is not empty. If an earlier drain was interrupted, its last batch arrives twice \
    unless Corriere still has the duplicate ids; see `broker.duplicate_id_window` and `broker.duplicate_id_cache_size`";
const SCHEDULE_WARNING: &str = "a scheduled message that comes due while it is being moved, or during an interruption, can arrive twice";
/// What the drain can neither move nor count.
pub(super) const NEVER_MOVED: &str = "the drain does not move retained messages (of MQTT or of a \
    `subscriptionRecoveryPolicy`), MQTT sessions and wills, the messages of temporary queues and non-durable \
    subscribers, delivery counts, the pauses of queues, or the remembered selectors of virtual topics";
const SELECTION_WARNING: &str = "--queue leaves all other queues, the durable subscriptions and the scheduled messages on ActiveMQ";
const MAX_JOBS_PER_IMPORT: usize = 1_000;
/// The prefix of the durable subscriptions that ActiveMQ's network connectors create.
const NETWORK_SUBSCRIPTION_PREFIX: &str = "NC-DS_";
/// The prefixes of the durable subscriptions in which ActiveMQ keeps MQTT sessions.
const MQTT_SUBSCRIPTION_PREFIXES: [&str; 2] = ["AT_LEAST_ONCE:", "EXACTLY_ONCE:"];

#[derive(Debug, clap::Args)]
#[group(id = "drain_options")]
pub(crate) struct Options {
    /// Move the backlog of the ActiveMQ at this URL into the Corriere broker that --admin names.
    #[arg(long, value_name = "URL", help_heading = "Backlog")]
    drain: Option<String>,
    /// User name on ActiveMQ. The password is read from the `ACTIVEMQ_PASSWORD` variable, or from
    /// the terminal.
    #[arg(
        long,
        value_name = "USER",
        requires = "drain",
        help_heading = "Backlog"
    )]
    drain_user: Option<String>,
    /// Stop if Corriere does not confirm a batch of messages within this time.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "60",
        requires = "drain",
        help_heading = "Backlog"
    )]
    drain_timeout: NonZeroU32,
    /// Move only this queue, and no subscriptions or scheduled messages. Can be repeated.
    #[arg(
        long,
        value_name = "NAME",
        requires = "drain",
        help_heading = "Backlog"
    )]
    queue: Vec<String>,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Options {
    #[tokio::main]
    pub(crate) async fn run(self, terminal: Terminal) -> Result<()> {
        let url = self
            .drain
            .as_deref()
            .context("pass the URL of ActiveMQ with --drain")?;
        let mut factory = ConnectionFactory::from_url(url)?;
        if let Some(user) = &self.drain_user {
            factory = factory.with_credentials(user, &password(user)?);
        }
        if let Some(name) = self.queue.iter().find(|name| is_pattern(name)) {
            bail!("--queue `{name}`: expected the name of one queue");
        }
        let (address, _) = split_options(url);
        let source = Source::new(address, factory.connect_options())?;
        let api = self
            .endpoint
            .client()?
            .with_timeout(Duration::from_secs(u64::from(self.drain_timeout.get())));
        // An empty import checks the login and the permission before ActiveMQ is touched.
        import(&api, None, Vec::new())?;
        let overview: Overview = api.get("overview")?;
        ensure!(
            overview.storage.has_store,
            "the drain needs a Corriere broker with `broker.data_directory` or `broker.store.url`, because it will hold \
             the only copy of each message"
        );
        // Reading a misspelt queue would create it, and report that it is empty.
        if !self.queue.is_empty()
            && let Some(survey) = Box::pin(source.survey()).await.context(SURVEY_FAILURE)?
        {
            for name in &self.queue {
                let exists = survey.queues.iter().any(|queue| **queue == **name);
                ensure!(exists, "--queue `{name}`: ActiveMQ has no such queue");
            }
        }
        // The command keeps no state, so anything on the target may be from an interrupted run.
        if overview.queues > 0 || overview.subscriptions > 0 || overview.scheduled > 0 {
            terminal.warn(RESUME_WARNING);
        }
        if self.queue.is_empty() {
            terminal.warn(SCHEDULE_WARNING);
        } else {
            terminal.warn(SELECTION_WARNING);
        }
        terminal.warn(NEVER_MOVED);
        let target = api.url();
        terminal.confirm(&format!(
            "remove the messages from {address} and add them to Corriere at {target}"
        ))?;

        let bar = progress("Draining", None);
        let mut drain = Drain {
            source,
            api,
            selected_queues: self.queue,
            bar,
            rows: BTreeMap::new(),
            one_time_jobs: HashSet::new(),
            not_copied: BTreeSet::new(),
        };
        let result = Box::pin(drain.run()).await;
        drain.bar.finish_and_clear();
        let rows: Vec<Row> = drain
            .rows
            .into_values()
            .filter(|it| it.moved > 0 || it.left_behind.is_some())
            .collect();
        terminal.table(&rows, &["SOURCE", "MOVED", "LEFT BEHIND"], |row| {
            vec![
                row.source.clone(),
                row.moved.to_string(),
                row.left_behind.clone().unwrap_or_default(),
            ]
        })?;
        for (part, advice) in &drain.not_copied {
            terminal.warn(&format!(
                "{} is empty, and was not created on Corriere: {advice}",
                part.to_string().escape_debug()
            ));
        }
        result.context("the drain has stopped; run the command again to resume it")?;
        if rows.iter().any(|row| row.left_behind.is_some()) {
            let advice = "ActiveMQ is not empty; remove the causes and run the command again";
            return Err(Incomplete(advice.to_owned()).into());
        }
        Ok(())
    }
}

fn password(user: &str) -> Result<String> {
    if let Ok(password) = std::env::var("ACTIVEMQ_PASSWORD") {
        return Ok(password);
    }
    ensure!(
        io::stderr().is_terminal(),
        "user `{user}` needs a password: set ACTIVEMQ_PASSWORD"
    );
    Ok(rpassword::prompt_password(format!(
        "Password for {user} on ActiveMQ: "
    ))?)
}

/// Returns the key that matches a job with its delivery: the job id and the timestamp, which both
/// messages share. The id alone is not enough, because ActiveMQ can reuse an id, and applications
/// can copy an id to other messages.
fn job_key(message: &Message) -> Option<(String, u64)> {
    match (
        message.property::<String>(JOB_ID),
        message.headers().timestamp.0,
    ) {
        (Ok(Some(id)), timestamp) if timestamp > 0 => Some((id, timestamp)),
        _ => None,
    }
}

/// Returns whether a consumer of the queue `name` would receive the messages of other queues.
fn is_pattern(name: &str) -> bool {
    name.contains(',') || name.split('.').any(|segment| matches!(segment, "*" | ">"))
}

/// A part of the backlog, in the order of the report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Schedules,
    Subscriptions,
    Subscription(Subscription),
    Queue(Arc<str>),
    Transactions,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Schedules => f.write_str("scheduled messages"),
            Self::Subscriptions => f.write_str("durable subscriptions"),
            Self::Subscription(it) => write!(f, "subscription {} of {}", it.name, it.client_id),
            Self::Queue(name) => write!(f, "queue://{name}"),
            Self::Transactions => f.write_str("XA transactions"),
        }
    }
}

/// The line of the final report that describes one [`Part`].
#[derive(Debug, Default, Serialize)]
struct Row {
    source: String,
    /// The number of messages that Corriere has confirmed, including those that it already had.
    moved: u64,
    /// Why the latest pass has left something on ActiveMQ.
    left_behind: Option<String>,
    #[serde(skip)]
    moved_in_pass: bool,
    /// Whether the queue or subscription exists on Corriere.
    #[serde(skip)]
    is_created: bool,
}

struct Drain {
    source: Source,
    api: Api,
    /// The queues that the user has named with `--queue`. If the list is empty, the whole backlog
    /// is drained.
    selected_queues: Vec<String>,
    bar: ProgressBar,
    rows: BTreeMap<Part, Row>,
    /// The [`job_key`] of each non-recurring job that this run has read from ActiveMQ.
    one_time_jobs: HashSet<(String, u64)>,
    /// The empty queues and subscriptions that are not created on Corriere, each with advice for
    /// the user. They cause a warning, but do not fail the drain.
    not_copied: BTreeSet<(Part, &'static str)>,
}

impl Drain {
    /// Repeats passes until two in a row are idle, or until [`MAX_BUSY_PASSES`] have been busy.
    async fn run(&mut self) -> Result<()> {
        let (mut busy_passes, mut was_idle) = (0, false);
        while busy_passes < MAX_BUSY_PASSES {
            for row in self.rows.values_mut() {
                (row.left_behind, row.moved_in_pass) = (None, false);
            }
            self.pass().await?;
            if self.rows.values().any(|row| row.moved_in_pass) {
                (busy_passes, was_idle) = (busy_passes + 1, false);
                continue;
            }
            // One idle pass does not prove that ActiveMQ is empty. Reading a queue makes ActiveMQ
            // move the queue's expired messages to a dead-letter queue, which the pass may already
            // have visited.
            if was_idle {
                return Ok(());
            }
            was_idle = true;
            if self.rows.values().any(|row| row.left_behind.is_some()) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }

        for row in self.rows.values_mut().filter(|row| row.moved_in_pass) {
            row.left_behind.get_or_insert_with(|| {
                "messages are still arriving: stop the producers".to_owned()
            });
        }
        Ok(())
    }

    async fn pass(&mut self) -> Result<()> {
        // Schedules are moved first, then subscriptions, then queues. An earlier part can add
        // messages to a later part: a job can come due, and an expired message can move to a
        // dead-letter queue.
        if self.selected_queues.is_empty() {
            // This survey is only a check. If ActiveMQ cannot be surveyed, the pass fails before it
            // moves anything.
            self.survey().await?;
            let result = self.move_schedules().await;
            self.report_failure(&Part::Schedules, result)?;
            let result = self.move_subscriptions().await;
            self.report_failure(&Part::Subscriptions, result)?;
        }

        let survey = self.survey().await?;
        let mut queues = survey.queues.clone();
        if !self.selected_queues.is_empty() {
            queues = self
                .selected_queues
                .iter()
                .map(|name| name.as_str().into())
                .collect();
        }

        queues.sort();
        for name in queues {
            let result = self.move_queue(&name, &survey).await;
            self.report_failure(&Part::Queue(name), result)?;
        }
        let result = self.check_transactions().await;
        self.report_failure(&Part::Transactions, result)
    }

    /// Surveys ActiveMQ. If ActiveMQ does not list its queues, an empty survey is enough, provided
    /// that the user has named the queues with `--queue`.
    async fn survey(&self) -> Result<Survey> {
        if let Some(survey) = self.source.survey().await.context(SURVEY_FAILURE)? {
            return Ok(survey);
        }
        ensure!(
            !self.selected_queues.is_empty(),
            "ActiveMQ does not list its queues: enable `advisorySupport`, or name each queue with --queue"
        );
        Ok(Survey {
            time: Clock::system().now(),
            ..Survey::default()
        })
    }

    fn row(&mut self, part: &Part) -> &mut Row {
        self.rows.entry(part.clone()).or_insert_with(|| Row {
            source: part.to_string(),
            ..Row::default()
        })
    }

    /// If `result` is an error, notes it in the report as the reason why `part` is incomplete.
    /// Returns the error instead if a broker is unreachable, because every other part would fail
    /// too.
    fn report_failure(&mut self, part: &Part, result: Result<()>) -> Result<()> {
        let Err(error) = result else { return Ok(()) };
        let is_unreachable = match error.downcast_ref::<ProviderError>() {
            Some(error) => {
                error.ends_connection() || matches!(error, ProviderError::Unreachable { .. })
            }
            None => error.is::<ureq::Error>(),
        };
        if is_unreachable {
            return Err(error);
        }
        self.row(part).left_behind = Some(format!("{error:#}"));
        Ok(())
    }

    /// Fails if ActiveMQ has prepared XA transactions, which only their transaction manager can
    /// complete.
    async fn check_transactions(&self) -> Result<()> {
        let prepared = self.source.prepared_transactions().await?;
        if let Some(first) = prepared.first() {
            bail!(
                "{} prepared, such as {first}: let the transaction manager complete them",
                prepared.len()
            );
        }
        Ok(())
    }

    async fn move_queue(&mut self, name: &Arc<str>, survey: &Survey) -> Result<()> {
        let part = Part::Queue(Arc::clone(name));
        // A Java name can contain half of a surrogate pair, which is read as U+FFFD. Opening the
        // queue under that altered name creates a second queue on ActiveMQ. A name that is listed
        // twice therefore means that an earlier pass has opened the wrong queue.
        let same_name = survey.queues.iter().filter(|other| *other == name);
        let is_ambiguous = name.contains(char::REPLACEMENT_CHARACTER) && same_name.count() > 1;
        ensure!(
            !is_ambiguous,
            "the name is not valid Unicode: move the messages to another queue, and delete this one"
        );
        let section = Record::Queue {
            name: str::to_owned(name),
            paused: false,
        };
        let mut reader = self.source.queue(name).await?;
        let result = match Destination::queue(name) {
            // A wildcard consumer leaves behind an empty queue whose name is the wildcard. That
            // queue still has to be checked, because a producer can also send to it.
            _ if is_pattern(name) => {
                expect_empty(
                    &mut reader,
                    "the name is a wildcard, and it or a matching queue has messages",
                )
                .await
            }
            Ok(queue) if queue.name() == &**name => {
                if survey
                    .consumed
                    .iter()
                    .any(|consumed| consumed.includes(&queue))
                {
                    self.create(&part, &section)?;
                    expect_empty(&mut reader, "the queue has active consumers").await
                } else {
                    self.move_messages(&mut reader, &part, &section, survey.time)
                        .await
                }
            }
            _ => {
                self.skip(
                    &mut reader,
                    part,
                    "the name is not valid in Corriere",
                    "its name is not valid there",
                )
                .await
            }
        };
        reader.close().await;
        result
    }

    async fn move_subscriptions(&mut self) -> Result<()> {
        let survey = self.survey().await?;
        for subscription in self.source.subscriptions().await? {
            let result = self.move_subscription(&subscription, &survey).await;
            self.report_failure(&Part::Subscription(subscription), result)?;
        }
        Ok(())
    }

    async fn move_subscription(
        &mut self,
        subscription: &Subscription,
        survey: &Survey,
    ) -> Result<()> {
        // Reading a subscription requires a login with the subscriber's client id. If the connector
        // allows link stealing, ActiveMQ would disconnect the subscriber instead of rejecting that
        // login.
        ensure!(
            !survey.client_ids.contains(&subscription.client_id),
            "the subscriber is connected"
        );
        let selector = subscription
            .selector
            .as_deref()
            .filter(|selector| !selector.trim().is_empty());

        // Half of a surrogate pair is read as U+FFFD. If the drain subscribed with the altered
        // text, ActiveMQ would treat the subscription as changed, and would delete its messages.
        let settings = [
            &*subscription.client_id,
            &*subscription.name,
            &*subscription.topic,
            selector.unwrap_or_default(),
        ];
        ensure!(
            !settings
                .iter()
                .any(|text| text.contains(char::REPLACEMENT_CHARACTER)),
            "a name or the selector is not valid Unicode: let the subscriber receive its messages and unsubscribe"
        );
        let section = Record::Subscription(SubscriptionDefinition {
            client_id: str::to_owned(&subscription.client_id),
            name: str::to_owned(&subscription.name),
            topic: str::to_owned(&subscription.topic),
            selector: selector.map(str::to_owned),
            no_local: subscription.no_local,
        });
        let mut reader = self.source.subscription(subscription).await?;
        let part = Part::Subscription(subscription.clone());
        let result = if subscription.name.starts_with(NETWORK_SUBSCRIPTION_PREFIX) {
            let advice = "replace its network connector with a bridge";
            self.skip(
                &mut reader,
                part,
                "a network connector has not forwarded its messages",
                advice,
            )
            .await
        } else if MQTT_SUBSCRIPTION_PREFIXES
            .iter()
            .any(|prefix| subscription.name.starts_with(*prefix))
        {
            // No MQTT client would read a copy of this subscription on Corriere, so the copy would
            // collect messages forever.
            let advice = "its MQTT client gets nothing until it subscribes again";
            self.skip(
                &mut reader,
                part,
                "an MQTT client has not received its messages",
                advice,
            )
            .await
        } else {
            self.move_messages(&mut reader, &part, &section, survey.time)
                .await
        };
        reader.close().await;
        result
    }

    /// Leaves `part` on ActiveMQ. Fails with `reason` if it has messages, and otherwise notes
    /// `advice` for the report.
    async fn skip(
        &mut self,
        reader: &mut Reader,
        part: Part,
        reason: &str,
        advice: &'static str,
    ) -> Result<()> {
        expect_empty(reader, reason).await?;
        self.not_copied.insert((part, advice));
        Ok(())
    }

    /// Creates the queue or subscription on Corriere, once per run. An empty one is created too,
    /// because it must receive the messages that are sent from now on.
    fn create(&mut self, part: &Part, section: &Record) -> Result<()> {
        if !self.row(part).is_created {
            import(&self.api, Some(section), Vec::new())?;
            self.row(part).is_created = true;
        }
        Ok(())
    }

    /// Moves the messages of `reader` until none is left. Stops early after a batch whose messages
    /// all reached ActiveMQ after `survey_time`, so that an active producer cannot keep the pass
    /// from ending.
    async fn move_messages(
        &mut self,
        reader: &mut Reader,
        part: &Part,
        section: &Record,
        survey_time: Timestamp,
    ) -> Result<()> {
        self.create(part, section)?;
        while !reader.is_empty().await? {
            let mut has_moved = false;
            let mut omission_reason = None;
            loop {
                let mut batch = reader.next_batch().await?;
                if matches!(part, Part::Queue(_)) {
                    self.match_deliveries_to_jobs(&mut batch.transfers);
                }
                omission_reason = omission_reason.or(batch.omission);
                if batch.transfers.is_empty() {
                    break;
                }
                self.store(part, section, batch.transfers)?;
                reader.acknowledge();
                has_moved = true;
                if reader.batch_arrival() > survey_time {
                    return Ok(reader.pause().await?);
                }
            }
            if !has_moved {
                // Nothing was moved, although the reader was not empty. That is no failure if the
                // remaining messages have expired in the meantime.
                let reason = omission_reason
                    .as_deref()
                    .unwrap_or("ActiveMQ does not dispatch the remaining messages");
                return expect_empty(reader, reason).await;
            }
        }
        Ok(())
    }

    /// Prevents a job from being delivered by both brokers.
    ///
    /// A job can come due on ActiveMQ after Corriere has stored its copy. ActiveMQ's delivery then
    /// appears among the `transfers` of a queue. This method gives that delivery the job's
    /// duplicate id, which is the job id. Corriere then skips the delivery, because a queue and its
    /// schedule share their duplicate ids.
    fn match_deliveries_to_jobs(&mut self, transfers: &mut [Transfer]) {
        for transfer in transfers {
            if let Some(key) = job_key(&transfer.message)
                && self.one_time_jobs.remove(&key)
            {
                transfer.duplicate_id = key.0;
            }
        }
    }

    async fn move_schedules(&mut self) -> Result<()> {
        let Some(mut scheduler) = self.source.scheduler().await? else {
            return Ok(());
        };
        let mut omission = None;
        while let Some(batch) = scheduler.next_batch().await? {
            omission = omission.or(batch.omission);
            let mut by_destination = BTreeMap::<String, Vec<Transfer>>::new();
            for job in batch.transfers {
                // The deliveries of a recurring job cannot be told apart, so skipping one could
                // lose a message.
                if let Ok(Some(schedule)) = Schedule::of(&job.message)
                    && !schedule.is_recurring()
                {
                    self.one_time_jobs.extend(job_key(&job.message));
                }
                let destination = job
                    .message
                    .headers()
                    .destination
                    .as_ref()
                    .context("a job has no destination")?;
                by_destination
                    .entry(destination.to_string())
                    .or_default()
                    .push(job);
            }
            for (destination, mut jobs) in by_destination {
                let section = Record::Scheduled { destination };
                while !jobs.is_empty() {
                    let chunk: Vec<_> = jobs.drain(..jobs.len().min(MAX_JOBS_PER_IMPORT)).collect();
                    let ids: Vec<_> = chunk.iter().map(|job| job.duplicate_id.clone()).collect();
                    match self.store(&Part::Schedules, &section, chunk) {
                        Ok(()) => scheduler.remove(&ids).await?,
                        Err(error) if error.is::<ureq::Error>() => return Err(error),
                        Err(error) => omission = Some(format!("{error:#}")),
                    }
                }
            }
        }

        let left = scheduler.finish().await?;
        let unlisted =
            "ActiveMQ does not list a job whose time to live has passed since it was sent";
        ensure!(
            left == 0,
            "{left} job(s); {}",
            omission.as_deref().unwrap_or(unlisted)
        );
        Ok(())
    }

    /// Imports `transfers` into Corriere, and counts them in the report and the progress bar.
    fn store(&mut self, part: &Part, section: &Record, transfers: Vec<Transfer>) -> Result<()> {
        let count = transfers.len() as u64;
        import(&self.api, Some(section), transfers)?;
        let row = self.row(part);
        (row.moved, row.moved_in_pass) = (row.moved + count, true);
        let status = format!("{} from {}", row.moved, row.source.escape_debug());
        self.bar.inc(count);
        self.bar
            .set_message(format!("Moved {} messages, {status}", self.bar.position()));
        Ok(())
    }
}

async fn expect_empty(reader: &mut Reader, reason: &str) -> Result<()> {
    ensure!(reader.is_empty().await?, "{reason}");
    Ok(())
}

/// Imports `transfers` into the queue, subscription or schedule that `section` declares, and waits
/// until they are stored.
fn import(api: &Api, section: Option<&Record>, transfers: Vec<Transfer>) -> Result<()> {
    let messages = transfers.len() as u64;
    let mut body = Vec::new();
    let mut add = |record: &Record| -> Result<()> {
        serde_json::to_writer(&mut body, record)?;
        body.push(b'\n');
        Ok(())
    };
    add(&Record::Header {
        version: EXPORT_VERSION,
        broker: "ActiveMQ".to_owned(),
        time: Clock::system().now().0,
    })?;
    if let Some(section) = section {
        add(section)?;
    }

    for Transfer {
        duplicate_id,
        message,
    } in transfers
    {
        add(&Record::Transfer {
            duplicate_id,
            message: Box::new(MessageData::from(&message)),
        })?;
    }

    add(&Record::End { messages })?;
    let result: ImportResult = parse(
        api.request(Method::POST, "import/declared", body)
            .context("cannot import into Corriere")?,
    )?;
    ensure!(
        result.messages == messages,
        "Corriere has confirmed {} of {messages} messages",
        result.messages
    );
    Ok(())
}
