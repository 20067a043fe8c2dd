//! Users and the file that stores them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use corriere_core::encoding;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::password::{Hash, MAX_PASSWORD_BYTES};
use super::principal::ANONYMOUS;

const MAX_NAME_BYTES: usize = 128;

/// An error in a user definition or in the users file.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum UsersError {
    /// The user name is invalid or reserved.
    #[error(
        "invalid user name {0:?}: expected 1 to {MAX_NAME_BYTES} letters, digits, `.`, `_`, `-` or `@`; the \
         name `{ANONYMOUS}` is reserved"
    )]
    Name(String),
    /// The password is empty or too long.
    #[error("invalid password: expected 1 to {MAX_PASSWORD_BYTES} bytes")]
    Password,
    /// Password hashing failed because memory could not be allocated or a random salt could not be
    /// generated.
    #[error("cannot hash the password: {0}")]
    Hash(String),
    /// The users file is inaccessible or invalid.
    #[error("users file `{}`: {reason}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
}

pub(super) fn file_error(path: &Path, reason: impl Display) -> UsersError {
    UsersError::File {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// A user's password hash and groups.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    pub(super) password_hash: Hash,
    /// The groups that the user belongs to. Members of `admins` have every permission.
    #[serde(default)]
    pub groups: Vec<String>,
}

impl User {
    /// Creates a user. Hashing the password blocks the thread for some tens of milliseconds.
    ///
    /// # Errors
    /// Fails if the password is empty or longer than 1,024 bytes.
    pub fn new(password: &str, groups: Vec<String>) -> Result<Self, UsersError> {
        if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) {
            return Err(UsersError::Password);
        }
        let password_hash =
            Hash::new(password).map_err(|error| UsersError::Hash(error.to_string()))?;
        Ok(Self {
            password_hash,
            groups,
        })
    }
}

/// A set of users. The users file stores each user as a `[users.NAME]` table in TOML.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Users {
    #[serde(default)]
    users: BTreeMap<String, User>,
}

impl Users {
    /// Reads a users file.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, UsersError> {
        Self::parse(
            path,
            &encoding::read_file(path).map_err(|error| file_error(path, error))?,
        )
    }

    pub(super) fn parse(path: &Path, text: &str) -> Result<Self, UsersError> {
        let users: Self = toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            let line = text
                .bytes()
                .take(offset)
                .filter(|byte| *byte == b'\n')
                .count()
                + 1;
            // The full error quotes the line, and a type error quotes the value. Either may be a
            // password.
            let is_type_error = error.message().starts_with("invalid type");
            let reason = if is_type_error {
                "the value has the wrong type"
            } else {
                error.message()
            };
            file_error(path, format_args!("line {line}: {reason}"))
        })?;
        match users.users.keys().find(|name| !is_valid_name(name)) {
            Some(name) => Err(file_error(path, UsersError::Name(name.clone()))),
            None => Ok(users),
        }
    }

    /// Writes the users to `path` atomically. If the file already exists, its owner and permissions
    /// are preserved, but any comments in it are lost. On Unix, a new file is accessible only to
    /// its owner.
    ///
    /// # Errors
    /// Fails if the file or its directory is not writable.
    pub fn save(&self, path: &Path) -> Result<(), UsersError> {
        let text = toml::to_string(self).map_err(|error| file_error(path, error))?;
        let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
        replace(path, &temporary, &text).map_err(|error| {
            let _ = fs::remove_file(&temporary);
            file_error(path, error)
        })
    }

    /// Adds a user, replacing any user with the same name.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn insert(&mut self, name: &str, user: User) -> Result<(), UsersError> {
        if !is_valid_name(name) {
            return Err(UsersError::Name(name.to_owned()));
        }
        self.users.insert(name.to_owned(), user);
        Ok(())
    }

    /// Returns the user with the given name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Removes and returns the user with the given name.
    pub fn remove(&mut self, name: &str) -> Option<User> {
        self.users.remove(name)
    }

    /// Iterates over the users, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &User)> {
        self.users.iter().map(|(name, user)| (name.as_str(), user))
    }
}

/// Returns whether `name` is safe to log and to use as the prefix of a client id.
pub(super) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name != ANONYMOUS
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
}

fn replace(path: &Path, temporary: &Path, text: &str) -> io::Result<()> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.write(true).create_new(true).open(temporary)?;
    // The broker must still be able to read the file after root has edited it.
    #[cfg(unix)]
    if let Ok(previous) = fs::metadata(path) {
        use std::os::unix::fs::{MetadataExt, fchown};
        fchown(&file, Some(previous.uid()), Some(previous.gid()))?;
        file.set_permissions(previous.permissions())?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_file_error_reports_the_line_number_without_revealing_file_contents() {
        for (text, reason) in [
            (
                "[users.ada]\npassword_hash = 'hunter2'",
                "line 2: expected a hash such as",
            ),
            (
                "[users.ada]\npassword = 'hunter2'",
                "line 2: unknown field `password`",
            ),
            (
                "[users]\nada = 'hunter2'",
                "line 2: the value has the wrong type",
            ),
        ] {
            let error = Users::parse(Path::new("users.toml"), text)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(reason) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
