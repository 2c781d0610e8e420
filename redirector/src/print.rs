//! Replaces the printing macros of the standard library in this crate.
//!
//! Those panic if the reader closes the pipe early (`| head`), and would leave a command such as `unload` half done.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_ON_STANDARD_ERROR: AtomicBool = AtomicBool::new(false);

/// Runs `work`, and sends the text that it prints to standard error. Standard output stays free for JSON or YAML.
pub(crate) fn on_standard_error<T>(work: impl FnOnce() -> T) -> T {
    IS_ON_STANDARD_ERROR.store(true, Ordering::Relaxed);
    let result = work();
    IS_ON_STANDARD_ERROR.store(false, Ordering::Relaxed);
    result
}

/// Returns whether [`on_standard_error`] runs.
pub(crate) fn is_on_standard_error() -> bool {
    IS_ON_STANDARD_ERROR.load(Ordering::Relaxed)
}

macro_rules! print {
    ($($text:tt)*) => {
        if $crate::print::is_on_standard_error() {
            eprint!($($text)*)
        } else {
            _ = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!($($text)*))
        }
    };
}

macro_rules! println {
    ($($text:tt)+) => { print!("{}\n", format_args!($($text)+)) };
}

macro_rules! eprint {
    ($($text:tt)*) => {{ _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($text)*)) }};
}

macro_rules! eprintln {
    ($($text:tt)+) => { eprint!("{}\n", format_args!($($text)+)) };
}
