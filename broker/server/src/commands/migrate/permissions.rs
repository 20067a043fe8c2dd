//! Authorization.
//!
//! ActiveMQ combines all entries that match a destination, whereas Corriere applies the most
//! specific rule. Each rule therefore gets the groups of all entries that cover it, and each
//! overlap of entries gets a rule of its own.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use corriere_broker_net::security::Users;
use corriere_core::DestinationPattern;

use super::USERS_FILE;
use super::output::{array, quote};
use super::routing::VirtualTopics;
use super::translator::{Access, Translator, everything, intersection, split_list};
use super::unread::unknown_plugin;
use super::xml::Element;

/// Overlaps can multiply, so their number needs a limit.
const MAX_RULES: usize = 10_000;

#[derive(Clone, Default)]
struct Grants {
    read: BTreeSet<String>,
    write: BTreeSet<String>,
    admin: BTreeSet<String>,
}

struct Entry<'a> {
    element: &'a Element,
    pattern: DestinationPattern,
    grants: Grants,
}

impl Translator {
    pub(super) fn security(
        &mut self,
        broker: &Element,
        virtual_topics: &[VirtualTopics],
    ) -> Result<()> {
        let (accounts, plugin) = (
            self.accounts(broker),
            broker.first("plugins/authorizationPlugin"),
        );
        let unknown = unknown_plugin(broker);
        self.has_unknown_plugin = unknown.is_some();
        if accounts.is_none() && plugin.is_none() {
            self.apply_access(broker);
            return Ok(());
        }
        ensure!(
            matches!(self.access, None | Some(Access::Users)),
            "the file has users or permissions, so `--access` can only be `users`"
        );
        self.access = Some(Access::Users);
        // Such a plugin may be the only thing that limits the users.
        let plugin = plugin.or(unknown);
        let map = plugin.and_then(|plugin| plugin.first("map/authorizationMap"));
        let entries = map.map_or_default(|map| self.authorization_entries(map));

        // These names have built-in rights in Corriere, which their members must not gain by
        // accident.
        let admins_have_everything = everything().iter().all(|pattern| {
            let Grants { read, write, admin } = combined(&entries, pattern);
            [read, write, admin]
                .iter()
                .all(|groups| allows(groups, "admins"))
        });
        let keeps_admins = plugin.is_none() || admins_have_everything;
        let rename = |group: &String| {
            let is_reserved = group == "monitors" || (group == "admins" && !keeps_admins);
            if is_reserved {
                format!("activemq-{group}")
            } else {
                group.clone()
            }
        };
        let source = broker.first("plugins").unwrap_or(broker);
        let mut accounts = accounts.unwrap_or_default();
        for group in accounts.iter_mut().flat_map(|account| &mut account.groups) {
            let renamed = rename(group);
            if renamed != *group {
                self.note(
                    source,
                    "",
                    format!("the group `{group}` is now `{renamed}`, to avoid its built-in rights"),
                );
                *group = renamed;
            }
        }
        self.users = Some(self.hash_passwords(accounts)?);
        self.require_login(source);

        let Some(plugin) = plugin else { return Ok(()) };
        let groups = |groups: &BTreeSet<String>| array(groups.iter().map(rename));
        if entries.is_empty() {
            self.change(
                plugin,
                "",
                "may have rules that cannot be read, so access is denied; add `[broker.permissions]`",
            );
            self.set(plugin, "broker.permissions.nobody", "queue = \">\"");
        }
        for (pattern, element) in rule_patterns(&entries)? {
            let Grants { read, write, admin } = combined(&entries, &pattern);
            let (kind, name) = (
                pattern.as_destination().kind().scheme(),
                pattern.as_destination().name(),
            );
            let table = self.new_table("permissions", &format!("{kind}_{name}"));
            let lines = format!(
                "read = {}\nwrite = {}\nadmin = {}",
                groups(&read),
                groups(&write),
                groups(&admin)
            );
            self.set(
                element,
                &table,
                format!("{kind} = {}\n{lines}", quote(name)),
            );
        }
        for entry in &entries {
            self.report_differences(entry, &entries, virtual_topics);
        }
        let temporary = "tempDestinationAuthorizationEntry/tempDestinationAuthorizationEntry";
        if let Some(element) = map.and_then(|map| map.first(temporary)) {
            let Grants { read, write, admin } = self.grants(element);
            self.set(
                element,
                "broker",
                format!("temporary_destination_groups = {}", groups(&admin)),
            );
            if !write.contains("*") || !admin.iter().all(|group| allows(&read, group)) {
                self.change(
                    element,
                    "",
                    "every user may send to a temporary destination, and its creator may read it",
                );
            }
        }
        Ok(())
    }

