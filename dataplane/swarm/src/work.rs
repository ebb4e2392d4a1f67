//! Counts the planner's steps in unit tests, which bound its cost without a clock.

#[cfg(test)]
thread_local! {
    /// Number of steps of this thread.
    pub(crate) static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts a visit to a blob, or to a few words of a piece set. Does nothing outside unit tests.
#[inline(always)]
pub(crate) fn step() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}
