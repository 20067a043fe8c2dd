//! Loads configuration and profile files.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::str::Utf8Chunk;
use std::sync::Arc;

use config::{FileFormat, Format, Map, Value};
use corriere_core::encoding;
use corriere_core::nearest::nearest;

use super::environment;
use crate::diagnostics::{
    ConfigError, ConfigErrors, Location, NamedSource, Origin, Positions, SourceSpan, SourceText,
    origin,
};
use crate::internal::LocationInternals;

/// A parsed TOML file.
#[derive(Clone, Debug)]
pub(crate) struct ConfigFile {
    pub(crate) named: NamedSource,
    pub(crate) positions: Positions,
    /// The values, each tagged with this file as its origin.
    pub(crate) tree: Map<String, Value>,
}

impl ConfigFile {
    /// Parses the text of a TOML file. `number` is the file's index in the list of loaded
    /// configuration files.
    pub(crate) fn from_text(number: usize, name: &str, text: &str) -> Result<Self, ConfigError> {
        // Text from `include_str!` keeps the byte order mark of its file.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let named = |source| NamedSource {
            name: name.to_owned(),
            source: Arc::new(source),
        };

        let positions = match Positions::parse(text) {
            Ok(positions) => positions,
            Err(errors) => {
                let named = named(SourceText::invalid_file(text));
                let mut problems = ConfigErrors::default();
                let mut lines = Vec::new();
                for error in errors {
                    let (line, _) = named.source.line_and_column(error.range.start);
                    // Report one error per line. Further errors are usually caused by the first.
                    if !lines.contains(&line) {
                        lines.push(line);
                        let location = named.location(String::new(), Some(error.range));
                        problems.push(ConfigError::Syntax {
                            location,
                            message: error.message,
                        });
                    }
                }

                return Err(problems.into_error());
            }
        };

        let named = named(SourceText::file(text, &positions));
        let tree = FileFormat::Toml
            .parse(Some(&origin::file(number)), text)
            .map_err(|error| ConfigError::Syntax {
                location: named.location(String::new(), None),
                message: error.to_string(),
            })?;
        Ok(Self {
            named,
            positions,
            tree,
        })
    }

    fn read(number: usize, path: &Path) -> Result<Self, ConfigError> {
        // Report an absolute path so that the user sees where the file was expected.
        let bytes = std::fs::read(path).map_err(|source| ConfigError::Unreadable {
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            source,
        })?;

        let name = path.display().to_string();
        match encoding::decode(&bytes, None) {
            Ok(text) => Self::from_text(number, &name, &text),
            Err(_) => {
                let first = bytes.utf8_chunks().next();
                let valid = first.as_ref().map_or("", Utf8Chunk::valid);
                let position = SourceText::invalid_file(valid).line_and_column(valid.len());
                Err(ConfigError::NotUtf8 {
                    origin: Origin::File {
                        name,
                        position: Some(position),
                    },
                })
            }
        }
    }
}

/// Reads the main configuration file and the file of each active profile. Profile files are next to
/// the main file: for `config.toml`, the `prod` profile is read from `config.prod.toml`.
pub(crate) fn read_all(
    path: &Path,
    environment: &HashMap<String, String>,
) -> Result<Vec<ConfigFile>, ConfigError> {
    let mut problems = ConfigErrors::default();
    let mut files = Vec::new();
    let mut read = |number, path: &Path| match ConfigFile::read(number, path) {
        Ok(file) => files.push(file),
        Err(error) => problems.push(error),
    };
    read(0, path);

    let mut missing = Vec::new();
    if let Some((variable, value)) = environment::profiles(environment) {
        for (number, profile) in value
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .enumerate()
        {
            let location = || {
                let (source, range) = SourceText::variable(variable, value, false);
                let part = SourceSpan {
                    source: Arc::new(source),
                    range,
                };
                let origin = Origin::Environment {
                    variable: variable.to_owned(),
                };
                Location::new(variable.to_owned(), origin)
                    .with_span(Some(part))
                    .narrow_to(profile)
            };

            let profile = profile.to_owned();
            if !profile
                .chars()
                .all(|character| character.is_alphanumeric() || "_-".contains(character))
            {
                missing.push(ConfigError::ProfileName {
                    location: location(),
                    profile,
                });
                continue;
            }

            let file = profile_path(path, &profile);
            if file.exists() {
                read(number + 1, &file);
            } else {
                let known = available_profiles(path);
                let nearest = nearest(&profile, &known).cloned();
                let path = std::path::absolute(&file).unwrap_or(file);
                missing.push(ConfigError::MissingProfile {
                    location: location(),
                    profile,
                    path,
                    known,
                    nearest,
                });
            }
        }
    }

    missing.into_iter().for_each(|error| problems.push(error));
    problems.into_result(files)
}

fn profile_path(path: &Path, profile: &str) -> PathBuf {
    let (stem, extension) = split_file_name(path);
    path.with_file_name(format!("{stem}.{profile}{extension}"))
}

/// Lists the profiles that have a file next to the main file.
fn available_profiles(path: &Path) -> Vec<String> {
    let (stem, extension) = split_file_name(path);
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };

    let mut profiles: Vec<String> = entries
        .filter_map(|entry| {
            let name = entry.ok()?.file_name().into_string().ok()?;
            let rest = name
                .strip_prefix(&stem)?
                .strip_prefix('.')?
                .strip_suffix(&extension)?;
            (!rest.is_empty()).then(|| rest.to_owned())
        })
        .collect();

    profiles.sort();
    profiles
}

/// Splits `config.toml` into `config` and `.toml`.
fn split_file_name(path: &Path) -> (String, String) {
    let stem = path
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let extension = path
        .extension()
        .map(|extension| format!(".{}", extension.to_string_lossy()));
    (stem, extension.unwrap_or_default())
}
