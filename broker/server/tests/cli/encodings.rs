//! Tests that the program reads text as editors, .NET and PowerShell write it.

use std::fs;
use std::path::Path;

use tempfile::tempdir;

use crate::support::{Server, corriere, finish};

/// Returns `text` in UTF-8 and in UTF-16, each with a byte order mark.
fn with_marks(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{text}");
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

#[track_caller]
fn run(directory: &Path, arguments: &str, code: i32) -> String {
    finish(&mut corriere(directory, arguments), "", code)
}

#[test]
fn send_drops_byte_order_marks_and_blank_lines() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    // In UTF-16, one byte of `上` equals a line feed.
    for bytes in with_marks("a\r\n\r\n \r\n上\r\n") {
        fs::write(directory.path().join("input"), bytes).unwrap();
        assert!(server.run("send q --lines -f input", 0).contains("Sent 2"));
        assert_eq!(server.run("receive q -n 2", 0), "a\n上\n");
        server.run("send q -f input", 0);
        assert!(server.run("receive q", 0).starts_with("a\r\n"));
    }

    fs::write(directory.path().join("input"), b"a\n\xfc\n").unwrap();
    let error = server.run("send q --lines -f input", 2);
    assert!(
        error.contains("line 2: the text is not valid UTF-8"),
        "{error}"
    );
}

#[test]
fn export_can_be_imported_after_an_editor_has_saved_it() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send q grüße", 0);
    server.run("export backup", 0);
    let path = directory.path().join("backup");
    for bytes in with_marks(&fs::read_to_string(&path).unwrap()) {
        fs::write(&path, bytes).unwrap();
        let other = tempdir().unwrap();
        let other = Server::start(other.path(), "--in-memory");
        other.run(&format!("import {}", path.display()), 0);
        assert_eq!(other.run("receive q", 0), "grüße\n");
    }
}

#[test]
fn configuration_and_the_files_that_it_names_may_have_byte_order_marks() {
    let directory = tempdir().unwrap();
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let configuration = "[broker]\nname = '${file:name}'\nusers_file = 'users.toml'\n\
                         listen = ['ssl://127.0.0.1:0']\n\
                         tls = { certificate = 'cert.pem', private_key = 'key.pem' }";
    finish(
        &mut corriere(directory.path(), "user add ada"),
        "secret\n",
        0,
    );
    let files = [
        ("broker.toml", configuration.to_owned()),
        ("name", "shop\r\n".to_owned()),
        (
            "users.toml",
            fs::read_to_string(directory.path().join("users.toml")).unwrap(),
        ),
        ("cert.pem", identity.cert.pem()),
        ("key.pem", identity.signing_key.serialize_pem()),
    ];
    for encoding in 0..2 {
        for (name, text) in &files {
            fs::write(directory.path().join(name), &with_marks(text)[encoding]).unwrap();
        }
        run(directory.path(), "check --config broker.toml", 0);
    }
}

#[test]
fn byte_order_mark_is_not_part_of_a_piped_password() {
    let directory = tempdir().unwrap();
    finish(
        &mut corriere(directory.path(), "user add ada -g admins"),
        "\u{feff}secret\r\n",
        0,
    );
    fs::write(
        directory.path().join("broker.toml"),
        "[broker]\nusers_file = 'users.toml'",
    )
    .unwrap();
    let server = Server::start(directory.path(), "--in-memory --config broker.toml");
    let mut send = server.command("send q hello --user ada");
    finish(send.env("CORRIERE_PASSWORD", "secret"), "", 0);
}

#[test]
fn migrate_follows_the_xml_declaration_and_guesses_nothing() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("activemq.xml");
    let broker: &[u8] = b"<broker><destinationPolicy><policyMap><policyEntries>\
        <policyEntry queue='\xb6\xa9\xb5\xa5' memoryLimit='5mb'/>\
        </policyEntries></policyMap></destinationPolicy></broker>";

    fs::write(
        &path,
        [b"<?xml version='1.0' encoding='GBK'?>", broker].concat(),
    )
    .unwrap();
    let output = run(directory.path(), "migrate activemq.xml", 0);
    assert!(output.contains("订单"), "{output}");

    fs::write(&path, broker).unwrap();
    let error = run(directory.path(), "migrate activemq.xml", 2);
    assert!(error.contains("not valid UTF-8"), "{error}");
}
