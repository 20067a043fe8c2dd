//! Loom tests of the threads that execute the broker's effects concurrently.

use std::sync::Arc;

use loom::thread::{self, JoinHandle};

use crate::effect_queue::{EffectQueue, QueueGuard};
use crate::sync::{Mutex, MutexGuard};

struct Runtime {
    /// The effect queue and the number of effects added so far. An effect is just its sequence
    /// number.
    state: Mutex<(EffectQueue<u32>, u32)>,
    executed: Mutex<Vec<u32>>,
}

impl QueueGuard<u32> for MutexGuard<'_, (EffectQueue<u32>, u32)> {
    fn queue(&mut self) -> &mut EffectQueue<u32> {
        &mut (**self).0
    }

    fn with_lock_released(&mut self, work: impl FnOnce()) {
        MutexGuard::unlocked(self, work);
    }
}

/// Queues `count` effects, then tries to execute up to `budget` queued effects. Returns whether the
/// background thread must be woken to execute the rest.
fn post(runtime: &Runtime, count: u32, budget: usize) -> bool {
    let mut state = runtime.state.lock();
    let (queue, added) = &mut *state;
    queue.pending.extend(*added..*added + count);
    *added += count;
    let execute = |effect| runtime.executed.lock().push(effect);
    state.try_execute(budget, execute) && !state.queue().pending.is_empty()
}

#[test]
fn concurrent_callers_execute_every_effect_once_and_in_order() {
    for budget in [1, 256] {
        loom::model(move || {
            let runtime = Arc::new(Runtime {
                state: Mutex::new((EffectQueue::new(), 0)),
                executed: Mutex::default(),
            });
            let callers: [JoinHandle<()>; 3] = [1, 1, 2].map(|count| {
                let runtime = Arc::clone(&runtime);
                thread::spawn(move || {
                    let mut is_woken = post(&runtime, count, budget);
                    // This loop plays the part of the background thread, which runs only when it is
                    // woken.
                    while is_woken {
                        is_woken = post(&runtime, 0, budget);
                    }
                })
            });
            callers
                .into_iter()
                .for_each(|caller| caller.join().unwrap());
            assert_eq!(*runtime.executed.lock(), [0, 1, 2, 3]);
            assert_eq!(runtime.state.lock().queue().executor(), None);
        });
    }
}
