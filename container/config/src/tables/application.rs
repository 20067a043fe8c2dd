//! The `[application]` table.

use crate::Setting;
use crate::table::Table;

/// Application-wide settings.
#[derive(Clone, Debug, Table)]
#[table(name = "application", default)]
#[non_exhaustive]
pub struct ApplicationConfig {
    /// The ids of listeners that must be present. Startup fails if any of them is missing. The
    /// linker omits a crate that nothing references, together with its listeners, and this key
    /// detects that mistake. Disabled listeners count as present.
    #[key(expects = "a list of listener ids")]
    pub required_listeners: Option<Setting<Vec<String>>>,
    /// The headers to copy from the message that a handler processes to each message that the
    /// handler sends. If an outgoing message already has such a header, it keeps its own value. The
    /// list accepts property names, `JMSCorrelationID` and `JMSXGroupID`.
    #[key(expects = "a list of header names")]
    pub propagate_headers: Option<Setting<Vec<String>>>,
    /// Whether this process only sends messages, as a web server or a command-line tool might. A
    /// send-only process runs no listeners and no recurring jobs. It does not create the beans in
    /// `[beans.NAME]` that only listeners use. Its console still shows and controls the worker
    /// processes.
    #[key(default = false)]
    pub send_only: bool,
    /// The version of your application, which the console shows for this instance.
    #[key(expects = "a text such as \"1.4.2\"")]
    pub version: Option<String>,
}
