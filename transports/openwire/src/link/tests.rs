use std::time::Duration;

use corriere_net::FrameBudget;
use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};

use super::*;
use crate::codec::negotiation::WireFormatOptions;
use crate::codec::structures::{KeepAliveInfo, SessionInfo, ShutdownInfo};
use crate::codec::{Structure, WireFormat};

type Reader = CommandReader<ReadHalf<DuplexStream>>;
type Writer = CommandWriter<WriteHalf<DuplexStream>>;

fn endpoint(stream: DuplexStream) -> (Reader, Writer) {
    let (read, write) = split(stream);
    (CommandReader::new(read, 1_000), CommandWriter::new(write))
}

fn shutdown(command_id: i32) -> Structure {
    Structure::from(ShutdownInfo { command_id, ..ShutdownInfo::default() })
}

#[tokio::test]
async fn handshake_switches_both_sides_to_negotiated_format() {
    let (ours, theirs) = duplex(4_096);
    let ((mut reader, mut writer), (mut their_reader, mut their_writer)) = (endpoint(ours), endpoint(theirs));
    let wire_options = WireFormatOptions { maximum_frame_size: 5_000, ..WireFormatOptions::default() };
    let default = WireFormatOptions::default();
    let (negotiated, theirs) = tokio::join!(
        handshake(&mut reader, &mut writer, &wire_options),
        handshake(&mut their_reader, &mut their_writer, &default),
    );
    let (negotiated, theirs) = (negotiated.unwrap(), theirs.unwrap());
    assert_eq!((negotiated.format, negotiated.format.maximum_frame_size), (theirs.format, 5_000));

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
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "peer did not send its wire format (WireFormatInfo) within 10s");

    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    let mut bytes = Vec::new();
    WireFormat::default().encode(&SessionInfo::default().into(), &mut bytes).unwrap();
    theirs.write_all(&bytes).await.unwrap();
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "expected WireFormatInfo as the first command, got SessionInfo");

    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, mut writer) = endpoint(ours);
    theirs.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let error = handshake(&mut reader, &mut writer, &WireFormatOptions::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "peer is not using OpenWire; this looks like HTTP");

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
    let write_loop = drain_outbox(&outbox, &mut their_writer, Some(limit / 3), |structure, writer| {
        Ok(writer.put(&structure)?)
    });
    let read_loop = async {
        for _ in 0..10 {
            assert_eq!(reader.next().await.unwrap(), KeepAliveInfo::default().into());
        }
    };
    tokio::select! {
        _ = write_loop => panic!("writer exited while the outbox was open"),
        () = read_loop => {}
    }
    assert!(matches!(reader.next().await, Err(LinkError::InactivityTimeout { .. })));
}

/// The ActiveMQ client may send its first keep-alive as late as the initial delay plus one third of the
/// inactivity timeout. The connection must not time out before then.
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
    assert!(matches!(reader.next().await, Err(LinkError::InactivityTimeout { .. })));
}

#[tokio::test]
async fn closed_outbox_flushes_queued_items_and_rejects_new_ones() {
    let (ours, mut theirs) = duplex(4_096);
    let (_reader, mut writer) = endpoint(ours);
    let outbox = Outbox::default();
    assert!(outbox.extend([shutdown(1), shutdown(2)]));
    outbox.close();
    assert!(!outbox.push(shutdown(3)));
    drain_outbox(&outbox, &mut writer, None, |structure, writer| Ok(writer.put(&structure)?)).await.unwrap();
    writer.shutdown().await.unwrap();
    let mut expected = Vec::new();
    WireFormat::default().encode(&shutdown(1), &mut expected).unwrap();
    WireFormat::default().encode(&shutdown(2), &mut expected).unwrap();
    drop(writer);
    drop(_reader);
    let mut written = Vec::new();
    theirs.read_to_end(&mut written).await.unwrap();
    assert_eq!(written, expected);
}

#[tokio::test]
async fn eof_in_the_middle_of_a_frame_is_reported_as_a_truncated_frame() {
    let (ours, mut theirs) = duplex(4_096);
    let (mut reader, _writer) = endpoint(ours);
    theirs.write_all(&[0, 0, 0, 9, 11]).await.unwrap();
    drop(theirs);
    assert!(matches!(reader.next().await, Err(LinkError::Truncated)));
}

/// Returns an undecodable frame of `size` bytes, including the prefix.
fn large_frame(size: u32) -> Vec<u8> {
    let mut bytes = vec![0; size as usize];
    bytes[..4].copy_from_slice(&(size - 4).to_be_bytes());
    bytes[4] = 0xff;
    bytes
}

/// Returns a reader that uses `budget`, and the stream that feeds it.
fn budgeted_reader(budget: &FrameBudget) -> (CommandReader<ReadHalf<DuplexStream>>, DuplexStream) {
    let (ours, theirs) = duplex(1_000_000);
    let (read, _) = split(ours);
    (CommandReader::new(read, 1_000_000).with_budget(budget.clone()), theirs)
}

