//! The broker's own attributes, its limits and its store.

use std::path::{Path, PathBuf};

use super::connectors::split_query;
use super::output::quote;
use super::translator::{Translator, encode};
use super::xml::Element;
use crate::commands::drain::NEVER_MOVED;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const STORES: &str = "persistenceAdapter|persistenceFactory/kahaDB|mKahaDB|levelDB|amqPersistenceAdapter|\
    memoryPersistenceAdapter|jdbcPersistenceAdapter|journaledJDBC|journalPersistenceAdapterFactory";

impl Translator {
    pub(super) fn broker(&mut self, broker: &Element, beans: &Element) {
        self.set(broker, "broker", "preset = \"activemq\"");
        let name = self
            .text(broker, "brokerName")
            .unwrap_or_else(|| "localhost".to_owned());
        self.set(broker, "broker", format!("name = {}", quote(&name)));
        if self.is_set(broker, "schedulerSupport") {
            self.set(broker, "broker", "scheduler_time_zone = \"system\"");
        } else {
            self.note(
                broker,
                "schedulerSupport",
                "the scheduler is always on, so `AMQ_SCHEDULED_*` takes effect",
            );
        }

        if let Some(timeout) = self.positive(broker, "offlineDurableSubscriberTimeout") {
            self.set(
                broker,
                "broker",
                format!("offline_subscription_timeout = \"{timeout}ms\""),
            );
        }
        let has_journal = self.store(broker, beans);
        self.limits(broker, has_journal);
    }

    /// Returns whether the broker keeps its messages in a journal.
    fn store(&mut self, broker: &Element, beans: &Element) -> bool {
        let stores = broker.all(STORES);
        let store = stores.first().copied().unwrap_or(broker);
        let directory = self.data_directory(broker, store);
        if self.flag(broker, "persistent") == Some(false)
            || store.name == "memoryPersistenceAdapter"
        {
            self.change(
                broker,
                "persistent",
                "run `corriere broker --in-memory`, or messages survive a restart",
            );
            self.note(
                broker,
                "persistent",
                "the drain needs a store, so consume ActiveMQ's messages before you switch",
            );
            for store in stores {
                store.skip();
            }
            return false;
        }
        self.set(
            store,
            "broker",
            format!("data_directory = {}", quote(&directory.to_string_lossy())),
        );
        self.note(
            store,
            "",
            "the new store starts empty; check `data_directory`, and move the messages",
        );
        self.note(store, "", NEVER_MOVED);

        let database = self.database_url(store, beans);
        let is_journaled = database.is_some() && store.name.starts_with("journal");
        if let Some(url) = &database {
            let journaled = if is_journaled {
                "\njournaled = true"
            } else {
                ""
            };
            self.set(
                store,
                "broker.store",
                format!("url = {}{journaled}", quote(url)),
            );
        }
        let strategy = self.text(store, "journalDiskSyncStrategy");
        if self.flag(store, "enableJournalDiskSyncs") == Some(false)
            || strategy.is_some_and(|it| !it.eq_ignore_ascii_case("always"))
        {
            self.set(store, "broker", "sync_on_write = false");
        }
        if self.is_set(store, "archiveDataLogs") {
            self.set(store, "broker.store", "archive_data_logs = true");
        }

        // An ActiveMQ broker waits for a locked store by default, which is how a slave is
        // configured.
        let lockers = store.all("locker/shared-file-locker|database-locker|lease-database-locker");
        let locker = lockers.first().copied().unwrap_or(store);
        if !self.is_set(locker, "failIfLocked") && !is_journaled {
            self.set(locker, "broker", "standby = true");
        }
        if let Some(interval) = self.positive(locker, "lockAcquireSleepInterval") {
            self.set(
                locker,
                "broker",
                format!("lock_acquire_interval = \"{interval}ms\""),
            );
        }
        database.is_none() || is_journaled
    }

    /// Returns a directory on the same volume as ActiveMQ's store, if the file says where that is.
    /// It is not inside the old store, which will be deleted one day.
    fn data_directory(&self, broker: &Element, store: &Element) -> PathBuf {
        let candidates = [
            store.attribute("directory"),
            store.attribute("dataDirectory"),
            broker.attribute("dataDirectory"),
        ];
        if let Some(attribute) = candidates.into_iter().flatten().next()
            && let Ok(old) = self.resolve(&attribute.value, &[])
            && Path::new(&old).is_absolute()
        {
            return Path::new(&old).with_file_name("corriere-data");
        }
        self.directory.join("corriere-data")
    }

