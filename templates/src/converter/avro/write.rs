//! Matches a value with its schema, and writes it as Avro.

use std::borrow::Cow;
use std::fmt;

use apache_avro::Schema;
use apache_avro::schema::{RecordField, RecordSchema, SchemaKind, UnionSchema};

use super::forms::{Form, Forms};
use super::node::{Entry, Node};
use super::scalar::{put_bytes, put_default, put_long, put_value};
use super::{AvroSchema, DEFAULT_ATTRIBUTE, MAX_DEPTH, max_values, wrapped_field};

impl AvroSchema {
    /// Appends `node` to `body`, and returns the forms of its values.
    pub(super) fn write(&self, node: &Node, body: &mut Vec<u8>) -> Result<Forms<'_>, Mismatch> {
        if let (true, Node::Bytes(bytes)) = (self.is_raw(), node) {
            body.extend_from_slice(bytes);
            return Ok(Forms::default());
        }

        let start = body.len();
        let (values, forms) = Writer::run(self, node, body, usize::MAX)?;
        let limit = max_values(body.len() - start);
        if values > limit {
            // The limit is known only now. A second pass finds the field at which a reader fails.
            Writer::run(self, node, &mut Vec::new(), limit)?;
        }
        Ok(forms)
    }
}

/// The place and the reason why a value does not fit its schema. Neither quotes the value.
#[derive(Debug)]
pub(super) struct Mismatch {
    /// The path of the field, such as `.lines[2].price`.
    path: String,
    reason: Reason,
}

