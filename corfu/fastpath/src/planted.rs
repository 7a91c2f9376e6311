//! Bugs that the tests must find. Only a build with the feature `planted` has them; no released one
//! does. There is at most one at a time, and Python says which.

#[cfg(feature = "planted")]
static PLANTED: std::sync::Mutex<String> = std::sync::Mutex::new(String::new());

/// Tells whether this bug is there.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub fn planted(_bug: &str) -> bool {
    false
}

/// Tells whether this bug is there.
#[cfg(feature = "planted")]
pub fn planted(bug: &str) -> bool {
    *PLANTED.lock().expect("no thread panics while holding this lock") == bug
}

/// Puts a bug in the place of the one before; "" is none.
#[cfg(feature = "planted")]
pub fn plant(bug: String) {
    *PLANTED.lock().expect("no thread panics while holding this lock") = bug;
}
