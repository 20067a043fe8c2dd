//! The options of `xmpp://` listen URLs.

/// The settings for accepting XMPP connections, parsed from the listen URL.
#[derive(Clone, Debug)]
pub struct XmppOptions {
    pub(crate) max_stanza_bytes: usize,
}

impl Default for XmppOptions {
    fn default() -> Self {
        Self {
            max_stanza_bytes: 4 * 1024 * 1024,
        }
    }
}
