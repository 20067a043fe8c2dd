//! The optional features that the suite can verify.

macro_rules! features {
    ($($variant:ident, $title:literal;)*) => {
        /// A capability that a provider may lack.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = concat!($title, ".")] $variant,)*
        }

        impl Feature {
            /// Every feature, in the order of the user guide's capability table.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the feature's title in a capability table.
            #[must_use]
            pub fn title(self) -> &'static str {
                match self {
                    $(Self::$variant => $title,)*
                }
            }
        }
    };
}

features! {
    Topics, "Topics";
    DurableSubscriptions, "Durable subscriptions";
    SharedSubscriptions, "Shared subscriptions";
    TopicWildcards, "Wildcards in topic names";
    TopicSelectors, "Selectors on topics";
    QueueSelectors, "Selectors on queues";
    NoLocal, "`no_local` subscribers";
    TemporaryQueues, "Request/reply with temporary queues";
    TemporaryTopics, "Temporary topics";
    MessageGroups, "Message groups";
    Scheduling, "Delayed delivery by the broker";
    DuplicateIds, "Duplicate detection";
    ReplaceKeys, "Replacing a waiting message (`replace_key`)";
    Expiry, "Expiry";
    ExclusiveConsumers, "Exclusive consumers";
    DurableAcks, "Confirmed acks (`acknowledge_durably`)";
    Browsers, "Queue browsers";
    JmsTypes, "Map and stream bodies, and typed properties";
    Xa, "XA transactions";
}

impl Feature {
    /// Parses one variant name per line. A `#` starts a comment.
    ///
    /// # Errors
    /// Returns a message that names the first unknown feature.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let mut features = Vec::new();
        for line in text.lines() {
            let name = line.split('#').next().unwrap_or_default().trim();
            if name.is_empty() {
                continue;
            }
            match Self::ALL
                .iter()
                .find(|feature| format!("{feature:?}") == name)
            {
                Some(feature) => features.push(*feature),
                None => {
                    return Err(format!(
                        "unknown feature `{name}`; expected one of {:?}",
                        Self::ALL
                    ));
                }
            }
        }
        Ok(features)
    }
}
