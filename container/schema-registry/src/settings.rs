//! The keys of a `[message_converters.NAME]` table with `type = "schema_registry"`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use corriere_container::beans::{BeanBuildError, BeanSettings};
use corriere_core::provider::TlsFiles;
use serde::Deserialize;

/// The converter's settings. The type does not implement `Debug`, because it holds secrets.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settings {
    /// The addresses of the registry's nodes, separated by commas.
    url: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) token: Option<String>,
    /// A file with a bearer token, which is read for each request.
    pub(crate) token_file: Option<PathBuf>,
    #[serde(default)]
    pub(crate) tls: TlsSettings,
    /// Whether the converter registers its schema files. If this is `false`, someone else must have
    /// registered them. Default: `true`.
    pub(crate) register: Option<bool>,
    /// The types that are sent, by their serde names.
    #[serde(default)]
    pub(crate) write: BTreeMap<String, WriteSettings>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TlsSettings {
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    private_key: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WriteSettings {
    pub(crate) subject: String,
    /// The file with the Avro schema. Default: the subject's latest version at startup.
    pub(crate) schema: Option<PathBuf>,
}

impl Settings {
    pub(crate) fn read(keys: BeanSettings) -> Result<Self, BeanBuildError> {
        let settings: Self = keys.read()?;
        if settings
            .urls()
            .any(|url| corriere_tls::http_host(url).is_none() || url.contains('?'))
        {
            return Err(invalid(
                &["url"],
                "expected `https://HOST[:PORT]` or `http://HOST[:PORT]`, without a user or options",
            ));
        }

        match (&settings.user, &settings.password) {
            (Some(_), None) => return Err(invalid(&["user"], "it needs a `password`")),
            (None, Some(_)) => return Err(invalid(&["password"], "it needs a `user`")),
            _ => {}
        }
        if settings.token.is_some() && (settings.user.is_some() || settings.token_file.is_some()) {
            return Err(invalid(
                &["token"],
                "expected only one of `user`, `token` and `token_file`",
            ));
        }
        if settings.token_file.is_some() && settings.user.is_some() {
            return Err(invalid(
                &["token_file"],
                "expected only one of `user`, `token` and `token_file`",
            ));
        }

        Ok(settings)
    }

    pub(crate) fn urls(&self) -> impl Iterator<Item = &str> {
        self.url
            .split(',')
            .map(|url| url.trim().trim_end_matches('/'))
    }
}

impl TlsSettings {
    pub(crate) fn files(&self) -> TlsFiles {
        TlsFiles {
            ca: self.ca.clone(),
            certificate: self.certificate.clone(),
            private_key: self.private_key.clone(),
        }
    }
}

pub(crate) fn invalid(path: &[&str], problem: &str) -> BeanBuildError {
    BeanBuildError::Settings {
        path: path.iter().map(|key| (*key).to_owned()).collect(),
        reason: format!("invalid `{}`: {problem}", path.join(".")),
    }
}
