//! Sends a dead letter from production to the application under test.

use std::error::Error;
use std::path::Path;

use corriere_core::{Destination, Message, encoding};
use corriere_json::{DeadLetterBundle, DeadLetterFile};

use crate::running_app::RunningTestApp;

impl RunningTestApp {
    /// Replays the dead letters in a file that was downloaded from the console.
    ///
    /// Each message is sent to its original destination, with its body and properties. A relative
    /// `path` starts at the package's directory, where `cargo test` runs.
    ///
    /// # Panics
    /// Panics if the file is not such a download, or if the send fails.
    pub async fn replay(&self, path: impl AsRef<Path>) {
        let path = path.as_ref();
        let letters = read(path).unwrap_or_else(|error| {
            panic!(
                "cannot replay the dead letter `{}`: {error}",
                path.display()
            )
        });
        for (destination, message) in letters {
            self.send_message(destination, &message).await;
        }
    }
}

fn read(path: &Path) -> Result<Vec<(Destination, Message)>, Box<dyn Error>> {
    let text = encoding::read_file(path)?;
    let is_bundle = serde_json::from_str::<serde_json::Value>(&text)?
        .get("letters")
        .is_some();
    let letters = if is_bundle {
        serde_json::from_str::<DeadLetterBundle>(&text)?.letters
    } else {
        vec![serde_json::from_str(&text)?]
    };
    letters.into_iter().map(restore).collect()
}

fn restore(file: DeadLetterFile) -> Result<(Destination, Message), Box<dyn Error>> {
    let mut message = Message::try_from(file.message)?;
    let headers = message.headers_mut();
    // The requester's own queue does not exist on the test broker.
    headers
        .reply_to
        .take_if(|destination| destination.is_temporary());
    let destination = headers
        .destination
        .clone()
        .ok_or("`message.destination` is missing")?;
    Ok((destination, message))
}
