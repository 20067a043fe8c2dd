//! Compile-time diagnostics of the attribute macros. Run with `TRYBUILD=overwrite` to regenerate
//! the expected output.

#[test]
#[ignore = "compiles the framework a second time; run `cargo xtask release-check slow`"]
fn macro_diagnostics_match_snapshots() {
    let cases = trybuild::TestCases::new();
    cases.compile_fail("fail/*.rs");
    cases.compile_fail("attributes/*.rs");
}
