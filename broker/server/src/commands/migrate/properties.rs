//! Java properties files and Spring's `${name}` placeholders.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use super::translator::Translator;
use super::xml::Element;

const MAX_FILE_BYTES: u64 = 16 << 20;
/// Ends the expansion of placeholders that refer to each other.
const MAX_SUBSTITUTIONS: usize = 64;

impl Translator {
    /// Reads the files of the placeholder configurers.
    pub(super) fn load_properties(&mut self, beans: &Element) {
        for bean in &beans.children {
            if !bean.kind().ends_with("PlaceholderConfigurer")
                && bean.name != "property-placeholder"
            {
                continue;
            }
            bean.is_read.set(true);
            for attribute in ["location", "locations"]
                .into_iter()
                .filter_map(|name| bean.attribute(name))
            {
                for location in attribute.value.split(',') {
                    match self
                        .locate(location.trim())
                        .and_then(|path| read_properties(&path))
                    {
                        Ok(properties) => self.properties.extend(properties),
                        Err(error) => self.change(bean, &attribute.name, format!("{error:#}")),
                    }
                }
            }
        }
    }

    /// Returns the path of a Spring resource. ActiveMQ has its configuration directory on the class
    /// path.
    pub(super) fn locate(&self, location: &str) -> Result<PathBuf> {
        let base = self
            .source_directory
            .parent()
            .unwrap_or(&self.source_directory);
        let guesses = [
            ("activemq.conf", self.source_directory.as_path()),
            ("activemq.base", base),
            ("activemq.home", base),
        ];
        let location = self.resolve(location, &guesses)?;
        let path = match location.split_once(':') {
            Some(("classpath", path)) => path.trim_start_matches('/'),
            Some(("file", path)) if path.starts_with("///") => &path[2..],
            Some(("file", path)) if !path.starts_with("//") => path,
            None => location.as_str(),
            Some(_) => bail!("URLs are never loaded; pass the properties with `-D NAME=VALUE`"),
        };
        Ok(self.source_directory.join(path))
    }

    /// Replaces the placeholders in `text`. `guesses` apply to names that nothing else defines.
    pub(super) fn resolve(&self, text: &str, guesses: &[(&str, &Path)]) -> Result<String> {
        let mut text = text.to_owned();
        for _ in 0..MAX_SUBSTITUTIONS {
            let Some((before, rest)) = text.rsplit_once("${") else {
                return Ok(text);
            };
            let (placeholder, after) = rest
                .split_once('}')
                .context("a placeholder is not closed")?;
            let (name, default) = match placeholder.split_once(':') {
                Some((name, default)) => (name, Some(default)),
                None => (placeholder, None),
            };
            let value = if let Some(value) = self.overrides.get(name).or(self.properties.get(name))
            {
                value.clone()
            } else if let Ok(value) = std::env::var(name) {
                value
            } else if let Some((_, path)) = guesses.iter().find(|(guessed, _)| *guessed == name) {
                path.display().to_string()
            } else if let Some(default) = default {
                default.to_owned()
            } else {
                bail!("the property `{name}` is not defined; pass `-D {name}=VALUE`");
            };
            text = format!("{before}{value}{after}");
        }
        bail!("the placeholders refer to each other")
    }
}

/// Reads a regular file of limited size.
pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    let failed = || format!("cannot read {}", path.display());
    let metadata = fs::metadata(path).with_context(failed)?;
    ensure!(
        metadata.is_file() && metadata.len() <= MAX_FILE_BYTES,
        "{}: expected a file of up to 16 MiB",
        failed()
    );
    fs::read(path).with_context(failed)
}

pub(super) fn read_properties(path: &Path) -> Result<BTreeMap<String, String>> {
    // The format prescribes ISO 8859-1, and a password must stay what ActiveMQ has read.
    let text: String = read(path)?.into_iter().map(char::from).collect();
    let mut properties = BTreeMap::new();
    let mut lines = text.lines().map(str::trim_ascii_start);
    while let Some(line) = lines.next() {
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let mut line = line.to_owned();
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            line.push_str(lines.next().unwrap_or_default());
        }
        let (key, rest) = unescape(&line, &['=', ':', ' ', '\t']);
        let rest = rest.trim_ascii_start();
        let (value, _) = unescape(
            rest.strip_prefix(['=', ':'])
                .unwrap_or(rest)
                .trim_ascii_start(),
            &[],
        );
        properties.insert(key, value);
    }
    Ok(properties)
}

/// Decodes `text` up to the first unescaped separator, and returns the rest too.
fn unescape<'a>(text: &'a str, separators: &[char]) -> (String, &'a str) {
    let mut units: Vec<u16> = Vec::new();
    let mut characters = text.chars();
    while !characters.as_str().starts_with(separators) {
        let Some(mut character) = characters.next() else {
            break;
        };
        if character == '\\' {
            character = match characters.next() {
                Some('u') => {
                    let digits: String = characters.by_ref().take(4).collect();
                    units.push(u16::from_str_radix(&digits, 16).unwrap_or(0xfffd));
                    continue;
                }
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\x0c',
                Some(other) => other,
                None => break,
            };
        }
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    (String::from_utf16_lossy(&units), characters.as_str())
}
