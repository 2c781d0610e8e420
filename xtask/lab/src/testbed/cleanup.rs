//! Takes down the labs of this process when it receives SIGTERM, SIGINT or SIGHUP.
//!
//! Uses `signal-hook`, most of which tokio needs anyway. Blocked signals with `sigwait` would need less code, but every
//! program that the lab starts would inherit the signal mask.

use std::collections::BTreeSet;
use std::thread;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// Attempts to take a lab down. While it is being brought up, it may get new hosts and processes.
const TRIES: u32 = 3;

/// Labs that end with this process. `None` until signal handlers are installed.
static OWNED: Mutex<Option<BTreeSet<String>>> = Mutex::new(None);

/// Registers a lab that ends with this process.
pub(super) fn own(lab: &str) -> Result<()> {
    let mut owned = OWNED.lock();
    let owned = match &mut *owned {
        Some(owned) => owned,
        none => {
            let signals = Signals::new([SIGTERM, SIGINT, SIGHUP]).context("cannot handle signals")?;
            thread::Builder::new().name("cleanup".to_owned()).spawn(move || clean_up_on(signals))?;
            none.insert(BTreeSet::new())
        }
    };
    owned.insert(lab.to_owned());
    Ok(())
}

/// Unregisters a lab, since it shall outlive this process or is already down.
pub(super) fn disown(lab: &str) {
    if let Some(owned) = &mut *OWNED.lock() {
        owned.remove(lab);
    }
}

/// Saves the logs of a lab of this process, and takes the lab down.
pub(super) fn take_down(lab: &str) -> Result<()> {
    // After a signal, the test may fail and drop its lab. It must not remove the logs while they are copied.
    static TAKING_DOWN: Mutex<()> = Mutex::new(());
    let _taking_down = TAKING_DOWN.lock();

    if let Err(error) = super::logs::save_for_test(lab) {
        eprintln!("cannot save the logs of the lab `{lab}`: {error:#}");
    }
    super::down(lab)
}

fn clean_up_on(mut signals: Signals) {
    for signal in signals.forever() {
        let owned = OWNED.lock().clone().unwrap_or_default();
        for lab in owned {
            eprintln!("received a signal: taking down the lab `{lab}`");
            let mut result = Ok(());
            for _ in 0..TRIES {
                result = take_down(&lab);
            }
            if let Err(error) = result {
                eprintln!("cannot take down the lab `{lab}`: {error:#}");
            }
        }
        // End the process with the signal's own exit status, for its parent. If this fails, the next signal ends it.
        let _ = emulate_default_handler(signal);
    }
}
