//! Checks that comments and Markdown prose are wrapped at 100 columns.
//!
//! Stable rustfmt wraps only code. Tables, headings, code blocks, fixtures and generated text are
//! exempt. So is a line that a single link or literal makes too long.

use anyhow::Result;

use crate::workspace::{Workspace, report_violations};

const MAX_COLUMNS: usize = 100;
/// The width above which a link or a literal may not fit on a line with its indentation.
const LONG_WORD_COLUMNS: usize = 80;

/// The extension of each checked kind of file, and what begins a line of prose in it.
const PROSE_MARKERS: &[(&str, &[&str])] = &[
    (".md", &[""]),
    (".rs", &["///", "//!", "//"]),
    (".sql", &["--"]),
    (".js", &["//", "/**", "* "]),
    (".sh", &["# "]),
    (".toml", &["# "]),
];

/// The directories with fixtures, or with the code of other projects.
const EXEMPT_DIRECTORIES: &[&str] = &["fixtures", "node_modules", "ui", "vendor"];

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let root = &workspace.metadata.workspace_root;
    let mut violations = Vec::new();
    for (extension, markers) in PROSE_MARKERS {
        for file in workspace.files(root, extension)? {
            let path = file.strip_prefix(root)?;
            if EXEMPT_DIRECTORIES
                .iter()
                .any(|name| path.iter().any(|part| part == *name))
            {
                continue;
            }

            for line in long_lines(&workspace.shell.read_file(&file)?, markers) {
                violations.push(format!("{}:{line}", path.display()));
            }
        }
    }
    report_violations("wrap comments and prose at 100 columns", &violations)
}

/// Returns the numbers of the lines that should be wrapped. The first line has the number 1.
fn long_lines(text: &str, markers: &[&str]) -> Vec<usize> {
    let mut numbers = Vec::new();
    let mut is_verbatim = false;
    for (number, line) in (1..).zip(text.lines()) {
        let Some(prose) = markers
            .iter()
            .find_map(|it| line.trim_start().strip_prefix(it))
        else {
            is_verbatim = false;
            continue;
        };

        let prose = prose.trim_start();
        if prose.starts_with("<!-- Generated") {
            break;
        }
        if ["```", "<!-- keys:", "<!-- end of keys"]
            .iter()
            .any(|it| prose.starts_with(it))
        {
            is_verbatim = !is_verbatim;
        }

        let is_exempt = is_verbatim || prose.starts_with(['|', '#']);
        if !is_exempt && line.chars().count() > MAX_COLUMNS && !has_long_word(prose) {
            numbers.push(number);
        }
    }
    numbers
}

/// Returns whether `prose` has a word that is too long to wrap. A link or a literal is one word.
fn has_long_word(prose: &str) -> bool {
    let mut closer = None;
    let words = prose.split(|character| {
        match (closer, character) {
            (None, '`') => closer = Some('`'),
            (None, '[') => closer = Some(']'),
            (Some(expected), _) if character == expected => closer = None,
            _ => {}
        }
        character == ' ' && closer.is_none()
    });
    let longest = words.map(|word| word.chars().count()).max().unwrap_or(0);
    longest > LONG_WORD_COLUMNS && closer.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prose_that_can_be_wrapped_is_reported() {
        let long = "word ".repeat(21);
        let page = format!("| {long}\n```\n{long}\n```\n`{long}`\n[{long}](a)\n[a](b) {long}");
        assert_eq!(long_lines(&page, &[""]), [7]);
        assert_eq!(long_lines(&format!("[{long}"), &[""]), [1]);

        let source = format!("f(\"{long}\");\n    // {long}\n// {}", &long[..97]);
        assert_eq!(long_lines(&source, &["//"]), [2]);
    }
}
