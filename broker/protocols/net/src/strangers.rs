//! Bounds what the connections that have not logged in hold together.
//!
//! Each protocol limits the size of a frame before the login. Few logins come close to that limit,
//! so only a fixed number of connections may. The oldest makes way for the next, so that stalled
//! connections cannot keep a user out.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, RwLock};

/// The input beyond which a login is large.
const SMALL_LOGIN_BYTES: usize = 4_096;
const MAX_LARGE_LOGINS: usize = 512;

/// The connections with an unfinished large login, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Strangers(Mutex<VecDeque<Weak<Stranger>>>);

/// One connection, during its TLS handshake or until it has logged in.
#[derive(Debug)]
pub(crate) struct Stranger {
    all: Arc<Strangers>,
    read_bytes: AtomicUsize,
    has_logged_in: AtomicBool,
    /// Held for reading while credentials are verified.
    verification: RwLock<()>,
    login: Notify,
    displacement: Notify,
}

impl Stranger {
    pub(crate) fn new(all: &Arc<Strangers>) -> Arc<Self> {
        Arc::new(Self {
            all: Arc::clone(all),
            read_bytes: AtomicUsize::new(0),
            has_logged_in: AtomicBool::new(false),
            verification: RwLock::new(()),
            login: Notify::new(),
            displacement: Notify::new(),
        })
    }

    pub(crate) fn log_in(&self) {
        self.has_logged_in.store(true, Ordering::Relaxed);
        self.login.notify_one();
    }

    pub(crate) async fn logged_in(&self) {
        self.login.notified().await;
    }

    /// Defers a displacement until the result is dropped.
    #[cfg(feature = "security")]
    pub(crate) async fn begin_verification(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.verification.read().await
    }

    pub(crate) fn is_being_verified(&self) -> bool {
        self.verification.try_write().is_err()
    }

    pub(crate) async fn verification_ended(&self) {
        drop(self.verification.write().await);
    }

    pub(crate) fn has_logged_in(&self) -> bool {
        self.has_logged_in.load(Ordering::Relaxed)
    }

    pub(crate) fn displace(&self) {
        self.displacement.notify_one();
    }

    /// Completes when the connection must be closed to make way for a newer one.
    pub(crate) async fn displaced(&self) {
        self.displacement.notified().await;
    }

    pub(crate) fn count_input(self: &Arc<Self>, bytes: usize) {
        if self.has_logged_in() {
            return;
        }
        let before = self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        let has_become_large = before <= SMALL_LOGIN_BYTES && before + bytes > SMALL_LOGIN_BYTES;
        if !has_become_large {
            return;
        }
        let mut large = self.all.0.lock();
        large.retain(|it| it.upgrade().is_some_and(|it| !it.has_logged_in()));
        large.push_back(Arc::downgrade(self));
        if large.len() > MAX_LARGE_LOGINS
            && let Some(oldest) = large.pop_front().and_then(|it| it.upgrade())
        {
            oldest.displace();
        }
    }
}

/// A socket whose input counts towards a [`Stranger`]. It lies below TLS and WebSocket, which
/// buffer input too.
#[derive(Debug)]
pub(crate) struct Counted<S> {
    pub(crate) socket: S,
    pub(crate) stranger: Option<Arc<Stranger>>,
}

impl<S> Counted<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self {
            socket,
            stranger: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, stranger } = self.get_mut();
        let before = buffer.filled().len();
        let poll = Pin::new(socket).poll_read(cx, buffer);
        if let Some(stranger) = stranger {
            stranger.count_input(buffer.filled().len() - before);
        }
        poll
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use super::*;

    fn is_displaced(stranger: &Arc<Stranger>) -> bool {
        pin!(stranger.displaced())
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    }

    #[test]
    fn only_the_oldest_unfinished_large_login_makes_way() {
        let all = Arc::default();
        let connect = |bytes| {
            let stranger = Stranger::new(&all);
            stranger.count_input(bytes);
            stranger
        };
        let (small, user) = (connect(SMALL_LOGIN_BYTES), connect(60_000));
        user.log_in();
        let large: Vec<_> = (0..=MAX_LARGE_LOGINS).map(|_| connect(60_000)).collect();
        assert!(is_displaced(&large[0]));
        assert!(!large[1..].iter().chain([&small, &user]).any(is_displaced));
    }
}
