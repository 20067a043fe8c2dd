//! Accepts the same names as Confluent's clients, such as Debezium's namespace
//! `shop-db.public.orders`.
//!
//! Avro's specification allows only identifiers as names. But a name never appears in a payload,
//! and registries hold many names that are not identifiers.

use apache_avro::AvroResult;
use apache_avro::validator::{
    EnumSymbolNameValidator, RecordFieldNameValidator, SchemaNameValidator,
    SchemaNamespaceValidator, set_enum_symbol_name_validator, set_record_field_name_validator,
    set_schema_name_validator, set_schema_namespace_validator,
};

struct AnyName;

/// Makes `apache-avro` accept any name. Its validators are global to the process, so if the
/// application has already used `apache-avro` itself, the earlier rules stay.
pub(super) fn accept_any() {
    _ = set_schema_name_validator(Box::new(AnyName));
    _ = set_schema_namespace_validator(Box::new(AnyName));
    _ = set_record_field_name_validator(Box::new(AnyName));
    _ = set_enum_symbol_name_validator(Box::new(AnyName));
}

impl SchemaNameValidator for AnyName {
    /// Returns where the name begins, after its namespace.
    fn validate(&self, full_name: &str) -> AvroResult<usize> {
        Ok(full_name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

impl SchemaNamespaceValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}
