//! Runs the `chat` example against the server.

use crate::examples::program::Program;

#[test]
fn chat_example_retains_messages_for_offline_users_and_does_not_echo_to_the_sender() {
    let mut broker = Program::start(
        "corriere",
        [
            "broker",
            "--in-memory",
            "--admin=off",
            "--listen=tcp://127.0.0.1:0",
        ],
    );
    let url = format!(
        "tcp://{}",
        broker.wait_for_line("Accepting clients on tcp://")
    );
    let join = |user| {
        let environment = [("CHAT_USER", user), ("CHAT_ROOM", "rust")];
        let mut chat =
            Program::start_with(tempfile::tempdir().unwrap(), "chat", [&url], &environment);
        chat.wait_for_line("joined rust");
        chat
    };
    join("bob").wait();
    let mut alice = join("alice");
    alice.write_input("1\n2\n3\n4\n5\n");
    assert_eq!(alice.wait().stdout, "");

    let (mut alice, mut bob) = (join("alice"), join("bob"));
    bob.wait_for_line("alice: 5");
    bob.write_input("back again\n");
    alice.wait_for_line("bob:");
    assert_eq!(alice.wait().stdout, "bob: back again\n");
    assert_eq!(
        bob.wait().stdout,
        "alice: 1\nalice: 2\nalice: 3\nalice: 4\nalice: 5\n"
    );
}
