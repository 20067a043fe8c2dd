//! The accounts that record how much of each resource is in use.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::limits::{Limits, Quotas, RESERVE_DIVISOR, Resource};
use crate::provider::ProviderError;
use crate::text::sanitize;

/// The accounts of a broker's users. Clones share the same accounts.
#[derive(Clone)]
pub struct Ledger(Arc<LedgerState>);

struct LedgerState {
    quotas: Quotas,
    default_limits: Arc<Limits>,
    /// The accounts by user name. An account exists only while it is in use. Dropping an account
    /// takes this lock.
    accounts: Mutex<BTreeMap<Arc<str>, Weak<AccountState>>>,
}

impl Ledger {
    /// Creates a ledger without accounts.
    #[must_use]
    pub fn new(quotas: Quotas) -> Self {
        let default_limits = Arc::new(quotas.resolve(|_| false));
        Self(Arc::new(LedgerState {
            quotas,
            default_limits,
            accounts: Mutex::default(),
        }))
    }

    /// Returns the account of `user`, and applies the limits of the user's groups to it.
    /// `is_member` tells whether the user belongs to a group.
    #[must_use]
    pub fn log_in(&self, user: &str, is_member: impl Fn(&str) -> bool) -> Account {
        let account = self.account(user);
        if !self.0.quotas.groups.is_empty() {
            *account.0.limits.lock() = Arc::new(self.0.quotas.resolve(is_member));
        }
        account
    }

    /// Returns the account of `user`. Until the user logs in, it has the limits of a user without
    /// groups.
    #[must_use]
    pub fn account(&self, user: &str) -> Account {
        let mut accounts = self.0.accounts.lock();
        if let Some(state) = accounts.get(user).and_then(Weak::upgrade) {
            return Account(state);
        }
        let user: Arc<str> = user.into();
        let account = self.new_account(Some((Arc::clone(&user), self.clone())));
        accounts.insert(user, Arc::downgrade(&account.0));
        account
    }

    /// Creates an account for one connection that has no user. The ledger does not list it.
    #[must_use]
    pub fn connection_account(&self) -> Account {
        self.new_account(None)
    }

    fn new_account(&self, owner: Option<(Arc<str>, Self)>) -> Account {
        let limits = Mutex::new(Arc::clone(&self.0.default_limits));
        Account(Arc::new(AccountState {
            owner,
            limits,
            used: Default::default(),
        }))
    }

    /// Returns the accounts of the users who are connected or are using any resource, sorted by
    /// name.
    #[must_use]
    pub fn accounts(&self) -> Vec<Account> {
        self.0
            .accounts
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .map(Account)
            .collect()
    }
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ledger").field(&self.0.quotas).finish()
    }
}

/// The usage and the limits of one user, or of one connection that has no user. Clones share the
/// same usage and are equal.
#[derive(Clone)]
pub struct Account(Arc<AccountState>);

struct AccountState {
    owner: Option<(Arc<str>, Ledger)>,
    limits: Mutex<Arc<Limits>>,
    used: [AtomicU64; Resource::ALL.len()],
}

