//! The parameters of a request. As in a Java servlet, they come from the query string and from a
//! form body.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::HeaderMap;
use corriere_broker_net::mapping::{
    MAX_HEADERS, MappingError, excerpt, parse_destination, parse_value,
};
use corriere_core::{Destination, DestinationKind, encoding};
use percent_encoding::percent_decode;

use crate::error::{Error, Result};

/// The upper limit for a lease duration and for a receive timeout.
const MAX_MILLISECONDS: u64 = 12 * 60 * 60 * 1_000;

/// The query and form parameters of a request. Each parameter is removed when the request handler
/// reads it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(crate) fn from_query(query: Option<&str>) -> Result<Self> {
        let mut parameters = Self::default();
        parameters.add_form(query.unwrap_or_default().as_bytes(), None)?;
        Ok(parameters)
    }

    /// Parses and adds URL-encoded parameters. Rejects text that is invalid in the charset of
    /// `content_type`, because lossy decoding would corrupt the message.
    pub(crate) fn add_form(&mut self, form: &[u8], content_type: Option<&str>) -> Result {
        self.add_form_up_to(form, content_type, MAX_HEADERS)
    }

    /// Does the same as [`Self::add_form`], with another limit on the number of parameters.
    pub(crate) fn add_form_up_to(
        &mut self,
        form: &[u8],
        content_type: Option<&str>,
        max_count: usize,
    ) -> Result {
        let charset = content_type.and_then(encoding::charset);
        let decode = |part: Option<&[u8]>| {
            let spaced: Vec<_> = part
                .unwrap_or_default()
                .iter()
                .map(|&it| if it == b'+' { b' ' } else { it })
                .collect();
            encoding::decode(&Cow::from(percent_decode(&spaced)), charset)
                .map(Cow::into_owned)
                .map_err(|error| Error::bad_request(format!("invalid parameter: {error}")))
        };
        for pair in form
            .split(|byte| *byte == b'&')
            .filter(|pair| !pair.is_empty())
        {
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let (name, value) = (decode(parts.next())?, decode(parts.next())?);
            if self.0.contains_key(&name) {
                return Err(Error::bad_request(format!(
                    "duplicate parameter `{}`",
                    excerpt(&name)
                )));
            }
            if self.0.len() >= max_count {
                return Err(Error::bad_request(format!(
                    "request has more than {max_count} parameters"
                )));
            }
            self.0.insert(name, value);
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the total size of the names and values, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum()
    }

    pub(crate) fn has(&self, name: &str, value: &str) -> bool {
        self.0.get(name).is_some_and(|it| it == value)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Removes and returns the parameter `name`. Like ActiveMQ, falls back to the request header of
    /// the same name.
    pub(crate) fn take_or_header(&mut self, name: &str, headers: &HeaderMap) -> Option<String> {
        self.take(name)
            .or_else(|| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()).into_owned()))
    }

    pub(crate) fn take_flag(&mut self, name: &str) -> Result<bool> {
        Ok(parse_value(
            name,
            self.take(name).as_deref().unwrap_or("false"),
            "`true` or `false`",
        )?)
    }

    pub(crate) fn take_duration(&mut self, name: &str) -> Result<Option<Duration>> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        match value.parse() {
            Ok(count @ 0..=MAX_MILLISECONDS) => Ok(Some(Duration::from_millis(count))),
            _ => Err(MappingError::value(
                name,
                &value,
                &format!("0 to {MAX_MILLISECONDS} milliseconds"),
            )
            .into()),
        }
    }

    /// Removes the `destination` parameter and parses it, falling back to `path`. As in ActiveMQ,
    /// slashes in the path stand for dots, and the destination type defaults to topic.
    pub(crate) fn take_destination(
        &mut self,
        path: Option<&str>,
        headers: &HeaderMap,
    ) -> Result<Destination> {
        let kind = match self
            .take("type")
            .map(|kind| kind.to_ascii_lowercase())
            .as_deref()
        {
            Some("queue") => DestinationKind::Queue,
            Some("topic") | None => DestinationKind::Topic,
            Some(other) => {
                return Err(MappingError::value("type", other, "`queue` or `topic`").into());
            }
        };
        let from_path = |path: &str| {
            let (scheme, name) =
                path.split_at(path.find("://").map_or(0, |index| index + "://".len()));
            format!("{scheme}{}", name.replace('/', "."))
        };
        let name = self
            .take_or_header("destination", headers)
            .or_else(|| path.map(from_path));
        parse_destination(&name.unwrap_or_default(), kind).map_err(Error::bad_request)
    }

    pub(crate) fn into_remaining(self) -> BTreeMap<String, String> {
        self.0
    }

    /// Fails if the request has a parameter that was not read. Silently ignoring a misspelt `lease`
    /// or `selector` could consume a message that the client did not mean to remove.
    pub(crate) fn finish(mut self) -> Result {
        // Ajax libraries add this parameter to bypass caches.
        self.take("_");
        self.0.keys().next().map_or(Ok(()), |name| {
            Err(Error::bad_request(format!(
                "unknown parameter `{}`",
                excerpt(name)
            )))
        })
    }
}
