//! Parses destination options, as in `orders?consumer.prefetchSize=10`.

use super::DestinationError;
use crate::nearest::nearest;
use crate::text::sanitize;

/// The supported destination options.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    pub(super) consumer_prefetch: Option<u32>,
    pub(super) consumer_exclusive: Option<bool>,
    pub(super) consumer_priority: Option<i8>,
    pub(super) consumer_retroactive: Option<bool>,
}

const CONSUMER_PREFETCH: &str = "consumer.prefetchSize";
const CONSUMER_EXCLUSIVE: &str = "consumer.exclusive";
const CONSUMER_PRIORITY: &str = "consumer.priority";
const CONSUMER_RETROACTIVE: &str = "consumer.retroactive";

/// The largest allowed prefetch size, the same as in ActiveMQ.
pub const MAXIMUM_PREFETCH: u32 = 32_767;

/// ActiveMQ options that are not supported. They are rejected rather than silently ignored.
const UNSUPPORTED_OPTIONS: [&str; 5] = [
    "consumer.selector",
    "consumer.noLocal",
    "consumer.dispatchAsync",
    "consumer.maximumPendingMessageLimit",
    "producer.windowSize",
];

impl Options {
    pub(super) fn parse(name: &str, text: &str) -> Result<Self, DestinationError> {
        let mut options = Self::default();
        for part in text.split('&') {
            let (option, value) = part.split_once('=').unwrap_or((part, ""));
            let invalid = |option| {
                move |expected| DestinationError::OptionValue {
                    name: name.to_owned(),
                    option,
                    value: sanitize(value),
                    expected,
                }
            };

            if option == CONSUMER_PREFETCH {
                let prefetch = value
                    .parse()
                    .ok()
                    .filter(|prefetch| *prefetch <= MAXIMUM_PREFETCH);
                set(
                    &mut options.consumer_prefetch,
                    prefetch,
                    "a number of messages from 0 to 32767",
                )
                .map_err(invalid(CONSUMER_PREFETCH))?;
            } else if option == CONSUMER_EXCLUSIVE {
                set(
                    &mut options.consumer_exclusive,
                    value.parse().ok(),
                    "`true` or `false`",
                )
                .map_err(invalid(CONSUMER_EXCLUSIVE))?;
            } else if option == CONSUMER_PRIORITY {
                set(
                    &mut options.consumer_priority,
                    value.parse().ok(),
                    "an integer from -128 to 127",
                )
                .map_err(invalid(CONSUMER_PRIORITY))?;
            } else if option == CONSUMER_RETROACTIVE {
                set(
                    &mut options.consumer_retroactive,
                    value.parse().ok(),
                    "`true` or `false`",
                )
                .map_err(invalid(CONSUMER_RETROACTIVE))?;
            } else if let Some(option) = UNSUPPORTED_OPTIONS
                .into_iter()
                .find(|known| *known == option)
            {
                return Err(DestinationError::UnsupportedOption {
                    name: name.to_owned(),
                    option,
                });
            } else {
                return Err(DestinationError::UnknownOption {
                    name: name.to_owned(),
                    option: sanitize(option),
                    nearest: nearest(
                        option,
                        UNSUPPORTED_OPTIONS.into_iter().chain([
                            CONSUMER_PREFETCH,
                            CONSUMER_EXCLUSIVE,
                            CONSUMER_PRIORITY,
                            CONSUMER_RETROACTIVE,
                        ]),
                    ),
                });
            }
        }

        Ok(options)
    }
}

/// Stores a parsed value in `option`.
///
/// Fails if parsing failed (`value` is `None`) or the option is already set. The error describes
/// the expected input.
fn set<T>(
    option: &mut Option<T>,
    value: Option<T>,
    expected: &'static str,
) -> Result<(), &'static str> {
    option
        .replace(value.ok_or(expected)?)
        .map_or(Ok(()), |_| Err("the option only once"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::destination::Destination;

    #[test]
    fn error_for_a_misspelled_option_suggests_the_correct_name() {
        let error = |text: &str| text.parse::<Destination>().unwrap_err().to_string();
        for option in [
            "consumer.prefetchsize",
            "consumer.prefetch",
            "prefetchSize",
            "consumer.prefechSize",
        ] {
            assert_eq!(
                error(&format!("queue://q?{option}=1")),
                format!(
                    "destination `q`: unknown option `{option}`; did you mean `consumer.prefetchSize`?"
                )
            );
        }
        assert!(error("q?producer.windowsize=1").contains("`producer.windowSize`"));
        assert_eq!(error("q?zzz=1"), "destination `q`: unknown option `zzz`");
        assert_eq!(error("q?"), "destination `q`: unknown option ``");
    }

    #[test]
    fn unsupported_option_is_rejected() {
        for option in UNSUPPORTED_OPTIONS {
            assert_eq!(
                Destination::queue(&format!("q?consumer.prefetchSize=1&{option}=true")),
                Err(DestinationError::UnsupportedOption {
                    name: "q".to_owned(),
                    option
                })
            );
        }
    }

    #[test]
    fn invalid_or_duplicate_option_is_rejected() {
        for options in [
            "consumer.prefetchSize",
            "consumer.prefetchSize=",
            "consumer.prefetchSize=-1",
            "consumer.prefetchSize=ten",
            "consumer.prefetchSize=99999999999",
            "consumer.prefetchSize=1&consumer.prefetchSize=2",
        ] {
            assert!(
                matches!(
                    Destination::queue(&format!("q?{options}")),
                    Err(DestinationError::OptionValue {
                        option: CONSUMER_PREFETCH,
                        ..
                    })
                ),
                "{options}"
            );
        }
    }
}
