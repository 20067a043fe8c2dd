//! Order confirmation e-mails.

use lettre::address::{AddressError, Envelope};
use lettre::message::{Mailbox, MultiPart};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::render;
use crate::order::Order;

const SENDER: &str = "Corriere Fine Foods <orders@corriere.example>";
/// Enough for an order's ID and the number of its round.
const MAX_ID_LENGTH: usize = 64;

/// The payload of a message on the `emails` queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Email {
    pub order_id: String,
    pub to_name: String,
    pub to_address: String,
    pub subject: String,
    pub text: String,
    pub html: String,
}

/// An error encoding an e-mail as a MIME message.
#[derive(Debug, Error)]
#[non_exhaustive]
pub(crate) enum EmailError {
    #[error("invalid e-mail address: {0}")]
    Address(#[from] AddressError),
    #[error(
        "invalid order ID: found {0:?}; expected 1 to {MAX_ID_LENGTH} letters, digits, `.`, `-` \
         or `_`"
    )]
    OrderId(String),
    #[error("cannot build e-mail: {0}")]
    Message(#[from] lettre::error::Error),
}

impl Email {
    pub(crate) fn confirmation(order: &Order) -> Self {
        Self {
            order_id: order.id.clone(),
            to_name: order.contact.clone(),
            to_address: order.email.to_string(),
            subject: format!("Your order {} for {}", order.id, order.company),
            text: render::text(order),
            html: render::html(order),
        }
    }

    /// Returns the order ID after checking that it is safe in a file name and in a header. The
    /// order was validated, but anyone can send to the `emails` queue or edit a dead letter.
    fn safe_id(&self) -> Result<&str, EmailError> {
        let id = &self.order_id;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if !(1..=MAX_ID_LENGTH).contains(&id.len()) || !id.chars().all(is_allowed) {
            return Err(EmailError::OrderId(
                id.chars().take(MAX_ID_LENGTH).collect(),
            ));
        }
        Ok(id)
    }

    /// Returns a file name derived from the order ID, so that a redelivery overwrites the same
    /// file.
    ///
    /// Upper-case letters are escaped to keep names unique on case-insensitive file systems.
    pub(crate) fn file_name(&self) -> Result<String, EmailError> {
        let mut name = String::from("order-");
        for c in self.safe_id()?.chars() {
            if c.is_ascii_uppercase() || c == '_' {
                name.push('_');
            }
            name.push(c.to_ascii_lowercase());
        }
        Ok(name + ".eml")
    }

    /// Builds the SMTP envelope (sender and recipient).
    pub(crate) fn envelope(&self) -> Result<Envelope, EmailError> {
        let sender: Mailbox = SENDER.parse()?;
        Ok(Envelope::new(
            Some(sender.email),
            vec![self.to_address.parse()?],
        )?)
    }

    pub(crate) fn to_mime(&self) -> Result<Vec<u8>, EmailError> {
        let to = Mailbox::new(Some(one_line(&self.to_name)), self.to_address.parse()?);
        let message = lettre::Message::builder()
            .from(SENDER.parse()?)
            .to(to)
            .subject(one_line(&self.subject))
            .message_id(Some(format!(
                "<order-{}@corriere.example>",
                self.safe_id()?
            )))
            .multipart(MultiPart::alternative_plain_html(
                self.text.clone(),
                self.html.clone(),
            ))?;
        Ok(message.formatted())
    }
}

/// Replaces control characters with spaces. This prevents header injection and a panic in lettre.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn email() -> Email {
        Email {
            order_id: "5001.2".to_owned(),
            to_name: "Søren \"Bee\" Ågård, jr.".to_owned(),
            to_address: "soren@brodsmor.example".to_owned(),
            subject: "Your order".to_owned(),
            text: "text".to_owned(),
            html: "<p>html</p>".to_owned(),
        }
    }

    fn headers(email: &Email) -> String {
        let mime = String::from_utf8(email.to_mime().unwrap()).unwrap();
        mime.split_once("\r\n\r\n").unwrap().0.to_owned()
    }

    #[test]
    fn order_fields_cannot_inject_email_headers() {
        let line_end = "x\r\nBcc: everyone@corriere.example\n\nno more headers".to_owned();
        for email in [
            Email {
                to_name: line_end.clone(),
                ..email()
            },
            Email {
                subject: line_end,
                ..email()
            },
        ] {
            let headers = headers(&email);
            let names: Vec<_> = headers
                .lines()
                .filter(|line| !line.starts_with([' ', '\t']))
                .map(|line| line.split_once(':').map_or(line, |(name, _)| name))
                .collect();
            assert_eq!(
                names,
                [
                    "From",
                    "To",
                    "Subject",
                    "Message-ID",
                    "MIME-Version",
                    "Date",
                    "Content-Type"
                ],
                "{headers}"
            );
        }
    }

    #[test]
    fn email_for_a_repeated_order_gets_a_unique_file_name_and_message_id() {
        let first = Email {
            order_id: "5001".to_owned(),
            ..email()
        };
        assert_eq!(email().file_name().unwrap(), "order-5001.2.eml");
        assert_ne!(first.file_name().unwrap(), email().file_name().unwrap());
        assert!(headers(&email()).contains("Message-ID: <order-5001.2@corriere.example>"));
    }

    #[test]
    fn file_names_are_unique_on_case_insensitive_file_systems() {
        let file_name = |id: &str| {
            Email {
                order_id: id.to_owned(),
                ..email()
            }
            .file_name()
            .unwrap()
        };
        assert_eq!(
            ["5001", "a1", "A1", "_a1", "_A1"].map(file_name),
            [
                "order-5001.eml",
                "order-a1.eml",
                "order-_a1.eml",
                "order-__a1.eml",
                "order-___a1.eml"
            ]
        );
        assert_eq!(file_name("CON"), "order-_c_o_n.eml");
    }

    #[test]
    fn email_headers_stay_within_the_line_length_limit_even_with_long_names() {
        for c in [
            'x', '"', '\\', '\n', ' ', 'é', '雪', '.', ',', '@', '<', '(',
        ] {
            let name = c.to_string().repeat(320);
            let email = Email {
                to_name: name.clone(),
                subject: format!("Your order 1 for {name}"),
                ..email()
            };
            let headers = headers(&email);
            assert!(
                headers.lines().all(|line| line.len() <= 998),
                "{c:?}: {headers}"
            );
        }
    }

    #[test]
    fn invalid_address_is_rejected() {
        let email = Email {
            to_address: "no-domain".to_owned(),
            ..email()
        };
        assert!(matches!(email.to_mime(), Err(EmailError::Address(_))));
    }

    #[test]
    fn unsafe_order_id_reaches_neither_a_file_name_nor_a_header() {
        for id in [
            "1\r\nBcc: all@corriere.example",
            "a/b",
            "",
            &"1".repeat(300),
        ] {
            let email = Email {
                order_id: id.to_owned(),
                ..email()
            };
            assert!(email.to_mime().is_err(), "{id:?}");
            let error = email.file_name().unwrap_err().to_string();
            assert!(error.starts_with("invalid order ID") && !error.contains('\n'));
        }
    }
}
