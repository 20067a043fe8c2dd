//! Checks that every known real-world failure case has either tests or a reason for being skipped.

mod lookup;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use table::{CASES, Case, Coverage, DESCRIPTIONS, SkipReason};

fn variants_of(id: &str) -> impl Iterator<Item = &'static Case> {
    CASES.iter().filter(move |case| case.id == id)
}

#[test]
fn coverage_table_lists_exactly_the_expected_case_ids() {
    let expected: BTreeSet<_> = DESCRIPTIONS.iter().map(|(id, _)| *id).collect();
    let listed: BTreeSet<_> = CASES.iter().map(|case| case.id).collect();
    assert_eq!(listed, expected);
}

#[test]
fn variants_of_a_test_case_have_consecutive_letter_suffixes() {
    let mut rows: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for case in CASES {
        let letter = case.variant.strip_prefix('(').and_then(|rest| rest.chars().next());
        rows.entry(case.id).or_default().extend(letter);
    }
    for (id, letters) in rows {
        let expected: BTreeSet<_> = ('a'..).take(letters.len()).collect();
        assert_eq!(letters, expected, "{id}");
    }
}

#[test]
fn every_scenario_has_a_test_or_a_reason_for_being_skipped() {
    for case in CASES {
        match case.coverage {
            Coverage::Tests(tests) => {
                assert!(!tests.is_empty(), "{} {} lists no tests", case.id, case.variant);
            }
            Coverage::Skipped(SkipReason::NotExpressible("") | SkipReason::ByDesign("")) => {
                panic!("{} {} is skipped without a reason", case.id, case.variant);
            }
            Coverage::Skipped(reason) => println!("skipped: {} {}: {reason}", case.id, case.variant),
        }
        let occurrences = variants_of(case.id).filter(|other| other.variant == case.variant).count();
        assert_eq!(occurrences, 1, "{} {} is listed {occurrences} times", case.id, case.variant);
    }
}

#[test]
fn tests_listed_in_the_coverage_table_exist_and_mention_their_case_id() {
    let mut errors = Vec::new();
    for case in CASES {
        let Coverage::Tests(tests) = case.coverage else { continue };
        errors.extend(
            tests.iter().filter_map(|test| Some(format!("{test}: {}", lookup::check_test(test, case.id)?))),
        );
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
