//! Says where in a database Corriere's tables are.

use std::sync::Arc;

use sqlx::SqlStr;

use crate::dialect::Dialect;
use crate::error::SqlError;
use crate::internal::DialectInternals;

/// The PostgreSQL schema of Corriere's tables, unless a data source's `schema` or the URL option `postgres.schema` names
/// another.
// Not `corriere`, a likely name of a user. The default `search_path` would put that schema before `public`.
pub const DEFAULT_SCHEMA: &str = "corriere_queues";

const MAX_SCHEMA_BYTES: usize = 63;
/// The words after which a name is that of a table, and not of an index or a column's qualifier.
const BEFORE_TABLE: [&str; 7] = ["FROM", "INTO", "UPDATE", "JOIN", "TABLE", "EXISTS", "ON"];

/// A kind of database, and on PostgreSQL a schema. Our statements name that schema, because they also run on the
/// application's connections and behind poolers, whose `search_path` is not ours to set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    dialect: Dialect,
    schema: Option<Arc<str>>,
}

impl Namespace {
    /// Returns the namespace in which a connection looks for tables by itself.
    #[must_use]
    pub fn of_connection(dialect: Dialect) -> Self {
        Self { dialect, schema: None }
    }

    /// Returns where an application has its tables unless it chooses a schema.
    #[must_use]
    pub fn default_for(dialect: Dialect) -> Self {
        Self { dialect, schema: (dialect == Dialect::Postgres).then(|| DEFAULT_SCHEMA.into()) }
    }

    /// Returns a schema of PostgreSQL. Accepts only the names that are safe to insert into SQL.
    pub fn postgres(schema: &str) -> Result<Self, SqlError> {
        let is_valid = schema.len() <= MAX_SCHEMA_BYTES
            && schema.starts_with(|first: char| !first.is_ascii_digit())
            && schema.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        if !is_valid {
            return Err(SqlError::InvalidSchema);
        }
        Ok(Self { dialect: Dialect::Postgres, schema: Some(schema.into()) })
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

    /// Like [`Dialect::sql`], and adds the schema to each table whose name starts with `corriere_`.
    pub fn sql(&self, statement: &str) -> SqlStr {
        self.dialect.sql(&self.qualify_tables(statement))
    }

    /// Rewrites SQL for PostgreSQL alone, in which `corriere.` and `'corriere'` stand for the schema.
    #[must_use]
    pub fn name_schema(&self, sql: &str) -> String {
        let Some(schema) = &self.schema else { return sql.to_owned() };
        sql.replace("corriere.", &self.qualified("")).replace("'corriere'", &format!("'{schema}'"))
    }

    /// Translates statements of either form that have no parameters.
    pub(crate) fn script(&self, sql: &str) -> String {
        self.dialect.replace_tokens(self.qualify_tables(&self.name_schema(sql)))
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