#[tokio::test]
async fn only_small_frames_are_read_while_the_memory_budget_is_exhausted() {
    let budget = FrameBudget::new(0);
    let ((mut first, mut to_first), (mut second, mut to_second), (mut third, mut to_third)) =
        (budgeted_reader(&budget), budgeted_reader(&budget), budgeted_reader(&budget));
    let (one, other) = (large_frame(300_000), large_frame(200_000));
    to_first.write_all(&one[..100_000]).await.unwrap();
    assert!(first.next().now_or_never().is_none() && first.is_reading_large_frame());
    to_second.write_all(&other).await.unwrap();
    to_third.write_all(&other).await.unwrap();
    // Cancel each read, as a `select!` loop would. The readers must keep their positions in the wait queue.
    for _ in 0..3 {
        assert!(second.next().now_or_never().is_none());
        assert!(third.next().now_or_never().is_none());
    }
    assert!(second.buffer_capacity() < 200_000, "reading should have paused");
    let (mut small, mut to_small) = budgeted_reader(&budget);
    let mut bytes = Vec::new();
    WireFormat::default().encode(&shutdown(1), &mut bytes).unwrap();
    to_small.write_all(&bytes).await.unwrap();
    assert_eq!(small.next().await.unwrap(), shutdown(1));

    to_first.write_all(&one[100_000..]).await.unwrap();
    // A complete frame releases its budget even if it fails to decode.
    assert!(matches!(first.next().await, Err(LinkError::Decode(_))));
    assert!(third.next().now_or_never().is_none());
    assert!(matches!(second.next().await, Err(LinkError::Decode(_))));
    assert!(matches!(third.next().await, Err(LinkError::Decode(_))));
}

#[tokio::test]
async fn stalled_large_frames_do_not_block_other_connections() {
    let budget = FrameBudget::new(1_000_000);
    let mut trickling: Vec<_> = (0..3).map(|_| budgeted_reader(&budget)).collect();
    for (reader, writer) in &mut trickling {
        writer.write_all(&large_frame(900_000)[..100_000]).await.unwrap();
        assert!(reader.next().now_or_never().is_none() && reader.is_reading_large_frame());
    }
    let mut others: Vec<_> = (0..2).map(|_| budgeted_reader(&budget)).collect();
    for (reader, writer) in &mut others {
        writer.write_all(&large_frame(400_000)).await.unwrap();
        assert!(matches!(reader.next().now_or_never(), Some(Err(LinkError::Decode(_)))));
    }
}

#[tokio::test]
async fn dropping_a_reader_releases_the_memory_reserved_for_its_frame() {
    let budget = FrameBudget::new(0);
    for _ in 0..3 {
        let ((mut holder, mut to_holder), (mut waiter, mut to_waiter)) =
            (budgeted_reader(&budget), budgeted_reader(&budget));
        for write in [&mut to_holder, &mut to_waiter] {
            write.write_all(&large_frame(300_000)[..100_000]).await.unwrap();
        }
        assert!(holder.next().now_or_never().is_none());
        assert!(waiter.next().now_or_never().is_none());
    }
    let (mut last, mut to_last) = budgeted_reader(&budget);
    to_last.write_all(&large_frame(300_000)).await.unwrap();
    assert!(matches!(last.next().await, Err(LinkError::Decode(_))));
}

#[tokio::test(start_paused = true)]
async fn reading_a_large_frame_times_out_if_it_arrives_too_slowly() {
    let budget = FrameBudget::new(0);
    let (mut reader, mut to_reader) = budgeted_reader(&budget);
    let frame = large_frame(300_000);
    to_reader.write_all(&frame[..100_000]).await.unwrap();
    let trickling = async {
        for byte in &frame[100_000..] {
            tokio::time::sleep(Duration::from_secs(1)).await;
            to_reader.write_all(&[*byte]).await.unwrap();
        }
    };
    tokio::select! {
        read = reader.next() => assert!(matches!(read, Err(LinkError::SlowFrame { size: 299_996, .. })), "{read:?}"),
        () = trickling => panic!("slow frame never timed out"),
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_read_does_not_reset_inactivity_timer() {
    let (ours, theirs) = duplex(4_096);
    let (mut reader, _writer) = endpoint(ours);
    let (_their_reader, mut their_writer) = endpoint(theirs);
    let limit = Duration::from_secs(3);
    reader.set_format(WireFormat::default(), Some(limit));
    for _ in 0..2 {
        assert!(tokio::time::timeout(Duration::from_secs(2), reader.next()).await.is_err());
        their_writer.put(&shutdown(1)).unwrap();
        their_writer.flush().await.unwrap();
        assert_eq!(reader.next().await.unwrap(), shutdown(1));
    }
    for _ in 0..2 {
        assert!(tokio::time::timeout(Duration::from_secs(1), reader.next()).await.is_err());
    }
    let last = tokio::time::timeout(Duration::from_secs(2), reader.next()).await;
    assert!(matches!(last, Ok(Err(LinkError::InactivityTimeout { .. }))), "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn inactivity_timeout_does_not_fire_if_input_is_waiting_to_be_read() {
    let (ours, theirs) = duplex(4_096);
    let (mut reader, _writer) = endpoint(ours);
    let (_their_reader, mut their_writer) = endpoint(theirs);
    reader.set_format(WireFormat::default(), Some(Duration::from_secs(3)));
    their_writer.put(&shutdown(1)).unwrap();
    their_writer.flush().await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(reader.next().await.unwrap(), shutdown(1));
}

#[tokio::test(start_paused = true)]
async fn error_for_a_frame_that_arrives_too_slowly_includes_the_minimum_transfer_rate() {
    for (budget, rate) in [(1_000_000, 8_192), (0, 524_288)] {
        let (mut reader, mut to_reader) = budgeted_reader(&FrameBudget::new(budget));
        to_reader.write_all(&large_frame(300_000)[..100_000]).await.unwrap();
        let error = reader.next().await.unwrap_err().to_string();
        assert!(error.ends_with(&format!("at least {rate} bytes per second")), "{error}");
    }
}
