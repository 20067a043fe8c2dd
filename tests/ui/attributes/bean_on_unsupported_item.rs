#[corriere::bean(type = "mailer")]
struct Mailer;

#[corriere::bean(type = "transport")]
enum Transport {}

#[corriere::bean(type = "signature")]
struct Signature {}

trait Factory {
    fn new() -> Self;
}

#[corriere::bean(type = "factory")]
impl Factory for Mailer {
    fn new() -> Self {
        Self
    }
}

struct Cache<T>(T);

#[corriere::bean(type = "cache")]
impl<T> Cache<T> {
    fn new() -> Self {
        panic!()
    }
}

fn main() {}
