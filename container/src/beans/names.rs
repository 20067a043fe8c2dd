//! Derives default bean names from type names.

/// Returns the default bean name for a type: `SmtpMailer` becomes `smtp_mailer`.
pub(crate) fn default_bean_name(type_name: &str) -> String {
    let plain = type_name.split('<').next().unwrap_or(type_name);
    let last = plain.rsplit("::").next().unwrap_or(plain);
    if last.is_empty()
        || !last
            .chars()
            .all(|letter| letter.is_alphanumeric() || letter == '_')
    {
        // Tuples, arrays and references have no simple name.
        return type_name.to_owned();
    }
    snake_case(last)
}

fn snake_case(name: &str) -> String {
    let letters: Vec<char> = name.chars().collect();
    let mut output = String::with_capacity(name.len() + 4);

    for (index, letter) in letters.iter().enumerate() {
        let before = index.checked_sub(1).and_then(|before| letters.get(before));
        let begins_word = letter.is_uppercase()
            && before.is_some_and(|before| {
                let after = letters.get(index + 1);
                let ends_capitals =
                    before.is_uppercase() && after.is_some_and(|after| after.is_lowercase());
                before.is_lowercase() || before.is_numeric() || ends_capitals
            });

        if begins_word {
            output.push('_');
        }
        output.extend(letter.to_lowercase());
    }

    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_bean_name_is_the_unqualified_type_name_in_snake_case() {
        for (type_name, expected) in [
            ("shop::mail::SmtpMailer", "smtp_mailer"),
            ("Outbox", "outbox"),
            ("shop::HTTPServer", "http_server"),
            ("shop::Http2Server", "http2_server"),
            ("shop::A", "a"),
            ("shop::my_type", "my_type"),
            (
                "std::sync::mutex::Mutex<core::option::Option<shop::Order>>",
                "mutex",
            ),
            ("u8", "u8"),
            ("(shop::A, shop::B)", "(shop::A, shop::B)"),
            ("[u8; 4]", "[u8; 4]"),
            ("&str", "&str"),
        ] {
            assert_eq!(default_bean_name(type_name), expected, "{type_name}");
        }
    }
}
