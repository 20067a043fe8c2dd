//! Deserializes the configured settings of a bean.

use corriere_core::nearest::nearest;
use serde::de::DeserializeOwned;

use super::BeanBuildError;
use super::settings_reader::read_settings;
use crate::config::{Location, UserKeys};

/// A bean's settings: every key in `[beans.NAME]` except `type`. The `Debug` output omits the
/// values, because they may be secret.
#[derive(Clone, Debug, Default)]
pub struct BeanSettings(UserKeys);

impl From<&UserKeys> for BeanSettings {
    fn from(keys: &UserKeys) -> Self {
        Self(keys.clone())
    }
}

impl BeanSettings {
    /// Returns the location of the key or value that caused `error`, if known.
    pub(crate) fn location_of(&self, error: &BeanBuildError) -> Option<&Location> {
        match error {
            BeanBuildError::Settings { path, .. } | BeanBuildError::MissingSetting { path, .. } => {
                self.0.value_location(path)
            }
            BeanBuildError::UnknownSetting { path, .. } => self.0.key_location(path),
            BeanBuildError::NoSettings { key } => self.0.key_location(std::slice::from_ref(key)),
            BeanBuildError::Constructor(_) | BeanBuildError::Panic(_) | BeanBuildError::Bean(_) => {
                None
            }
        }
    }

    /// Deserializes the settings into `C`.
    ///
    /// A key that matches no field of the target struct is rejected, unless the struct has a
    /// `#[serde(flatten)]` field. Strings, such as the values of environment variables, are
    /// converted to numbers and booleans as needed. A `Duration` is written with a unit, such as
    /// `"20s"`. Neither conversion applies to a flattened field or inside a tagged enum. A number
    /// is never converted to a string.
    ///
    /// # Errors
    /// Fails if a setting is invalid, missing or unknown. The error names the key but omits the
    /// value, which may be a secret. For values from the environment, the error also omits any
    /// message from a custom deserializer, because that message could quote the value.
    pub fn read<C: DeserializeOwned>(self) -> Result<C, BeanBuildError> {
        let error = match read_settings(&self.0.to_value()) {
            Ok(parsed) => return Ok(parsed),
            Err(error) => BeanBuildError::from(error),
        };

        Err(match error {
            BeanBuildError::MissingSetting {
                path,
                field,
                reason,
            } => {
                let nearest = nearest(field, self.0.keys_in(&path));
                let suggestion =
                    nearest.map_or_default(|nearest| format!(" (found similar key `{nearest}`)"));
                BeanBuildError::MissingSetting {
                    path,
                    field,
                    reason: reason + &suggestion,
                }
            }
            other => other,
        })
    }

    /// Checks that the bean has no settings.
    ///
    /// # Errors
    /// Returns [`BeanBuildError::NoSettings`] if any setting is present.
    pub fn ensure_empty(self) -> Result<(), BeanBuildError> {
        self.0.keys().next().map_or(Ok(()), |key| {
            Err(BeanBuildError::NoSettings { key: key.clone() })
        })
    }
}
