//! Pattern matching for the `LIKE` operator in message selectors.

/// A `LIKE` pattern, split into segments at its `%` wildcards.
///
/// The first segment must match at the start of the input, and the last segment at the end. Each middle
/// segment is matched at its earliest possible position, so no backtracking is needed.
pub(super) struct Pattern(Vec<Segment>);

struct Segment {
    /// Characters to match, with `None` for the `_` wildcard.
    characters: Vec<Option<char>>,
    /// The segment as a plain string, or `None` if it contains a `_` wildcard. A plain string allows a
    /// linear-time substring search.
    literal: Option<String>,
}

impl Pattern {
    pub(super) fn new(pattern: &str, escape: Option<char>) -> Self {
        let (mut segments, mut current) = (Vec::new(), Vec::new());
        let mut input = pattern.chars().peekable();
        while let Some(c) = input.next() {
            match (c, input.next_if(|next| Some(c) == escape && ['%', '_', c].contains(next))) {
                (_, Some(escaped)) => current.push(Some(escaped)),
                ('%', None) => segments.push(Segment::new(std::mem::take(&mut current))),
                ('_', None) => current.push(None),
                (_, None) => current.push(Some(c)),
            }
        }
        segments.push(Segment::new(current));
        Self(segments)
    }

    /// Returns the worst-case cost of matching this pattern, as a number of passes over the input string.
    pub(super) fn cost(&self) -> usize {
        let [_, middle @ .., _] = &self.0[..] else { return 0 };
        let cost = |segment: &Segment| if segment.literal.is_some() { 1 } else { segment.characters.len() };
        middle.iter().map(cost).max().unwrap_or(0)
    }

    pub(super) fn matches(&self, value: &str) -> bool {
        let [first, middle @ .., last] = &self.0[..] else { return self.0[0].strip(value) == Some("") };
        first
            .strip(value)
            .and_then(|rest| middle.iter().try_fold(rest, |rest, segment| segment.find(rest)))
            .is_some_and(|rest| consume(last.characters.iter().rev(), rest.chars().rev()))
    }
}

impl Segment {
    fn new(characters: Vec<Option<char>>) -> Self {
        Self { literal: characters.iter().copied().collect(), characters }
    }

    /// If `value` starts with this segment, returns the text after the match.
    fn strip<'a>(&self, value: &'a str) -> Option<&'a str> {
        let mut rest = value.chars();
        consume(self.characters.iter(), &mut rest).then_some(rest.as_str())
    }

    /// Finds the first occurrence of this segment in `value` and returns the text after the match.
    fn find<'a>(&self, value: &'a str) -> Option<&'a str> {
        match &self.literal {
            Some(literal) => value.split_once(literal).map(|(_, rest)| rest),
            None => value.char_indices().find_map(|(at, _)| self.strip(&value[at..])),
        }
    }
}

fn consume<'a>(
    mut pattern: impl Iterator<Item = &'a Option<char>>,
    mut value: impl Iterator<Item = char>,
) -> bool {
    pattern.all(|expected| value.next().is_some_and(|c| expected.is_none_or(|expected| c == expected)))
}