/// A union tries its branches in turn, so the common reasons allocate nothing.
#[derive(Debug)]
enum Reason {
    /// A description of the value, and the type that cannot hold it.
    Type(&'static str, SchemaKind),
    /// A limit of the reader, against which another branch of a union does not help.
    Limit(String),
    Other(Cow<'static, str>),
}

impl Mismatch {
    fn new(reason: Reason) -> Self {
        Self {
            path: String::new(),
            reason,
        }
    }

    fn other(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Reason::Other(reason.into()))
    }

    fn within(mut self, parent: &str) -> Self {
        self.path.insert_str(0, parent);
        self
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.trim_start_matches('.') {
            "" => f.write_str("it")?,
            path => write!(f, "`{path}`")?,
        }
        write!(f, " does not fit the Avro schema: {}", self.reason)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Type(value, kind) => write!(f, "{value} is not a valid `{kind:?}`"),
            Self::Limit(reason) => f.write_str(reason),
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

struct Writer<'a, 'b> {
    schemas: &'a AvroSchema,
    body: &'b mut Vec<u8>,
    forms: Forms<'a>,
    values: usize,
    max_values: usize,
    /// Whether the current value comes from a default in the schema, and not from the payload.
    is_in_default: bool,
}

impl<'a> Writer<'a, '_> {
    /// Writes the root, and returns the number of values in it, and their forms.
    fn run(
        schemas: &'a AvroSchema,
        node: &Node,
        body: &mut Vec<u8>,
        max_values: usize,
    ) -> Result<(usize, Forms<'a>), Mismatch> {
        let mut writer = Writer {
            schemas,
            body,
            forms: Forms::default(),
            values: 0,
            max_values,
            is_in_default: false,
        };
        writer.value(node, &schemas.root, 0)?;
        Ok((writer.values, writer.forms))
    }

    /// Writes one value. Values and levels are counted as the reader counts them.
    fn value(&mut self, node: &Node, schema: &'a Schema, depth: usize) -> Result<(), Mismatch> {
        if depth > MAX_DEPTH {
            return Err(Mismatch::new(Reason::Limit(format!(
                "it is nested more than {MAX_DEPTH} levels deep; flatten it"
            ))));
        }
        self.values += 1;
        if self.values > self.max_values {
            return Err(Mismatch::new(Reason::Limit(
                "the payload has too many values that take no bytes, such as empty records".into(),
            )));
        }

        match self.schemas.definition(schema).map_err(Mismatch::other)? {
            Schema::Union(union) => self.union(node, union, depth),
            definition => self.branch(node, definition, schema, depth),
        }
    }

    /// Writes the first branch that holds the value. If none does, reports the branch that the
    /// value has got furthest into.
    fn union(&mut self, node: &Node, union: &'a UnionSchema, depth: usize) -> Result<(), Mismatch> {
        let length = self.body.len();
        let values = self.values;
        let mut furthest: Option<Mismatch> = None;
        let mut attempts = 0;
        for round in [Choice::First, Choice::Second] {
            for (index, place) in union.variants().iter().enumerate() {
                let branch = self.schemas.definition(place).map_err(Mismatch::other)?;
                if self.choice(node, branch) != round {
                    continue;
                }

                put_long(self.body, index as i64);
                let Err(mismatch) = self.branch(node, branch, place, depth) else {
                    return Ok(());
                };
                if matches!(mismatch.reason, Reason::Limit(_)) {
                    return Err(mismatch);
                }
                self.body.truncate(length);
                self.forms.remove_from(values);
                self.values = values;
                attempts += 1;
                if furthest
                    .as_ref()
                    .is_none_or(|it| it.path.len() < mismatch.path.len())
                {
                    furthest = Some(mismatch);
                }
            }
        }

        match furthest {
            Some(mismatch) if attempts == 1 || !mismatch.path.is_empty() => Err(mismatch),
            _ => Err(Mismatch::other(format!(
                "{} fits no branch of the union",
                node.describe()
            ))),
        }
    }

    fn choice(&self, node: &Node, branch: &Schema) -> Choice {
        match (node, branch) {
            (Node::None | Node::Unit(_), Schema::Null) => Choice::First,
            (Node::Unit(name) | Node::SomeUnit(name), Schema::Record(record))
                if *name == record.name.name() =>
            {
                Choice::Second
            }
            (Node::None | Node::Unit(_) | Node::SomeUnit(_), _) | (_, Schema::Null) => {
                Choice::Never
            }
            (Node::Variant(name, _), Schema::Record(record)) if *name != record.name.name() => {
                Choice::Never
            }
            _ if self.is_in_default && is_same_kind(node, branch) => Choice::First,
            _ if self.is_in_default => Choice::Second,
            (Node::Long(_) | Node::Digits(_), Schema::Float | Schema::Double)
            | (Node::Long(_), Schema::Decimal(_))
            | (Node::Text(_), Schema::Record(_)) => Choice::Second,
            _ => Choice::First,
        }
    }

    /// Writes a value whose schema is neither a union nor a name.
    fn branch(
        &mut self,
        node: &Node,
        schema: &'a Schema,
        place: &'a Schema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let depth = depth + 1;
        match (schema, node) {
            (Schema::Record(record), _) => self.record(node, record, place, depth),
            (Schema::Array(array), Node::Sequence(items)) => self
                .block(items.len(), |writer, index| {
                    writer.item(index, &items[index], &array.items, depth)
                }),
            (Schema::Array(array), Node::Bytes(bytes)) => {
                self.block(bytes.len(), |writer, index| {
                    writer.item(index, &Node::Long(bytes[index].into()), &array.items, depth)
                })
            }
            (Schema::Map(map), Node::Struct(entries) | Node::Map(entries)) => {
                self.block(entries.len(), |writer, index| {
                    let (key, value) = &entries[index];
                    writer.entry(key, value, &map.types, depth)
                })
            }
            (Schema::Map(map), Node::Variant(name, content)) => self.block(1, |writer, _| {
                writer.entry(name, content, &map.types, depth)
            }),
            (Schema::Float | Schema::Double | Schema::Decimal(_), _) => {
                self.scalar(node, schema)?;
                self.note(place, number_form(node, schema, self.forms.at(place)))
            }
            _ => self.scalar(node, schema),
        }
    }

    /// Notes the form of the current value. Call this before writing the values inside it.
    #[inline]
    fn note(&mut self, place: &'a Schema, form: Form) -> Result<(), Mismatch> {
        if self.is_in_default || self.forms.at(place) == form {
            return Ok(());
        }
        if self.forms.is_full() {
            return Err(Mismatch::new(Reason::Limit(
                "its Rust type changes too often from item to item; use one type".into(),
            )));
        }
        self.forms.push(place, (self.values, form));
        Ok(())
    }

    fn scalar(&mut self, node: &Node, schema: &Schema) -> Result<(), Mismatch> {
        let written = if self.is_in_default {
            put_default(self.body, node, schema)
        } else {
            put_value(self.body, node, schema)
        };
        written.ok_or_else(|| match (node, schema) {
            (Node::Double(_), Schema::Float) => Mismatch::other(
                "a `float` would round the number; use an `f32`, or a `double` in the schema",
            ),
            _ => Mismatch::new(Reason::Type(node.describe(), schema.into())),
        })
    }

    /// Writes the items of an array or a map as one block.
    fn block(
        &mut self,
        count: usize,
        write: impl Fn(&mut Self, usize) -> Result<(), Mismatch>,
    ) -> Result<(), Mismatch> {
        if count > 0 {
            put_long(self.body, count as i64);
        }
        for index in 0..count {
            write(self, index)?;
        }
        put_long(self.body, 0);
        Ok(())
    }

    fn item(
        &mut self,
        index: usize,
        node: &Node,
        schema: &'a Schema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        self.value(node, schema, depth)
            .map_err(|it| it.within(&format!("[{index}]")))
    }

    fn entry(
        &mut self,
        key: &str,
        node: &Node,
        schema: &'a Schema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        put_bytes(self.body, key.as_bytes());
        // The key is part of the payload, so the path does not show it.
        self.value(node, schema, depth)
            .map_err(|it| it.within(".*"))
    }

    fn record(
        &mut self,
        node: &Node,
        record: &'a RecordSchema,
        place: &'a Schema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let name = record.name.name();
        let (entries, form) = match node {
            Node::Variant(variant, content) if *variant == name => {
                return self.variant(content, record, place, depth);
            }
            Node::Variant(..) => {
                return Err(Mismatch::other(format!(
                    "the enum's variant needs a record with its own name, not `{name}`"
                )));
            }
            Node::Map(entries) => match &entries[..] {
                // A `serde_json::Value` holds an enum's variant in this form.
                [(key, Node::Struct(content) | Node::Map(content))]
                    if key == name && position(record, name).is_none() =>
                {
                    (&content[..], Form::Entry)
                }
                entries => (entries, Form::Plain),
            },
            Node::Struct(entries) => (&entries[..], Form::Plain),
            Node::Unit(_) | Node::SomeUnit(_) if record.fields.is_empty() => (&[][..], Form::Plain),
            _ if node.as_text() == Some(name) => (&[][..], Form::Symbol),
            _ => {
                return Err(Mismatch::new(Reason::Type(
                    node.describe(),
                    SchemaKind::Record,
                )));
            }
        };
        self.note(place, form)?;
        self.fields(entries, record, depth)
    }

    /// Writes the `content` of an enum's variant as the record that has the variant's name.
    fn variant(
        &mut self,
        content: &Node,
        record: &'a RecordSchema,
        place: &'a Schema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let name = record.name.name();
        match (content, wrapped_field(record)) {
            (Node::Struct(entries), Some(_)) if entries.iter().any(|(key, _)| key == name) => {
                self.note(place, Form::Variant)?;
                self.fields(entries, record, depth)
            }
            (_, Some(field)) => {
                self.note(place, Form::Wrapper)?;
                self.field(Some(content), field, depth)
            }
            (Node::Struct(entries) | Node::Map(entries), None) => {
                self.note(place, Form::Variant)?;
                self.fields(entries, record, depth)
            }
            (Node::Unit(_), None) => {
                self.note(place, Form::UnitWrapper)?;
                self.fields(&[], record, depth)
            }
            (_, None) => Err(Mismatch::other(format!(
                "the variant's data has no field names, so the record `{name}` needs exactly one \
                 field, named `{name}`"
            ))),
        }
    }

    fn fields(
        &mut self,
        entries: &[Entry],
        record: &'a RecordSchema,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let fields = &record.fields;
        let is_in_order = entries.len() <= fields.len()
            && entries
                .iter()
                .zip(fields)
                .all(|((key, _), field)| *key == field.name);
        if is_in_order {
            for (index, field) in fields.iter().enumerate() {
                self.field(entries.get(index).map(|(_, node)| node), field, depth)?;
            }
            return Ok(());
        }

        let name = record.name.name();
        let mut nodes = vec![None; fields.len()];
        for (key, node) in entries {
            match position(record, key) {
                Some(index) if nodes[index].is_some() => {
                    let mismatch = Mismatch::other("the value has two fields with that name");
                    return Err(mismatch.within(&format!(".{key}")));
                }
                Some(index) => nodes[index] = Some(node),
                None if self.is_in_default => {}
                None => {
                    let reason = format!("the record `{name}` has no field `{key}`");
                    return Err(Mismatch::other(reason));
                }
            }
        }
        for (node, field) in nodes.into_iter().zip(fields) {
            self.field(node, field, depth)?;
        }
        Ok(())
    }

    fn field(
        &mut self,
        node: Option<&Node>,
        field: &'a RecordField,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let written = match node {
            Some(node) => self.value(node, &field.schema, depth),
            None => self.default_of(field, depth),
        };
        written.map_err(|it| it.within(&format!(".{}", field.name)))
    }

    fn default_of(&mut self, field: &'a RecordField, depth: usize) -> Result<(), Mismatch> {
        let Some(default) = field.custom_attributes.get(DEFAULT_ATTRIBUTE) else {
            return Err(Mismatch::other("it is missing, and has no default"));
        };

        let was_in_default = std::mem::replace(&mut self.is_in_default, true);
        let written = self.value(&Node::of_json(default), &field.schema, depth);
        self.is_in_default = was_in_default;
        written.map_err(|mismatch| match mismatch.reason {
            Reason::Limit(_) => mismatch,
            reason => Mismatch::other(format!("its default is invalid: {reason}")),
        })
    }
}

/// When a union tries a branch for a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    First,
    /// The branch is of another kind than the value, such as a `double` for an integer. A reader
    /// that takes any kind, such as an untagged enum, would see the difference.
    Second,
    Never,
}

