//! Lists and removes scheduled messages (jobs) through ActiveMQ's management topic.
//!
//! ActiveMQ lists a job as it was sent, without its next delivery time. It can list a range of
//! delivery times, though, so [`Scheduler`] walks through time and narrows the range down to a
//! second wherever it finds a job.
//!
//! ActiveMQ discards the listing of a job whose time to live has passed, although it will still
//! deliver that job. Each listing consumes a sequence number. A *marker*, which is a job in the far
//! future and is therefore listed last, reveals how many were consumed.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{DELAY, DELIVERIES, JOB_ID, MANAGEMENT_TOPIC, NEXT_TIME};
use corriere_core::{Body, DeliveryMode, DestinationKind, Schedule, Timestamp, Value};
use tokio::time::{Instant, sleep_until};

use super::wire::{SESSION, UNLIMITED_PREFETCH, Wire, rejected};
use super::{Batch, Transfer, to_timestamp};
use crate::codec::Structure;
use crate::codec::conversion::ConversionLimits;
use crate::codec::structures::{
    ConsumerInfo, Destination, DestinationInfo, Message, MessageId, ProducerId, ProducerInfo,
};

const ACTION: &str = "AMQ_SCHEDULER_ACTION";
/// The property that identifies a marker, including one that an interrupted run has left.
const MARKER: &str = "corriereDrainMarker";
const MARKER_DELAY_MILLIS: i64 = 1 << 42;
/// How far the walk looks ahead: about 70 years, which is half of a marker's delay.
const HORIZON_MILLIS: u64 = 1 << 41;
const END_OF_TIME_MILLIS: u64 = 1 << 62;
const PRECISION_MILLIS: u64 = 1_000;
/// A single delivery that is due this soon is left to ActiveMQ, because both brokers might make it.
const IMMINENT: Duration = Duration::from_secs(5);

/// A connection to ActiveMQ's scheduler.
///
/// Call [`Scheduler::next_batch`], store the jobs and [`Scheduler::remove`] them, until there is no
/// batch. Then call [`Scheduler::finish`].
#[derive(Debug)]
pub struct Scheduler {
    wire: Wire,
    producer: ProducerId,
    replies: Destination,
    /// The time at which the walk began, on ActiveMQ's clock.
    start: u64,
    /// The time up to which the jobs have been returned.
    position: u64,
    /// When ActiveMQ will have delivered the imminent jobs.
    quiet_at: Instant,
}

impl Scheduler {
    pub(super) async fn open(mut wire: Wire) -> Result<Option<Self>, ProviderError> {
        let replies = Destination::new(DestinationKind::TemporaryTopic, &format!("{}:1", wire.id));
        let producer = ProducerId {
            connection_id: Arc::clone(&wire.id.value),
            session_id: SESSION,
            value: 1,
        };
        wire.send(DestinationInfo {
            response_required: true,
            connection_id: Some(wire.id.clone()),
            destination: Some(replies.clone()),
            ..DestinationInfo::default()
        });

        // With synchronous dispatch, the replies to a request precede its response.
        wire.subscribe(ConsumerInfo {
            destination: Some(replies.clone()),
            prefetch_size: UNLIMITED_PREFETCH,
            ..ConsumerInfo::default()
        });
        wire.send(ProducerInfo {
            response_required: true,
            producer_id: producer.clone(),
            ..ProducerInfo::default()
        });
        let mut scheduler = Self {
            wire,
            producer,
            replies: replies.clone(),
            start: 0,
            position: 0,
            quiet_at: Instant::now(),
        };
        scheduler.send(
            replies,
            vec![
                (MARKER, Value::Boolean(true)),
                (DELAY, Value::Long(MARKER_DELAY_MILLIS)),
            ],
        )?;

        // Without a scheduler, ActiveMQ ignores the delay.
        let mut is_delivered = false;
        scheduler
            .wire
            .settle(|it| is_delivered |= matches!(it, Structure::MessageDispatch(_)))
            .await?;
        if is_delivered {
            scheduler.wire.close().await;
            return Ok(None);
        }

        let mut now = None;
        let far = MARKER_DELAY_MILLIS.cast_unsigned();
        scheduler
            .list(far, END_OF_TIME_MILLIS, |job| {
                now = Some(to_timestamp(job.broker_in_time));
            })
            .await?;
        let Some(now) = now else {
            return Err(rejected("ActiveMQ does not list its scheduled messages"));
        };
        scheduler.start = now.0;
        scheduler.position = now.0;
        Ok(Some(scheduler))
    }

