use std::time::Duration;

use bytes::Bytes;
use corriere_activemq::structures::{ControlCommand, ExceptionResponse, JavaException, Throwable};
use corriere_activemq::{Structure, WireFormat};
use tokio::time::Instant;

use super::datagram::{self, DATAGRAM_BYTES, FIRST_COOKIE, RESET};
use super::encode;
use super::link::{FREE_INPUT_BYTES, Link, RETRY_INTERVAL};
use super::outbound::WINDOW;

const COOKIE: u32 = FIRST_COOKIE + 7;

/// Returns a link whose client has sent datagram 1.
fn open(now: Instant) -> Link {
    let mut link = Link::new(COOKIE, Some(Duration::from_secs(30)), now);
    link.handle_datagram(&datagram::answer(1, 1, COOKIE), now);
    link.poll_transmit(now);
    input(&mut link);
    link
}

fn input(link: &mut Link) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(bytes) = link.poll_input()
        && !bytes.is_empty()
    {
        all.extend_from_slice(&bytes);
    }
    all
}

fn command(id: u32, text: &str) -> Vec<u8> {
    datagram::numbered(
        encode(ControlCommand {
            command: Some(text.into()),
            ..ControlCommand::default()
        }),
        id,
    )
}

fn decode(bytes: &Bytes) -> Option<Structure> {
    WireFormat::default().decode(&bytes.slice(4..)).ok()?
}

/// Returns the datagrams that the link sends in `count` ticks.
fn run(link: &mut Link, start: Instant, count: u32) -> Vec<Bytes> {
    (1..=count)
        .flat_map(|tick| link.poll_transmit(start + RETRY_INTERVAL * tick))
        .collect()
}

#[test]
fn command_between_fragments_follows_the_joined_frame() {
    let now = Instant::now();
    let mut link = open(now);
    let (large, small) = (command(2, "a large command"), command(3, "small"));
    link.handle_datagram(&datagram::fragment(4, &large[12..], true), now);
    assert_eq!(link.poll_transmit(now), [datagram::replay(2, 3)]);
    for bytes in [&small, &datagram::fragment(2, &large[..12], false), &small] {
        link.handle_datagram(bytes, now);
    }
    assert_eq!(input(&mut link), [large, small].concat());
}

#[test]
fn fragments_of_two_messages_are_never_joined() {
    let now = Instant::now();
    let mut link = open(now);
    let start = |id| datagram::numbered(vec![0, 0, 0, 26, 28, 0, 0, 0, 0, 1], id);
    link.handle_datagram(&datagram::fragment(2, &start(2), false), now);
    link.handle_datagram(&datagram::fragment(3, &start(3), false), now);
    link.handle_datagram(&datagram::fragment(4, &[0; 10], true), now);
    assert_eq!(input(&mut link), start(2));
    assert!(
        link.error
            .unwrap()
            .contains("starts a message within another")
    );
}

#[test]
fn gap_that_is_not_filled_closes_the_connection_with_an_error() {
    let now = Instant::now();
    let mut link = open(now);
    link.handle_datagram(&command(3, "after the gap"), now);
    let sent = run(&mut link, now, 100);
    let errors = sent
        .iter()
        .filter(|bytes| matches!(decode(bytes), Some(Structure::ConnectionError(_))));
    assert_eq!(errors.count(), 1);
    assert_eq!(sent.last().unwrap()[..], RESET);
    assert_eq!(link.poll_input(), None);
    assert_eq!(
        link.error.unwrap(),
        "UDP datagram 2 was lost, and the client did not replay it"
    );
}

#[test]
fn input_behind_a_gap_is_bounded() {
    let now = Instant::now();
    let mut link = open(now);
    for id in 3..1_000 {
        link.handle_datagram(&command(id, &"x".repeat(1_000)), now);
    }
    assert!(link.held_input_bytes() < FREE_INPUT_BYTES + DATAGRAM_BYTES);
    assert!(link.error.unwrap().contains("wait for a lost datagram"));
}

#[test]
fn client_that_confirms_nothing_gets_one_window_and_is_disconnected() {
    let now = Instant::now();
    let mut link = open(now);
    link.handle_output(&command(0, "a").repeat(100), now);
    let sent = run(&mut link, now, 400);
    let commands = sent
        .iter()
        .filter(|bytes| matches!(decode(bytes), Some(Structure::ControlCommand(_))));
    assert_eq!(commands.count(), WINDOW);
    assert!(link.is_closed());
}

#[test]
fn client_of_an_earlier_connection_is_not_asked_to_replay_its_commands() {
    let now = Instant::now();
    let mut link = Link::new(COOKIE, None, now);
    input(&mut link);
    link.handle_datagram(&datagram::answer(9, 5, COOKIE), now);
    link.handle_datagram(&command(1, "old"), now);
    assert_eq!(link.poll_transmit(now), [datagram::probe(COOKIE)]);
    assert!(input(&mut link).is_empty());
}

#[test]
fn response_that_needs_fragments_becomes_an_error() {
    let now = Instant::now();
    let mut link = open(now);
    let exception = Some(Throwable::new(JavaException::Jms, "x".repeat(10_000)));
    link.handle_output(
        &encode(ExceptionResponse {
            correlation_id: 9,
            exception,
            ..Default::default()
        }),
        now,
    );
    link.handle_output(&command(0, "next"), now);
    let sent = link.poll_transmit(now);
    let Some(Structure::ExceptionResponse(response)) = decode(&sent[0]) else {
        panic!("{sent:?}")
    };

    assert_eq!(response.correlation_id, 9);
    assert!(
        response
            .exception
            .unwrap()
            .message
            .unwrap()
            .contains("does not fit in a UDP datagram")
    );
    assert_eq!(sent[1..], [command(2, "next")]);
}
