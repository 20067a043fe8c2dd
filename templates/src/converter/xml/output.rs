//! Builds the text of a document. `write.rs` decides what goes into it.

use corriere_core::xml::is_name;

use super::error::Error;
use super::hint::{Hint, is_space};
use crate::converter::lossless::MAX_DEPTH;

/// An element that has not ended yet. The numbers are offsets in the text.
struct Open {
    name_start: usize,
    name_end: usize,
    /// The `>` of the start tag, before which further attributes go.
    tag_end: usize,
    /// Whether a reader can see that the element is a struct.
    has_fields: bool,
}

#[derive(Default)]
pub(super) struct Output {
    pub(super) text: String,
    /// The last number, key or word, before it goes into the text.
    pub(super) word: String,
    pub(super) is_word_quoted: bool,
    open: Vec<Open>,
    /// The declared prefixes, each with the depth of its element.
    prefixes: Vec<(usize, String)>,
    is_after_text: bool,
}

impl Output {
    pub(super) fn depth(&self) -> usize {
        self.open.len()
    }

    pub(super) fn is_declared(&self, prefix: &str) -> bool {
        self.prefixes.iter().any(|(_, it)| it == prefix)
    }

    /// Starts an element. The caller has checked `name`.
    pub(super) fn open(&mut self, name: &str) -> Result<(), Error> {
        if self.open.len() == usize::from(MAX_DEPTH) {
            return Err(Error::new(
                "it has more than 128 levels of nesting; flatten it",
            ));
        }
        self.set_has_fields();
        let name_start = self.text.len() + 1;
        self.text.push('<');
        self.text.push_str(name);
        self.open.push(Open {
            name_start,
            name_end: self.text.len(),
            tag_end: self.text.len(),
            has_fields: false,
        });
        self.text.push('>');
        self.is_after_text = false;
        Ok(())
    }

    pub(super) fn close(&mut self) {
        let element = self.open.pop().expect("each element is closed once");
        if self.text.len() == element.tag_end + 1 {
            self.text.pop();
            self.text.push_str("/>");
        } else {
            self.text.push_str("</");
            self.text
                .extend_from_within(element.name_start..element.name_end);
            self.text.push('>');
        }
        self.prefixes.retain(|(depth, _)| *depth <= self.open.len());
        self.is_after_text = false;
    }

    pub(super) fn close_to(&mut self, depth: usize) {
        while self.open.len() > depth {
            self.close();
        }
    }

    /// Ends the element of a struct or a map.
    pub(super) fn close_struct(&mut self) {
        if let Some(element) = self.open.last() {
            // An empty root is always read as a struct.
            let is_empty_root = self.open.len() == 1 && self.text.len() == element.tag_end + 1;
            if !element.has_fields && !is_empty_root {
                self.hint(Hint::Map, "");
            }
        }
        self.close();
    }

    fn set_has_fields(&mut self) {
        if let Some(element) = self.open.last_mut() {
            element.has_fields = true;
        }
    }

    pub(super) fn hint(&mut self, hint: Hint, name: &str) {
        if matches!(hint, Hint::None | Hint::Empty) {
            self.set_has_fields();
        }
        hint.write(name, &mut self.text);
    }

    /// Adds an attribute to the current element, even if that already has content.
    pub(super) fn attribute(
        &mut self,
        name: &str,
        value: &str,
        is_quoted: bool,
    ) -> Result<(), Error> {
        let quote = if is_quoted { '\'' } else { '"' };
        let element = self.open.last_mut().expect("an attribute is in a struct");
        let content = self.text.split_off(element.tag_end);
        self.text.extend([" ", name, "="]);
        self.text.push(quote);
        escape(value, Some(quote), &mut self.text)?;
        self.text.push(quote);
        element.tag_end = self.text.len();
        element.has_fields |= name != "xmlns" && !name.contains(':');
        self.text.push_str(&content);

        if let Some(prefix) = name.strip_prefix("xmlns:") {
            self.prefixes.push((self.open.len(), prefix.to_owned()));
        }
        Ok(())
    }

    pub(super) fn content(&mut self, text: &str, is_quoted: bool) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_after_text, true) {
            return Err(Error::new(
                "XML would join this text and the text before it; put an element between them",
            ));
        }
        if !is_quoted {
            return escape(text, None, &mut self.text);
        }
        // CDATA cannot hold every text, but a section at the start quotes the whole text.
        let is_plain = |it: char| it.is_ascii_alphanumeric() || " \t\n.-".contains(it);
        let (plain, rest) = text.split_at(text.find(|it| !is_plain(it)).unwrap_or(text.len()));
        self.text.extend(["<![CDATA[", plain, "]]>"]);
        escape(rest, None, &mut self.text)
    }
}

/// Appends `text` as content, or as the value of an attribute between `quote`s.
fn escape(text: &str, quote: Option<char>, out: &mut String) -> Result<(), Error> {
    let mut done = 0;
    for (index, byte) in text.bytes().enumerate() {
        let escaped = match byte {
            b'<' => "&lt;",
            b'>' => "&gt;",
            b'&' => "&amp;",
            // A parser would normalise these line ends and tabs.
            b'\r' => "&#13;",
            b'\n' if quote.is_some() => "&#10;",
            b'\t' if quote.is_some() => "&#9;",
            b'"' if quote == Some('"') => "&quot;",
            b'\'' if quote == Some('\'') => "&apos;",
            0..0x20 if !is_space(byte.into()) => return Err(forbidden_character()),
            0xef if text[index..].starts_with(['\u{fffe}', '\u{ffff}']) => {
                return Err(forbidden_character());
            }
            _ => continue,
        };
        out.push_str(&text[done..index]);
        out.push_str(escaped);
        done = index + 1;
    }
    out.push_str(&text[done..]);
    Ok(())
}

fn forbidden_character() -> Error {
    Error::new(
        "XML 1.0 cannot hold control characters, U+FFFE or U+FFFF; remove them, or encode the text \
         in Base64",
    )
}

/// Returns whether `name` is a valid name, with or without a prefix.
pub(super) fn is_qualified_name(name: &str) -> bool {
    // The usual names need no decoding.
    let is_usual = |it: u8| it.is_ascii_alphabetic() || it == b'_';
    if !name.is_empty() && name.bytes().all(is_usual) {
        return true;
    }
    match name.split_once(':') {
        Some((prefix, local)) => is_name(prefix) && is_name(local),
        None => is_name(name),
    }
}
