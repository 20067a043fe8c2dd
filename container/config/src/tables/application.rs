//! `[application]`

use crate::Setting;
use crate::table::Table;

/// Application-wide settings.
#[derive(Clone, Debug, Table)]
#[table(name = "application", default)]
#[non_exhaustive]
pub struct ApplicationConfig {
    /// Ids of listeners that must be present, or startup fails. Use this to detect listeners in a crate that the
    /// linker omitted because nothing references it. Disabled listeners count as present.
    #[key(expects = "a list of listener ids")]
    pub required_listeners: Option<Setting<Vec<String>>>,
    /// Headers that are copied from the message that a handler processes to the messages that it sends, unless they
    /// already have them. Accepts property names, `JMSCorrelationID` and `JMSXGroupID`.
    #[key(expects = "a list of header names")]
    pub propagate_headers: Option<Setting<Vec<String>>>,
    /// Whether this process only sends, as a web role or a command does. It runs no listener and no job, and does not
    /// create the `[beans.NAME]` that only listeners take. Its console still shows and controls the workers.
    #[key(default = false)]
    pub send_only: bool,
    /// The release that the console shows for this instance.
    #[key(expects = "a text such as \"1.4.2\"")]
    pub version: Option<String>,
}
