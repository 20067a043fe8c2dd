//! Quotas, which limit how much of a broker's resources one remote user can occupy.
//!
//! The network layer gives each remote connection an [`Account`] from its [`Ledger`], and passes
//! the account to the broker in [`RemotePeer`](crate::provider::RemotePeer). Whoever creates
//! something for the client takes a [`Charge`] from the account and stores it in the created
//! object. Dropping the object releases the charge, so no path that closes or deletes it can leak
//! quota.
//!
//! Each counted object also takes its size from the user's memory budget,
//! [`Resource::BufferedBytes`], so that a user cannot exhaust all quotas at once.
//!
//! ```
//! use corriere_core::quota::{Ledger, Quotas, Resource};
//!
//! let ledger = Ledger::new(Quotas {
//!     limits: [(Resource::Consumers, 1)].into(),
//!     ..Quotas::default()
//! });
//! let account = ledger.log_in("eve", |_group| false);
//! let consumer = account.charge(Resource::Consumers, 1)?;
//! assert!(account.charge(Resource::Consumers, 1).is_err());
//! drop(consumer);
//! assert_eq!(account.used(Resource::Consumers), 0);
//! # Ok::<(), corriere_core::provider::ProviderError>(())
//! ```

mod account;
mod limits;

pub use account::{Account, Charge, Ledger};
pub use limits::{Quotas, RESERVE_DIVISOR, Resource};