/// Returns the form of a value that is written as a `float`, a `double` or a `decimal`.
fn number_form(node: &Node, schema: &Schema, previous: Form) -> Form {
    match (node, schema) {
        (Node::Long(_) | Node::Digits(_), _) => Form::Integer,
        // A JSON list such as `[1, 1.5, 2]` would otherwise need a note for each item.
        (Node::Double(number), _) if previous == Form::Integer && number.fract() != 0.0 => previous,
        (Node::Float(_), Schema::Decimal(_)) => Form::Float,
        (Node::Double(_), Schema::Decimal(_)) => Form::Double,
        _ => Form::Plain,
    }
}

/// Returns whether `branch` is the plainest type for a default, such as `int` for `7`.
fn is_same_kind(default: &Node, branch: &Schema) -> bool {
    match (default, branch) {
        (Node::Long(number), Schema::Long) => i32::try_from(*number).is_err(),
        (Node::Long(_), Schema::Int | Schema::Date | Schema::TimeMillis)
        | (Node::Double(_), Schema::Double)
        | (Node::Text(_), Schema::String)
        | (Node::Bytes(_), Schema::Array(_)) => true,
        _ => false,
    }
}

/// Returns the index of the field `name`. An alias does not count, because a reader sees only the
/// field's name.
fn position(record: &RecordSchema, name: &str) -> Option<usize> {
    match record.lookup.get(name) {
        Some(&index) if record.fields[index].name == name => Some(index),
        // The alias of a later field can hide a name in the table.
        Some(_) => record.fields.iter().position(|field| field.name == name),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn written(schema: &Json, value: &Json) -> Vec<u8> {
        let mut body = Vec::new();
        AvroSchema::parse(&schema.to_string(), &[])
            .unwrap()
            .write(&Node::of_json(value), &mut body)
            .unwrap();
        body
    }

    #[test]
    fn union_selects_the_branch_that_keeps_the_number() {
        let all = json!(["int", "long", "float", "double"]);
        for (schema, number, branch) in [
            (&all, json!(7), 0),
            (&all, json!(0.5), 2),
            (&all, json!(1_234_567.89), 3),
            (&all, json!((1_u64 << 63) + 2048), 3),
            (
                &json!(["float", "double", "long"]),
                json!((1_i64 << 53) + 1),
                2,
            ),
            (&json!(["null", "float"]), json!(3), 1),
        ] {
            assert_eq!(
                written(schema, &number)[0],
                2 * branch,
                "{number} in {schema}"
            );
        }
    }

    #[test]
    fn names_need_not_be_identifiers() {
        let state = json!({ "type": "enum", "name": "2nd-state", "symbols": ["new", "on-hold"] });
        let fields = json!([
            { "name": "before-änderung", "type": state },
            { "name": "after", "type": "shop-db.public.orders.2nd-state" },
        ]);
        let schema = json!({ "type": "record", "name": "Envelope", "namespace": "shop-db.public.orders", "fields": fields });
        assert_eq!(
            written(
                &schema,
                &json!({ "before-änderung": "new", "after": "on-hold" })
            ),
            [0, 2]
        );
    }
}
