//! A pair of sockets through which a thread and an event loop wake each other.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

/// Returns the two ends, neither of which blocks.
pub fn pair() -> io::Result<(UnixStream, UnixStream)> {
    let (one, other) = UnixStream::pair()?;
    one.set_nonblocking(true)?;
    other.set_nonblocking(true)?;
    Ok((one, other))
}

/// Makes the other end readable.
pub fn wake(mut end: &UnixStream) {
    ignoring_would_block(end.write(&[0])).expect("both ends stay open");
}

/// Makes this end unreadable until the next wake-up.
pub fn clear(mut end: &UnixStream) -> io::Result<()> {
    ignoring_would_block(end.read(&mut [0; 256]))
}

/// A full stream has an unread event already, and an empty one has none to clear.
fn ignoring_would_block(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}
