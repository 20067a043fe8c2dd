//! The OpenWire representation of queues and topics (type codes 100 to 103).

use std::fmt;
use std::sync::Arc;

use corriere_core::DestinationKind;
use corriere_core::text::Escaped;

use crate::codec::error::{DecodeError, EncodeError};
use crate::codec::loose::{Field, Nested, Reader, Writer};

/// The OpenWire representation of a queue, a topic or a temporary destination.
///
/// Unlike [`corriere_core::Destination`], this type does not validate its name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Destination {
    /// The kind of destination, which determines the type code.
    pub kind: DestinationKind,
    /// The name, or a comma-separated list of names for a composite destination.
    pub physical_name: Arc<str>,
}

/// The type code of the first entry in `KINDS`. The other entries have consecutive codes.
const FIRST_TYPE_CODE: u8 = 100;

const KINDS: [DestinationKind; 4] = [
    DestinationKind::Queue,
    DestinationKind::Topic,
    DestinationKind::TemporaryQueue,
    DestinationKind::TemporaryTopic,
];

impl Destination {
    /// Creates a destination without validating its name.
    #[must_use]
    pub fn new(kind: DestinationKind, physical_name: &str) -> Self {
        Self {
            kind,
            physical_name: physical_name.into(),
        }
    }

    pub(crate) fn type_code(kind: DestinationKind) -> u8 {
        FIRST_TYPE_CODE
            + match kind {
                DestinationKind::Queue => 0,
                DestinationKind::Topic => 1,
                DestinationKind::TemporaryQueue => 2,
                DestinationKind::TemporaryTopic => 3,
            }
    }

    /// Returns the members of a composite destination, skipping empty names. A non-composite
    /// destination yields only itself.
    ///
    /// Each member has the same kind as the composite unless its name has a prefix, such as
    /// `topic://` in `orders,topic://prices`.
    pub fn elements(&self) -> impl Iterator<Item = Self> {
        self.physical_name
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .map(|name| {
                let (kind, name) = DestinationKind::split(name).unwrap_or((self.kind, name));
                Self::new(kind, name)
            })
    }

    /// Returns the id of the connection that owns this temporary destination. The id is parsed from
    /// the destination name.
    #[must_use]
    pub fn owner(&self) -> Option<&str> {
        let (owner, _) = self.physical_name.rsplit_once(':')?;
        self.kind.is_temporary().then_some(owner)
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}",
            self.kind.scheme(),
            Escaped(&self.physical_name)
        )
    }
}

impl Nested for Destination {
    const NAME: &'static str = "Destination";

    fn accepts(data_type: u8) -> bool {
        kind_of(data_type).is_some()
    }

    fn read_as(data_type: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let kind =
            kind_of(data_type).ok_or_else(|| reader.error_at(1, Self::type_mismatch(data_type)))?;
        let physical_name =
            Field::read(reader).map_err(|error: DecodeError| error.within("physical_name"))?;
        Ok(Self {
            kind,
            physical_name,
        })
    }

    fn data_type(&self) -> u8 {
        Self::type_code(self.kind)
    }

    fn write_fields(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        self.physical_name
            .write(writer)
            .map_err(|error| error.within("physical_name"))
    }

    #[cfg(test)]
    fn sample_any(source: &mut crate::codec::sample::Source) -> Self {
        Self {
            kind: KINDS[source.below(KINDS.len())],
            physical_name: source.text(),
        }
    }
}

fn kind_of(data_type: u8) -> Option<DestinationKind> {
    KINDS
        .get(usize::from(data_type.checked_sub(FIRST_TYPE_CODE)?))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_destination_kind_has_its_own_type_code() {
        for (index, kind) in KINDS.into_iter().enumerate() {
            let destination = Destination::new(kind, "a");
            assert_eq!(usize::from(destination.data_type()), 100 + index);
            assert_eq!(kind_of(destination.data_type()), Some(kind));
        }
        assert_eq!((kind_of(99), kind_of(104), kind_of(0)), (None, None, None));
    }

    #[test]
    fn composite_destination_is_split_into_its_queues_and_topics() {
        let advisories = Destination::new(
            DestinationKind::Topic,
            "A.TempQueue, A.TempTopic,,queue://orders",
        );
        let elements: Vec<_> = advisories
            .elements()
            .map(|element| element.to_string())
            .collect();
        assert_eq!(
            elements,
            [
                "topic://A.TempQueue",
                "topic://A.TempTopic",
                "queue://orders"
            ]
        );
    }

    #[test]
    fn owning_connection_is_parsed_from_the_name_of_a_temporary_destination() {
        let temporary = Destination::new(DestinationKind::TemporaryQueue, "ID:host-1-2-3:1:7");
        assert_eq!(temporary.owner(), Some("ID:host-1-2-3:1"));
        assert_eq!(
            Destination::new(DestinationKind::Queue, "ID:host-1-2-3:1:7").owner(),
            None
        );
    }
}
