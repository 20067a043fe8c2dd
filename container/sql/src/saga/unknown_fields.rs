//! Keeps the fields of a stored state that this program does not know.
//!
//! During a rolling deployment, the old release saves states that the new release has extended.
//! Three versions of the JSON show what the old release would lose:
//!
//! - The *stored* JSON.
//! - The *known* JSON, which is the stored JSON after reading it and writing it back.
//! - The *changed* JSON, which is the state after the saga's method.
//!
//! A field that is stored but not known is put back, if its enclosing object still exists.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::value::RawValue;

/// A JSON value. Unlike `serde_json::Value`, it keeps the order of fields and the digits of
/// numbers.
#[derive(Clone)]
enum Json<'a> {
    Object(Vec<Field<'a>>),
    Array(Vec<Self>),
    Scalar(&'a str),
}

#[derive(Clone)]
struct Field<'a> {
    name: String,
    value: Json<'a>,
    /// The kind of the field, if it has been put back.
    restored: Option<FieldKind>,
}

/// The name of a field, and the names of its known siblings. The siblings stand for the enclosing
/// type, so that one check covers a field in all elements of a list.
type FieldKind = (String, BTreeSet<String>);

/// Returns `changed` with the unknown fields of `stored`, or `None` if there is nothing to add.
///
/// `rewrite` reads JSON as the state's type, and writes it back.
pub(super) fn restore(
    stored: &[u8],
    changed: &[u8],
    rewrite: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let known = rewrite(stored)?;
    if known == stored {
        return None;
    }

    let mut merged = Json::parse(changed)?;
    let mut kinds = BTreeSet::new();
    merged.put_back(&Json::parse(stored)?, &Json::parse(&known)?, &mut kinds);
    if kinds.is_empty() {
        return None;
    }

    // The type can read a field that it never writes, such as an alias. Putting that field back
    // would change the state. Serde refuses a field that it reads if the field occurs twice, which
    // also reveals a field whose effect the written JSON does not show.
    let meaning = |json: &[u8]| Some(Json::parse(&rewrite(json)?)?.canonical());
    let expected = meaning(changed)?;
    let mut accepted = BTreeSet::new();
    for kind in &kinds {
        accepted.insert(kind);
        let is_ignored = [1, 2].into_iter().all(|copies| {
            meaning(merged.to_text(&accepted, copies).as_bytes()).as_ref() == Some(&expected)
        });
        if !is_ignored {
            accepted.remove(kind);
        }
    }
    Some(merged.to_text(&accepted, 1).into_bytes())
}

impl<'a> Json<'a> {
    fn parse(json: &'a [u8]) -> Option<Self> {
        Self::of(serde_json::from_slice(json).ok()?)
    }

    fn of(raw: &'a RawValue) -> Option<Self> {
        let text = raw.get();
        if text.starts_with('[') {
            let elements: Vec<&RawValue> = serde_json::from_str(text).ok()?;
            let elements: Option<_> = elements.into_iter().map(Self::of).collect();
            return elements.map(Self::Array);
        }
        if !text.starts_with('{') {
            return Some(Self::Scalar(text));
        }

        let entries: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
        let mut entries = Vec::from_iter(entries);
        // Each value is a slice of `text`, so its address gives its position.
        entries.sort_by_key(|(_, value)| value.get().as_ptr());
        let mut fields = Vec::new();
        for (name, value) in entries {
            fields.push(Field {
                name,
                value: Self::of(value)?,
                restored: None,
            });
        }
        Some(Self::Object(fields))
    }

