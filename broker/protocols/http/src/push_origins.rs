//! The origins to which WS-Notification may post.

use std::str::FromStr;

use axum::http::Uri;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) is_tls: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Origin {
    pub(crate) fn of(uri: &Uri) -> Option<Self> {
        let (is_tls, default_port) = match uri.scheme_str()? {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        let authority = uri.authority()?;
        // This rejects user information and malformed ports.
        let port = match authority.as_str().strip_prefix(authority.host())? {
            "" => default_port,
            rest => rest.strip_prefix(':')?.parse().ok()?,
        };
        Some(Self {
            is_tls,
            host: authority
                .host()
                .trim_matches(['[', ']'])
                .to_ascii_lowercase(),
            port,
        })
    }
}

/// The origins in the URL option `wsn.pushOrigins`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PushOrigins(Vec<Origin>);

impl PushOrigins {
    pub(crate) fn contains(&self, origin: &Origin) -> bool {
        self.0.contains(origin)
    }
}

impl FromStr for PushOrigins {
    type Err = &'static str;

    fn from_str(list: &str) -> Result<Self, Self::Err> {
        let mut origins = Vec::new();
        for text in list.split(',') {
            let uri = text.trim().parse::<Uri>().ok();
            let is_plain =
                |uri: &Uri| uri.path() == "/" && uri.query().is_none() && !text.contains('*');
            let origin = uri.filter(is_plain).as_ref().and_then(Origin::of);
            origins.push(origin.ok_or(
                "comma-separated origins without a path, such as `https://erp.example.com`",
            )?);
        }
        Ok(Self(origins))
    }
}
