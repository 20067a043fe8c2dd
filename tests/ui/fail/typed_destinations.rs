//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

const NUMBERS: Queue<u32, bool> = Queue::new("numbers");

#[jms_listener(queue = NUMBERS)]
async fn wrong_payload(_text: String) {}

#[jms_listener(queue = NUMBERS)]
async fn wrong_reply(number: u32) -> u32 {
    number
}

#[jms_listener(queue = "texts", send_to = NUMBERS)]
async fn wrong_send_to(text: String) -> Option<String> {
    Some(text)
}

#[jms_listener(topic = NUMBERS)]
async fn wrong_kind(_number: u32) {}

fn main() {}
