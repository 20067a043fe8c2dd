//! Finds and redacts the credentials in URLs such as `tcp://user:password@host:1`.

/// Splits the part of a URL after its `://` into the user info, if there is one, and the rest.
///
/// The user info ends at the last `@` before the first of the `delimiters`. Each kind of URL has
/// its own delimiters, which are the characters that its passwords cannot contain.
#[must_use]
pub fn split_user_info<'a>(text: &'a str, delimiters: &[char]) -> (Option<&'a str>, &'a str) {
    let end = text.find(delimiters).unwrap_or(text.len());
    match text[..end].rfind('@') {
        Some(at) => (Some(&text[..at]), &text[at + 1..]),
        None => (None, text),
    }
}

/// Turns `user:password` into the URL options with the two `names`. An empty value gets no option.
pub(crate) fn to_options(user_info: &str, names: [&str; 2]) -> Vec<String> {
    // The credentials are already percent-encoded, except for the characters that are special only
    // in a query.
    let login = user_info
        .replace('&', "%26")
        .replace('+', "%2B")
        .replace('@', "%40");
    let values: [&str; 2] = login.split_once(':').unwrap_or((&login, "")).into();
    let options = names.into_iter().zip(values);
    options
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

/// Replaces the user info in `url` with `***` and removes the query. Returns `None` if there is no
/// user info.
///
/// `url` may be malformed, because this function is used to report invalid URLs. Everything between
/// the scheme and the last `@` is treated as user info, because a password may contain URL
/// delimiters.
#[must_use]
pub fn redact_user_info(url: &str) -> Option<String> {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    // Option names never contain `@`. If the first option name does, the `?` was part of a
    // password.
    let split_in_password = query
        .split(['=', '&'])
        .next()
        .is_some_and(|name| name.contains('@'));
    let address = if split_in_password { url } else { address };
    if !address.contains('@') {
        return None;
    }
    let redacted: Vec<_> = address.split("://").enumerate().map(redact_part).collect();
    Some(redacted.join("://"))
}

/// Redacts the credentials in one part of a URL that was split at `://`.
///
/// Part 0 is normally the scheme, but can contain credentials if the URL has no `://`.
fn redact_part((index, part): (usize, &str)) -> String {
    let (Some(user_info), rest) = split_user_info(part, &[]) else {
        return part.to_owned();
    };
    let scheme = user_info
        .split_once(':')
        .filter(|_| index == 0)
        .map(|(scheme, _)| format!("{scheme}:"));
    // Strip the query.
    let rest = rest.split('?').next().unwrap_or_default();
    format!("{}***@{rest}", scheme.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_info_is_redacted_in_any_position() {
        for (url, redacted) in [
            ("tcp://u:geheim@h:1", "tcp://***@h:1"),
            ("tcp://geheim@h:1?jms.foo=1", "tcp://***@h:1"),
            ("vm://u:geheim@local", "vm://***@local"),
            ("t_cp://u:geheim@h:1", "t_cp://***@h:1"),
            ("://u:geheim@h:1", "://***@h:1"),
            ("tcp:u:geheim@h:1", "tcp:***@h:1"),
            ("geheim@h:1", "***@h:1"),
            ("tcp://u:ge@h/e?i:m@h:1", "tcp://***@h:1"),
            ("tcp://u:ge?heim@h:1?jms.foo=1", "tcp://***@h:1"),
            (
                "failover:(tcp://u:geheim@h1:1,tcp://h2:1)",
                "failover:(tcp://***@h1:1,tcp://h2:1)",
            ),
            (
                "failover:(tcp://h1:1,tcp://u:geheim@h2:1)?x=1",
                "failover:(tcp://h1:1,tcp://***@h2:1)",
            ),
        ] {
            assert_eq!(redact_user_info(url).as_deref(), Some(redacted), "{url}");
        }
    }

    #[test]
    fn at_sign_in_a_url_query_is_not_mistaken_for_a_credentials_separator() {
        for url in [
            "tcp://h:1?jms.userName=a@b",
            "vm://local",
            "",
            "?",
            "tcp://h:1?a=1&jms.password=@",
        ] {
            assert_eq!(redact_user_info(url), None, "{url}");
        }
    }
}
