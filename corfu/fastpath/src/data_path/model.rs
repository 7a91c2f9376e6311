//! Checks `ownership.rs` in all interleavings of its threads, with the primitives of `loom`.
//!
//! The server's state is a cell without a lock, so `loom` also reports any unordered access to it.

use std::sync::Arc;

use loom::cell::UnsafeCell;
use loom::thread;

use self::ownership::{Owner, Ownership};

#[allow(clippy::duplicate_mod)]
#[path = "ownership.rs"]
mod ownership;

mod sync {
    pub use loom::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicBool};
}

#[derive(Default)]
struct State {
    is_sealed: bool,
    writes: u32,
}

struct Unit {
    ownership: Ownership<()>,
    state: UnsafeCell<State>,
}

// SAFETY: `loom` fails a test in which two threads use the cell at once.
unsafe impl Sync for Unit {}

impl Unit {
    fn running() -> Arc<Self> {
        let unit = Self { ownership: Ownership::new(()), state: UnsafeCell::default() };
        unit.ownership.give(|()| ());
        Arc::new(unit)
    }

    fn with_state<R>(&self, step: impl FnOnce(&mut State) -> R) -> R {
        // SAFETY: as above.
        self.state.with_mut(|state| step(unsafe { &mut *state }))
    }

    /// A step that stores an entry, and then leaves the state to `next`.
    fn write(&self, next: Owner) -> Option<Owner> {
        self.ownership.step(|()| {
            self.with_state(|state| state.writes += u32::from(!state.is_sealed));
            next
        })
    }

    /// Seals the unit, and returns the number of writes that its reply reports.
    fn seal(&self) -> u32 {
        self.with_state(|state| {
            state.is_sealed = true;
            state.writes
        })
    }
}

#[test]
fn seal_takes_effect_between_two_steps_of_either_thread() {
    loom::model(|| {
        let unit = Unit::running();
        let threads = [Owner::Threads, Owner::EventLoop].map(|next| {
            let unit = Arc::clone(&unit);
            thread::spawn(move || unit.write(next))
        });
        unit.ownership.take();
        let reported = unit.seal();
        unit.ownership.give(|()| ());
        for thread in threads {
            thread.join().unwrap();
        }
        unit.ownership.close();
        assert_eq!(unit.with_state(|state| state.writes), reported);
    });
}

#[test]
#[should_panic(expected = "Causality violation")]
fn seal_that_does_not_take_the_state_is_detected() {
    loom::model(|| {
        let unit = Unit::running();
        let own = Arc::clone(&unit);
        let writer = thread::spawn(move || own.write(Owner::Threads));
        unit.seal();
        writer.join().unwrap();
    });
}

#[test]
fn waiting_thread_misses_neither_the_state_nor_the_end() {
    loom::model(|| {
        let unit = Unit::running();
        unit.ownership.take();
        let own = Arc::clone(&unit);
        let data_path = thread::spawn(move || {
            assert!(own.ownership.wait());
            assert_eq!(own.write(Owner::EventLoop), Some(Owner::EventLoop));
            assert!(!own.ownership.wait());
        });
        unit.ownership.give(|()| ());
        while unit.ownership.owner() == Owner::Threads {
            thread::yield_now();
        }
        assert_eq!(unit.seal(), 1);
        unit.ownership.close();
        data_path.join().unwrap();
    });
}
