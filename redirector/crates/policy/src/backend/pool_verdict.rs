//! Decides which backends of a pool get no new flows because all of their paths are down.

use std::collections::BTreeSet;

use super::verdict::BackendVerdict;

/// What the decision needs to know about a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend<'a> {
    /// Its name in the pool.
    pub name: &'a str,
    /// Its weight; 0 if it gets no new flows anyway.
    pub weight: u32,
    /// What its checks say. A busy backend counts as up.
    pub verdict: BackendVerdict,
}

/// The decision for a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolDecision {
    /// The backends that get no new flows. The set is often empty.
    pub out: BTreeSet<String>,
    /// The healthy share of the weight in per cent, if the pool is in panic mode: too few backends are healthy. Either
    /// they could not carry the load, or the checks are wrong, so unhealthy backends are used too.
    pub panic_share: Option<u8>,
}

/// Decides for a pool. Panic mode starts when less than `panic_threshold` per cent of the weight is healthy.
///
/// Panic mode uses only backends that might work. One that refuses connections or is unreachable stays out as long as
/// another backend is in a better state, and does not count towards the threshold.
pub fn evaluate<'a>(backends: impl IntoIterator<Item = Backend<'a>>, panic_threshold: u8) -> PoolDecision {
    let backends: Vec<Backend<'a>> = backends.into_iter().collect();
    let best = backends.iter().filter(|backend| backend.weight > 0).map(|backend| backend.verdict).min();
    let mut total = 0u64;
    let mut healthy = 0u64;
    let mut usable = 0u64;
    let mut out = BTreeSet::new();
    let mut dead = BTreeSet::new();
    for Backend { name, weight, verdict } in backends {
        total += u64::from(weight);
        if verdict <= BackendVerdict::Busy {
            healthy += u64::from(weight);
        } else {
            out.insert(name.to_owned());
        }
        if !verdict.may_serve() && Some(verdict) > best {
            dead.insert(name.to_owned());
        } else {
            usable += u64::from(weight);
        }
    }
    assert!(usable > 0 || total == 0, "a pool must keep a backend for its Maglev table");
    if percent(healthy, usable) < panic_threshold.max(1) {
        PoolDecision { out: dead, panic_share: Some(percent(healthy, total)) }
    } else {
        PoolDecision { out, panic_share: None }
    }
}

/// Returns a share in per cent. A tiny one is rounded up to 1, since 0 means that no backend is healthy.
fn percent(part: u64, whole: u64) -> u8 {
    (part * 100).checked_div(whole).unwrap_or(100).max(u64::from(part > 0)) as u8
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::verdict::ServerState;

    /// The first letter of a name is the backend's state: h healthy, u unhealthy, r refusing, s unreachable.
    /// The digits are its weight.
    fn backend(name: &str) -> Backend<'_> {
        let verdict = match &name[..1] {
            "h" => BackendVerdict::Up,
            "u" => BackendVerdict::NotReady(ServerState::Unhealthy),
            "r" => BackendVerdict::NotReady(ServerState::Refusing),
            _ => BackendVerdict::Down,
        };
        Backend { name, weight: name.trim_start_matches(char::is_alphabetic).parse().unwrap(), verdict }
    }

    #[test]
    fn down_backends_are_out_unless_too_few_remain() {
        // Backends, threshold, the healthy share in panic mode, and the backends that are out.
        for (backends, threshold, panic_share, out) in [
            ("", 50, None, ""),
            ("h1 h2", 50, None, ""),
            ("u1 h1", 50, None, "u1"),
            ("u1 uu1 h1", 50, Some(33), ""),
            ("u1 uu1 h1", 0, None, "u1 uu1"),
            ("u999 h1", 1, None, "u999"),
            ("u1 u2", 1, Some(0), ""),
            ("u9 h1", 50, Some(10), ""),
            ("u1 h9", 50, None, "u1"),
            ("u1 u2", 0, Some(0), ""),
            ("u0 h1", 100, None, "u0"),
            ("u1 h0", 0, Some(0), ""),
            ("r1 r2 h1", 50, None, "r1 r2"),
            ("s1 s2 h1", 50, None, "s1 s2"),
            ("r1 u2 h1", 50, Some(25), "r1"),
            ("r1 s1 u1", 50, Some(0), "r1 s1"),
            ("r1 s1", 50, Some(0), "s1"),
            ("r1 r2", 50, Some(0), ""),
            ("s1 s2", 50, Some(0), ""),
        ] {
            let out = out.split_whitespace().map(str::to_owned).collect();
            let expected = PoolDecision { out, panic_share };
            assert_eq!(evaluate(backends.split_whitespace().map(backend), threshold), expected, "{backends}");
        }
    }
}
