//! Helpers for the protocols that are based on HTTP and can therefore be reached from a browser.

use std::net::IpAddr;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::mapping::excerpt;

/// The web origins whose pages may connect to an acceptor, as set by the URL option
/// `allowedOrigins`. By default no origin is allowed, because any site that a user visits could
/// otherwise reach a broker on the user's network.
#[derive(Clone, Debug, Default)]
pub struct AllowedOrigins(Vec<String>);

impl AllowedOrigins {
    /// Checks the value of a request's `Origin` header.
    ///
    /// # Errors
    /// Returns a message for the client if the origin is not allowed.
    pub fn check(&self, origin: &[u8]) -> Result<(), String> {
        if self
            .0
            .iter()
            .any(|allowed| allowed == "*" || allowed.as_bytes().eq_ignore_ascii_case(origin))
        {
            return Ok(());
        }
        let origin = excerpt(&String::from_utf8_lossy(origin));
        Err(format!(
            "origin `{origin}` is not allowed; add it to `allowedOrigins` in the listen URL"
        ))
    }
}

impl FromStr for AllowedOrigins {
    type Err = &'static str;

    fn from_str(list: &str) -> Result<Self, Self::Err> {
        let is_origin = |text: &str| {
            text.split_once("://")
                .is_some_and(|(_, host)| !host.is_empty() && !host.contains(['/', '*']))
        };
        if list == "*" || list.split(',').map(str::trim).all(is_origin) {
            return Ok(Self(
                list.split(',')
                    .map(|origin| origin.trim().to_owned())
                    .collect(),
            ));
        }
        Err("`*`, or comma-separated origins without a path, such as `https://shop.example.com`")
    }
}

/// Returns whether the value of a `Host` header is `localhost` or an IP address, with or without a
/// port. No site can make such a host resolve to the broker's address, so it is safe from DNS
/// rebinding.
#[must_use]
pub fn is_fixed_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    name.eq_ignore_ascii_case("localhost")
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Extracts the user name and the password from the value of an `Authorization` header. A `Bearer`
/// token is the password of the empty user name. Returns `None` if the value is valid for neither
/// `Basic` nor `Bearer`.
#[must_use]
pub fn credentials(value: &str) -> Option<(String, String)> {
    let (scheme, encoded) = value.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((String::new(), encoded.trim().to_owned()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    decoded
        .split_once(':')
        .map(|(user, password)| (user.to_owned(), password.to_owned()))
}

/// Formats an HTTP response that rejects a connection. `status` consists of the code and the reason
/// phrase.
#[must_use]
pub fn rejection(status: &str, reason: &str) -> Vec<u8> {
    let headers = "content-type: text/plain; charset=utf-8\r\nconnection: close";
    format!(
        "HTTP/1.1 {status}\r\n{headers}\r\ncontent-length: {}\r\n\r\n{reason}",
        reason.len()
    )
    .into_bytes()
}
