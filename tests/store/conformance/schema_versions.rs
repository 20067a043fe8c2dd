//! Notices an edit of a released version of a SQL schema. A database that has that version would
//! never get the edit.

use corriere_database::{Dialect, Namespace};

/// The component, the version and the checksum of its statements. Never change a row.
const TABLES: &[(&str, usize, u32)] = &[
    ("queue", 1, 0),
    ("queue", 2, 934_464_028),
    ("queue", 3, 573_842_682),
    ("queue", 4, 4_176_550_211),
    ("queue", 5, 3_024_982_113),
    ("outbox", 1, 1_557_252_279),
    ("saga", 1, 3_135_542_495),
    ("dead_letters", 1, 2_908_409_131),
    ("retries", 1, 3_492_714_192),
    ("history", 1, 2_986_948_152),
    ("job_tables", 1, 3_815_476_588),
    ("job_tables", 2, 3_574_798_364),
    ("store", 1, 0),
    ("store", 2, 2_270_386_881),
    ("store", 3, 0),
];

/// The component, the version and the checksum of the routines of that version. Never change a
/// row. To change a routine, append a version to the schema and a row to this list.
const ROUTINES: &[(&str, usize, u32)] = &[
    ("queue", 2, 2_651_831_064),
    ("queue", 3, 2_606_612_009),
    ("queue", 4, 3_023_157_276),
    ("queue", 5, 3_343_825_924),
];

/// Covers the statements as each database gets them, so a new column type for `{key}` counts too.
fn checksum(statements: &[&str]) -> u32 {
    let mut text = String::new();
    for dialect in [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite] {
        for statement in statements {
            text += Namespace::default_for(dialect).sql(statement).as_str();
        }
    }
    crc32c::crc32c(text.as_bytes())
}

#[test]
fn released_schema_versions_are_unchanged() {
    let mut tables = Vec::new();
    let mut routines = Vec::new();
    let schemas = corriere_sql::internal::SCHEMAS;
    for schema in schemas.iter().chain([&corriere_broker_sql_store::SCHEMA]) {
        for (version, statements) in (1..).zip(schema.versions) {
            tables.push((schema.component, version, checksum(statements)));
        }
        if !schema.routines.is_empty() {
            routines.push((
                schema.component,
                schema.versions.len(),
                checksum(schema.routines),
            ));
        }
    }

    assert_eq!(tables, TABLES, "append a version, and add its row");
    for row in routines {
        assert!(
            ROUTINES.contains(&row),
            "append a version, and add its row: {row:?}"
        );
    }
}
