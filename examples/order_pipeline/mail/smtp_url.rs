//! SMTP URL parsing.

use std::fmt;

use lettre::transport::smtp::authentication::Credentials;
use percent_encoding::percent_decode_str;
use thiserror::Error;

const DEFAULT_PORT: u16 = 25;

/// The address and credentials of an SMTP server. `Debug` and `Display` omit the credentials.
#[derive(Clone)]
pub(crate) struct SmtpUrl {
    pub host: String,
    pub port: u16,
    pub credentials: Option<Credentials>,
}

/// An invalid SMTP URL. The message omits the URL because it may contain a password.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("invalid SMTP URL: {0}; expected `smtp://[user:password@]host[:port]`")]
pub(crate) struct SmtpUrlError(&'static str);

impl SmtpUrl {
    /// Parses `smtp://[user:password@]host[:port]`. The user name and password are percent-decoded.
    pub(crate) fn parse(url: &str) -> Result<Self, SmtpUrlError> {
        if url.starts_with("smtps:") {
            return Err(SmtpUrlError("TLS is not supported"));
        }

        let rest = url
            .strip_prefix("smtp://")
            .ok_or(SmtpUrlError("scheme must be `smtp`"))?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (user, address) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(user, rest)| (Some(user), rest));

        let (host, port) = host_and_port(address)?;
        let credentials = user.map(credentials).transpose()?;
        Ok(Self {
            host: host.to_owned(),
            port,
            credentials,
        })
    }
}

fn host_and_port(address: &str) -> Result<(&str, u16), SmtpUrlError> {
    // IPv6 addresses are enclosed in brackets.
    let (host, port) = match address.strip_prefix('[') {
        Some(address) => address
            .split_once(']')
            .ok_or(SmtpUrlError("unclosed `[`"))?,
        None => address.split_at(address.find(':').unwrap_or(address.len())),
    };
    if host.is_empty() || host.contains(['/', '?', '#', ' ']) {
        return Err(SmtpUrlError("missing or invalid host"));
    }

    let port = match port.strip_prefix(':') {
        Some(port) => port.parse().map_err(|_| SmtpUrlError("invalid port"))?,
        None if port.is_empty() => DEFAULT_PORT,
        None => return Err(SmtpUrlError("unexpected text after `]`")),
    };

    Ok((host, port))
}

fn credentials(text: &str) -> Result<Credentials, SmtpUrlError> {
    let decoded = |text: &str| {
        let text = percent_decode_str(text).decode_utf8();
        text.map(String::from)
            .map_err(|_| SmtpUrlError("user name or password is not UTF-8"))
    };
    let (user, password) = text.split_once(':').unwrap_or((text, ""));
    Ok(Credentials::new(decoded(user)?, decoded(password)?))
}

impl fmt::Display for SmtpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for SmtpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_format(url: &str) -> String {
        SmtpUrl::parse(url).map_or_else(|error| error.to_string(), |server| server.to_string())
    }

    #[test]
    fn parses_host_and_optional_port() {
        assert_eq!(parse_and_format("smtp://mail.example"), "mail.example:25");
        assert_eq!(parse_and_format("smtp://127.0.0.1:2525/"), "127.0.0.1:2525");
        assert_eq!(parse_and_format("smtp://[::1]:2525"), "[::1]:2525");
        assert_eq!(
            parse_and_format("smtp://u:p%40ss@mail.example:587"),
            "mail.example:587"
        );
    }

    #[test]
    fn credentials_are_percent_decoded_but_never_printed() {
        let server = SmtpUrl::parse("smtp://me%40mail.example:s3cret%3A%2F@mail.example").unwrap();
        let expected = Credentials::new("me@mail.example".to_owned(), "s3cret:/".to_owned());
        assert_eq!(server.credentials, Some(expected));
        assert!(!format!("{server} {server:?}").contains("s3cret"));
        for invalid in [
            "smtp://me:s3cret@",
            "smtp://me:s3cret@mail:x",
            "http://me:s3cret@mail",
        ] {
            let error = SmtpUrl::parse(invalid).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn error_for_an_invalid_smtp_url_includes_the_cause() {
        for (url, cause) in [
            ("", "scheme must be `smtp`"),
            ("mail.example:25", "scheme must be `smtp`"),
            ("smtps://mail.example", "TLS is not supported"),
            ("smtp://", "missing or invalid host"),
            ("smtp://:25", "missing or invalid host"),
            ("smtp://mail.example/inbox", "missing or invalid host"),
            ("smtp://mail.example:", "invalid port"),
            ("smtp://mail.example:65536", "invalid port"),
            ("smtp://[::1", "unclosed `[`"),
            ("smtp://[::1]25", "unexpected text after `]`"),
            ("smtp://%ff@mail.example", "not UTF-8"),
        ] {
            assert!(
                parse_and_format(url).contains(cause),
                "{url}: {}",
                parse_and_format(url)
            );
        }
    }
}
