//! Shortens Kubernetes names to the length that Redirector allows.

/// Redirector's names have at most 63 characters, and a service's suffix such as `.tcp6` needs five.
const LENGTH_MAX: usize = 58;

/// Replaces the end of a long name by its hash. No name of Kubernetes has an underscore, so the result cannot
/// collide with a name that was not shortened.
pub(crate) fn shorten(name: &str) -> String {
    if name.len() <= LENGTH_MAX {
        return name.to_owned();
    }
    let end = format!("_{:08x}", stable_hash(name));
    name.chars().take(LENGTH_MAX - end.len()).chain(end.chars()).collect()
}

/// Returns a hash that is the same in every pod and release (FNV-1a).
pub(crate) fn stable_hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}
