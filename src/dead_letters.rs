//! Count, list, retry and discard the messages on which listeners have given up, on every broker. Start with
//! [`Application::dead_letters`](crate::Application::dead_letters).

pub use corriere_container::dead_letters::{
    Access, Action, CauseGroup, DeadLetter, DeadLetterError, DeadLetters, Edit, Page, Progress, Selection,
    Summary,
};
