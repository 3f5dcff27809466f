//! The result of a `Once` call, and whether it was replayed.

/// The result of [`OnceKey::run`](crate::OnceKey::run), which also says whether this call did the work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ran<T> {
    /// This call did the work.
    Now(T),
    /// An earlier call did the work, and this is its stored result.
    Earlier(T),
}

impl<T> Ran<T> {
    /// Returns the work's result, whichever call did the work.
    #[must_use]
    pub fn into_result(self) -> T {
        match self {
            Self::Now(result) | Self::Earlier(result) => result,
        }
    }
}
