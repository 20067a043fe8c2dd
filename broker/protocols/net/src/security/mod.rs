//! Authentication and authorization of remote clients.
//!
//! ```
//! use corriere_broker_net::security::{Security, SecurityOptions, User, Users};
//! use corriere_broker_net::{Network, NetworkOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut users = Users::default();
//! users.insert("ada", User::new("correct horse", vec!["admins".into()])?)?;
//! let security = Security::new(SecurityOptions {
//!     users,
//!     ..SecurityOptions::default()
//! })?;
//! let network = Network::new(NetworkOptions {
//!     security: Some(security),
//!     ..NetworkOptions::default()
//! });
//! # Ok(()) }
//! ```

mod accounts;
mod authorized;
mod error;
mod hashing;
mod login;
mod ownership;
mod password;
mod principal;
mod rules;
mod throttle;
mod users;

pub use accounts::{Security, SecurityOptions};
pub use error::AuthenticationError;
pub use login::{ClientCertificate, ExternalLogin, LoginSettingError};
#[cfg(feature = "ldap")]
pub use login::{Ldap, LdapOptions};
pub(crate) use login::{Login, Validity};
#[cfg(feature = "oidc")]
pub use login::{Oidc, OidcOptions};
pub(crate) use principal::ANONYMOUS;
pub use principal::{AccessDenied, Permission, Principal, scoped_name};
pub use rules::Rule;
pub use users::{User, Users, UsersError};
