//! Reads lines of text from a file or a pipe.

use std::io::{BufRead, BufReader, Read};

use anyhow::{Context, Result};
use corriere_core::encoding;

/// Returns the lines of `input`, without byte order marks and line ends. UTF-8 is read line by
/// line, so it may be larger than the memory.
pub(crate) fn lines<'a>(
    input: impl Read + 'a,
) -> Result<Box<dyn Iterator<Item = Result<String>> + 'a>> {
    let mut input = BufReader::new(input);
    // A byte of a UTF-16 character can equal a line feed, so UTF-16 is decoded before it is split.
    // Its byte order marks start with bytes that UTF-8 never uses.
    if matches!(input.fill_buf()?, [0xfe | 0xff, ..]) {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let text = encoding::decode(&bytes, None)?;
        let lines: Vec<_> = text.lines().map(str::to_owned).collect();
        return Ok(Box::new(lines.into_iter().map(Ok)));
    }

    let lines = input.split(b'\n').zip(1_u64..).map(|(line, number)| {
        let line = line?;
        let line = line.strip_suffix(b"\r").unwrap_or(&line);
        let text = encoding::decode(line, None).with_context(|| format!("line {number}"))?;
        Ok(text.into_owned())
    });
    Ok(Box::new(lines))
}
