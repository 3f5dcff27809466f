//! The result of work, and whether that work ran now.

/// The result of [`OnceKey::run`](crate::OnceKey::run), and whether its work ran now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ran<T> {
    /// The work ran in this call.
    Now(T),
    /// The work was done earlier. This is its result.
    Earlier(T),
}

impl<T> Ran<T> {
    /// Returns the result of the work, whenever it ran.
    #[must_use]
    pub fn into_result(self) -> T {
        match self {
            Self::Now(result) | Self::Earlier(result) => result,
        }
    }
}
