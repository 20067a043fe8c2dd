//! Passwords that change while the application runs, such as access tokens.

use std::fmt::{self, Debug, Display};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::ProviderError;
use crate::encoding;

/// The timeout for fetching a password. Without a timeout, a hanging token endpoint would block
/// reconnection forever.
const TIMEOUT: Duration = Duration::from_secs(30);

type Fetch = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

/// Supplies the password for each connection attempt. See
/// [`ConnectOptions::current_password`](super::ConnectOptions::current_password).
#[derive(Clone)]
pub struct PasswordSource(Arc<dyn Fn() -> Fetch + Send + Sync>);

impl PasswordSource {
    pub(crate) fn new<F, E>(source: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Display,
    {
        Self(Arc::new(move || {
            let password = source();
            Box::pin(async move { password.await.map_err(|error| error.to_string()) })
        }))
    }

    /// Creates a source that reads a file, and ignores the line break at its end.
    pub(crate) fn file(path: PathBuf) -> Self {
        Self::new(move || {
            let path = path.clone();
            let read = move || match encoding::read_file(&path) {
                Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
                Err(error) => Err(format!(
                    "cannot read `{}` (`jms.passwordFile`): {error}",
                    path.display()
                )),
            };
            async {
                tokio::task::spawn_blocking(read)
                    .await
                    .map_err(|error| error.to_string())?
            }
        })
    }

    pub(super) async fn get(&self) -> Result<Password, ProviderError> {
        let reason = match tokio::time::timeout(TIMEOUT, (self.0)()).await {
            // A file is empty while it is being rewritten. The client must not log in anonymously
            // then.
            Ok(Ok(password)) if password.is_empty() => {
                "the password file or source is empty".to_owned()
            }
            Ok(Ok(password)) => return Ok(Password(password.into())),
            Ok(Err(error)) => format!("cannot get the password: {error}"),
            Err(_) => format!("the password source did not answer within {TIMEOUT:?}"),
        };
        Err(ProviderError::LoginUnavailable { reason })
    }
}

impl Debug for PasswordSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordSource").finish_non_exhaustive()
    }
}

impl PartialEq for PasswordSource {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for PasswordSource {}

/// A password that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub Arc<str>);

impl Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn byte_order_mark_is_not_part_of_the_password() {
        let path = std::env::temp_dir().join(format!("corriere-password-{}", std::process::id()));
        std::fs::write(&path, "\u{feff}secret\r\n").unwrap();
        let password = PasswordSource::file(path.clone()).0().await;
        std::fs::remove_file(path).unwrap();
        assert_eq!(password.unwrap(), "secret");
    }
}