impl Account {
    /// Returns the user's name, or `None` for the account of a connection.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.0.owner.as_ref().map(|(user, _)| user)
    }

    /// Returns the ledger that lists the account, or `None` for the account of a connection.
    #[must_use]
    pub fn ledger(&self) -> Option<&Ledger> {
        self.0.owner.as_ref().map(|(_, ledger)| ledger)
    }

    /// Returns the amount of `resource` that is in use. It can exceed the limit, for example after
    /// the limit was lowered.
    #[must_use]
    pub fn used(&self, resource: Resource) -> u64 {
        let objects = if resource == Resource::BufferedBytes {
            self.object_bytes(|_| true)
        } else {
            0
        };
        self.counter(resource).load(Ordering::Relaxed) + objects
    }

    /// Returns the limit of `resource`.
    #[must_use]
    pub fn limit(&self, resource: Resource) -> u64 {
        self.0.limits.lock()[resource as usize].0
    }

    /// Checks that `amount` could be charged now.
    ///
    /// # Errors
    /// Returns [`ProviderError::QuotaExceeded`] if the usage would exceed the limit or the user's
    /// memory budget.
    pub fn check(&self, resource: Resource, amount: u64) -> Result<(), ProviderError> {
        let used = self.used(resource);
        if used.saturating_add(amount) > self.limit(resource) {
            return Err(self.exceeded(resource, used, amount));
        }
        self.check_memory(resource, amount)
    }

    /// Adds `amount` to the usage until the returned charge is dropped.
    ///
    /// # Errors
    /// Returns [`ProviderError::QuotaExceeded`] if the usage would exceed the limit or the user's
    /// memory budget.
    pub fn charge(&self, resource: Resource, amount: u64) -> Result<Charge, ProviderError> {
        let mut charge = Charge {
            account: self.clone(),
            resource,
            amount: 0,
        };
        charge.grow(amount)?;
        Ok(charge)
    }

    /// Like [`Self::charge`], but ignores the limit. Use it for something that exists already.
    pub fn charge_unchecked(&self, resource: Resource, amount: u64) -> Charge {
        self.counter(resource).fetch_add(amount, Ordering::Relaxed);
        Charge {
            account: self.clone(),
            resource,
            amount,
        }
    }

    fn counter(&self, resource: Resource) -> &AtomicU64 {
        &self.0.used[resource as usize]
    }

    /// Returns the total size of the objects that count towards the resources selected by
    /// `is_included`.
    ///
    /// The size is derived from the object counts, so it does not have to be released separately.
    fn object_bytes(&self, is_included: impl Fn(Resource) -> bool) -> u64 {
        let bytes = |resource: Resource| {
            self.counter(resource).load(Ordering::Relaxed) * resource.unit_bytes()
        };
        Resource::ALL
            .into_iter()
            .filter(|resource| is_included(*resource))
            .map(bytes)
            .sum()
    }

    /// Checks that `amount` more of `resource` fits the user's memory budget. Concurrent callers
    /// can each exceed the budget by one charge.
    fn check_memory(&self, resource: Resource, amount: u64) -> Result<(), ProviderError> {
        // If the broker has no user accounts, all clients share one memory budget, which limits
        // only their buffers.
        if self.user().is_none() || resource == Resource::BufferedBytes {
            return Ok(());
        }

        let limit = self.limit(Resource::BufferedBytes);
        let reserve = limit / RESERVE_DIVISOR;
        let bytes = amount.saturating_mul(resource.unit_bytes());
        // Ordinary flow control lets buffers fill the whole budget, but there must still be room
        // for new objects.
        let buffers = self
            .counter(Resource::BufferedBytes)
            .load(Ordering::Relaxed);
        let buffers = buffers.min(limit).saturating_sub(reserve);
        let held = self.object_bytes(|_| true) + buffers;

        let max_bytes = if resource.outlives_connection() {
            limit
        } else {
            // A user whose queues fill the budget must still be able to connect and drain the
            // queues. The queues can even exceed the budget, for example after a restart with a
            // lower limit.
            limit
                .max(self.object_bytes(Resource::outlives_connection) + buffers)
                .saturating_add(reserve)
        };

        if held.saturating_add(bytes) > max_bytes {
            return Err(self.exceeded(
                Resource::BufferedBytes,
                self.used(Resource::BufferedBytes),
                bytes,
            ));
        }
        Ok(())
    }

    #[cold]
    fn exceeded(&self, resource: Resource, used: u64, amount: u64) -> ProviderError {
        let (limit, group) = self.0.limits.lock()[resource as usize].clone();
        let holder = match self.user() {
            Some(user) => format!("user `{}`", sanitize(user)),
            None => "the connection".to_owned(),
        };
        let table = group.map_or_default(|group| format!(".groups.{group}"));
        let noun = resource.plural_noun();
        let key = resource.key();

        let reason = format!(
            "{holder} uses {used} of {limit} {noun} and needs {amount} more (`broker.quotas{table}.{key}`)"
        );
        ProviderError::QuotaExceeded { reason }
    }
}

impl Drop for AccountState {
    fn drop(&mut self) {
        let Some((user, ledger)) = &self.owner else {
            return;
        };
        let mut accounts = ledger.0.accounts.lock();
        // A new account may already have replaced this account in the ledger. The new account must
        // not be removed.
        if accounts
            .get(user)
            .is_some_and(|account| account.strong_count() == 0)
        {
            accounts.remove(user);
        }
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Account {}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Account").field(&self.user()).finish()
    }
}

/// A part of an account's usage, which is released when the charge is dropped.
#[derive(Debug)]
#[must_use = "dropping a charge releases it"]
pub struct Charge {
    account: Account,
    resource: Resource,
    amount: u64,
}

impl Charge {
    /// Returns the account that is charged.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the charged amount.
    #[must_use]
    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Adds `amount` to the charge.
    ///
    /// # Errors
    /// Returns [`ProviderError::QuotaExceeded`] and changes nothing if the usage would exceed the
    /// limit or the user's memory budget.
    pub fn grow(&mut self, amount: u64) -> Result<(), ProviderError> {
        if amount > 0 {
            self.account.check(self.resource, amount)?;
        }

        let counter = self.account.counter(self.resource);
        let limit = self.account.limit(self.resource);
        let mut used = counter.load(Ordering::Relaxed);
        while used.saturating_add(amount) <= limit {
            match counter.compare_exchange_weak(
                used,
                used + amount,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => {
                    self.amount += amount;
                    return Ok(());
                }
                Err(current) => used = current,
            }
        }

        Err(self.account.exceeded(self.resource, used, amount))
    }

