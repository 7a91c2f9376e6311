//! Repeats a group member's last heartbeat while the threads of its process cannot get the GIL.
//! The Python fallback is `corfu/client/process_standby.py`.

pub mod repeater;
pub mod thread;
