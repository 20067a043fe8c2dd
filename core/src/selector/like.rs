//! Pattern matching for the `LIKE` operator in message selectors, in time linear in the length of
//! the value.

use std::collections::BTreeMap;

/// The maximum length of a segment between two `%` wildcards, if the segment contains a `_`
/// wildcard.
pub(super) const MAX_WILDCARD_CHARS: usize = WORDS * u64::BITS as usize;
const WORDS: usize = 4;

/// Characters to match, with `None` for the `_` wildcard.
type Segment = Vec<Option<char>>;
/// A set of positions in a segment.
type Positions = [u64; WORDS];

/// A `LIKE` pattern, split into segments at its `%` wildcards.
///
/// The first segment must match at the start of the input, and the last segment at the end. Each
/// middle segment is matched at its earliest possible position, so no backtracking is needed.
pub(super) struct Pattern {
    first: Segment,
    middle: Vec<Needle>,
    /// `None` if the pattern has no `%` wildcard.
    last: Option<Segment>,
}

/// A segment that can match anywhere.
enum Needle {
    Literal(String),
    Wildcards(Box<ShiftAnd>),
}

/// The Shift-And search (Baeza-Yates and Gonnet, 1992), which advances all partial matches at once.
struct ShiftAnd {
    length: usize,
    /// The positions of the `_` wildcards.
    wildcards: Positions,
    /// The positions that each character matches, including `wildcards`. Sorted by character.
    characters: Vec<(char, Positions)>,
}

impl Pattern {
    /// Parses a pattern. Returns `None` if a segment exceeds [`MAX_WILDCARD_CHARS`].
    pub(super) fn new(pattern: &str, escape: Option<char>) -> Option<Self> {
        let mut segments = Vec::new();
        let mut current = Vec::new();
        let mut input = pattern.chars().peekable();
        while let Some(c) = input.next() {
            match (
                c,
                input.next_if(|next| Some(c) == escape && ['%', '_', c].contains(next)),
            ) {
                (_, Some(escaped)) => current.push(Some(escaped)),
                ('%', None) => segments.push(std::mem::take(&mut current)),
                ('_', None) => current.push(None),
                (_, None) => current.push(Some(c)),
            }
        }

        let mut segments = segments.into_iter();
        let Some(first) = segments.next() else {
            return Some(Self {
                first: current,
                middle: Vec::new(),
                last: None,
            });
        };
        let middle = segments
            .filter(|it| !it.is_empty())
            .map(|it| Needle::new(&it))
            .collect::<Option<_>>()?;
        Some(Self {
            first,
            middle,
            last: Some(current),
        })
    }

    /// Returns the cost of searching the value, as a number of plain scans over it.
    pub(super) fn scans(&self) -> u64 {
        let scans = |needle: &Needle| {
            if matches!(needle, Needle::Literal(_)) {
                1
            } else {
                4
            }
        };
        self.middle.iter().map(scans).max().unwrap_or(0)
    }

    /// Returns the length of the pattern, not counting its `%` wildcards.
    pub(super) fn size(&self) -> usize {
        let middle = self.middle.iter().map(|needle| match needle {
            Needle::Literal(literal) => literal.len(),
            Needle::Wildcards(search) => search.length,
        });
        self.first.len() + middle.sum::<usize>() + self.last.as_ref().map_or(0, Vec::len)
    }

    pub(super) fn matches(&self, value: &str) -> bool {
        let mut rest = value.chars();
        if !consume(self.first.iter(), &mut rest) {
            return false;
        }
        let Some(last) = &self.last else {
            return rest.as_str().is_empty();
        };
        let rest = self
            .middle
            .iter()
            .try_fold(rest.as_str(), |rest, needle| needle.find(rest));
        rest.is_some_and(|rest| consume(last.iter().rev(), rest.chars().rev()))
    }
}

impl Needle {
    fn new(segment: &[Option<char>]) -> Option<Self> {
        match segment.iter().copied().collect::<Option<String>>() {
            Some(literal) => Some(Self::Literal(literal)),
            None if segment.len() > MAX_WILDCARD_CHARS => None,
            None => Some(Self::Wildcards(Box::new(ShiftAnd::new(segment)))),
        }
    }

    /// Finds the first occurrence of this segment in `value` and returns the text after the match.
    fn find<'a>(&self, value: &'a str) -> Option<&'a str> {
        match self {
            Self::Literal(literal) => value.split_once(literal).map(|(_, rest)| rest),
            Self::Wildcards(search) => search.find(value),
        }
    }
}

impl ShiftAnd {
    fn new(segment: &[Option<char>]) -> Self {
        let mut wildcards = Positions::default();
        for (at, _) in segment.iter().enumerate().filter(|(_, it)| it.is_none()) {
            wildcards[at / 64] |= 1 << (at % 64);
        }
        let mut characters = BTreeMap::new();
        for (at, character) in segment.iter().enumerate() {
            if let Some(character) = *character {
                characters.entry(character).or_insert(wildcards)[at / 64] |= 1 << (at % 64);
            }
        }
        Self {
            length: segment.len(),
            wildcards,
            characters: characters.into_iter().collect(),
        }
    }

    fn find<'a>(&self, value: &'a str) -> Option<&'a str> {
        let last_word = (self.length - 1) / 64;
        let last_bit = 1_u64 << ((self.length - 1) % 64);

        // Bit `n` is set if the text read so far ends with the first `n + 1` characters of the
        // segment.
        let mut partial = Positions::default();
        let mut rest = value.chars();
        while let Some(character) = rest.next() {
            let matching = match self
                .characters
                .binary_search_by_key(&character, |(it, _)| *it)
            {
                Ok(index) => &self.characters[index].1,
                Err(_) => &self.wildcards,
            };

            let mut carry = 1;
            for (word, matching) in partial.iter_mut().zip(matching) {
                let next_carry = *word >> 63;
                *word = ((*word << 1) | carry) & matching;
                carry = next_carry;
            }

            if partial[last_word] & last_bit != 0 {
                return Some(rest.as_str());
            }
        }
        None
    }
}

fn consume<'a>(
    mut pattern: impl Iterator<Item = &'a Option<char>>,
    mut value: impl Iterator<Item = char>,
) -> bool {
    pattern.all(|expected| {
        value
            .next()
            .is_some_and(|c| expected.is_none_or(|expected| c == expected))
    })
}
