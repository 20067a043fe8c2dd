//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

pub fn listener() -> ListenerDef {
    ListenerDef::new("audit", |line: String| println!("{line}"))
}

fn main() {}
