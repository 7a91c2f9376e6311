//! Planted bugs, which the tests must detect. They exist only in builds with the feature `planted`,
//! never in a release. Python selects at most one at a time.

#[cfg(feature = "planted")]
static PLANTED: std::sync::Mutex<String> = std::sync::Mutex::new(String::new());

/// Returns false: this build has no planted bugs.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub fn planted(_bug: &str) -> bool {
    false
}

/// Returns true if this bug is active.
#[cfg(feature = "planted")]
pub fn planted(bug: &str) -> bool {
    *PLANTED.lock().expect("no thread panics while holding this lock") == bug
}

/// Activates a bug in place of the previous one. The empty string activates none.
#[cfg(feature = "planted")]
pub fn plant(bug: String) {
    *PLANTED.lock().expect("no thread panics while holding this lock") = bug;
}
