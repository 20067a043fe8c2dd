//! Checks the interleavings of the threads that execute the broker's effects. Run with `cargo xtask test loom`.

#[path = "../../broker/src/runtime/effect_queue.rs"]
mod effect_queue;

use std::sync::Arc;

use effect_queue::{EffectQueue, QueueGuard};
use loom::sync::{Mutex, MutexGuard};
use loom::thread::{self, JoinHandle};

/// The effect that only a background thread may execute, like a file write.
const BLOCKING: u32 = 2;

struct Runtime {
    /// The queue, and the number of effects that have been added to it. Each effect is its own sequence number.
    state: Mutex<(EffectQueue<u32>, u32)>,
    executed: Mutex<Vec<u32>>,
}

struct Guard<'a>(&'a Runtime, Option<MutexGuard<'a, (EffectQueue<u32>, u32)>>);

impl QueueGuard<u32> for Guard<'_> {
    fn queue(&mut self) -> &mut EffectQueue<u32> {
        &mut self.1.as_mut().unwrap().0
    }

    fn with_lock_released(&mut self, work: impl FnOnce()) {
        self.1 = None;
        work();
        self.1 = Some(self.0.state.lock().unwrap());
    }
}

/// Adds `count` effects and executes the queue. Returns whether the background thread must be woken.
fn post(runtime: &Runtime, count: u32, budget: usize, may_block: bool) -> bool {
    let mut state = runtime.state.lock().unwrap();
    let (queue, added) = &mut *state;
    queue.pending.extend(*added..*added + count);
    *added += count;
    let mut guard = Guard(runtime, Some(state));
    let execute = |effect| runtime.executed.lock().unwrap().push(effect);
    guard.try_execute(budget, |effect| may_block || *effect != BLOCKING, execute) && !guard.queue().pending.is_empty()
}

#[test]
fn concurrent_callers_execute_every_effect_once_and_in_order() {
    for budget in [1, 256] {
        loom::model(move || {
            let runtime = Arc::new(Runtime { state: Mutex::new((EffectQueue::new(), 0)), executed: Mutex::default() });
            let callers: [JoinHandle<()>; 3] = [1, 1, 2].map(|count| {
                let runtime = Arc::clone(&runtime);
                thread::spawn(move || {
                    let mut is_woken = post(&runtime, count, budget, false);
                    // This loop plays the part of the background thread, which runs only when it is woken.
                    while is_woken {
                        is_woken = post(&runtime, 0, budget, true);
                    }
                })
            });
            callers.into_iter().for_each(|caller| caller.join().unwrap());
            assert_eq!(*runtime.executed.lock().unwrap(), [0, 1, 2, 3]);
            assert_eq!(runtime.state.lock().unwrap().0.executor(), None);
        });
    }
}
