//! The address of the admin server.

use std::str::FromStr;

use axum::http::Uri;
use axum::http::uri::Authority;
use corriere_core::user_info::redact_user_info;

use crate::error::StartError;

/// The address of the admin server: `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`.
///
/// If the broker has no users configured, the server checks the `Host` header of each request to
/// prevent DNS rebinding. The header must be an IP address, `localhost` or `HOST`. To accept other
/// host names, append `?allowed_hosts=NAME,NAME` to the address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminAddress {
    pub(crate) authority: Authority,
    is_tls: bool,
    allowed_hosts: Vec<String>,
}

impl AdminAddress {
    /// Returns whether the scheme is `https`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Returns `HOST:PORT`.
    #[must_use]
    pub fn host_and_port(&self) -> &str {
        self.authority.as_str()
    }

    /// Returns whether a `Host` header is an IP address, `localhost` or a configured host name.
    /// These values are safe from DNS rebinding.
    pub(crate) fn is_trusted_host(&self, header: &str) -> bool {
        let names = self
            .allowed_hosts
            .iter()
            .map(String::as_str)
            .chain([self.authority.host()]);
        corriere_web::is_trusted_host(header, names)
    }
}

impl FromStr for AdminAddress {
    type Err = StartError;

    fn from_str(text: &str) -> Result<Self, StartError> {
        const FORM: &str = "expected `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`";
        let url = if text.contains("://") {
            text.to_owned()
        } else {
            format!("http://{text}")
        };
        let invalid = |reason| StartError::Address {
            address: redact_user_info(&url).unwrap_or_else(|| text.to_owned()),
            reason,
        };
        let uri: Uri = url.parse().map_err(|_| invalid(FORM))?;
        let authority = uri.authority().filter(|it| {
            it.port_u16().is_some() && !it.host().is_empty() && !it.as_str().contains('@')
        });
        let (Some(scheme @ ("http" | "https")), Some(authority), "/") =
            (uri.scheme_str(), authority, uri.path())
        else {
            return Err(invalid(FORM));
        };

        let allowed_hosts = match uri
            .query()
            .map(|query| query.strip_prefix("allowed_hosts="))
        {
            None => Vec::new(),
            Some(Some(names)) if !names.contains(['&', ':', '*']) => {
                names.split(',').map(str::to_owned).collect()
            }
            Some(_) => {
                return Err(invalid(
                    "the only option is `allowed_hosts`, a list of host names without ports",
                ));
            }
        };
        Ok(Self {
            authority: authority.clone(),
            is_tls: scheme == "https",
            allowed_hosts,
        })
    }
}
