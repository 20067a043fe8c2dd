//! The `describe!` macro, which generates the Rust type, encoder, decoder and test samples of an
//! OpenWire structure from a single definition.

/// Defines OpenWire structures. Each definition lists a type code, a name and the fields in wire
/// order.
///
/// There are three kinds of definition:
/// - `command` prepends the `BaseCommand` fields.
/// - `structure` has only the listed fields.
/// - `fields` has no type code. An optional `beside` block declares members that are not encoded;
///   the type's own decoder must set them.
///
/// To restrict a field or command to certain protocol versions, append a version range, as in
/// `client_id: Text [10..]`.
macro_rules! describe {
    () => {};
    ($(#[$meta:meta])* command $type:literal $name:ident $([$of:expr])? { $($fields:tt)* } $($rest:tt)*) => {
        $crate::codec::loose::describe! {
            $(#[$meta])*
            fields $name {
                /// The id that the sender assigned to this command. The response carries this id as
                /// its correlation id.
                command_id: i32,
                /// Whether the sender expects a response.
                response_required: bool,
                $($fields)*
            }
        }

        impl $crate::codec::loose::Described for $name {
            const TYPE: u8 = $type;

            $(fn is_in(version: $crate::codec::Version) -> bool {
                ($of).contains(&version.number())
            })?

            fn command(&self) -> Option<(i32, bool)> {
                Some((self.command_id, self.response_required))
            }

            fn set_command_id(&mut self, id: i32) {
                self.command_id = id;
            }
        }

        $crate::codec::loose::describe! { $($rest)* }
    };
    ($(#[$meta:meta])* structure $type:literal $name:ident { $($fields:tt)* } $($rest:tt)*) => {
        $crate::codec::loose::describe! { $(#[$meta])* fields $name { $($fields)* } }

        impl $crate::codec::loose::Described for $name {
            const TYPE: u8 = $type;
        }

        $crate::codec::loose::describe! { $($rest)* }
    };
    (
        $(#[$meta:meta])*
        fields $name:ident $(beside { $($(#[$beside_meta:meta])* $beside:ident: $beside_kind:ty,)* })? {
            $($(#[$field_meta:meta])* $field:ident: $kind:ty $([$versions:expr])?,)*
        }
        $($rest:tt)*
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($($(#[$beside_meta])* pub $beside: $beside_kind,)*)?
            $(
                $(#[$field_meta])*
                $(#[doc = concat!("\n\nOn the wire in versions ", stringify!($versions), ".")])?
                pub $field: $kind,
            )*
        }

        impl $crate::codec::loose::Fields for $name {
            const NAME: &'static str = stringify!($name);

            #[allow(unused_variables, reason = "some structures have no fields")]
            fn read_all(reader: &mut $crate::codec::loose::Reader<'_>) -> Result<Self, $crate::DecodeError> {
                // Struct literal fields are evaluated in source order, which is the wire order.
                Ok(Self {
                    $(
                        $field: if true $(&& ($versions).contains(&reader.version().number()))? {
                            // A closure for `map_err` would generate two more functions for every
                            // field.
                            match <$kind as $crate::codec::loose::Field>::read(reader) {
                                Ok(value) => value,
                                Err(error) => return Err(error.within(stringify!($field))),
                            }
                        } else {
                            Default::default()
                        },
                    )*
                    $($($beside: Default::default(),)*)?
                })
            }

            #[allow(unused_variables, reason = "some structures have no fields")]
            fn write_all(&self, writer: &mut $crate::codec::loose::Writer<'_>) -> Result<(), $crate::EncodeError> {
                $(
                    if true $(&& ($versions).contains(&writer.version().number()))?
                        && let Err(error) = $crate::codec::loose::Field::write(&self.$field, writer)
                    {
                        return Err(error.within(stringify!($field)));
                    }
                )*
                Ok(())
            }

            #[cfg(test)]
            #[allow(unused_variables, reason = "some structures have no fields")]
            fn sample_all(source: &mut $crate::codec::sample::Source) -> Self {
                Self {
                    $(
                        $field: if true $(&& ($versions).contains(&source.version().number()))? {
                            $crate::codec::loose::Field::sample(source)
                        } else {
                            Default::default()
                        },
                    )*
                    $($($beside: Default::default(),)*)?
                }
            }
        }

        $crate::codec::loose::describe! { $($rest)* }
    };
}

pub(crate) use describe;