    /// Changes the charged amount, and ignores the limit.
    pub fn set(&mut self, amount: u64) {
        // If the new amount is lower, the difference wraps around, so adding it reduces the
        // counter.
        self.account
            .counter(self.resource)
            .fetch_add(amount.wrapping_sub(self.amount), Ordering::Relaxed);
        self.amount = amount;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_generous_group_sets_the_limit_and_is_named_in_the_error() {
        let limit = |amount| BTreeMap::from([(Resource::Consumers, amount)]);
        let groups = [
            ("guests".to_owned(), limit(1)),
            ("staff".to_owned(), limit(3)),
        ]
        .into();
        let ledger = Ledger::new(Quotas {
            limits: limit(2),
            groups,
        });
        assert_eq!(
            ledger.log_in("ada", |_| false).limit(Resource::Consumers),
            2
        );
        assert_eq!(
            ledger
                .log_in("bob", |group| group == "guests")
                .limit(Resource::Consumers),
            1
        );

        let eve = ledger.log_in("eve", |_| true);
        assert_eq!(
            eve.limit(Resource::Sessions),
            Resource::Sessions.default_limit()
        );

        let _charge = eve.charge(Resource::Consumers, 2).unwrap();
        assert_eq!(
            eve.charge(Resource::Consumers, 2).unwrap_err().to_string(),
            "quota exceeded: user `eve` uses 2 of 3 consumers and needs 2 more \
             (`broker.quotas.groups.staff.consumers`)"
        );
    }

    const MIB: u64 = 1024 * 1024;

    fn ledger_with_budget(bytes: u64) -> Ledger {
        Ledger::new(Quotas {
            limits: [(Resource::BufferedBytes, bytes)].into(),
            ..Quotas::default()
        })
    }

    /// Charges units of `resource` until the account refuses one.
    fn exhaust(account: &Account, resource: Resource) -> Charge {
        let mut charge = account.charge_unchecked(resource, 0);
        while charge.grow(1).is_ok() {}
        charge
    }

    #[test]
    fn objects_of_all_kinds_share_one_memory_budget() {
        let eve = ledger_with_budget(MIB).account("eve");
        let consumers = eve.charge(Resource::Consumers, 128).unwrap();
        let queues = exhaust(&eve, Resource::Destinations);
        assert_eq!(queues.amount(), 128);
        assert_eq!(
            eve.check(Resource::Schedules, 1).unwrap_err().to_string(),
            "quota exceeded: user `eve` uses 1048576 of 1048576 bytes of memory and needs 32 more \
             (`broker.quotas.buffered_bytes`)"
        );
        let others = Resource::ALL.map(|resource| match resource {
            Resource::BufferedBytes => None,
            _ => Some(exhaust(&eve, resource)),
        });
        assert_eq!(
            eve.used(Resource::BufferedBytes),
            MIB + MIB / RESERVE_DIVISOR
        );
        drop((consumers, queues, others));
        assert_eq!(eve.used(Resource::BufferedBytes), 0);
    }

    #[test]
    fn user_can_connect_and_consume_while_queues_or_buffers_fill_the_budget() {
        for (resource, amount) in [
            (Resource::Destinations, 256),
            (Resource::BufferedBytes, 3 * MIB),
        ] {
            let eve = ledger_with_budget(MIB).account("eve");
            let _full = eve.charge_unchecked(resource, amount);
            let _client = [
                Resource::Connections,
                Resource::Sessions,
                Resource::Consumers,
            ]
            .map(|resource| eve.charge(resource, 1).unwrap());
            assert!(eve.check(Resource::Consumers, 32).is_err());
        }
    }

    #[test]
    fn user_can_connect_and_consume_while_recovered_subscriptions_exceed_the_budget() {
        let eve = ledger_with_budget(MIB).account("eve");
        let _recovered = eve.charge_unchecked(Resource::DurableSubscriptions, 1_024);
        let _client = [
            Resource::Connections,
            Resource::Sessions,
            Resource::Consumers,
        ]
        .map(|resource| eve.charge(resource, 1).unwrap());
        assert!(eve.check(Resource::Consumers, 32).is_err());
        assert!(eve.check(Resource::DurableSubscriptions, 1).is_err());
    }

    #[test]
    fn default_budget_fits_large_applications() {
        let ada = Ledger::new(Quotas::default()).account("ada");
        let listeners = [
            (Resource::Connections, 10_000),
            (Resource::Sessions, 20_000),
            (Resource::Consumers, 10_000),
            (Resource::Destinations, 10_000),
        ];
        drop(listeners.map(|(resource, amount)| ada.charge(resource, amount).unwrap()));
        ada.check(Resource::Schedules, Resource::Schedules.default_limit())
            .unwrap();
    }

    #[test]
    fn account_lasts_until_its_last_charge_is_dropped() {
        let ledger = Ledger::new(Quotas::default());
        let charge = ledger
            .account("eve")
            .charge(Resource::Schedules, 5)
            .unwrap();
        assert_eq!(ledger.account("eve").used(Resource::Schedules), 5);
        drop(charge);
        assert!(ledger.0.accounts.lock().is_empty());
    }
}
