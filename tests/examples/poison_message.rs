//! Tests that a message that crashes the listener's process is eventually dead-lettered, and that
//! the other messages are still processed.

use corriere_templates::{JsonConverter, MessageConverter};

use crate::dead_letters;
use crate::program::Program;

/// The number of deliveries before a message is dead-lettered: the first delivery plus the default
/// of six redeliveries.
const DELIVERIES: i32 = 7;

#[test]
fn message_that_crashes_the_process_is_dead_lettered_after_max_redeliveries() {
    let mut directory = tempfile::tempdir().unwrap();
    // The first crash only flags the message as redelivered.
    for _ in 0..=DELIVERIES {
        let output = Program::start_in(directory, "aborting", ["data", "handled"]).wait();
        assert_eq!(
            output.code, None,
            "expected the process to abort: {output:?}"
        );
        directory = output.directory;
    }
    let output = Program::start_in(directory, "aborting", ["data", "handled"]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    let handled = std::fs::read_to_string(output.directory.path().join("handled")).unwrap();
    // The first crash can lose the pipelined acks of the earlier messages. Later crashes cannot.
    assert!(
        ["abde", "abbde", "ababde"].contains(&&*handled.replace('\n', "")),
        "{handled}"
    );

    let dead_letters = dead_letters::on_queue(&output.directory.path().join("data"), "DLQ.jobs");
    let [poison] = &dead_letters[..] else {
        panic!("{dead_letters:?}")
    };
    assert_eq!(poison.property("JMSXDeliveryCount"), Ok(Some(DELIVERIES)));
    let cause: String = poison.property("dlqDeliveryFailureCause").unwrap().unwrap();
    assert!(!cause.is_empty());
    let json: &dyn MessageConverter = &JsonConverter::default();
    assert_eq!(json.decode::<String>(poison).unwrap(), "poison");
}
