//! Runs the examples of the chapter on evolving a payload. They are tests, which rustdoc does not
//! run.

#![allow(
    clippy::unused_async,
    reason = "a listener without `async` would run on the blocking thread pool"
)]

mod added_field;
mod renamed_type_id;
mod two_versions;

#[test]
fn code_blocks_of_the_chapter_are_identical_to_the_example_files() {
    assert_eq!(
        super::snippets("docs/reference/evolving-payloads.md", "rust"),
        [
            include_str!("added_field.rs"),
            include_str!("renamed_type_id.rs"),
            include_str!("two_versions.rs")
        ]
    );
}
