//! How a running operation reports to its caller.

/// Receives messages and progress, from any thread. The default methods discard them.
pub trait Observer: Send + Sync {
    /// Reports a decision or a harmless problem, in one line.
    fn note(&self, _message: &str) {}

    /// Reports a risk that the operator should check, in one line.
    fn warn(&self, _message: &str) {}

    /// Reports the start of a long step, such as "copying".
    fn begin(&self, _step: &'static str, _total: Total) -> Progress {
        Box::new(drop)
    }
}

impl Observer for () {}

/// Called with how much of a step's [`Total`] is done. Dropped when the step ends.
pub type Progress = Box<dyn Fn(u64) + Send + Sync>;

/// The size of a step, and the unit of its progress.
pub enum Total {
    /// This many bytes.
    Bytes(u64),
    /// This many keys.
    Keys(u64),
    /// About this many keys.
    EstimatedKeys(u64),
    /// About as many keys as this function returns. It is slow, so call it in the background or not at all.
    PendingKeys(Box<dyn FnOnce() -> Option<u64> + Send>),
    /// An unknown number of keys.
    UnknownKeys,
    /// A scale from 0 to 1,000.
    PerMille,
}
