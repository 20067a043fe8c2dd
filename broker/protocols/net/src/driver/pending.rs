//! Tracks the commands that a connection has submitted to the provider.
//!
//! A command is *pending* from its submission until the connection takes its result. The provider
//! delivers that result through the command's `Receipt`. This module also adds up the memory that
//! pending commands use, so that the connection can stop reading from a client that has too many.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use corriere_core::provider::{Confirmation, ProviderError, Receipt};
use futures_util::future::{Join, Ready, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// The estimated memory that a pending command uses in addition to its message.
const COMMAND_OVERHEAD_BYTES: usize = 512;

/// The result of a command.
pub type Outcome = Result<Confirmation, ProviderError>;

/// The memory that a pending command uses, and whether the command can stay pending indefinitely.
/// The default describes a small command that has a timeout.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The decoded size of the command's message or other data, in bytes.
    pub bytes: usize,
    /// Whether the command counts towards
    /// [`Limits::max_async_send_bytes`](super::Limits::max_async_send_bytes).
    pub is_async_send: bool,
    /// Whether flow control may block the command indefinitely.
    pub has_no_timeout: bool,
}

/// The pending commands of a connection.
///
/// Each command is stored with an *operation* of type `T`, which tells the protocol what to do when
/// the command completes.
#[derive(Debug)]
pub struct Pending<T> {
    commands: Commands<T>,
    /// The estimated memory of the pending asynchronous sends.
    async_send_bytes: usize,
    /// The estimated memory of all other pending commands.
    request_bytes: usize,
    /// The number of pending commands that flow control may block indefinitely.
    without_timeout: usize,
}

#[derive(Debug)]
enum Commands<T> {
    /// Only the oldest command is polled, so results are reported in submission order.
    InOrder(VecDeque<((T, Cost), Receipt)>),
    AnyOrder {
        /// The commands that were already complete when they were added. Keeping them out of
        /// `waiting` saves an allocation and a waker for each. Every command in `completed` is
        /// older than every command in `waiting`.
        completed: VecDeque<((T, Cost), Outcome)>,
        /// The other commands. `Join` attaches the operation and the cost to the receipt's result.
        waiting: FuturesUnordered<Join<Ready<(T, Cost)>, Receipt>>,
    },
}

impl<T> Pending<T> {
    /// Creates a set that reports commands in submission order, for protocols in which a response
    /// also confirms all earlier requests.
    #[must_use]
    pub fn in_order() -> Self {
        Self::new(Commands::InOrder(VecDeque::new()))
    }

    /// Creates a set that reports each command as soon as it completes.
    #[must_use]
    pub fn any_order() -> Self {
        Self::new(Commands::AnyOrder {
            completed: VecDeque::new(),
            waiting: FuturesUnordered::new(),
        })
    }

    fn new(commands: Commands<T>) -> Self {
        Self {
            commands,
            async_send_bytes: 0,
            request_bytes: 0,
            without_timeout: 0,
        }
    }

    pub(super) fn push(&mut self, operation: T, mut receipt: Receipt, cost: Cost) {
        *self.counter_for(cost) += cost.bytes + COMMAND_OVERHEAD_BYTES;
        self.without_timeout += usize::from(cost.has_no_timeout);
        match &mut self.commands {
            Commands::InOrder(queue) => queue.push_back(((operation, cost), receipt)),
            Commands::AnyOrder { completed, waiting } => {
                // The new command can go into `completed` only if `waiting` is empty. A command in
                // `waiting` may have completed in the meantime, and must then be reported first.
                if waiting.is_empty()
                    && let Some(outcome) = (&mut receipt).now_or_never()
                {
                    completed.push_back(((operation, cost), outcome));
                } else {
                    waiting.push(join(
                        futures_util::future::ready((operation, cost)),
                        receipt,
                    ));
                }
            }
        }
    }

    /// Removes the next completed command, and returns its operation and its result. Returns
    /// `Ready(None)` if no command is pending.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<(T, Outcome)>> {
        if self.is_empty() {
            return Poll::Ready(None);
        }
        let completed = match &mut self.commands {
            Commands::InOrder(queue) => {
                let outcome = ready!(Pin::new(&mut queue[0].1).poll(cx));
                queue.pop_front().map(|(command, _)| (command, outcome))
            }
            Commands::AnyOrder { completed, waiting } => match completed.pop_front() {
                None => ready!(waiting.poll_next_unpin(cx)),
                oldest => oldest,
            },
        };
        let Some(((operation, cost), outcome)) = completed else {
            return Poll::Ready(None);
        };
        *self.counter_for(cost) -= cost.bytes + COMMAND_OVERHEAD_BYTES;
        self.without_timeout -= usize::from(cost.has_no_timeout);
        Poll::Ready(Some((operation, outcome)))
    }

    /// Like [`Self::poll_next`], but returns `None` instead of waiting for a command to complete.
    pub(super) fn try_next(&mut self) -> Option<(T, Outcome)> {
        match self.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(completed) => completed,
            Poll::Pending => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        // Every command adds at least `COMMAND_OVERHEAD_BYTES`, even if it has no data.
        self.bytes() == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.async_send_bytes + self.request_bytes
    }

    pub(super) fn async_send_bytes(&self) -> usize {
        self.async_send_bytes
    }

    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }

    pub(super) fn may_block_indefinitely(&self) -> bool {
        self.without_timeout > 0
    }

    pub(super) fn shrink_to_fit(&mut self) {
        match &mut self.commands {
            Commands::InOrder(queue) => queue.shrink_to_fit(),
            Commands::AnyOrder { completed, .. } => completed.shrink_to_fit(),
        }
    }

    /// Returns the byte counter to which a command with this `cost` is charged.
    fn counter_for(&mut self, cost: Cost) -> &mut usize {
        if cost.is_async_send {
            &mut self.async_send_bytes
        } else {
            &mut self.request_bytes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_completes_at_once_does_not_overtake_an_earlier_completion() {
        let done = || Receipt::ready(Ok(Confirmation::Done));
        let (confirmer, receipt) = Receipt::pending();
        let mut pending = Pending::any_order();
        pending.push(1, done(), Cost::default());
        pending.push(2, receipt, Cost::default());
        confirmer.confirm(Ok(Confirmation::Done));
        pending.push(3, done(), Cost::default());
        for expected in [Some(1), Some(2), Some(3), None] {
            assert_eq!(pending.try_next().map(|(operation, _)| operation), expected);
        }
        assert!(pending.is_empty());
    }
}