    /// Applies `--access` to a broker without users.
    fn apply_access(&mut self, broker: &Element) {
        match self.access {
            Some(Access::Users) => {
                let path = self.directory.join(USERS_FILE);
                if !path.exists() {
                    self.users = Some(Users::default());
                }
                self.require_login(broker);
                let advice = format!(
                    "clients must log in; run `corriere user add NAME --file {}`",
                    path.display()
                );
                self.note(broker, "", advice);
            }
            Some(Access::Anonymous) if !self.has_unknown_plugin => {
                self.set(broker, "broker", "allow_anonymous = true");
                self.note(
                    broker,
                    "",
                    "everybody who reaches the broker may do everything, as on ActiveMQ",
                );
            }
            Some(Access::Anonymous | Access::Loopback) | None => {}
        }
    }

    fn require_login(&mut self, source: &Element) {
        let path = self.directory.join(USERS_FILE);
        self.set(
            source,
            "broker",
            format!("users_file = {}", quote(&path.to_string_lossy())),
        );
        // ActiveMQ lets every user take part in XA transactions.
        self.set(source, "broker", "xa_groups = [\"*\"]");
        self.note(
            source,
            "",
            "each user has its own client ids, and members of `admins` can use the admin API",
        );
    }

    fn authorization_entries<'a>(&mut self, map: &'a Element) -> Vec<Entry<'a>> {
        let mut entries = Vec::new();
        for element in map.all("authorizationEntries/authorizationEntry") {
            let (grants, patterns) = (self.grants(element), self.patterns(element));
            entries.extend(patterns.into_iter().map(|pattern| Entry {
                element,
                pattern,
                grants: grants.clone(),
            }));
        }
        // Unlike a default policy, the default entry adds to all other entries.
        if let Some(element) = map.first("defaultEntry/authorizationEntry") {
            let grants = self.grants(element);
            entries.extend(everything().into_iter().map(|pattern| Entry {
                element,
                pattern,
                grants: grants.clone(),
            }));
        }
        entries
    }

    fn grants(&mut self, element: &Element) -> Grants {
        let [read, write, admin] = ["read", "write", "admin"].map(|right| {
            let groups = self.text(element, right).unwrap_or_default();
            split_list(&groups)
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
        });
        Grants { read, write, admin }
    }

    fn report_differences(
        &mut self,
        entry: &Entry<'_>,
        entries: &[Entry<'_>],
        virtual_topics: &[VirtualTopics],
    ) {
        let Entry {
            element,
            pattern,
            grants,
        } = entry;
        let creators = combined(entries, pattern).admin;
        for group in grants.read.union(&grants.write) {
            if !allows(&creators, group) {
                let advice = format!(
                    "`{group}` can create `{pattern}` by using it, which needed `admin`; to prevent that, list it in \
                     `broker.destinations` and set `auto_create = false`"
                );
                self.change(element, "", advice);
            }
            for VirtualTopics { prefix, topics } in virtual_topics {
                if let Ok(queues) = DestinationPattern::queue(&format!("{prefix}{topics}"))
                    && let Some(queues) = intersection(pattern, &queues)
                    && let Some(name) = queues
                        .as_destination()
                        .name()
                        .splitn(prefix.split('.').count(), '.')
                        .last()
                    && let Ok(topic) = DestinationPattern::topic(name)
                    && !allows(&combined(entries, &topic).read, group)
                {
                    self.change(
                        element,
                        "",
                        format!("to use `{queues}`, `{group}` also needs `read` on `{topic}`"),
                    );
                }
            }
        }
    }
}

fn allows(groups: &BTreeSet<String>, group: &str) -> bool {
    groups.contains(group) || groups.contains("*")
}

/// Returns what ActiveMQ grants on every destination that matches `pattern`.
fn combined(entries: &[Entry<'_>], pattern: &DestinationPattern) -> Grants {
    let mut all = Grants::default();
    for Entry { grants, .. } in entries
        .iter()
        .filter(|it| it.pattern.matches(pattern.as_destination()))
    {
        all.read.extend(grants.read.iter().cloned());
        all.write.extend(grants.write.iter().cloned());
        all.admin.extend(grants.admin.iter().cloned());
    }
    all
}

/// Returns the patterns of the entries and all their intersections.
fn rule_patterns<'a>(entries: &[Entry<'a>]) -> Result<Vec<(DestinationPattern, &'a Element)>> {
    let mut rules: Vec<(DestinationPattern, &Element)> = Vec::new();
    for entry in entries {
        let mut patterns = vec![entry.pattern.clone()];
        patterns.extend(
            rules
                .iter()
                .filter_map(|(other, _)| intersection(&entry.pattern, other)),
        );
        for pattern in patterns {
            if rules.iter().all(|(other, _)| *other != pattern) {
                rules.push((pattern, entry.element));
            }
        }
        ensure!(
            rules.len() <= MAX_RULES,
            "line {}: the entries need more than {MAX_RULES} rules",
            entry.element.line
        );
    }
    Ok(rules)
}
