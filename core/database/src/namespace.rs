//! The location of Corriere's tables within a database.

use std::sync::Arc;

use sqlx::SqlStr;

use crate::dialect::Dialect;
use crate::error::SqlError;
use crate::internal::DialectInternals;

/// The default PostgreSQL schema for Corriere's tables.
///
/// A data source's `schema` setting or the URL option `postgres.schema` can name a different
/// schema.
// The name is not `corriere`, because that is a likely name for a database user. The default
// `search_path` puts a schema with the user's name before `public`, so that user's own tables would
// be created in Corriere's schema.
pub const DEFAULT_SCHEMA: &str = "corriere_queues";

const MAX_SCHEMA_BYTES: usize = 63;
/// The SQL keywords that are followed by a table name, rather than by an index name or a column's
/// qualifier.
const BEFORE_TABLE: [&str; 7] = ["FROM", "INTO", "UPDATE", "JOIN", "TABLE", "EXISTS", "ON"];

/// The kind of database and, on PostgreSQL, the schema that contains Corriere's tables.
///
/// Corriere's statements also run on the application's connections and behind poolers, where
/// Corriere must not change the `search_path`. The statements therefore name the schema explicitly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    dialect: Dialect,
    schema: Option<Arc<str>>,
}

impl Namespace {
    /// Returns a namespace without a schema, so that each connection looks for the tables in its
    /// default location.
    #[must_use]
    pub fn of_connection(dialect: Dialect) -> Self {
        Self {
            dialect,
            schema: None,
        }
    }

    /// Returns the namespace for an application that has not chosen a schema.
    #[must_use]
    pub fn default_for(dialect: Dialect) -> Self {
        Self {
            dialect,
            schema: (dialect == Dialect::Postgres).then(|| DEFAULT_SCHEMA.into()),
        }
    }

    /// Returns the namespace for the given PostgreSQL schema. Accepts only names that are safe to
    /// insert into SQL.
    pub fn postgres(schema: &str) -> Result<Self, SqlError> {
        let is_valid = schema.len() <= MAX_SCHEMA_BYTES
            && schema.starts_with(|first: char| !first.is_ascii_digit())
            && schema
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        if !is_valid {
            return Err(SqlError::InvalidSchema);
        }
        Ok(Self {
            dialect: Dialect::Postgres,
            schema: Some(schema.into()),
        })
    }

    /// Returns the kind of database.
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Returns the schema that our statements name.
    #[must_use]
    pub fn schema(&self) -> Option<&str> {
        self.schema.as_deref()
    }

    /// Returns the name by which a statement finds one of our tables or functions.
    #[must_use]
    pub fn qualified(&self, name: &str) -> String {
        match &self.schema {
            Some(schema) => format!("\"{schema}\".{name}"),
            None => name.to_owned(),
        }
    }

    /// Like [`Dialect::sql`], but also adds the schema to each table whose name starts with
    /// `corriere_`.
    pub fn sql(&self, statement: &str) -> SqlStr {
        self.dialect.sql(&self.qualify_tables(statement))
    }

    /// Inserts the schema name into PostgreSQL-only SQL, in which `corriere.` and `'corriere'` are
    /// placeholders for the schema.
    #[must_use]
    pub fn name_schema(&self, sql: &str) -> String {
        let Some(schema) = &self.schema else {
            return sql.to_owned();
        };
        sql.replace("corriere.", &self.qualified(""))
            .replace("'corriere'", &format!("'{schema}'"))
    }

    /// Translates statements without parameters. They may use the syntax of both [`Self::sql`] and
    /// [`Self::name_schema`].
    pub(crate) fn script(&self, sql: &str) -> String {
        self.dialect
            .replace_tokens(self.qualify_tables(&self.name_schema(sql)))
    }

    fn qualify_tables(&self, sql: &str) -> String {
        let mut qualified = String::with_capacity(sql.len());
        let mut previous = "";
        for word in sql.split_inclusive(char::is_whitespace) {
            if word.starts_with("corriere_") && BEFORE_TABLE.contains(&previous) {
                qualified.push_str(&self.qualified(word));
            } else {
                qualified.push_str(word);
            }
            if !word.trim_end().is_empty() {
                previous = word.trim_end();
            }
        }
        qualified
    }
}
