//! Reads single keys from the terminal, so that the user can quit a live view such as `pgctl top`.

use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};
use std::io::{IsTerminal, Read, stdin};
use tokio::sync::oneshot;

/// `q`, `Q`, Ctrl-C and Ctrl-D.
const QUIT: [u8; 4] = [b'q', b'Q', 3, 4];

/// Restores the terminal's mode when it is dropped.
struct Unbuffered(Termios);

impl Drop for Unbuffered {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Switches the terminal to reading single keys without echo. Returns `None` without a terminal, or in a background
/// job.
fn unbuffered() -> Option<Unbuffered> {
    // A background job that changed the mode would be stopped.
    let is_foreground = nix::unistd::tcgetpgrp(stdin()).is_ok_and(|group| group == nix::unistd::getpgrp());
    let original = tcgetattr(stdin())
        .ok()
        .filter(|_| is_foreground && std::io::stdout().is_terminal())?;
    let mut mode = original.clone();
    mode.local_flags
        .remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
    mode.control_chars[SpecialCharacterIndices::VMIN as usize] = 1;
    tcsetattr(stdin(), SetArg::TCSANOW, &mode)
        .ok()
        .map(|()| Unbuffered(original))
}

/// Returns when the user presses a key to quit. Without a terminal, it never returns.
pub async fn quit() {
    let Some(_mode) = unbuffered() else {
        return std::future::pending().await;
    };
    let (pressed, wait) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _pressed = pressed;
        stdin()
            .lock()
            .bytes()
            .map_while(Result::ok)
            .any(|key| QUIT.contains(&key))
    });
    // The wait ends when the thread drops the sender.
    let _ = wait.await;
}
