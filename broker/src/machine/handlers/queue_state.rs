//! The persistent settings of a queue, such as that it is paused.
//!
//! Each is a fact. To add one, extend [`QueueSetting`] and `apply_queue_setting`, and call
//! `change_queue_setting`.

use corriere_broker_store::codec::fields::DecodeError;
use corriere_core::Destination;
use corriere_core::provider::ProviderError;

use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::facts::{FactKey, QueueSetting};
use crate::machine::ids::{QueueKey, Target};
use crate::machine::state::Machine;

impl Machine {
    /// Starts changing a setting, or removing it if `value` is `None`. The change takes effect when
    /// it is stored.
    pub(super) fn change_queue_setting(
        &mut self,
        queue: &Destination,
        setting: QueueSetting,
        value: Option<&str>,
    ) -> Result<(), ProviderError> {
        let key = self.find_lasting_queue(queue)?;
        match value {
            Some(value) => self.put_queue_setting(key, setting, value),
            None => self
                .writes
                .push(FactKey::Queue(queue.clone(), setting).delete()),
        }
        self.writes.on_complete(OnStored::QueueSetting {
            queue: key,
            setting,
            value: value.map(Into::into),
        });
        Ok(())
    }

    /// Puts a stored setting into effect, after a change and after a restart.
    pub(super) fn apply_queue_setting(
        &mut self,
        key: QueueKey,
        setting: QueueSetting,
        value: Option<&str>,
    ) {
        // The queue may have been deleted during the write.
        let Some(queue) = self.destinations.queue_mut(key) else {
            return;
        };
        match setting {
            QueueSetting::Paused => {
                queue.dispatcher_mut().set_paused(value.is_some());
                let consumers: Vec<_> = queue.dispatcher().consumers().collect();
                self.context.schedule_queue(queue);
                // Their pending redeliveries bypass the dispatcher.
                for consumer in consumers {
                    self.schedule_consumer(consumer);
                }
            }
            QueueSetting::Created => {}
            QueueSetting::Keyed => {
                queue.backlog_mut().index_replace_keys();
                self.context.schedule_queue(queue);
            }
            QueueSetting::Virtual => {
                let name = queue.destination().clone();
                self.destinations
                    .recover_selection(&name, value.unwrap_or_default());
            }
        }
    }

    fn find_lasting_queue(&self, queue: &Destination) -> Result<QueueKey, ProviderError> {
        crate::reserved_names::check(queue)?;
        match self.destinations.find(queue) {
            Some(Target::Queue(key)) if !queue.is_temporary() => Ok(key),
            Some(_) => Err(invalid_destination(queue, "it is temporary or not a queue")),
            None => Err(invalid_destination(queue, "it does not exist")),
        }
    }

    pub(super) fn put_queue_setting(&mut self, key: QueueKey, setting: QueueSetting, value: &str) {
        let Some(queue) = self.destinations.queue_mut(key).expected() else {
            return;
        };
        queue.note_setting();
        self.writes
            .push(FactKey::Queue(queue.destination().clone(), setting).put(value.to_owned()));
    }

    pub(super) fn recover_queue_setting(
        &mut self,
        name: &Destination,
        setting: QueueSetting,
        value: &[u8],
    ) -> Result<(), DecodeError> {
        let value = str::from_utf8(value).map_err(|_| "the value is not UTF-8")?;
        if setting == QueueSetting::Virtual
            && self.destinations.config().virtual_topic(name).is_none()
        {
            // The fact stays, in case the topic is configured again.
            return Ok(());
        }
        let Some(Target::Queue(key)) = self.destinations.find_or_create(name) else {
            return Err("not a queue");
        };
        let queue = self.destinations.queue_mut(key).ok_or("not a queue")?;
        queue.note_setting();
        self.apply_queue_setting(key, setting, Some(value));
        Ok(())
    }

    /// Deletes the settings of a queue that is about to be deleted.
    pub(super) fn delete_queue_settings(&mut self, key: QueueKey) {
        if let Some(queue) = self.destinations.queue(key)
            && queue.has_settings()
        {
            for setting in QueueSetting::ALL {
                self.writes
                    .push(FactKey::Queue(queue.destination().clone(), setting).delete());
            }
        }
    }
}