    /// Adds what `stored` has beyond `known`, and collects the `kinds` of the added fields.
    fn put_back(&mut self, stored: &Self, known: &Self, kinds: &mut BTreeSet<FieldKind>) {
        match (self, stored, known) {
            (Self::Object(changed), Self::Object(stored), Self::Object(known)) => {
                put_back_fields(changed, stored, known, kinds);
            }
            (Self::Array(changed), Self::Array(stored), Self::Array(known)) => {
                let sources = sources_of(known, stored);
                let predecessors = predecessors_of(changed, known);
                for (element, predecessor) in changed.iter_mut().zip(predecessors) {
                    if let Some(index) = predecessor
                        && let Some(source) = sources[index]
                    {
                        element.put_back(&stored[source], &known[index], kinds);
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns whether the values agree in all fields that both have. Lists are not compared,
    /// because a set has no order.
    fn agrees_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Object(own), Self::Object(others)) => own.iter().all(|field| {
                let other = others.iter().find(|other| other.name == field.name);
                other.is_none_or(|other| field.value.agrees_with(&other.value))
            }),
            (Self::Array(_), Self::Array(_)) => true,
            (Self::Scalar(own), Self::Scalar(other)) => own == other,
            _ => false,
        }
    }

    /// Returns a text that is the same for equal values. It ignores all order, because a `HashMap`
    /// or a `HashSet` has another order each time that it is read.
    fn canonical(&self) -> String {
        let mut parts: Vec<_> = match self {
            Self::Object(fields) => fields
                .iter()
                .map(|field| format!("{:?}:{}", field.name, field.value.canonical()))
                .collect(),
            Self::Array(elements) => elements.iter().map(Self::canonical).collect(),
            Self::Scalar(text) => return (*text).to_owned(),
        };
        parts.sort_unstable();
        format!("({})", parts.join(","))
    }

    /// Writes the JSON, with `copies` of each restored field whose kind is `accepted`.
    fn to_text(&self, accepted: &BTreeSet<&FieldKind>, copies: usize) -> String {
        match self {
            Self::Object(fields) => {
                let mut parts = Vec::new();
                for field in fields {
                    let count = match &field.restored {
                        None => 1,
                        Some(kind) if accepted.contains(kind) => copies,
                        Some(_) => continue,
                    };
                    let name = serde_json::Value::from(field.name.as_str());
                    let text = format!("{name}:{}", field.value.to_text(accepted, copies));
                    parts.extend(std::iter::repeat_n(text, count));
                }
                format!("{{{}}}", parts.join(","))
            }
            Self::Array(elements) => {
                let parts = Vec::from_iter(elements.iter().map(|it| it.to_text(accepted, copies)));
                format!("[{}]", parts.join(","))
            }
            Self::Scalar(text) => (*text).to_owned(),
        }
    }
}

fn put_back_fields<'a>(
    changed: &mut Vec<Field<'a>>,
    stored: &[Field<'a>],
    known: &[Field<'a>],
    kinds: &mut BTreeSet<FieldKind>,
) {
    let known: HashMap<_, _> = known.iter().map(|it| (&it.name, &it.value)).collect();
    let positions: HashMap<_, _> = changed.iter().map(|it| it.name.clone()).zip(0..).collect();
    for field in stored {
        match (known.get(&field.name), positions.get(&field.name)) {
            (Some(known), Some(&position)) => {
                let changed: &mut Field<'_> = &mut changed[position];
                changed.value.put_back(&field.value, known, kinds);
            }
            (None, None) => {
                let kind = (field.name.clone(), positions.keys().cloned().collect());
                let restored = Some(kind.clone());
                kinds.insert(kind);
                changed.push(Field {
                    restored,
                    ..field.clone()
                });
            }
            // The method has removed or set the field, so the program knows it.
            (Some(_), None) | (None, Some(_)) => {}
        }
    }
}

/// Returns the index of the stored element from which each `known` element was read. The indexes
/// differ if the list is a set.
fn sources_of(known: &[Json<'_>], stored: &[Json<'_>]) -> Vec<Option<usize>> {
    let (mut sources, mut unused) = pair_equal_elements(known, stored);
    for (index, element) in known.iter().enumerate() {
        if sources[index].is_none() {
            let mut candidates = unused.range(index..).chain(unused.range(..index)).copied();
            let source = candidates.find(|source| element.agrees_with(&stored[*source]));
            sources[index] = unused.take(&source.unwrap_or(index));
        }
    }
    sources
}

/// Returns the index that each `changed` element had in `known`. An element that the method has
/// changed is recognised by the element before it, or else by its index.
fn predecessors_of(changed: &[Json<'_>], known: &[Json<'_>]) -> Vec<Option<usize>> {
    let (mut predecessors, mut unused) = pair_equal_elements(changed, known);
    let mut next = 0;
    for (index, predecessor) in predecessors.iter_mut().enumerate() {
        if predecessor.is_none() {
            *predecessor = unused.take(&next).or_else(|| unused.take(&index));
        }
        next = predecessor.map_or(next, |it| it + 1);
    }
    predecessors
}

/// Pairs each of the `elements` with an equal element of `others`. Returns the index of each
/// partner, and the indexes in `others` that have no partner.
fn pair_equal_elements(
    elements: &[Json<'_>],
    others: &[Json<'_>],
) -> (Vec<Option<usize>>, BTreeSet<usize>) {
    let elements = Vec::from_iter(elements.iter().map(Json::canonical));
    let others = Vec::from_iter(others.iter().map(Json::canonical));
    // If one of several equal elements has changed, the other elements must keep their places.
    let has_stayed =
        |index: usize| elements.len() == others.len() && elements[index] == others[index];

    let mut free = HashMap::<&str, Vec<usize>>::new();
    for (index, text) in others.iter().enumerate().rev() {
        if !has_stayed(index) {
            free.entry(text).or_default().push(index);
        }
    }

    let mut partners = Vec::new();
    for (index, text) in elements.iter().enumerate() {
        partners.push(if has_stayed(index) {
            Some(index)
        } else {
            free.get_mut(text.as_str()).and_then(Vec::pop)
        });
    }
    (partners, free.into_values().flatten().collect())
}
