//! SMTP URL parsing.

use std::fmt;

use lettre::transport::smtp::authentication::Credentials;
use percent_encoding::percent_decode_str;
use thiserror::Error;
use url::{Host, ParseError, Url};

const DEFAULT_PORT: u16 = 25;

/// The address and credentials of an SMTP server. `Debug` and `Display` omit the credentials.
#[derive(Clone)]
pub(crate) struct SmtpUrl {
    pub host: String,
    pub port: u16,
    pub credentials: Option<Credentials>,
}

/// An invalid SMTP URL. The message omits the URL because it may contain a password.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("invalid SMTP URL: {0}; expected `smtp://[user:password@]host[:port]`")]
pub(crate) struct SmtpUrlError(String);

impl SmtpUrlError {
    fn new(cause: impl fmt::Display) -> Self {
        Self(cause.to_string())
    }
}

impl SmtpUrl {
    /// Parses `smtp://[user:password@]host[:port]`. The user name and password are percent-decoded.
    pub(crate) fn parse(url: &str) -> Result<Self, SmtpUrlError> {
        let url = Url::parse(url).map_err(SmtpUrlError::new)?;
        match url.scheme() {
            "smtp" => {}
            "smtps" => return Err(SmtpUrlError::new("TLS is not supported")),
            _ => return Err(SmtpUrlError::new("scheme must be `smtp`")),
        }
        if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
            return Err(SmtpUrlError::new("unexpected text after the host"));
        }

        let host = match url.host() {
            // Without the brackets.
            Some(Host::Ipv6(address)) => address.to_string(),
            Some(host) => host.to_string(),
            None => return Err(SmtpUrlError::new(ParseError::EmptyHost)),
        };
        let credentials = match (url.username(), url.password()) {
            ("", None) => None,
            (user, password) => {
                let password = password.unwrap_or_default();
                Some(Credentials::new(decode(user)?, decode(password)?))
            }
        };
        Ok(Self {
            host,
            port: url.port().unwrap_or(DEFAULT_PORT),
            credentials,
        })
    }
}

fn decode(text: &str) -> Result<String, SmtpUrlError> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(String::from)
        .map_err(|_| SmtpUrlError::new("user name or password is not UTF-8"))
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
            ("", "relative URL"),
            ("mail.example:25", "scheme must be `smtp`"),
            ("smtps://mail.example", "TLS is not supported"),
            ("smtp://", "empty host"),
            ("smtp://:25", "empty host"),
            ("smtp://mail.example/inbox", "unexpected text"),
            ("smtp://mail.example:x", "invalid port"),
            ("smtp://mail.example:65536", "invalid port"),
            ("smtp://[::1", "invalid IPv6 address"),
            ("smtp://[::1]25", "invalid IPv6 address"),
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
