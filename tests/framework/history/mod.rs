//! Tests the history of attempts. The links on each broker are tested in `providers/timelines.rs`.

mod console;
mod memory;
mod table;

use corriere::prelude::*;
use corriere::service::{Attempt, History, HistoryPage, Timeline};
use corriere_tests::client_helpers::with_timeout;

/// Returns each entry as `DEPTH LISTENER OUTCOME`, or as `DEPTH sent DESTINATION`.
fn outline(timeline: &Timeline) -> Vec<String> {
    let describe = |entry: &corriere::service::TimelineEntry| match &entry.attempt {
        Some(attempt) => format!("{} {} {}", entry.depth, attempt.listener, attempt.outcome),
        None => format!(
            "{} sent {}",
            entry.depth,
            entry.destination.as_ref().unwrap()
        ),
    };
    timeline.entries.iter().map(describe).collect()
}

fn history(app: &Application, listener: &str) -> History {
    app.service().listener(listener).unwrap().history()
}

/// Returns the attempts on all pages of `history`.
async fn all_attempts(history: &History) -> Vec<Attempt> {
    let mut page = history.list().await.unwrap();
    let mut attempts = Vec::new();
    loop {
        attempts.append(&mut page.attempts);
        match page.next {
            Some(cursor) => page = history.list_after(&cursor).await.unwrap(),
            None => return attempts,
        }
    }
}

/// Waits until `history` can be read, and its first page passes `is_ready`.
async fn wait_for_page(history: &History, is_ready: impl Fn(&HistoryPage) -> bool) -> HistoryPage {
    let wait = async {
        loop {
            match history.list().await {
                Ok(page) if is_ready(&page) => return page,
                _ => tokio::time::sleep(secs(1) / 20).await,
            }
        }
    };
    with_timeout("the expected page of the history", Box::pin(wait)).await
}

async fn wait_for_attempts(history: &History, count: usize) -> HistoryPage {
    wait_for_page(history, |page| page.attempts.len() == count).await
}
