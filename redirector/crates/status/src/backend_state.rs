//! The state that is shown for a backend. Commands, metrics and the console all use the words of [`BackendPhase`].

use redirector_ebpf::tables::BackendState;
use redirector_policy::backend::record::BackendPhase;

/// Returns the state from the BPF maps alone. They know nothing of slow start, panic mode or the end of a drain,
/// and cannot tell a backend that is not ready from one that is down.
pub fn in_maps(state: BackendState, has_usable_path: bool) -> BackendPhase {
    use BackendState::*;

    match state {
        Active if has_usable_path => BackendPhase::Alive,
        Active => BackendPhase::Suspect,
        Draining => BackendPhase::Draining,
        Orphaned => BackendPhase::Removed,
        Fenced | Paused if has_usable_path => BackendPhase::Standby,
        Fenced | Paused | Closed | Unhealthy | Refusing | Unreachable | Rehashed => BackendPhase::Down,
    }
}

/// Returns the state of a backend that no check has reached, or whose node has no agent.
pub fn without_checks(phase: BackendPhase) -> BackendPhase {
    if phase == BackendPhase::Alive { BackendPhase::Unwatched } else { phase }
}

/// Returns whether a backend has passed a check, and gets new flows.
pub fn passes_checks(phase: BackendPhase) -> bool {
    matches!(phase, BackendPhase::Alive | BackendPhase::Busy | BackendPhase::SlowStart)
}

/// Returns whether a backend counts as healthy. One without checks does, because it gets new flows too.
pub fn is_healthy(phase: BackendPhase) -> bool {
    passes_checks(phase) || phase == BackendPhase::Unwatched
}