    fn send(
        &mut self,
        to: Destination,
        properties: Vec<(&'static str, Value)>,
    ) -> Result<(), ProviderError> {
        let mut content = corriere_core::Message::new(Body::Empty);
        for (name, value) in properties {
            content
                .properties_mut_unchecked()
                .set_unchecked(name, value);
        }

        let content = Message::from_core(&content).map_err(|error| rejected(&error.to_string()))?;
        let producer_id = Some(self.producer.clone());
        let producer_sequence_id = self.wire.next_number().into();
        let id = MessageId {
            producer_id: producer_id.clone(),
            producer_sequence_id,
            ..MessageId::default()
        };
        self.wire.send(Structure::Message(Box::new(Message {
            response_required: true,
            producer_id,
            message_id: Some(id),
            destination: Some(to),
            reply_to: Some(self.replies.clone()),
            persistent: false,
            ..content
        })));
        Ok(())
    }

    /// Passes the jobs that are due from `first` to `last` to `visit`, in order of delivery time.
    async fn list(
        &mut self,
        first: u64,
        last: u64,
        mut visit: impl FnMut(Message),
    ) -> Result<(), ProviderError> {
        let text = |time: u64| Value::String(time.to_string().into());
        let request = vec![
            (ACTION, "BROWSE".into()),
            ("ACTION_START_TIME", text(first)),
            ("ACTION_END_TIME", text(last)),
        ];
        self.send(management_topic(), request)?;
        self.wire
            .settle(|structure| {
                if let Structure::MessageDispatch(dispatch) = structure
                    && let Some(job) = dispatch.message
                {
                    visit(*job);
                }
            })
            .await
    }

    /// Returns the jobs of the next second that has any, in the form in which Corriere exports its
    /// own. The duplicate id of each is its job id.
    pub async fn next_batch(&mut self) -> Result<Option<Batch>, ProviderError> {
        let horizon = self.start + HORIZON_MILLIS;
        let mut width = PRECISION_MILLIS;
        while self.position < horizon {
            // The first range includes the overdue jobs.
            let first = if self.position == self.start {
                0
            } else {
                self.position
            };
            let end = horizon.min(self.position + width);
            let mut jobs = Vec::new();
            let mut has_jobs = false;
            self.list(first, end - 1, |job| {
                has_jobs = true;
                if width == PRECISION_MILLIS {
                    jobs.push(job);
                }
            })
            .await?;
            if !has_jobs {
                self.position = end;
                width *= 2;
            } else if width > PRECISION_MILLIS {
                width /= 2;
            } else {
                self.position = end;
                return Ok(Some(self.select(jobs, Timestamp(end))));
            }
        }
        Ok(None)
    }

    fn select(&mut self, jobs: Vec<Message>, due: Timestamp) -> Batch {
        let mut batch = Batch::default();
        for job in jobs {
            let wait = due.since(to_timestamp(job.broker_in_time));
            match to_transfer(job, due) {
                Ok((_, schedule)) if wait < IMMINENT && !schedule.is_recurring() => {
                    self.quiet_at = Instant::now() + wait + Duration::from_millis(PRECISION_MILLIS);
                }
                Ok((transfer, _)) => batch.transfers.push(transfer),
                Err(reason) => batch.omission = Some(reason),
            }
        }
        batch
    }

    /// Deletes the jobs with these ids.
    pub async fn remove(&mut self, ids: &[String]) -> Result<(), ProviderError> {
        for id in ids {
            self.send(
                management_topic(),
                vec![(ACTION, "REMOVE".into()), (JOB_ID, id.as_str().into())],
            )?;
        }
        self.wire.settle(drop).await
    }

    /// Waits for the imminent jobs, closes the connection and returns how many jobs are left,
    /// listed or not.
    pub async fn finish(mut self) -> Result<u64, ProviderError> {
        sleep_until(self.quiet_at).await;
        let sequence = |job: &Message| {
            job.message_id
                .as_ref()
                .map_or(0, |id| id.producer_sequence_id)
        };
        let mut markers = Vec::new();
        let mut before = 0;
        let mut after = 0;
        self.list(self.start + HORIZON_MILLIS, END_OF_TIME_MILLIS, |job| {
            before = sequence(&job);
            if let Ok(job) = job.to_core(ConversionLimits::default())
                && job.properties().get(MARKER).is_some()
                && let Ok(Some(id)) = job.property::<String>(JOB_ID)
            {
                markers.push(id);
            }
        })
        .await?;
        self.list(0, END_OF_TIME_MILLIS, |job| after = sequence(&job))
            .await?;
        self.remove(&markers).await?;
        self.wire.close().await;
        Ok(after.abs_diff(before).saturating_sub(markers.len() as u64))
    }
}

fn management_topic() -> Destination {
    Destination::new(DestinationKind::Topic, MANAGEMENT_TOPIC)
}

/// Converts a listed job that is next delivered at `due`, or returns why it must stay.
fn to_transfer(mut job: Message, due: Timestamp) -> Result<(Transfer, Schedule), String> {
    job.destination = job.original_destination.take();
    let mut message = job
        .to_core(ConversionLimits::default())
        .map_err(|error| error.to_string())?;
    let Ok(Some(id)) = message.property::<String>(JOB_ID) else {
        return Err("a job has no id".to_owned());
    };

    let problem = |reason: &str| format!("job {id}: {reason}");
    if message
        .headers()
        .destination
        .as_ref()
        .is_none_or(corriere_core::Destination::is_temporary)
    {
        return Err(problem("its destination is temporary"));
    }

    let schedule = Schedule::of(&message)
        .map_err(|error| problem(&error.to_string()))?
        .unwrap_or_default();
    let deliveries =
        past_deliveries(&schedule, message.headers().timestamp, due).map_err(problem)?;
    let headers = message.headers_mut();

    // The listing has replaced the id, the delivery mode and the type. Applications cancel a job by
    // its job id.
    headers.preserved_id = Some(id.as_str().into());
    headers.delivery_mode = DeliveryMode::Persistent;
    headers.message_type = None;
    let properties = message.properties_mut_unchecked();
    properties.set_unchecked(NEXT_TIME, Value::Long(due.0.cast_signed()));
    properties.set_unchecked(DELIVERIES, Value::Long(deliveries.into()));
    Ok((
        Transfer {
            duplicate_id: id,
            message,
        },
        schedule,
    ))
}

/// Calculates how many deliveries of a limited schedule precede the one at `due`. ActiveMQ does not
/// report this.
fn past_deliveries(
    schedule: &Schedule,
    sent: Timestamp,
    due: Timestamp,
) -> Result<u32, &'static str> {
    if schedule.cron.is_some() && schedule.repeats > 0 {
        return Err(
            "ActiveMQ lists the running repeats of a cron schedule like the schedule itself",
        );
    }
    if matches!(schedule.repeats, 0 | Schedule::FOREVER) || schedule.period.is_zero() {
        return Ok(0);
    }
    if sent == Timestamp(0) {
        return Err("its remaining repeats are unknown, because it has no timestamp");
    }

