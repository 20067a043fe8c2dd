//! The commands that the provider has not completed yet.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use corriere_core::provider::{Confirmation, ProviderError, Receipt};
use futures_util::StreamExt;
use futures_util::future::{Join, Ready, join};
use futures_util::stream::FuturesUnordered;

/// The estimated memory that a pending command uses in addition to its message.
const COMMAND_OVERHEAD_BYTES: usize = 512;

/// The result of a command.
pub type Outcome = Result<Confirmation, ProviderError>;

/// What a pending command holds, and for how long. The default describes a small command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The decoded size of the command's message or other data, in bytes.
    pub bytes: usize,
    /// Whether the command counts towards [`Limits::max_async_send_bytes`](super::Limits::max_async_send_bytes).
    pub is_async_send: bool,
    /// Whether flow control may block the command indefinitely.
    pub has_no_timeout: bool,
}

/// The submitted commands of a connection. `T` tells the protocol what to do when a command completes.
#[derive(Debug)]
pub struct Pending<T> {
    commands: Commands<T>,
    async_send_bytes: usize,
    request_bytes: usize,
    without_timeout: usize,
}

#[derive(Debug)]
enum Commands<T> {
    InOrder(VecDeque<((T, Cost), Receipt)>),
    AnyOrder(FuturesUnordered<Join<Ready<(T, Cost)>, Receipt>>),
}

impl<T> Pending<T> {
    /// Creates a set that reports commands in submission order, for protocols in which a response also confirms
    /// all earlier requests.
    #[must_use]
    pub fn in_order() -> Self {
        Self::new(Commands::InOrder(VecDeque::new()))
    }

    /// Creates a set that reports each command as soon as it completes.
    #[must_use]
    pub fn any_order() -> Self {
        Self::new(Commands::AnyOrder(FuturesUnordered::new()))
    }

    fn new(commands: Commands<T>) -> Self {
        Self { commands, async_send_bytes: 0, request_bytes: 0, without_timeout: 0 }
    }

    pub(super) fn push(&mut self, operation: T, receipt: Receipt, cost: Cost) {
        *self.total_for(cost) += cost.bytes + COMMAND_OVERHEAD_BYTES;
        self.without_timeout += usize::from(cost.has_no_timeout);
        match &mut self.commands {
            Commands::InOrder(queue) => queue.push_back(((operation, cost), receipt)),
            Commands::AnyOrder(set) => {
                set.push(join(futures_util::future::ready((operation, cost)), receipt));
            }
        }
    }

    /// Returns `None` if no command is pending.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<(T, Outcome)>> {
        if self.is_empty() {
            return Poll::Ready(None);
        }
        let completed = match &mut self.commands {
            Commands::InOrder(queue) => {
                let outcome = ready!(Pin::new(&mut queue[0].1).poll(cx));
                queue.pop_front().map(|(command, _)| (command, outcome))
            }
            Commands::AnyOrder(set) => ready!(set.poll_next_unpin(cx)),
        };
        let Some(((operation, cost), outcome)) = completed else { return Poll::Ready(None) };
        *self.total_for(cost) -= cost.bytes + COMMAND_OVERHEAD_BYTES;
        self.without_timeout -= usize::from(cost.has_no_timeout);
        Poll::Ready(Some((operation, outcome)))
    }

    pub(super) fn try_next(&mut self) -> Option<(T, Outcome)> {
        match self.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(completed) => completed,
            Poll::Pending => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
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
        if let Commands::InOrder(queue) = &mut self.commands {
            queue.shrink_to_fit();
        }
    }

    fn total_for(&mut self, cost: Cost) -> &mut usize {
        if cost.is_async_send { &mut self.async_send_bytes } else { &mut self.request_bytes }
    }
}
