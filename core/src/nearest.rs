//! "Did you mean" suggestions for misspelled names.

use std::fmt::Display;

/// A name is suggested only if its Jaro-Winkler similarity to the input exceeds this threshold.
const SIMILARITY_THRESHOLD: f64 = 0.8;

/// Names longer than this many bytes get no suggestion, so that untrusted input cannot make the
/// comparison expensive.
const MAX_NAME_BYTES: usize = 128;

/// Returns the candidate most similar to `name`, or `None` if no candidate is close enough.
///
/// The comparison ignores a common prefix such as `jms.`, which would make all names look similar.
#[must_use]
pub fn nearest<S: AsRef<str>>(name: &str, candidates: impl IntoIterator<Item = S>) -> Option<S> {
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    candidates
        .into_iter()
        .filter(|candidate| candidate.as_ref().len() <= 2 * MAX_NAME_BYTES)
        .map(|candidate| {
            (
                similarity(&name.to_lowercase(), &candidate.as_ref().to_lowercase()),
                candidate,
            )
        })
        .filter(|(similarity, _)| *similarity > SIMILARITY_THRESHOLD)
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(_, candidate)| candidate)
}

fn similarity(mut name: &str, mut candidate: &str) -> f64 {
    while let (Some((first, rest)), Some((candidate_first, candidate_rest))) =
        (name.split_once('.'), candidate.split_once('.'))
        && first == candidate_first
    {
        name = rest;
        candidate = candidate_rest;
    }

    // A name such as `orders-archive` is not a misspelling of `orders`.
    if name
        .strip_prefix(candidate)
        .is_some_and(|suffix| suffix.starts_with(['-', '.']))
    {
        return 0.0;
    }

    let similarity = strsim::jaro_winkler(name, candidate);
    // Treat a single typo as the best match. In a short name, even one typo would otherwise result
    // in a low similarity score.
    if name.len() > 2 && strsim::osa_distance(name, candidate) <= 1 {
        return 1.0 + similarity;
    }

    // Match `SESSION_TRANSACTED` to `transacted`, and `prefetchSize` to `consumer.prefetchSize`.
    let matches_word = name
        .split('_')
        .any(|word| candidate.rsplit('.').next() == Some(word));
    if matches_word {
        similarity.max(0.9)
    } else {
        similarity
    }
}

/// Formats a "did you mean" hint to append to an error message.
pub fn did_you_mean(nearest: Option<impl Display>) -> String {
    nearest.map_or_default(|nearest| format!("; did you mean `{nearest}`?"))
}

/// Formats a "did you mean" suggestion in parentheses, for use in the middle of an error message.
pub fn did_you_mean_inline(nearest: Option<impl Display>) -> String {
    nearest.map_or_default(|nearest| format!(" (did you mean `{nearest}`?)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 5] = [
        "jms.clientID",
        "jms.prefetchPolicy.queuePrefetch",
        "jms.prefetchPolicy.topicPrefetch",
        "jms.redeliveryPolicy.maximumRedeliveries",
        "tcp",
    ];

    #[test]
    fn correct_name_is_suggested_for_a_typo_in_any_name_segment() {
        for (name, expected) in [
            ("jms.clientId", NAMES[0]),
            ("jms.prefetchPolicy.queuePrefech", NAMES[1]),
            ("jms.prefetchpolicy.topicPrefetch", NAMES[2]),
            ("jms.prefetchPolcy.topicPrefetch", NAMES[2]),
            ("jmx.redeliveryPolicy.maximumRedeliveries", NAMES[3]),
            ("jms.redeliveryPolicy.maxRedeliveries", NAMES[3]),
            ("tpc", NAMES[4]),
            ("tcpp", NAMES[4]),
            ("TC", NAMES[4]),
        ] {
            assert_eq!(nearest(name, NAMES), Some(expected), "{name}");
        }
    }

    #[test]
    fn shared_prefix_alone_does_not_produce_a_suggestion() {
        let long = "jms.clientID".repeat(100_000);
        for name in [
            "jms.foo",
            "jms.prefetchPolicy.foo",
            "jms.",
            "",
            "ssl",
            "http",
            "tcp-nio",
            &long,
        ] {
            assert_eq!(nearest(name, NAMES), None, "{name}");
        }
    }

    #[test]
    fn candidate_is_suggested_if_it_shares_a_word_with_the_input() {
        let modes = [
            "auto",
            "client",
            "dups_ok",
            "individual",
            "transacted",
            "manual",
        ];
        for (name, intended) in [
            ("SESSION_TRANSACTED", Some("transacted")),
            ("session_transacted", Some("transacted")),
            ("AUTO_ACKNOWLEDGE", Some("auto")),
            ("clent", Some("client")),
            ("session", None),
            ("", None),
        ] {
            assert_eq!(nearest(name, modes), intended, "{name}");
        }
    }
}