    let delay = match schedule.delay {
        Some(delay) if !delay.is_zero() => delay,
        _ => schedule.period,
    };
    let earliest = Timestamp(due.0.saturating_sub(PRECISION_MILLIS));
    let elapsed = earliest.since(sent.saturating_add(delay));
    let count = (elapsed + schedule.period / 2).as_millis() / schedule.period.as_millis();
    Ok(u32::try_from(count)
        .unwrap_or(u32::MAX)
        .min(schedule.repeats))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_deliveries_follow_from_the_next_delivery_time() {
        let schedule = Schedule::after(Duration::from_secs(10)).repeat(3, Duration::from_secs(60));
        let sent = Timestamp(1_000_000);
        for (due, expected) in [
            (1_011_400, 0),
            (1_070_100, 1),
            (1_131_900, 2),
            (9_000_000, 3),
        ] {
            assert_eq!(
                past_deliveries(&schedule, sent, Timestamp(due)),
                Ok(expected)
            );
        }
        assert!(past_deliveries(&schedule, Timestamp(0), sent).is_err());
        let cron = Schedule::cron("0 * * * *");
        assert_eq!(past_deliveries(&cron, Timestamp(0), sent), Ok(0));
        assert!(past_deliveries(&cron.repeat(1, Duration::from_secs(1)), sent, sent).is_err());
    }
}