    fn database_url(&mut self, store: &Element, beans: &Element) -> Option<String> {
        let reference = self.text(store, "dataSource")?;
        let id = reference.trim_start_matches('#');
        let Some(bean) = beans.children.iter().find(|it| it.peek("id") == Some(id)) else {
            self.change(
                store,
                "dataSource",
                "is not in this file, so the journal is used; set `broker.store.url`",
            );
            return None;
        };

        bean.is_read.set(true);
        let mut jdbc = self
            .text(bean, "url")
            .or_else(|| self.text(bean, "jdbcUrl"))
            .unwrap_or_default();
        if jdbc.is_empty() && bean.kind().starts_with("PG") {
            let host = self
                .text(bean, "serverName")
                .unwrap_or_else(|| "localhost".to_owned());
            let port = self.positive(bean, "portNumber").unwrap_or(5432);
            jdbc = format!(
                "jdbc:postgresql://{host}:{port}/{}",
                self.text(bean, "databaseName").unwrap_or_default()
            );
        }

        let (address, options) = split_query(&jdbc);
        let (scheme, address) = match address.split_once("://") {
            // Other forms can have a password in the address.
            Some(("jdbc:postgresql", address)) if !address.contains(['@', '=', ',']) => {
                ("postgres", address)
            }
            Some(("jdbc:mysql" | "jdbc:mariadb", address))
                if !address.contains(['@', '=', ',']) =>
            {
                ("mysql", address)
            }
            _ => {
                let advice = "is not one PostgreSQL or MySQL server, so the journal is used; see `broker.store.url`";
                self.change(store, "dataSource", advice);
                bean.skip();
                return None;
            }
        };
        let mut query = String::new();
        for (name, value) in options {
            if name == "sslmode" {
                query = format!("?sslmode={value}");
            } else {
                self.change(
                    bean,
                    "url",
                    format!("the JDBC option `{name}` is left out of `broker.store.url`"),
                );
            }
        }

        let Some(user) = self
            .text(bean, "username")
            .or_else(|| self.text(bean, "user"))
        else {
            return Some(format!("{scheme}://{address}{query}"));
        };

        let password = self
            .password_placeholder(bean, "database")
            .map_or_default(|it| format!(":{it}"));
        Some(format!(
            "{scheme}://{}{password}@{address}{query}",
            encode(&user)
        ))
    }

    fn limits(&mut self, broker: &Element, has_journal: bool) {
        let usage = broker.first("systemUsage/systemUsage").unwrap_or(broker);
        if let Some(memory) = usage.first("memoryUsage/memoryUsage") {
            let mut limit = self.size(memory, "limit");
            if let Some(percent) = self.positive(memory, "percentOfJvmHeap") {
                let advice =
                    "there is no JVM, so a heap of 1 GiB is assumed; adjust `broker.memory_limit`";
                self.note(memory, "percentOfJvmHeap", advice);
                limit = Some(percent.min(100) * 1024 / 100 * MIB);
            }
            if let Some(limit) = limit {
                self.set(memory, "broker", format!("memory_limit = {}", size(limit)));
            }
        }
        let (source, limit) = self.disk_limit(usage, "tempUsage/tempUsage", 50 * GIB);
        // 0 would turn spilling off.
        self.set(
            source,
            "broker",
            format!("temp_limit = {}", size(limit.unwrap_or(1024 * GIB))),
        );
        if let (source, Some(limit)) = self.disk_limit(usage, "storeUsage/storeUsage", 100 * GIB)
            && has_journal
        {
            self.set(
                source,
                "broker.store",
                format!("store_limit = {}", size(limit)),
            );
        }

        let fails_at_once = self.is_set(usage, "sendFailIfNoSpace");
        let timeout = match self.positive(usage, "sendFailIfNoSpaceAfterTimeout") {
            _ if fails_at_once => {
                self.note(
                    usage,
                    "sendFailIfNoSpace",
                    "a send waits a second for paging before it fails",
                );
                "1s".to_owned()
            }
            Some(timeout) => format!("{timeout}ms"),
            // ActiveMQ blocks a send indefinitely.
            None => "8760h".to_owned(),
        };
        self.set(usage, "broker", format!("send_timeout = \"{timeout}\""));
    }

    /// Returns the element that decides a limit, and the limit in bytes if there is one.
    fn disk_limit<'a>(
        &mut self,
        usage: &'a Element,
        path: &str,
        default: u64,
    ) -> (&'a Element, Option<u64>) {
        match usage.first(path) {
            Some(element) => (element, self.size(element, "limit")),
            None => (usage, Some(default)),
        }
    }
}

/// Returns a size as a TOML value.
pub(super) fn size(bytes: u64) -> String {
    for (unit, name) in [(GIB, "GiB"), (MIB, "MiB"), (1024, "KiB")] {
        if bytes.is_multiple_of(unit) {
            return format!("\"{}{name}\"", bytes / unit);
        }
    }
    bytes.to_string()
}
