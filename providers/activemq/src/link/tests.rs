use std::time::Duration;

use corriere_socket::Error::Inactive;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};

use super::*;
use crate::codec::negotiation::WireFormatOptions;
use crate::codec::structures::{KeepAliveInfo, SessionInfo, ShutdownInfo};
use crate::codec::{Structure, WireFormat};

fn endpoint(stream: DuplexStream) -> (CommandReader, CommandWriter) {
    let (read, write) = split(stream);
    (
        CommandReader::new(Box::new(read), 1_000),
        CommandWriter::new(Box::new(write)),
    )
}

fn shutdown(command_id: i32) -> Structure {
    Structure::from(ShutdownInfo {
        command_id,
        ..ShutdownInfo::default()
    })
}

#[tokio::test]
async fn handshake_switches_both_sides_to_negotiated_format() {
    let (ours, theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    let (mut their_reader, mut their_writer) = endpoint(theirs);
    let wire_options = WireFormatOptions {
        maximum_frame_size: 5_000,
        ..WireFormatOptions::default()
    };
    let default = WireFormatOptions::default();
    let (negotiated, theirs) = tokio::join!(
        handshake(&mut reader, &mut writer, &wire_options),
        handshake(&mut their_reader, &mut their_writer, &default),
    );
    let negotiated = negotiated.unwrap();
    let theirs = theirs.unwrap();
    assert_eq!(
        (negotiated.format, negotiated.format.maximum_frame_size),
        (theirs.format, 5_000)
    );

    let writing = async {
        their_writer.put(&shutdown(1)).unwrap();
        their_writer.put(&shutdown(2)).unwrap();
        their_writer.flush().await.unwrap();
        their_writer.shutdown().await.unwrap();
    };
    let reading = async {
        assert_eq!(reader.next().await.unwrap(), shutdown(1));
        assert_eq!(reader.next_buffered().unwrap(), Some(shutdown(2)));
        assert!(matches!(reader.next().await, Err(LinkError::Closed)));
    };
    tokio::join!(writing, reading);
}

#[tokio::test(start_paused = true)]
async fn handshake_rejects_silent_or_non_openwire_peer() {
    let (ours, _theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "peer did not send its wire format (WireFormatInfo) within 10s"
    );

    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    let mut bytes = Vec::new();
    WireFormat::default()
        .encode(&SessionInfo::default().into(), &mut bytes)
        .unwrap();
    theirs.write_all(&bytes).await.unwrap();
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "expected WireFormatInfo as the first command, got SessionInfo"
    );

    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    theirs.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "peer is not using OpenWire; this looks like HTTP"
    );

    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    theirs.write_all(b"SSH-2.0-OpenSSH_9.2\r\n").await.unwrap();
    assert!(matches!(
        handshake(&mut reader, &mut writer, &WireFormatOptions::default()).await,
        Err(LinkError::Frame(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn keep_alives_prevent_inactivity_timeout() {
    let (ours, theirs) = duplex(4_096);
    let (mut reader, _writer) = endpoint(ours);
    let (_their_reader, mut their_writer) = endpoint(theirs);
    let limit = Duration::from_secs(3);
    reader.set_format(WireFormat::default(), Some(limit));
    let outbox: Outbox<Structure> = Outbox::default();
    let write_loop = drain_outbox(
        &outbox,
        &mut their_writer,
        Some(limit / 3),
        |structure, writer| Ok(writer.put(&structure)?),
    );
    let read_loop = async {
        for _ in 0..10 {
            assert_eq!(
                reader.next().await.unwrap(),
                KeepAliveInfo::default().into()
            );
        }
    };
    tokio::select! {
        _ = write_loop => panic!("writer exited while the outbox was open"),
        () = read_loop => {}
    }
    assert!(matches!(
        reader.next().await,
        Err(LinkError::Timeout(Inactive(_)))
    ));
}

/// The ActiveMQ client may send its first keep-alive as late as the initial delay plus one third of
/// the inactivity timeout. The connection must not time out before then.
#[tokio::test(start_paused = true)]
async fn inactivity_timeout_is_extended_by_the_initial_delay() {
    let (ours, theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    let (mut their_reader, mut their_writer) = endpoint(theirs);
    let inactivity = Duration::from_millis(300);
    let wire_options = WireFormatOptions {
        maximum_inactivity: Some(inactivity),
        initial_delay: inactivity,
        ..WireFormatOptions::default()
    };
    let (negotiated, theirs) = tokio::join!(
        handshake(&mut reader, &mut writer, &wire_options),
        handshake(&mut their_reader, &mut their_writer, &wire_options),
    );
    assert_eq!(negotiated.unwrap().maximum_inactivity, Some(inactivity));

    theirs.unwrap();
    let late = async {
        tokio::time::sleep(inactivity + inactivity / 3).await;
        their_writer.put(&KeepAliveInfo::default().into()).unwrap();
        their_writer.flush().await.unwrap();
    };
    let (read, ()) = tokio::join!(reader.next(), late);
    assert_eq!(read.unwrap(), KeepAliveInfo::default().into());
    assert!(matches!(
        reader.next().await,
        Err(LinkError::Timeout(Inactive(_)))
    ));
}

#[tokio::test]
async fn closed_outbox_flushes_queued_items_and_rejects_new_ones() {
    let (ours, mut theirs) = duplex(4_096);
    let (_reader, mut writer) = endpoint(ours);
    let outbox = Outbox::default();
    assert!(outbox.extend([shutdown(1), shutdown(2)]));
    outbox.close();
    assert!(!outbox.push(shutdown(3)));

    drain_outbox(&outbox, &mut writer, None, |structure, writer| {
        Ok(writer.put(&structure)?)
    })
    .await
    .unwrap();
    writer.shutdown().await.unwrap();
    let mut expected = Vec::new();
    WireFormat::default()
        .encode(&shutdown(1), &mut expected)
        .unwrap();
    WireFormat::default()
        .encode(&shutdown(2), &mut expected)
        .unwrap();
    drop(writer);
    drop(_reader);
    let mut written = Vec::new();
    theirs.read_to_end(&mut written).await.unwrap();
    assert_eq!(written, expected);
}
