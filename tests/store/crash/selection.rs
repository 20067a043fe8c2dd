//! Generates selectors and message group properties for the random crash tests.

use std::sync::Arc;

use corriere_core::Message;
use corriere_core::message::{GROUP_ID, GROUP_SEQUENCE};
use corriere_tests::random::Random;

const COLORS: [&str; 3] = ["red", "green", "blue"];
/// Overlapping selectors. `SELECTORS[i]` matches every color except `COLORS[i]`.
const SELECTORS: [&str; 2] = ["color <> 'red'", "color IN ('red', 'blue')"];

pub(crate) fn random_selector(random: &mut Random) -> Option<&'static str> {
    random.one_in(3).then(|| *random.pick(&SELECTORS))
}

/// Sets a random `color` property. Also assigns half of the messages to a message group, and makes
/// some of those close the group.
pub(crate) fn set_properties(message: &mut Message, random: &mut Random) {
    message
        .set_property("color", *random.pick(&COLORS))
        .unwrap();
    if random.one_in(2) {
        message
            .set_property(GROUP_ID, *random.pick(&["g", "h"]))
            .unwrap();
        message
            .set_property(GROUP_SEQUENCE, if random.one_in(5) { -1_i32 } else { 1 })
            .unwrap();
    }
}

/// Evaluates a selector without using the broker's evaluator.
pub(crate) fn matches(selector: Option<&Arc<str>>, message: &Message) -> bool {
    let color = message.property::<String>("color").unwrap().unwrap();
    selector.is_none_or(|selector| {
        color
            != COLORS[SELECTORS
                .iter()
                .position(|known| **known == **selector)
                .unwrap()]
    })
}
